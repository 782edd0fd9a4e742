"""A model test of one queue that gRPC, Kafka, AMQP and SQS clients use at once, while simulated nodes fail.

All four protocols publish to the topic `QUEUE`. Three queue groups consume it: AMQP consumers, SQS consumers and gRPC
workers. They acknowledge, requeue and reject messages, or disconnect with them. Meanwhile, clients purge, delete and
redeclare their own protocol's queue.

The property is that for each group, every acknowledged message was processed, dead-lettered, or removed on the request
of that group's own protocol.

A virtual host has a queue and a dead-letter queue of the same names, which its own AMQP clients use meanwhile. It must
lose no message either, and no message may cross between the two.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random

from pamqp.commands import Basic, Queue

from raftmq.errors import RaftmqError
from raftmq.settings import QueueSettings
from raftmq.testing.sim.world.network import CutMode
from tests.protocols.amqp.client import Closed, Message
from tests.protocols.sqs.speaker import Refused, redrive
from tests.support.protocols.simulated import NODES, FrontEndCluster, front_end_cluster

QUEUE = "orders"
AMQP, SQS, WORKERS = GROUPS = ("amqp", "sqs", "workers")
DEAD_LETTERS = {AMQP: "dead-amqp", SQS: "dead-sqs"}
VHOST = "twin"
LOAD_S = 10
"""How long clients publish and nodes fail, in virtual seconds."""
DRAIN_S = 60
CLIENT_ERRORS = (OSError, EOFError, Closed, Refused, RaftmqError)


@dataclass
class History:
    """The results that the clients observed."""

    sent_s: dict[bytes, float] = field(default_factory=dict)
    """When each message was handed to a node."""
    acknowledged: list[bytes] = field(default_factory=list)
    finished: dict[str, set[bytes]] = field(default_factory=lambda: {group: set() for group in GROUPS})
    """The messages that each group has processed, or that were found in its dead-letter queue."""
    removed_until_s: dict[str, float] = field(default_factory=lambda: dict.fromkeys(GROUPS, 0.0))
    """Each group's clients have asked to remove the messages that were sent before this time."""
    offsets: defaultdict[bytes, set[int]] = field(default_factory=lambda: defaultdict(set))
    events: Counter[str] = field(default_factory=Counter)
    vhost_acknowledged: set[bytes] = field(default_factory=set)
    vhost_finished: set[bytes] = field(default_factory=set)

    def missing(self) -> dict[str, list[bytes]]:
        """Return, for each group, the acknowledged messages that are unaccounted for."""
        missing = {
            group: [
                body
                for body in self.acknowledged
                if body not in self.finished[group] and self.sent_s[body] > self.removed_until_s[group]
            ]
            for group in GROUPS
        }
        missing[VHOST] = sorted(self.vhost_acknowledged - self.vhost_finished)
        return {group: bodies for group, bodies in missing.items() if bodies}

    def check(self) -> None:
        assert not self.missing(), f"acknowledged messages were lost: {self.missing()}"
        invented = set().union(*self.finished.values()) - self.sent_s.keys()
        assert not invented, f"nobody sent {invented}"
        crossed = {body for body in self.vhost_finished if not body.startswith(VHOST.encode())}
        assert not crossed, f"the virtual host received {crossed}"
        # No client sends a message twice. Only a standard SQS queue may store a send twice.
        doubled = [body for body, offsets in self.offsets.items() if len(offsets) > 1 and not body.startswith(b"sqs")]
        assert not doubled, f"stored twice: {doubled}"


