"""Worker processes are killed and revived, and an unexpected exit is reported."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from raftmq.testing.chaos import topology
from raftmq.testing.chaos.experiment import ClusterPlan, WorkQueue
from raftmq.testing.chaos.worker_supervisor import Task, WorkerProcesses
from raftmq.testing.history.jsonl_recorder import worker_history_path
from tests.integration.workload import until

pytestmark = pytest.mark.extended

NAME = "worker-1.1"


def task() -> Task:
    plan = WorkQueue(workload="work-queue", processes=True)
    return Task(plan=plan, number=0, position=0, seed=1, topic="t", partitions=1, began_ns=0)


def worker_processes(folder: Path, python: str = sys.executable) -> WorkerProcesses:
    """Create the worker processes for a cluster that is not running, so that they keep waiting for it."""
    return WorkerProcesses(topology.build(ClusterPlan(), folder, proxied=False), folder / "history.jsonl", python)


async def wait_for_restart(folder: Path, working: asyncio.Task[None]) -> None:
    """Wait until the worker's second process has started."""

    async def has_begun() -> bool:
        return working.done() or worker_history_path(folder / "history.jsonl", f"{NAME}.2").exists()

    await until(has_begun)
    assert not working.done()


async def test_killed_chaos_worker_restarts_with_a_new_pid_and_exits_when_cancelled(tmp_path: Path) -> None:
    workers = worker_processes(tmp_path)
    working = asyncio.create_task(workers.run(NAME, task(), asyncio.Event()))
    await workers.wait_until_started([NAME])
    worker = workers.workers[NAME]
    pids = [worker.pid]
    await worker.kill()
    pids.append(worker.pid)
    worker.revive()

    await wait_for_restart(tmp_path, working)
    pids.append(worker.pid)
    working.cancel()
    await asyncio.wait({working})
    pids.append(worker.pid)
    assert [pid is None for pid in pids] == [False, True, False, True]
    assert pids[0] != pids[2]
    assert (tmp_path / f"{NAME}.log").read_text() == ""


async def test_chaos_worker_restarts_even_if_the_restart_is_requested_before_its_kill_ends(tmp_path: Path) -> None:
    workers = worker_processes(tmp_path)
    working = asyncio.create_task(workers.run(NAME, task(), asyncio.Event()))
    await workers.wait_until_started([NAME])
    killing = asyncio.create_task(workers.workers[NAME].kill())
    await asyncio.sleep(0)
    workers.workers[NAME].revive()

    await wait_for_restart(tmp_path, working)
    await killing
    working.cancel()
    await asyncio.wait({working})


async def test_unexpected_worker_exit_raises_an_error(tmp_path: Path) -> None:
    with pytest.raises(OSError, match=r"worker-1\.1 exited unexpectedly with status 1:"):
        await worker_processes(tmp_path, "/bin/false").run(NAME, task(), asyncio.Event())
