"""Checks that the simulator or a test catches every mutant (a known bug that is patched into the code).

Results are cached in a file, under hashes of the code, the mutant and its test. A cached result is not computed again,
and an interrupted search resumes at the seed where it stopped.
"""

from __future__ import annotations

import ast
import io
import json
import multiprocessing
import os
import re
import signal
from collections.abc import Iterator
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass
from functools import cache
from hashlib import blake2b
from pathlib import Path
from types import FrameType

import pytest

from raftmq.testing.sim.seed_runner import source_hash
from raftmq.testing.sim.simulation import run_seed
from tests.mutants.table import Mutant, all_mutants

ROOT = Path(__file__).parent.parent.parent
CHUNK = 10
"""The number of seeds that a process runs before it reports its progress."""
_BROKEN = re.compile(r"^tests/mutants/\w+\.py:\d+: (TypeError|AttributeError|NameError)$", re.MULTILINE)
"""Matches pytest's report of an error in the mutant's own code."""
PRELOADED = ["tests.mutants.gate", "hypothesis", "xdist.plugin", "pytest_asyncio.plugin", "pytest_cov.plugin"]
"""Each step runs in a new process, which is forked from one that has imported these modules."""
REWRITE_WARNING = "ignore::pytest.PytestAssertRewriteWarning"
"""Silences the warning that pytest gives because its plugins are already imported."""
TEST_S = 120
"""The time after which a test counts as failed. Many mutants make their test wait for something that never happens."""
SEED_CPU_S = 120
"""The CPU time after which a seed is considered to be in an endless loop, which counts as catching the mutant."""


@dataclass
class Found:
    """The results so far for one mutant. ``tried`` is the number of seeds that ran, including one that caught it."""

    key: str
    tried: int = 0
    check: str = ""
    """The simulator check that caught the mutant, or an empty string if none has."""
    tested: str = ""
    """The result of the mutant's test: "caught", "missed", or empty if it has no test or the test has not run."""

    @property
    def is_caught(self) -> bool:
        return bool(self.check) or self.tested == "caught"