class Scenario:
    """The clients and faults of one seed."""

    def __init__(self, cluster: FrontEndCluster, seed: int) -> None:
        self.history = History()
        self._cluster = cluster
        self._rng = Random(f"shared queue {seed}")
        self._numbers = count()
        self._is_draining = False

    async def run(self) -> None:
        await self._declare()
        publishers = (
            self._publish_grpc,
            self._publish_kafka,
            self._publish_amqp,
            self._publish_sqs,
            self._publish_vhost,
        )
        consumers = (self._consume_amqp, self._consume_amqp, self._consume_sqs, self._consume_grpc, self._consume_vhost)
        async with asyncio.TaskGroup() as tasks:
            publishing = [tasks.create_task(self._reconnecting(client)) for client in publishers]
            consuming = [tasks.create_task(self._reconnecting(client)) for client in consumers]
            await self._remove_messages()
            await asyncio.gather(self._inject_faults(), asyncio.sleep(LOAD_S))
            self._is_draining = True
            for task in publishing:
                task.cancel()
            with suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_S):
                    while self.history.missing():
                        with suppress(*CLIENT_ERRORS):
                            await self._read_dead_letters()
                        await asyncio.sleep(1)
            for task in consuming:
                task.cancel()

    async def _reconnecting(self, client: Callable[[int], Awaitable[None]]) -> None:
        """Run a client until cancelled. Whenever it ends or fails, start it again on a random node."""
        while True:
            with suppress(*CLIENT_ERRORS):
                await client(self._rng.choice(NODES))
            await self._pause(0.3)

    async def _pause(self, most_s: float) -> None:
        await asyncio.sleep(0.001 if self._is_draining else self._rng.uniform(0, most_s))

    # -- declaring and removing --------------------------------------------------------------------------------------

    async def _declare(self) -> None:
        """Create the queue through its three protocols, in any order."""
        async with self._cluster.amqp(1) as amqp, self._cluster.sqs(2) as sqs:
            await amqp.declare(DEAD_LETTERS[AMQP])
            await sqs.create(DEAD_LETTERS[SQS])
        for declare in self._rng.sample([self._declare_amqp, self._declare_sqs], 2):
            await declare(self._rng.choice(NODES))
        async with self._cluster.grpc() as client:
            settings = QueueSettings(lease_ms=2_000, attempts_max=0, backoff_first_ms=100, retention="delete_on_ack")
            await client.queues.set_group(QUEUE, WORKERS, settings)
            await client.admin.create_virtual_host(VHOST)
        async with self._cluster.amqp(3, VHOST) as amqp:
            await amqp.declare(DEAD_LETTERS[AMQP])
            await amqp.declare(QUEUE, x_dead_letter_exchange="", x_dead_letter_routing_key=DEAD_LETTERS[AMQP])

    async def _declare_amqp(self, node: int) -> None:
        async with self._cluster.amqp(node) as amqp:
            try:
                await amqp.declare(QUEUE, x_dead_letter_exchange="", x_dead_letter_routing_key=DEAD_LETTERS[AMQP])
            except Closed:  # a queue that SQS has created takes no arguments, and parks rejected messages
                await amqp.declare(QUEUE)

    async def _declare_sqs(self, node: int) -> None:
        async with self._cluster.sqs(node) as sqs:
            await sqs.create(QUEUE, VisibilityTimeout=2, RedrivePolicy=redrive(DEAD_LETTERS[SQS], 2))

    async def _remove_messages(self) -> None:
        """Let one protocol remove its backlog, which must not affect the other groups."""
        await asyncio.sleep(self._rng.uniform(1, 3))
        group = self._rng.choice([AMQP, SQS])
        request = self._rng.choice(["purge", "delete"])
        node = self._rng.choice(NODES)
        if group == AMQP:
            async with self._cluster.amqp(node) as amqp:
                await amqp.call(Queue.Purge(queue=QUEUE) if request == "purge" else Queue.Delete(queue=QUEUE))
            await self._declare_amqp(node)
        else:
            async with self._cluster.sqs(node) as sqs:
                await sqs.ask("PurgeQueue" if request == "purge" else "DeleteQueue", QUEUE)
            await self._declare_sqs(node)
        self.history.removed_until_s[group] = asyncio.get_running_loop().time()
        self.history.events[f"{request} by {group}"] += 1

    # -- publishing --------------------------------------------------------------------------------------------------

    async def _publish(self, protocol: str, send: Callable[[bytes], Awaitable[object]]) -> None:
        """Send new messages for a while. `send` returns false if the node has rejected one."""
        for _ in range(30):
            body = f"{protocol}-{next(self._numbers)}".encode()
            self.history.sent_s[body] = asyncio.get_running_loop().time()
            if not await send(body):
                return
            self.history.acknowledged.append(body)
            self.history.events[f"sent by {protocol}"] += 1
            await self._pause(1.5)

    async def _publish_grpc(self, _node: int) -> None:
        async with self._cluster.grpc() as client, client.producer(QUEUE) as producer:
            await self._publish("grpc", producer.send)

    async def _publish_kafka(self, node: int) -> None:
        async def send(body: bytes) -> bool:
            return await kafka.produce(QUEUE, body) == 0

        async with self._cluster.kafka(node) as kafka:
            await kafka.metadata(QUEUE)
            await self._publish("kafka", send)

    async def _publish_amqp(self, node: int) -> None:
        async def send(body: bytes) -> bool:
            await amqp.publish(QUEUE, body, mandatory=True)
            return not amqp.refused and not any(isinstance(one, Message) for one in amqp.unasked)

        async with self._cluster.amqp(node) as amqp:
            await self._publish("amqp", send)

    async def _publish_sqs(self, node: int) -> None:
        async with self._cluster.sqs(node) as sqs:
            await self._publish("sqs", lambda body: sqs.ask("SendMessage", QUEUE, MessageBody=body.decode()))

    # -- consuming ---------------------------------------------------------------------------------------------------

    async def _process(self, group: str, body: bytes, *failures: str) -> str:
        """Work on a message, and return "ack" or one of `failures`."""
        await self._pause(0.5)
        outcome = "ack" if self._is_draining or self._rng.random() < 0.75 else self._rng.choice(failures)
        if outcome == "ack":
            self.history.finished[group].add(body)
        self.history.events[f"{outcome} by {group}"] += 1
        return outcome

    async def _consume_amqp(self, node: int) -> None:
        async with self._cluster.amqp(node) as amqp:
            await amqp.consume(QUEUE, prefetch=self._rng.choice([1, 5]))
            while isinstance(message := await amqp.expect(Basic.Deliver, Basic.Cancel), Message):
                outcome = await self._process(AMQP, message.body, "requeue", "reject", "disconnect")
                if outcome == "disconnect":
                    return
                requeue = outcome == "requeue"
                amqp.send(Basic.Ack(message.tag) if outcome == "ack" else Basic.Reject(message.tag, requeue))

    async def _consume_sqs(self, node: int) -> None:
        async with self._cluster.sqs(node) as sqs:
            while True:
                for message in await sqs.receive(QUEUE, most=3, wait=2):
                    outcome = await self._process(SQS, message["Body"].encode(), "requeue", "time out")
                    if outcome == "ack":
                        await sqs.delete(QUEUE, message)
                    elif outcome == "requeue":
                        await sqs.hide(QUEUE, message, 0)

    async def _consume_grpc(self, _node: int) -> None:
        async with self._cluster.grpc() as client, client.queue(QUEUE, WORKERS) as worker:
            async for message in worker:
                self.history.offsets[message.value].add(message.offset)
                outcome = await self._process(WORKERS, message.value, "retry")
                await (message.ack() if outcome == "ack" else message.retry())

    async def _read_dead_letters(self) -> None:
        async with self._cluster.amqp(1) as amqp, self._cluster.sqs(2) as sqs:
            for body in await amqp.drain(DEAD_LETTERS[AMQP]):
                self._dead_lettered(AMQP, body)
            for message in await sqs.receive(DEAD_LETTERS[SQS]):
                self._dead_lettered(SQS, message["Body"].encode())
        async with self._cluster.grpc() as client:
            for message in (await client.queues.peek(QUEUE, AMQP, 0, "parked"))[0]:
                self._dead_lettered(AMQP, message.value)

    def _dead_lettered(self, group: str, body: bytes) -> None:
        self.history.events[f"dead letter of {group}"] += body not in self.history.finished[group]
        self.history.finished[group].add(body)

    # -- the virtual host ----------------------------------------------------------------------------------------------

    async def _publish_vhost(self, node: int) -> None:
        async with self._cluster.amqp(node, VHOST) as amqp:
            while True:
                body = f"{VHOST}-{next(self._numbers)}".encode()
                await amqp.publish(QUEUE, body)
                if amqp.refused:
                    return
                self.history.vhost_acknowledged.add(body)
                await self._pause(1.5)

    async def _consume_vhost(self, node: int) -> None:
        """Consume the queue and its dead letters, and reject some messages of the queue."""
        async with self._cluster.amqp(node, VHOST) as amqp:
            await amqp.consume(QUEUE, prefetch=5)
            dead_letters = await amqp.consume(DEAD_LETTERS[AMQP], prefetch=5)
            while True:
                message = await amqp.delivery()
                is_dead = message.method.consumer_tag == dead_letters
                if is_dead or self._rng.random() < 0.6:
                    self.history.vhost_finished.add(message.body)
                    self.history.events["dead letter in the virtual host"] += is_dead
                    amqp.send(Basic.Ack(message.tag))
                else:
                    amqp.send(Basic.Reject(message.tag, requeue=False))

    # -- faults ------------------------------------------------------------------------------------------------------

    async def _inject_faults(self) -> None:
        """Kill, pause or isolate one node at a time, mostly the queue's leader."""
        sim = self._cluster.sim
        for _ in range(2):
            await asyncio.sleep(self._rng.uniform(0.5, 2))
            leaders = sim.serving_leaders(sim.node_cores[0].controller.image.topics[QUEUE].partitions[0].group)
            node = leaders[0] if leaders and self._rng.random() < 0.8 else sim.nodes[self._rng.choice(NODES)]
            fault = self._rng.choice(["kill", "pause", "isolate"])
            process = node.process
            if fault == "kill":
                node.kill()
                node.store.crash()
            elif fault == "pause":
                process.pause()
                sim.network.on_process_paused(process)
            else:
                for other in set(NODES) - {node.number}:
                    sim.network.cut(node.number, other, CutMode.DROP)
                    sim.network.cut(other, node.number, CutMode.DROP)
            self.history.events[fault] += 1
            await asyncio.sleep(self._rng.uniform(2, 5))
            sim.restart_if_stopped(node)
            process.resume()
            sim.network.heal_all()


def run_seed(seed: int) -> History:
    """Run one scenario, and raise AssertionError if its history violates the property."""
    with front_end_cluster(seed) as cluster:
        scenario = Scenario(cluster, seed)
        cluster.run(scenario.run(), limit_s=600)
    scenario.history.check()
    return scenario.history
