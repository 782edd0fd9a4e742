"""Runs simulations for many random seeds on all cores, stores the combined results, and minimizes failing cases.

``Results`` accumulates all batches that ran on one version of the code. Its file is replaced atomically every few
seconds, so an interrupted batch loses almost nothing. The file holds a hash of the simulated code, and is reset when
that hash changes. Several batches may add to one file concurrently, and no seed is counted twice.

``shrink`` removes faults from a plan for as long as the run still fails (ddmin, Zeller and Hildebrandt 2002). The
random choices of a plan are drawn in advance, so removing a fault changes nothing else. The shrunk plan may fail with a
different error, which is printed.
"""

from __future__ import annotations

import fcntl
import gc
import json
import multiprocessing
import os
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from itertools import count, islice
from pathlib import Path
from typing import Any

from raftmq.testing.sim.pairs.feature_catalog import PAIR_STATES
from raftmq.testing.sim.scenarios.consumer_group_scenario import MemberLifetime
from raftmq.testing.sim.scenarios.scenario_generator import KINDS, MEMBER_KINDS, Plan, ScheduledFault, draw
from raftmq.testing.sim.simulation import Result, run_plan, run_seed
from raftmq.testing.sim.workloads.queue_workload import WorkerFault
from raftmq.testing.sim.world.network import NetworkConditions

PACKAGE = Path(__file__).parents[2]
APART = ("__main__.py", "blocking.py", "cli", "server", "testing/chaos")
"""The parts of the package that no simulation runs. Any other module can affect the result of a seed."""
SERVER_FILES = (PACKAGE / "server/__init__.py", PACKAGE / "server/front_ends.py")
"""The exceptions, which a simulation does run."""

WORTH_REACHING = (
    "leaders elected", "leader changes with uncommitted entries", "truncations", "suspect disks",
    "suspect replicas cleared", "records acknowledged", "records retried", "duplicates answered", "records consumed",
    "bounds answered", "topics created", "topics deleted", "catch-ups from disk", "call NOT_ENOUGH_REPLICAS",
    "records unknown", "records failed", "entries shared by requests", "records published", "bindings changed",
    "snapshots installed", "snapshots installed under a leader change", "snapshots interrupted by a crash",
    "snapshots resumed", "trims applied", "reads below the log start", "damaged replicas started over",
    "disks put back", "segment files repaired", "entries lost everywhere", "lost records given up",
    "lost records restored",
    "nodes added", "nodes removed",
    "link graphs frozen", "paths changed to 0 relays", "paths changed to 1 relays", "paths changed to 2 relays",
    "members started", "members killed", "members overslept", "members stopped for a while", "members fenced",
    "partitions taken up", "partitions lost", "records processed by members", "committed offsets answered",
    "group commits ok", "group commits failed", "group commits unknown",
    "messages handed out", "messages parked", "messages redriven", "messages gone", "queues sought", "queue pause",
    "queue cancel", "queue peek", "records held beside the log", "settlement ack taken", "settlement retry taken",
    "settlement release taken", "settlement park taken", "settlement extend taken", "settlement LEASE_EXPIRED",
    "settlements DUPLICATE", "settlements PARKED", "settlements DROPPED", "settlements under another leader",
    "leases run out",
    "leases run out while a worker was stopped", "call QUEUE_PAUSED", "workers: kill", "workers: pause", "workers: cut",
    "results published", "publications told", "publications told as duplicates", "publications repeated",
    "publications of several messages", "publications that overlap", "publications of work done before",
    "publications with other records refused", "publication LEASE_EXPIRED", "publications in doubt that counted",
    "publications in doubt that did not count",
    "dead letters copied", "dead letters removed", "dead letters copied by another leader",
    "dead letters of a message parked again",
    "messages swept as EXPIRED", "messages swept as OVERFLOWED", "messages swept as PURGED",
    "messages parked as EXPIRED", "messages parked as OVERFLOWED", "messages parked as TOO_MANY_DELIVERIES",
    "messages given back unseen", "leases of single messages prolonged", "leases of single messages shortened",
    "leases of single messages ended at once", "late acknowledgements taken",
    "late acknowledgements of what another has", "messages leased behind one of their key",
    "messages left to run to acknowledge", "records left out for their ids",
    "call QUEUE_FULL", "call OVERFLOW_DROPPED", "publication OVERFLOW_DROPPED", "records dropped for newer ones",
    "stream receives answered on a reused stream", "stream receives failed", "stream receives timed out or cancelled",
)  # fmt: skip
"""States that a batch should reach. A state that is never reached is a gap in the coverage of the workload."""

SEEDS_A_PROCESS = 1_000
"""The number of seeds after which a worker process is replaced."""


