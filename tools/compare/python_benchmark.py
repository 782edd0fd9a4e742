"""The Python side of ``languages``. It has the options and the output of the Go and TypeScript benchmarks.

A producer sends its records twice, and prints the seconds of each pass. A worker or a group member prints the seconds
that it took for the second half of its records.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time

import raftmq

CONCURRENCY = 64


async def produce(client: raftmq.Client, topic: str, count: int, size: int) -> None:
    value = bytes(size)
    async with client.producer(topic) as producer:
        for _ in range(2):
            began = time.perf_counter()
            for number in range(count):
                await producer.enqueue(value, key=b"key-%d" % (number % 1000))
            await producer.flush()
            print(time.perf_counter() - began)


async def read(client: raftmq.Client, role: str, topic: str, count: int) -> None:
    handled, began, stop = 0, 0.0, asyncio.Event()

    async def handle(_: object) -> None:
        nonlocal handled, began
        handled += 1
        if handled == count // 2:
            began = time.perf_counter()
        elif handled == count:
            print(time.perf_counter() - began)
            stop.set()

    if role == "work":
        async with client.queue(topic, "python") as worker:
            await worker.run(handle, concurrency=CONCURRENCY, stop=stop)
        return
    async with client.consumer(topic, group=f"{topic}-python") as consumer:
        async for record in consumer:
            await handle(record)
            if stop.is_set():
                return


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--role", choices=("produce", "work", "consume"), default="produce")
    parser.add_argument("--topic", required=True)
    parser.add_argument("--count", type=int, required=True)
    parser.add_argument("--size", type=int, default=0)
    options = parser.parse_args()
    async with raftmq.connect(os.environ["RAFTMQ_BOOTSTRAP"]) as client:
        if options.role == "produce":
            await produce(client, options.topic, options.count, options.size)
        else:
            await read(client, options.role, options.topic, options.count)


if __name__ == "__main__":
    asyncio.run(main())
