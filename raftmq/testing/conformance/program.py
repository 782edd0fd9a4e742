"""The Python client's conformance program, and the model for other languages. docs/build/conformance.md specifies it.

Run the suite on it with ``raftmq conformance -- python -m raftmq.testing.conformance.program``.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import suppress
from functools import partial

import raftmq

SLOW_S = 8


async def produce(client: raftmq.Client, stop: asyncio.Event) -> None:
    def report(number: int, receipt: asyncio.Future[raftmq.RecordReceipt]) -> None:
        if isinstance(error := receipt.exception(), raftmq.RaftmqError):
            print("failed", number, error.reason, error.outcome.value)
        else:
            print("stored", number, receipt.result().partition, receipt.result().offset)

    count = 0
    async with client.producer("orders") as producer:
        while not stop.is_set():
            receipt = await producer.enqueue(b"%d" % count, key=b"key-%d" % (count % 16))
            receipt.add_done_callback(partial(report, count))
            count += 1
            await asyncio.sleep(0.04)
    print("done", count)


async def handle(value: bytes | None) -> None:
    if value == b"slow":
        await asyncio.sleep(SLOW_S)
    print("handled", (value or b"").decode())


async def work(client: raftmq.Client, stop: asyncio.Event) -> None:
    async def handle_message(message: raftmq.QueueMessage) -> None:
        if message.value == b"fails-once" and message.attempt == 1:
            raise RuntimeError("the first attempt fails")
        await handle(message.value)

    with suppress(raftmq.errors.LeaseExpired):  # a fault made an acknowledgement late, so its message was redelivered
        async with client.queue("orders", "workers") as worker:
            await worker.run(handle_message, concurrency=8, stop=stop)
    print("done")


async def consume(client: raftmq.Client, stop: asyncio.Event) -> None:
    async with client.consumer("orders", group="readers", session_timeout_ms=6_000) as consumer:

        async def read() -> None:
            async for record in consumer:
                await handle(record.value)

        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(read())
            await stop.wait()
            reading.cancel()
    print("done")


async def main(role: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with raftmq.connect(os.environ["RAFTMQ_BOOTSTRAP"], tls=os.environ["RAFTMQ_TLS"]) as client:
        await {"produce": produce, "work": work, "consume": consume}[role](client, stop)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