def simulated_source_files() -> Iterator[Path]:
    for file in sorted(PACKAGE.rglob("*.py")):
        if file in SERVER_FILES or not any(file.is_relative_to(PACKAGE / part) for part in APART):
            yield file


def source_hash() -> str:
    """Return a hash, in 16 hexadecimal digits, of every module that the simulation runs."""
    digest = blake2b(digest_size=8)
    for file in simulated_source_files():
        digest.update(str(file.relative_to(PACKAGE)).encode() + b"\0" + file.read_bytes())
    return digest.hexdigest()


@dataclass(slots=True)
class Summary:
    """The combined results of a set of seeds, each counted once. Times are in seconds."""

    source: str
    clean: set[int] = field(default_factory=set)
    events: int = 0
    virtual_ms: int = 0
    cpu_s: float = 0.0
    faults: Counter[str] = field(default_factory=Counter)
    states: Counter[str] = field(default_factory=Counter)
    failures: dict[int, str] = field(default_factory=dict)
    """The error of each failed seed."""

    def add(self, result: Result, seconds: float) -> None:
        """Add the result of a seed that took `seconds` of CPU time, unless the seed is already counted."""
        if self.has(result.seed):
            return
        self.events += result.events
        self.virtual_ms += result.virtual_ms
        self.cpu_s += seconds
        self.faults.update(result.faults)
        self.states.update(result.states)
        if result.passed:
            self.clean.add(result.seed)
        else:
            self.failures[result.seed] = result.error

    def has(self, seed: int) -> bool:
        return seed in self.clean or seed in self.failures

    def next_seeds(self, number: int) -> list[int]:
        """Return the lowest seeds that have not run yet."""
        return list(islice((seed for seed in count() if not self.has(seed)), number))

    @property
    def seeds(self) -> int:
        return len(self.clean) + len(self.failures)

    @property
    def speed(self) -> float:
        """The number of simulated events per second of CPU time."""
        return self.events / self.cpu_s if self.cpu_s else 0.0

    @property
    def coverage_gaps(self) -> list[str]:
        """The coverage gaps: faults that never took effect, and states that were never reached."""
        kinds = [kind for kind in (*KINDS, *MEMBER_KINDS) if not self.faults[kind]]
        return kinds + [state for state in (*WORTH_REACHING, *PAIR_STATES) if not self.states[state]]

    def as_json(self) -> dict[str, Any]:
        return {
            "source": self.source,
            "seeds": self.seeds,
            "failed": [{"seed": seed, "error": error} for seed, error in sorted(self.failures.items())],
            "events": self.events,
            "virtual_seconds": self.virtual_ms / 1000,
            "cpu_seconds": round(self.cpu_s, 3),
            "events_per_second_and_core": round(self.speed),
            "faults": dict(sorted(self.faults.items())),
            "states": dict(sorted(self.states.items())),
            "holes": self.coverage_gaps,
        }

    @classmethod
    def from_json(cls, document: dict[str, Any]) -> Summary:
        """Parse the contents of a results file. See ``Results``."""
        return cls(
            source=document["source"],
            clean={seed for first, last in document["clean_seeds"] for seed in range(first, last + 1)},
            events=document["events"],
            virtual_ms=round(document["virtual_seconds"] * 1000),
            cpu_s=document["cpu_seconds"],
            faults=Counter(document["faults"]),
            states=Counter(document["states"]),
            failures={failure["seed"]: failure["error"] for failure in document["failed"]},
        )


def run_batch(seeds: Sequence[int], jobs: int) -> Iterator[tuple[Result, float]]:
    """Run `seeds` in `jobs` processes, and yield each result with its CPU time in seconds, in any order.

    The processes end when the caller takes no more results.
    """
    if jobs == 1:
        gc.freeze()
        try:
            yield from map(_run_timed, seeds)
        finally:
            gc.unfreeze()
        return
    context = multiprocessing.get_context("spawn")
    with context.Pool(jobs, _init_worker, maxtasksperchild=SEEDS_A_PROCESS) as pool:
        yield from pool.imap_unordered(_run_timed, seeds)


