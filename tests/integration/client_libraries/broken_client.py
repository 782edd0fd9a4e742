"""The conformance program with deliberate flaws, one for each rule of the suite.

Usage: ``python -m tests.integration.client_libraries.broken_client FLAW,FLAW ROLE``
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import raftmq
from raftmq.core.records.batch import partition_for_key
from raftmq.testing.conformance import program


async def produce(client: raftmq.Client, stop: asyncio.Event, flaws: Collection[str]) -> None:
    """Each flaw spoils one of the first records."""
    count = 0
    async with client.producer("orders") as producer:

        async def send(number: int, *, partition: int | None = None, shift: int = 0) -> None:
            receipt = await producer.send(b"%d" % number, key=b"key-%d" % (number % 16), partition=partition)
            print("stored", number, receipt.partition, receipt.offset + shift)

        while count < 24 or not stop.is_set():
            if count == 1 and "stores-twice" in flaws:
                await send(count)
            if count == 2 and "wrong-partition" in flaws:
                await send(count, partition=(partition_for_key(b"key-2", 3) + 1) % 3)
            elif "keeps-partition-count" in flaws:
                await send(count, partition=partition_for_key(b"key-%d" % (count % 16), 3))
            elif count == 3 and "wrong-receipt" in flaws:
                await send(count, shift=10_000)
            elif count == 4 and "gives-up" in flaws:
                print("failed", count, "UNAVAILABLE", "NOT_APPLIED")
            elif count == 5 and "drops-silently" in flaws:
                pass
            elif count in (6, 22) and "reorders" in flaws:
                await send(28 - count)
            else:
                await send(count)
            count += 1
            await asyncio.sleep(0.04)
    print("done", count)


async def work(client: raftmq.Client, stop: asyncio.Event, flaws: Collection[str]) -> None:
    async def handle(message: raftmq.QueueMessage) -> None:
        if message.value == b"fails-once" and message.attempt == 1 and "ignores-failures" not in flaws:
            if "crashes" in flaws:
                os._exit(3)
            raise RuntimeError("the first attempt fails")
        if "acknowledges-first" in flaws:
            await message.ack()
        if "loses-lease" in flaws and message.value == b"slow" and message.attempt == 1:
            await message.extend(0, alone=True)
        if "loses-lease" in flaws or "outlasts-lease" in flaws:
            await asyncio.shield(program.handle(message.value))
        else:
            await program.handle(message.value)

    with suppress(raftmq.errors.LeaseExpired):  # a fault made an acknowledgement late, so its message was redelivered
        async with client.queue("orders", "workers") as worker:
            await worker.run(handle, concurrency=8, stop=stop)
    if "stops-silently" not in flaws:
        print("done")


def is_slow_handled() -> bool:
    outputs = Path(os.environ["RAFTMQ_CHAOS_DIR"]).glob("consume.*")
    return any("handled slow" in output.read_text() for output in outputs)


async def read_record(record: raftmq.ConsumedRecord, flaws: Collection[str]) -> None:
    if record.value == b"slow" and "loses-session" in flaws:
        if not is_slow_handled():  # otherwise the members would evict each other for ever
            time.sleep(program.SLOW_S)  # noqa: ASYNC251  blocking the heartbeats is the flaw
        print("handled slow")
    elif record.value == b"0" and "reads-out-of-order" in flaws:
        print("handled 16\nhandled 0")  # both have the same key
    else:
        await program.handle(record.value)


async def consume(client: raftmq.Client, stop: asyncio.Event, flaws: Collection[str]) -> None:
    # These sessions make the flaws show on a busy machine too.
    session_ms = 60_000 if "stays-in-group" in flaws else 2_000 if "loses-session" in flaws else 6_000
    async with client.consumer("orders", group="readers", session_timeout_ms=session_ms, commit="manual") as consumer:

        async def read() -> None:
            while True:
                records = list((await consumer.next_batch()).records)
                if "commits-first" in flaws:
                    await asyncio.gather(consumer.commit(), return_exceptions=True)
                for record in records:
                    await read_record(record, flaws)
                await asyncio.gather(consumer.commit(), return_exceptions=True)

        reading = asyncio.create_task(read())
        await stop.wait()
        if "stays-in-group" in flaws:
            print("done", flush=True)
            os._exit(0)
        reading.cancel()
    print("done")


async def main(flaws: Collection[str], role: str) -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    addresses = os.environ["RAFTMQ_BOOTSTRAP"]
    host, port = addresses.split(",")[0].split(":")
    address_map = (lambda *_: (host, int(port))) if "keeps-to-one-node" in flaws else None
    async with raftmq.connect(addresses, tls=os.environ["RAFTMQ_TLS"], address_map=address_map) as client:
        await {"produce": produce, "work": work, "consume": consume}[role](client, stop, flaws)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1].split(","), sys.argv[2]))
