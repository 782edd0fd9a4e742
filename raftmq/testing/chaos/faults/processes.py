"""Faults that kill, pause, gracefully restart or starve node processes.

Starvation needs no root, and its proof is the time for which the process could not run. With signals, this is the time
between SIGSTOP and SIGCONT as a share of the total. With CPU hogs, it is the time that the main thread waited for a
CPU, as counted by the kernel's scheduler, as a share of the time in which it was runnable.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from raftmq.common.ids import NodeId
from raftmq.common.polling import poll_until
from raftmq.testing.chaos.fault_schema import Kill, Pause, RollingRestart, Starve
from raftmq.testing.chaos.fault_targets import Capabilities
from raftmq.testing.chaos.faults.base import Fault
from raftmq.testing.chaos.wait_limits import Disruption
from raftmq.testing.cluster_launcher import NodeProcesses


class KillFault(Fault[Kill]):
    """Kills nodes with SIGKILL. The fault took effect if their processes no longer exist."""

    words = "kill {where}"
    is_punctual = True

    async def inject(self) -> None:
        before = self.choose_running_targets()
        self.disruption = Disruption(nodes=list(before), links=[])
        await self.kill_targets()
        self.proof.evidence["killed"] = {str(node): pid for node, pid in before.items()}
        self.proof.fired = are_gone(before.values())

    async def heal(self) -> None:
        await self.restart_exited_targets()
        self.proof.evidence["restarted"] = {str(node): self.run_context.processes.pid(node) for node in self.targets}


class PauseFault(Fault[Pause]):
    """Pauses nodes with SIGSTOP. The fault took effect if the kernel reports the processes as stopped."""

    words = "pause {where}"
    is_punctual = True

    async def inject(self) -> None:
        chosen = self.choose_running_targets()
        for node in chosen:
            self.run_context.processes.pause(node)
        states = self.proof.evidence["states"] = await wait_until_stopped(
            {str(node): pid for node, pid in chosen.items()}
        )
        self.confirm_role_at_stop()
        self.proof.fired = set(states.values()) == {psutil.STATUS_STOPPED}

    async def heal(self) -> None:
        for node in self.targets:
            if self.run_context.processes.pid(node) is not None:
                self.run_context.processes.resume(node)


def are_gone(pids: Iterable[int | None]) -> bool:
    """Return whether all these processes existed and are now gone."""
    return all(pid is not None and not psutil.pid_exists(pid) for pid in pids)


async def wait_until_stopped(pids: Mapping[str, int | None]) -> dict[str, str]:
    """Return the states of processes that were sent SIGSTOP, by name, waiting up to a second for each to stop."""

    def states() -> dict[str, str]:
        return {name: _process_state(pid) for name, pid in pids.items()}

    await poll_until(lambda: set(states().values()) == {psutil.STATUS_STOPPED}, 1.0)
    return states()


def _process_state(pid: int | None) -> str:
    """Return the status of a process, such as "stopped", or "-" if the process does not exist."""
    try:
        return "-" if pid is None else psutil.Process(pid).status()
    except psutil.NoSuchProcess:
        return "-"


# -- restarts in order -------------------------------------------------------------------------------------------------


READY_SECONDS = 60.0
_SAID = re.compile(r"event='(starting|stopping|leadership began|leadership ended)'(?:.*? group=(\d+))?")


class RollingRestartFault(Fault[RollingRestart]):
    """Restarts the nodes one at a time with SIGTERM.

    The proof is that every process exits with status 0, that its log shows that it transferred its leaderships first,
    and, if all nodes are restarted, that at least one was a leader.
    """

    words = "rolling restart"

    async def inject(self) -> None:
        self.targets = self.run_context.nodes_among(self.plan.nodes)
        rounds = [await restart_gracefully(self.run_context.processes, node) for node in self.targets]
        self.proof.evidence["rounds"] = rounds
        has_led = self.plan.nodes is not None or any(round_["led"] for round_ in rounds)
        self.proof.fired = has_led and all(
            round_["by_itself"] and round_["status"] == 0 and not round_["kept"] and round_["pid"] != round_["new_pid"]
            for round_ in rounds
        )
        failed = [round_ for round_ in rounds if round_["by_itself"] and round_["status"]]
        wrong = [f"node {round_['node']} exited with status {round_['status']}" for round_ in failed]
        self.proof.violation = ", ".join(wrong)

    async def heal(self) -> None:
        await self.restart_exited_targets()


async def restart_gracefully(processes: NodeProcesses, node: NodeId) -> dict[str, Any]:
    """Stop a node with SIGTERM, start it, and wait until it is ready. Returns details of the old and the new process,
    which show that the restart happened."""
    before = processes.pid(node)
    by_itself = await processes.stop(node)
    status = processes.exit_status(node)
    led, kept = leadership_handover_counts(processes.log_file(node).read_text(errors="replace"))
    await processes.start(node)
    # The checks report a cluster that does not settle in time.
    with suppress(Exception):
        await processes.wait_ready(timeout=READY_SECONDS)
    return {
        "node": node,
        "pid": before,
        "by_itself": by_itself,
        "status": status,
        "led": led,
        "kept": kept,
        "new_pid": processes.pid(node),
    }


def leadership_handover_counts(log: str) -> tuple[int, int]:
    """Return how many Raft groups a stopped node was leader of at SIGTERM, and how many it was still leader of at exit.

    Without a SIGTERM in the log, all groups that it led are counted.
    """
    leads: set[str] = set()
    led: set[str] | None = None
    for event, group in _SAID.findall(log):
        match event:
            case "starting":
                leads = set()
                led = None
            case "stopping":
                led = set(leads)
            case "leadership began":
                leads.add(group)
            case _:
                leads.discard(group)
    if led is None:
        return len(leads), len(leads)
    return len(led), len(led & leads)


LEAST_SHARE, LEAST_SECONDS = 0.4, 0.2
"""The minimum share and duration that count as starvation. A share of a very short time is meaningless."""


class CpuStarvationFault(Fault[Starve]):
    words = "starve {where} ({plan.manner})"

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)  # type: ignore[arg-type]
        self._pids: dict[NodeId, int] = {}
        self._throttle_tasks: list[asyncio.Task[None]] = []
        self._cpu_hogs: list[subprocess.Popen[bytes]] = []
        self._stopped_s: dict[NodeId, float] = {}
        self._cpu_times_before: dict[NodeId, tuple[int, int]] = {}
        self._began = 0.0

    @classmethod
    def unavailable_reason(cls, plan: Starve, capabilities: Capabilities) -> str:
        if plan.manner == "hogs" and len(os.sched_getaffinity(0)) < 2:
            return "this machine has only one CPU, so CPU hogs would starve all nodes and the experiment itself"
        return ""

    async def inject(self) -> None:
        self._pids = self.choose_running_targets()
        self._began = time.monotonic()
        if self.plan.manner == "throttle":
            self._throttle_tasks = [asyncio.create_task(self._throttle(node, pid)) for node, pid in self._pids.items()]
            return
        cpu = max(os.sched_getaffinity(0))
        for node, pid in self._pids.items():
            self._cpu_times_before[node] = _cpu_run_and_wait_ns(pid)
            _pin_to_cpus(pid, {cpu})
        for _ in range(self.plan.hogs):
            # Use a separate session, because Linux divides CPU time among sessions first and then within them.
            hog = subprocess.Popen(  # noqa: ASYNC220, S603
                [self.run_context.python, "-c", "while True: pass"], start_new_session=True
            )
            os.sched_setaffinity(hog.pid, {cpu})
            self._cpu_hogs.append(hog)

    async def _throttle(self, node: NodeId, pid: int) -> None:
        with suppress(ProcessLookupError):  # it has exited, which the final read reports
            while True:
                os.kill(pid, signal.SIGSTOP)
                stopped = time.monotonic()
                try:
                    await asyncio.sleep(self.plan.stop_ms / 1000)
                finally:
                    os.kill(pid, signal.SIGCONT)
                    self._stopped_s[node] = self._stopped_s.get(node, 0.0) + time.monotonic() - stopped
                await asyncio.sleep(self.plan.run_ms / 1000)

    async def heal(self) -> None:
        for task in self._throttle_tasks:
            task.cancel()
        if self._throttle_tasks:
            await asyncio.wait(self._throttle_tasks)
        lasted = time.monotonic() - self._began
        stalled_s = dict(self._stopped_s)
        shares = {node: stopped / lasted for node, stopped in self._stopped_s.items()}
        for node, (ran_before, waited_before) in self._cpu_times_before.items():
            pid = self._pids[node]
            with suppress(OSError):  # the process has exited
                ran, waited = _cpu_run_and_wait_ns(pid)
                _pin_to_cpus(pid, os.sched_getaffinity(0))
                shares[node] = (waited - waited_before) / max(1, ran - ran_before + waited - waited_before)
                stalled_s[node] = (waited - waited_before) / 1e9
        for hog in self._cpu_hogs:
            hog.kill()
            await asyncio.to_thread(hog.wait)
        stalled_shares = {str(node): round(share, 2) for node, share in shares.items()}
        self.proof.evidence |= {"seconds": round(lasted, 1), "share_of_time_stalled": stalled_shares}
        enough = bool(shares) and min(stalled_s.values()) >= LEAST_SECONDS
        self.proof.fired = enough and min(shares.values()) >= LEAST_SHARE


def _cpu_run_and_wait_ns(pid: int) -> tuple[int, int]:
    """Return the total run time and CPU wait time of a process's main thread. Raises OSError if it is gone."""
    ran, waited, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
    return int(ran), int(waited)


def _pin_to_cpus(pid: int, cpus: set[int]) -> None:
    """Pin all threads of a process to `cpus`, unless it has exited. Raises OSError if that fails."""
    with suppress(psutil.NoSuchProcess):
        for thread in psutil.Process(pid).threads():
            with suppress(ProcessLookupError):  # a thread that ends meanwhile
                os.sched_setaffinity(thread.id, cpus)