def _init_worker() -> None:
    """Initialize a process of the pool that runs seeds: ignore SIGINT, and freeze the garbage collector's current
    objects.

    Ctrl-C reaches every process of a terminal, and only the parent handles it. The objects that exist now are frozen,
    so that the garbage collector does not scan them after each seed. This function lives in this module so that all
    modules are imported before it runs.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()


def _run_timed(seed: int) -> tuple[Result, float]:
    """Run a seed and measure its CPU time.

    Garbage is collected between seeds, because most objects are live during one.
    """
    began = time.process_time()
    gc.disable()
    try:
        result = run_seed(seed)
    finally:
        gc.enable()
        gc.collect()
    return result, time.process_time() - began


WRITE_EVERY_S = 5.0


class Results:
    """The file that accumulates the results of batches. ``source`` is the hash of the simulated code."""

    def __init__(self, file: Path, source: str) -> None:
        self._file = file
        self._source_hash = source
        self._unwritten_results: list[tuple[Result, float]] = []
        self._last_write_time = time.monotonic()

    def read(self) -> Summary:
        """Return the results for this version of the code, which are empty if the file is for another version."""
        if self._file.exists():
            document = json.loads(self._file.read_text(encoding="utf-8"))
            if document.get("source") == self._source_hash:
                return Summary.from_json(document)
        return Summary(self._source_hash)

    def add(self, result: Result, seconds: float) -> None:
        """Add the result of a seed. It reaches the file within a few seconds, or with the next ``write``."""
        self._unwritten_results.append((result, seconds))
        if time.monotonic() - self._last_write_time >= WRITE_EVERY_S:
            self.write()

    def write(self) -> Summary:
        """Merge the new results into the results file atomically, so that an interruption cannot corrupt it."""
        self._file.parent.mkdir(parents=True, exist_ok=True)
        with self._file.with_name(f"{self._file.name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            recorded = self.read()
            for result, seconds in self._unwritten_results:
                recorded.add(result, seconds)
            clean = {"clean": len(recorded.clean), "clean_seeds": _consecutive_seed_ranges(recorded.clean)}
            written = self._file.with_name(f"{self._file.name}.{os.getpid()}")
            with written.open("w", encoding="utf-8") as out:
                out.write(json.dumps({**clean, **recorded.as_json()}, indent=2) + "\n")
                out.flush()
                os.fsync(out.fileno())
            written.replace(self._file)
        self._unwritten_results.clear()
        self._last_write_time = time.monotonic()
        return recorded


def _consecutive_seed_ranges(seeds: Iterable[int]) -> list[list[int]]:
    """Return the first and last number of every run of consecutive seeds."""
    spans: list[list[int]] = []
    for seed in sorted(seeds):
        if spans and spans[-1][1] == seed - 1:
            spans[-1][1] = seed
        else:
            spans.append([seed, seed])
    return spans


Fault = ScheduledFault | WorkerFault | MemberLifetime | NetworkConditions
"""Anything that shrinking can remove: a fault step, a worker fault, a group member's lifetime or network errors."""


def faults_of(plan: Plan) -> list[Fault]:
    """Return everything in `plan` that can be removed to minimize a failure: faults, consumer group members and network
    errors."""
    lives = () if plan.group is None else plan.group.lives
    return [*plan.steps, *plan.worker_faults, *lives, *([plan.conditions] if plan.conditions.has_faults else [])]


def shrink(
    seed: int, progress: Callable[[int, int], None] = lambda faults, runs: None, limit: int = 200
) -> tuple[Plan, Result]:
    """Minimize a failing seed by removing faults for as long as it still fails, in at most `limit` runs. Returns the
    smallest plan and its result.

    ``progress`` is called with the number of faults left and of runs made. Raises ValueError if the seed does not fail.
    """
    plan = draw(seed)
    faults = faults_of(plan)
    result = run_plan(plan)
    if result.passed:
        raise ValueError(f"seed {seed} does not fail, so there is no failure to minimize")
    runs = 1
    pieces = 2
    while faults and runs < limit:
        size = max(1, len(faults) // pieces)
        for start in range(0, len(faults), size):
            fewer = faults[:start] + faults[start + size :]
            candidate = _plan_with_faults(seed, fewer)
            candidate_result = run_plan(candidate)
            runs += 1
            if not candidate_result.passed:
                plan = candidate
                faults = fewer
                result = candidate_result
                pieces = max(2, pieces - 1)
                progress(len(faults), runs)
                break
            if runs >= limit:
                break
        else:
            if size == 1:
                break
            pieces = min(len(faults), 2 * pieces)
    return plan, result


def _plan_with_faults(seed: int, faults: Sequence[Fault]) -> Plan:
    """Return the plan of a seed with only these faults."""
    plan = draw(seed)
    plan.steps = [fault for fault in faults if isinstance(fault, ScheduledFault)]
    plan.worker_faults = [fault for fault in faults if isinstance(fault, WorkerFault)]
    if plan.group is not None:
        plan.group = replace(plan.group, lives=tuple(fault for fault in faults if isinstance(fault, MemberLifetime)))
    if not any(isinstance(fault, NetworkConditions) for fault in faults):
        plan.conditions.disable_faults()
    return plan
