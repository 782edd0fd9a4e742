"""Defines the ways to overload a cluster.

A scenario creates its queues and their backlog, calls `ScenarioContext.begin`, applies its load, and returns when its
backlog is gone or its time is up. All its clients have disconnected by then.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import cycle, islice

from raftmq.cli.commands.bench.overload.broker import Broker
from raftmq.cli.commands.bench.overload.own_cluster import OwnCluster
from raftmq.common.polling import poll_until
from raftmq.testing.chaos import shim
from raftmq.testing.load.client import Client, Protocol, group_queues_by_leader
from raftmq.testing.load.connections.base import Address, Closed, LoadConnection, Queue, TrafficCounts
from raftmq.testing.load.tasks import run_all, run_in_background, wait_or_cancel
from raftmq.testing.load.traffic import Batch, Traffic, round_robin_batches

SMALL_DIVISOR = 5
OVERLOAD_FACTOR = 10
PUBLISHERS_SECONDS_MAX = 90.0
"""Publishers that are not done by then are taken to be stuck."""
AMQP_LEASE_GRACE_SECONDS = 10.0
"""How long the leases of an AMQP consumer outlive its node."""


class Scenario(StrEnum):
    CATCH_UP = "catch-up"
    BURST = "burst"
    TENFOLD = "tenfold"
    LARGE = "large"
    PUBLISHERS = "publishers"
    EXCHANGE = "exchange"
    STALLED = "stalled"
    RECONNECT = "reconnect"
    DEAD_NODE = "dead-node"
    HUNG_DISK = "hung-disk"


@dataclass
class ScenarioContext:
    """What a scenario works with, and what it reports."""

    broker: Broker
    traffic: Traffic
    name: str
    quiet_queue: Queue
    is_small: bool
    begin: Callable[[], Awaitable[None]]
    """Starts the measurements."""
    queues: list[Queue] = field(default_factory=list)
    load: str = ""
    """A description of the load that was really applied."""
    throughput_ratio: float | None = None

    @property
    def seconds(self) -> float:
        """The usual duration of a load."""
        return 3.0 if self.is_small else 10.0

    def scale_down(self, full: int) -> int:
        return full // SMALL_DIVISOR if self.is_small else full

    async def create(self, count: int) -> list[Queue]:
        self.queues = await self.broker.create(self.name, count)
        return self.queues

    async def fill(self, messages: int, message_bytes: int) -> None:
        batch_size = min(2000, 250_000 // message_bytes)
        await self.broker.fill(
            self.traffic, [*islice(round_robin_batches(self.queues, batch_size, message_bytes), messages // batch_size)]
        )

    def assignments(self, consumers: int) -> list[list[Queue]]:
        """Give each consumer all partitions of a log, or one of the queues."""
        if self.traffic.kind.is_log:
            return [self.queues] * consumers
        return [[queue] for queue in islice(cycle(self.queues), consumers)]

    def bystander_node(self, *queues: Queue) -> Address:
        """Return a node that leads neither the quiet client's queue nor `queues`."""
        leaders = [queue.address for queue in (self.quiet_queue, *queues)]
        return next(address for address in self.broker.addresses if address not in leaders)


async def catch_up(stage: ScenarioContext) -> None:
    """Many consumers read a backlog at once. A log has small records, which cost the most to convert, and queues have
    more data than a node has memory.
    """
    is_log = stage.traffic.kind.is_log
    messages = stage.scale_down(240_000 if is_log else 150_000)
    consumers = 50 if stage.is_small else 100
    await stage.create(24 if is_log else 50)
    await stage.fill(messages, 200 if is_log else 4000)
    await stage.begin()
    tally = stage.traffic.tally
    wanted = len(tally.acknowledged) * (consumers if is_log else 1)
    async with stage.traffic.run_consumers(stage.assignments(consumers)):
        await poll_until(lambda: tally.deliveries >= wanted, stage.seconds)
    stage.load = f"{consumers} consumers received {tally.deliveries:,} of {wanted:,} messages"


