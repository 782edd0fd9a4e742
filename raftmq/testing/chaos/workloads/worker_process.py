"""The entry point of a worker process, which ``raftmq.testing.chaos.worker_supervisor`` starts and controls."""

from __future__ import annotations

import asyncio
import sys

from raftmq.testing.chaos import workloads
from raftmq.testing.chaos.worker_supervisor import STOP, Task
from raftmq.testing.chaos.workloads.shared_state import LoadContext
from raftmq.testing.cluster_launcher import HOST
from raftmq.testing.history.jsonl_recorder import Recorder


async def main() -> None:
    """Run the worker until standard input closes, which means that the parent process has finished or died."""
    orders = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    task = Task.model_validate_json(await orders.readline())
    with Recorder.for_worker(task.history, task.began_ns, task.first) as recorder:
        bootstrap = ",".join(f"{HOST}:{port}" for port in task.ports.values())
        load = LoadContext(bootstrap, task.topic, task.partitions, recorder, ports=task.ports, tls=task.tls)
        work = asyncio.create_task(workloads.worker(task.plan, load, task.number, task.seed, task.position))
        listening = asyncio.create_task(_listen_for_stop(orders, load.stopping))
        await asyncio.wait({work, listening}, return_when=asyncio.FIRST_COMPLETED)
        listening.cancel()
        if not work.done():
            work.cancel()
            await asyncio.wait({work})
        if not work.cancelled():
            work.result()


async def _listen_for_stop(orders: asyncio.StreamReader, stopping: asyncio.Event) -> None:
    while line := await orders.readline():
        if line == STOP:
            stopping.set()


if __name__ == "__main__":
    asyncio.run(main())
