"""Provides the producers and consumers that overload a cluster."""

from __future__ import annotations

import asyncio
import base64
import random
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from itertools import cycle, islice
from typing import NamedTuple

from raftmq.testing.load.client import CONNECTIONS, LOAD_USER, Client, Protocol
from raftmq.testing.load.connections.base import NUMBER_BYTES, Queue, TrafficCounts, User
from raftmq.testing.load.tasks import run_all, run_in_background, wait_or_cancel

PRODUCERS = 48
UNPIPELINED_PRODUCERS_MAX = 600
"""A protocol without pipelining needs a connection for each request in flight, and gets at most this many per node."""
_TICK_SECONDS = 0.01
_LATE_SECONDS_MAX = 0.1
_NOISE_BYTES = 9_000_000


class Batch(NamedTuple):
    """The messages of one request."""

    queue: Queue
    messages: int
    message_bytes: int
    is_compressed: bool = False
    """Whether the messages consist of one repeated byte, and are compressed if the protocol can do that."""


class Rates(NamedTuple):
    """The messages per second of a load, and the share of a core that this process needed for it."""

    sent: float
    acknowledged: float
    cpu_share: float


def round_robin_batches(queues: Sequence[Queue], messages: int, message_bytes: int) -> Iterator[Batch]:
    """Yield batches for each queue in turn, without end."""
    return (Batch(queue, messages, message_bytes) for queue in cycle(queues))


class Traffic:
    """The clients of the user who causes the overload. Each message that they send has a number of its own."""

    def __init__(self, protocol: Protocol, user: User = LOAD_USER) -> None:
        self._user = user
        self.protocol = protocol
        self.kind = CONNECTIONS[protocol]
        self.tally = TrafficCounts()
        self._sent_count = 0
        self._random_filler = base64.b64encode(random.randbytes(_NOISE_BYTES))  # SQS carries only text

    @contextmanager
    def clients(
        self, number: int, protocol: Protocol | None = None, tally: TrafficCounts | None = None
    ) -> Iterator[list[Client]]:
        clients = [Client(protocol or self.protocol, self._user, tally or self.tally) for _ in range(number)]
        try:
            yield clients
        finally:
            for client in clients:
                client.close()

    def values(self, batch: Batch) -> list[bytes]:
        size = batch.message_bytes - NUMBER_BYTES
        at = random.randrange(len(self._random_filler) - size)
        filler = b"x" * size if batch.is_compressed else self._random_filler[at : at + size]
        numbers = range(self._sent_count, self._sent_count + batch.messages)
        self._sent_count += batch.messages
        return [b"%0*d%b" % (NUMBER_BYTES, number, filler) for number in numbers]

    async def send(self, batches: Iterable[Batch], in_flight: int, protocol: Protocol | None = None) -> None:
        """Send `batches` in a closed loop, and wait until all are acknowledged."""
        remaining = iter(batches)
        producers = min(in_flight, PRODUCERS)
        if not CONNECTIONS[protocol or self.protocol].is_pipelined:
            producers = in_flight = min(in_flight, UNPIPELINED_PRODUCERS_MAX)

        async def send_remaining(client: Client) -> None:
            for batch in remaining:
                await client.send(batch.queue, self.values(batch), compress=batch.is_compressed)

        with self.clients(producers, protocol) as clients:
            await run_all(send_remaining(client) for client in islice(cycle(clients), in_flight))

    async def measure_rates(self, warm_up_seconds: float, seconds: float) -> Rates:
        """Wait for the load to settle, and then measure it for `seconds`."""

        def totals() -> tuple[float, ...]:
            return self._sent_count, len(self.tally.acknowledged), time.process_time()

        await asyncio.sleep(warm_up_seconds)
        began = time.monotonic()
        before = totals()
        await asyncio.sleep(seconds)
        elapsed = time.monotonic() - began
        return Rates(*((after - first) / elapsed for first, after in zip(before, totals(), strict=True)))

    async def offer(self, batches: Iterator[Batch], per_second: float, seconds: float) -> Rates:
        """Send batches at a fixed rate for `seconds`, without waiting for responses or retrying, and then wait at most
        as long for the responses. The rates leave out the first quarter of the time.

        A batch is left out if flow control holds back its connection, or if this process falls behind.
        """
        sends: list[asyncio.Task[object]]

        async def send_at_rate(clients: Sequence[Client]) -> None:
            previous = time.monotonic()
            while True:
                await asyncio.sleep(_TICK_SECONDS)
                now = time.monotonic()
                due = int(now * per_second) - int(max(previous, now - _LATE_SECONDS_MAX) * per_second)
                previous = now
                for batch in islice(batches, due):
                    if (client := random.choice(clients)).has_room(batch.queue):
                        sends.append(asyncio.create_task(client.try_send(batch.queue, self.values(batch))))

        with self.clients(PRODUCERS if self.kind.is_pipelined else UNPIPELINED_PRODUCERS_MAX) as clients:
            async with run_in_background(()) as sends:
                async with run_in_background([send_at_rate(clients)]):
                    rates = await self.measure_rates(seconds / 4, seconds * 3 / 4)
                if sends:
                    await wait_or_cancel(seconds, asyncio.wait(sends))
        return rates

    @asynccontextmanager
    async def run_consumers(
        self, assignments: Sequence[Sequence[Queue]], *, decode: bool = False
    ) -> AsyncIterator[None]:
        """Run one consumer for each list of queues during the block."""
        if not self.kind.is_pipelined:
            assignments = [[queue] for queues in assignments for queue in queues]
        with self.clients(len(assignments)) as clients:
            pairs = zip(clients, assignments, strict=True)
            async with run_in_background(client.consume(queues, decode=decode) for client, queues in pairs):
                yield