async def burst(stage: ScenarioContext) -> None:
    """One application sends a burst to many queues that have consumers, without waiting for acknowledgements."""
    queues = await stage.create(stage.scale_down(1000))
    batches = [*islice(round_robin_batches(queues, 2, 1000), 30 * len(queues))]
    messages = 2 * len(batches)
    tally = stage.traffic.tally

    async def send_and_drain() -> None:
        await stage.traffic.send(batches, len(batches))
        await poll_until(lambda: tally.deliveries >= messages)

    await stage.begin()
    async with stage.traffic.run_consumers([queues[first::36] for first in range(36)]):
        await wait_or_cancel(2 * stage.seconds, send_and_drain())
    stage.load = (
        f"of {messages:,} messages for {len(queues):,} queues or partitions, {len(tally.acknowledged):,} were "
        f"acknowledged and {tally.deliveries:,} delivered"
    )


async def tenfold(stage: ScenarioContext) -> None:
    """Producers find the best throughput in closed loops of several depths, and then offer ten times as much."""
    queues = await stage.create(6)
    traffic = stage.traffic
    batch_messages = 10
    batches = round_robin_batches(queues, batch_messages, 1000)
    await stage.begin()
    best = 0.0
    for in_flight in (12, 48, 192):
        async with run_in_background([traffic.send(batches, in_flight)]):
            best = max(best, (await traffic.measure_rates(stage.seconds / 18, stage.seconds / 6)).acknowledged)
    offered = OVERLOAD_FACTOR * best
    rates = await traffic.offer(batches, offered / batch_messages, stage.seconds * 2 / 3)
    stage.throughput_ratio = rates.acknowledged / best if best else 0.0
    stage.load = (
        f"the best throughput was {best:,.0f} messages/s; of {offered:,.0f} offered, {rates.sent:,.0f} were sent and "
        f"{rates.acknowledged:,.0f} acknowledged; the load generator used {rates.cpu_share:.0%} of a core"
    )