class Results:
    """The file that caches the results of all mutants. It is saved after every test and every chunk of seeds."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.found: dict[str, Found] = {}
        if file.exists():
            kept = json.loads(file.read_text(encoding="utf-8"))
            self.found = {name: Found(**one) for name, one in kept.items()}

    def of(self, mutant: Mutant, source: str) -> Found:
        """Return the cached results of `mutant`, or empty results if the code, the mutant or its test has changed."""
        key = f"{source} {mutant.digest} {_test_digest(mutant)}"
        known = self.found.get(mutant.name)
        if known is None or known.key != key:
            known = self.found[mutant.name] = Found(key)
        return known

    def save(self) -> None:
        self._file.parent.mkdir(parents=True, exist_ok=True)
        kept = {name: asdict(one) for name, one in sorted(self.found.items())}
        self._file.write_text(json.dumps(kept, indent=1) + "\n", encoding="utf-8")


def _test_digest(mutant: Mutant) -> str:
    if not mutant.test:
        return "-"
    digest = blake2b(digest_size=8)
    for file in sorted(files_of(ROOT / mutant.test.partition("::")[0])):
        digest.update(file.read_bytes())
    return digest.hexdigest()


@cache
def files_of(test: Path) -> frozenset[Path]:
    """Return a test module's file, its conftest.py files, and all files in ``tests`` that they import recursively."""
    found: set[Path] = set()
    new = [test, *(folder / "conftest.py" for folder in test.parents if ROOT in folder.parents)]
    while new:
        file = new.pop()
        if file in found or not file.is_file():
            continue
        found.add(file)
        for node in ast.walk(ast.parse(file.read_bytes())):
            names = [name.name for name in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and node.module:
                names = [node.module, *(f"{node.module}.{name.name}" for name in node.names)]
            for name in names:
                if name.partition(".")[0] == "tests":
                    place = ROOT.joinpath(*name.split("."))
                    new += [place.with_suffix(".py"), place / "__init__.py"]
    return frozenset(found)


def run_gate(
    mutants: list[Mutant], results: Results, jobs: int, seeds_max: int | None
) -> Iterator[tuple[Mutant, Found]]:
    """Run the tests and seeds that have no cached result, and yield each mutant once it is caught or finally missed.

    `seeds_max` replaces each mutant's own limit on the number of seeds.
    """
    source = source_hash()
    left = {mutant.name: mutant for mutant in mutants}
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    with ProcessPoolExecutor(jobs, mp_context=context, max_tasks_per_child=1) as pool:
        running: dict[Future[tuple[int, str] | str], Mutant] = {}
        while left or running:
            for mutant in list(left.values())[: jobs - len(running)]:
                del left[mutant.name]
                found = results.of(mutant, source)
                more = (mutant.seeds if seeds_max is None else seeds_max) - found.tried
                if mutant.test and not found.tested:
                    running[pool.submit(run_test, mutant.name, mutant.test)] = mutant
                elif not found.is_caught and more > 0:
                    running[pool.submit(search, mutant.name, found.tried, min(CHUNK, more))] = mutant
                else:
                    yield mutant, found
            for done in wait(running, return_when=FIRST_COMPLETED).done:
                mutant = running.pop(done)
                found = results.of(mutant, source)
                outcome = done.result()
                if isinstance(outcome, str):
                    found.tested = outcome
                else:
                    found.tried, found.check = outcome
                results.save()
                left = {mutant.name: mutant, **left}


def run_test(name: str, test: str) -> str:
    """Run a test with the mutant applied. Returns "caught" if the test fails, and "missed" if it passes."""
    os.chdir(ROOT)
    output = io.StringIO()
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(output):
        all_mutants()[name].apply(patch)
        code = pytest.main(["-q", "-x", "-p", "no:cacheprovider", f"--timeout={TEST_S}", "-W", REWRITE_WARNING, test])
    if _BROKEN.search(output.getvalue()):
        raise Unfit(f"{name}: {output.getvalue()[-2000:]}")
    if code not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
        raise RuntimeError(f"{name}: pytest ended with {code!r}\n{output.getvalue()[-2000:]}")
    return "caught" if code == pytest.ExitCode.TESTS_FAILED else "missed"


def search(name: str, first: int, count: int) -> tuple[int, str]:
    """Simulate up to `count` seeds, starting at `first`, with the mutant applied.

    Returns the total number of seeds that have run, and the check that caught the mutant or an empty string.
    """
    signal.signal(signal.SIGPROF, _spins)
    with pytest.MonkeyPatch.context() as patch:
        all_mutants()[name].apply(patch)
        for seed in range(first, first + count):
            error = _run(seed)
            if error:
                return seed + 1, error
    return first + count, ""


class _Spins(BaseException):
    """Aborts a seed that exceeds its CPU time. It is a BaseException, so that the simulated code does not catch it."""


def _spins(number: int, frame: FrameType | None) -> None:
    raise _Spins


def _run(seed: int) -> str:
    signal.setitimer(signal.ITIMER_PROF, SEED_CPU_S)
    try:
        result = run_seed(seed)
        _expect_fitting(result.error, result.details)
        return told(result.error)
    except _Spins:
        return "does not come to an end"
    except Unfit:
        raise
    except Exception as error:  # noqa: BLE001  any exception means that the mutant was caught
        return f"{type(error).__name__} in the simulation"
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


class Unfit(Exception):
    """A mutant is outdated: its own code crashes because the code that it patches has changed."""


def _expect_fitting(error: str, details: str) -> None:
    """Raise Unfit if the mutant's own code crashed, because every seed then fails and proves nothing."""
    places = [line for line in details.splitlines() if line.startswith('  File "')]
    is_own = bool(places) and f"{os.sep}tests{os.sep}mutants{os.sep}" in places[-1]
    if is_own and error.startswith(("TypeError", "AttributeError", "NameError")):
        raise Unfit(error)


def told(error: str) -> str:
    """Return a short name for the check that failed, given the simulator's error message."""
    head = error.partition(":")[0]
    if len(head) > 3 and head[0] in "RLCQOTKP" and head[1].isdigit():
        return head
    for word in ("halted", "spins", "cannot follow", "no cluster was formed", "out of range"):
        if word in error:
            return {"halted": "a replica halts", "cannot follow": "the store's log order"}.get(word, word)
    if error.startswith("queues are not done"):
        return "queues are not done"
    if error.startswith("the cluster has not recovered"):
        return "no recovery after the faults"
    return error.partition("\n")[0][:60]