async def large(stage: ScenarioContext) -> None:
    """Consumers read batches that expand from a few kilobytes to 16 MB, while producers send the largest messages that
    the protocol allows and, if it has compression, more such batches.
    """
    queues = await stage.create(12)
    kind = stage.traffic.kind
    compressed = [
        Batch(queue, 32, 500_000, is_compressed=True) for queue in islice(cycle(queues), stage.scale_down(60))
    ]
    size = kind.large_message_bytes
    batches = [*islice(round_robin_batches(queues, 1, size), stage.scale_down(400_000_000) // size)]
    await stage.broker.fill(stage.traffic, compressed[: len(compressed) // 2 if kind.is_log else None])
    await stage.begin()
    loads = [stage.traffic.send(batches, 48)]
    if kind.is_log:
        loads.append(stage.traffic.send(compressed[len(compressed) // 2 :], 12))
    async with stage.traffic.run_consumers(stage.assignments(24), decode=stage.traffic.protocol is Protocol.GRPC):
        await wait_or_cancel(stage.seconds, run_all([*loads, asyncio.sleep(stage.seconds / 2)]))
    tally = stage.traffic.tally
    stage.load = (
        f"{len(tally.acknowledged):,} messages of 500 kB (compressed) and {size // 1000:,} kB were acknowledged, and "
        f"24 consumers received {tally.deliveries:,}"
    )


async def publishers(stage: ScenarioContext) -> None:
    """Many publishers each send a burst of large messages to one node, together more than it has memory."""
    (queue,) = await stage.create(1)
    traffic = stage.traffic
    count = stage.scale_down(300)
    share = 20
    batch = Batch(queue, 1, 100_000)
    in_flight = 4 if traffic.kind.is_pipelined else 1
    await stage.begin()

    async def publish(client: Client) -> None:
        for _ in range(share // in_flight):
            await client.send(queue, traffic.values(batch))

    began = time.monotonic()
    with traffic.clients(count) as clients:
        is_done = await wait_or_cancel(PUBLISHERS_SECONDS_MAX, run_all(map(publish, in_flight * clients)))
    stage.load = (
        f"of {share * count:,} messages of 100 kB from {count} publishers, {len(traffic.tally.acknowledged):,} were "
        f"acknowledged in {time.monotonic() - began:.1f} s"
    )
    if not is_done:
        raise TimeoutError(stage.load)


async def exchange(stage: ScenarioContext) -> None:
    """One application keeps thousands of gRPC Publish calls in flight. The quiet client uses that method too."""
    assert isinstance(stage.broker, OwnCluster)
    (queue,) = await stage.create(1)
    for bound in (queue, stage.quiet_queue):
        await stage.broker.bind_to_exchange(bound)
    calls = stage.scale_down(3600)
    flooded = replace(queue, address=stage.quiet_queue.address)
    await stage.begin()
    await wait_or_cancel(stage.seconds, stage.traffic.send(round_robin_batches([flooded], 1, 100), calls))
    stage.load = f"with {calls:,} calls in flight, {len(stage.traffic.tally.acknowledged):,} were acknowledged"


async def stalled(stage: ScenarioContext) -> None:
    """Consumers ask for a backlog and stop reading their sockets, while a producer goes on."""
    queues = await stage.create(24)
    consumers = stage.scale_down(300)
    await stage.fill(stage.scale_down(4000), 100_000)
    await stage.begin()
    connections: list[LoadConnection] = []

    async def stall(client: Client, assigned: Sequence[Queue]) -> None:
        for address, led in group_queues_by_leader(assigned).items():
            with suppress(Closed):
                connection = await client.connection(address)
                await connection.request_backlog(led)
                connection.set_reading(is_reading=False)
                connections.append(connection)

    with stage.traffic.clients(consumers) as clients:
        stalls = map(stall, clients, stage.assignments(consumers), strict=False)
        await wait_or_cancel(
            stage.seconds, run_all([*stalls, stage.traffic.send(round_robin_batches(queues, 1, 10_000), 1)])
        )
        # A client learns that its connection was closed only after it has read what came before.
        for connection in connections:
            connection.set_reading(is_reading=True)
        await asyncio.sleep(stage.seconds / 6)
    stage.load = f"{consumers} consumers did not read {len(connections)} connections for {stage.seconds:g} s"


async def reconnect(stage: ScenarioContext) -> None:
    """Many clients connect at once and send a message each. Then all lose their connections, and do so again."""
    queues = await stage.create(6)
    count = stage.scale_down(2000)
    waves = 3
    traffic = stage.traffic
    await stage.begin()

    async def connect_in_waves(clients: Sequence[Client]) -> None:
        for _ in range(waves):
            pairs = zip(clients, round_robin_batches(queues, 1, 100), strict=False)
            await run_all(client.send(batch.queue, traffic.values(batch)) for client, batch in pairs)
            for client in clients:
                client.close()

    began = time.monotonic()
    with traffic.clients(count) as clients:
        await wait_or_cancel(2 * stage.seconds, connect_in_waves(clients))
    stage.load = (
        f"{count:,} clients connected {waves} times, and {len(traffic.tally.acknowledged):,} of {waves * count:,} "
        f"messages were acknowledged in {time.monotonic() - began:.1f} s"
    )


async def dead_node(stage: ScenarioContext) -> None:
    """Workers lease a backlog through a node that is then killed. The leases end together, and other workers take over.

    That node does not lead their queue, except with Kafka, whose share groups lease only from the leader.
    """
    assert isinstance(stage.broker, OwnCluster)
    traffic = stage.traffic
    is_kafka = traffic.protocol is Protocol.KAFKA
    queues = await stage.create(3)
    if is_kafka:
        queue = next(queue for queue in queues if queue.address != stage.quiet_queue.address)
        victim = queue.address
    else:
        queue = max(queues, key=lambda queue: queue.address == stage.quiet_queue.address)
        victim = stage.bystander_node(queue)
    stage.queues = [queue]
    messages = stage.scale_down(200_000)
    await stage.fill(messages, 30)
    # A share session holds at most 10,000 records. SQS leases ten in a request, so it also needs more time.
    workers = 32 if traffic.protocol in (Protocol.KAFKA, Protocol.SQS) else 1
    leasing_seconds = stage.seconds * (3.5 if traffic.protocol is Protocol.SQS else 1)
    lease_seconds = leasing_seconds + 2
    if traffic.kind.is_log:
        await stage.broker.create_worker_group(queue, lease_seconds)
    await stage.begin()
    expiry = time.monotonic() + lease_seconds
    held = TrafficCounts()
    with traffic.clients(workers, tally=held) as clients:
        async with run_in_background(client.hold(replace(queue, address=victim), expiry) for client in clients):
            await poll_until(lambda: len(held.read) >= messages, leasing_seconds)
            # From here on, the fault closes these workers' connections.
            traffic.tally.closed += held.closed
            traffic.tally.first_close = traffic.tally.first_close or held.first_close
            await stage.broker.kill(victim)
    queue = await stage.broker.wait_for_failover(queue)
    if traffic.protocol is Protocol.AMQP:
        expiry = time.monotonic() + AMQP_LEASE_GRACE_SECONDS
    elif is_kafka:
        expiry = time.monotonic() + lease_seconds
    with traffic.clients(workers) as clients:
        async with run_in_background(client.hold(queue, expiry + 3600) for client in clients):
            timeout = expiry - time.monotonic() + max(stage.seconds / 2, 5)
            await poll_until(lambda: len(traffic.tally.read) >= messages, timeout)
    stage.load = (
        f"the killed node's workers held {len(held.read):,} leases, and {len(held.read & traffic.tally.read):,} of "
        "those messages were delivered again"
    )


async def hung_disk(stage: ScenarioContext) -> None:
    """One node's syncs hang, while producers write more than it has memory to the queues that the other nodes lead."""
    assert isinstance(stage.broker, OwnCluster)
    victim = stage.bystander_node()
    queues = [queue for queue in await stage.create(stage.scale_down(240)) if queue.address != victim]
    seconds = max(6, 1.5 * stage.seconds)
    await stage.begin()
    batches = islice(round_robin_batches(queues, 4, 100_000), stage.scale_down(1750))
    await run_all([stage.broker.hang_disk(victim, seconds), wait_or_cancel(seconds, stage.traffic.send(batches, 48))])
    is_in_sync = await wait_or_cancel(2 * stage.seconds, stage.broker.wait_in_sync(queues))
    stage.load = (
        f"{len(stage.traffic.tally.acknowledged) // 10:,} MB were acknowledged while the disk hung for {seconds:g} s"
        + ("" if is_in_sync else f", and its node had not caught up {2 * stage.seconds:g} s later")
    )


SCENARIOS: Mapping[Scenario, Callable[[ScenarioContext], Awaitable[None]]] = {
    Scenario.CATCH_UP: catch_up,
    Scenario.BURST: burst,
    Scenario.TENFOLD: tenfold,
    Scenario.LARGE: large,
    Scenario.PUBLISHERS: publishers,
    Scenario.EXCHANGE: exchange,
    Scenario.STALLED: stalled,
    Scenario.RECONNECT: reconnect,
    Scenario.DEAD_NODE: dead_node,
    Scenario.HUNG_DISK: hung_disk,
}


def skip_reason(protocol: Protocol, scenario: Scenario, *, is_external: bool) -> str | None:
    """Return why a cell cannot run, or None if it can."""
    if scenario is Scenario.EXCHANGE and protocol is not Protocol.GRPC:
        return "it floods a method of gRPC"
    if scenario in (Scenario.DEAD_NODE, Scenario.HUNG_DISK) and is_external:
        return "the benchmark injects faults only into nodes that it starts itself"
    return shim.why_cannot_build() if scenario is Scenario.HUNG_DISK else None
