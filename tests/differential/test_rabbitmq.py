"""Seeded random sequences of AMQP operations must have the same visible results in raftmq as in RabbitMQ 4.2.

RAFTMQ_TEST_RABBITMQ is the HOST:PORT of a RabbitMQ that admits the user guest, and has the plugin
rabbitmq_consistent_hash_exchange. The tests create queues and exchanges with random names there, and delete them.
RAFTMQ_TEST_SEEDS selects seeds, such as "7,130-139".

Each operation goes to both brokers. The test then compares the reply or error code, the confirms, the deliveries and
returns with all their properties, and the message and consumer counts of all queues.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from difflib import unified_diff
from functools import partial
from pprint import pformat
from traceback import format_exception

import pytest
import pytest_asyncio

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import ClusterConfig
from raftmq.errors import NotFound
from raftmq.protocols.amqp.declarations import GROUP, to_broker_name
from raftmq.testing import cluster_launcher
from tests.differential.rabbitmq_delays import DelayGenerator
from tests.differential.rabbitmq_sequences import Generator
from tests.differential.rabbitmq_session import Address, Call, Operation, Session, TooSlow, View
from tests.differential.rabbitmq_streams import HashGenerator, StreamGenerator
from tests.integration.clusters import end, free_ports

RABBITMQ = os.environ.get("RAFTMQ_TEST_RABBITMQ", "")
SEEDS = [
    seed
    for first, _, last in (part.partition("-") for part in os.environ.get("RAFTMQ_TEST_SEEDS", "0-499").split(","))
    for seed in range(int(first), int(last or first) + 1)
]
SEEDS_PER_TEST = 50
DELAY_SEEDS = SEEDS[:40]
STREAM_SEEDS = SEEDS[:100]
DELAY_MS = 1_000
CONCURRENCY = 8
AGREE_S = 10
"""The time in which both brokers must reach the same state after an operation."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.integration,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.skipif(not RABBITMQ, reason="RAFTMQ_TEST_RABBITMQ does not give the HOST:PORT of a RabbitMQ"),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    *ports, amqp = free_ports(4)
    entry = cluster_launcher.entry(1, tmp_path_factory.mktemp("differential"), tuple(ports), amqp_port=amqp)
    running = LocalCluster(ClusterConfig(cluster="one", nodes=(entry,)))
    try:
        await running.start_all()
        await running.wait_ready()
        yield running
        assert "bug" not in running.log_file(running.nodes[0]).read_text()
    finally:
        await end(running)


class Comparison:
    """Runs one sequence against both brokers in lockstep."""

    def __init__(
        self,
        rabbitmq: Address,
        ours: Address,
        client: raftmq.Client,
        seed: int,
        generator: Callable[[int, str], Generator | DelayGenerator | StreamGenerator | HashGenerator],
    ) -> None:
        self._seed = seed
        self._prefix = f"diff-{secrets.token_hex(4)}"
        self._generator = generator(seed, self._prefix)
        self._sessions = [
            Session(
                address, self._generator.queues, confirms=self._generator.confirms, is_reference=address is rabbitmq
            )
            for address in (rabbitmq, ours)
        ]
        self._client = client
        self._steps: list[str] = []

    async def difference(self) -> str | None:
        """Return the operations up to the first difference, and both results. Return None if there is none."""
        await asyncio.gather(*(session.open() for session in self._sessions))
        try:
            for operation in self._generator.set_up():
                await self._perform(operation)
            views = await self._settled_views()
            operations = self._generator.operations(*self._sessions)
            while views[0] == views[1] and (operation := next(operations, None)) is not None:
                await self._perform(operation)
                views = await self._settled_views()
        except Exception as error:
            error.add_note("\n".join([f"In seed {self._seed}, after:", *self._steps]))
            raise
        finally:
            await asyncio.gather(*(session.close(self._generator.clean_up()) for session in self._sessions))
        if views[0] == views[1]:
            return None
        lines = (pformat(vars(view), width=160).splitlines() for view in views)
        shown = unified_diff(*lines, "RabbitMQ", "raftmq", lineterm="")
        return "\n".join([f"seed {self._seed}", *self._steps, *shown]).replace(f"{self._prefix}-", "")

    async def _perform(self, operation: Operation) -> None:
        await asyncio.gather(*(session.perform(operation) for session in self._sessions))
        step = str(operation)
        if isinstance(operation, Call):
            step = f"{operation.method.name} { {name: value for name, value in operation.method if value} }"
        self._steps.append(f"  {step}")

    async def _settled_views(self) -> tuple[View, View]:
        """Observe both brokers until they agree and nothing is in flight, or until the time is over."""
        (rabbitmq, ours), queues, loop = self._sessions, self._generator.queues, asyncio.get_running_loop()
        until_s = loop.time() + AGREE_S
        pause_s = 0.002
        before = await self._observe(rabbitmq)
        while True:
            is_idle = await self._has_routed_dead_letters()
            actual = await self._observe(ours)
            expected = await self._observe(rabbitmq)
            will_expire = any(
                self._generator.expires_soon(name) and (expected.queues[name] or (0,))[0] for name in queues
            )
            is_settled = is_idle and expected == before and not will_expire
            if (is_settled and actual == expected) or actual.reply != expected.reply or loop.time() > until_s:
                return expected, actual
            before = expected
            pause_s = min(2 * pause_s, 1)
            await asyncio.sleep(pause_s)

    async def _observe(self, session: Session) -> View:
        return self._generator.comparable(await session.observe())

    async def _has_routed_dead_letters(self) -> bool:
        """A dead letter that replaces another in a full queue changes no count, so AMQP cannot show that it is late."""
        for name in filter(self._generator.parks_dead_letters, self._generator.queues):
            with suppress(NotFound):
                _, (partition,) = await self._client.queues.describe_group(to_broker_name(name), GROUP)
                if partition.unrouted:
                    return False
        return True


async def expect_agreement(
    node: LocalCluster, seeds: list[int], compare: Callable[[Callable[..., Comparison]], Awaitable[str | None]]
) -> None:
    host, _, port = RABBITMQ.rpartition(":")
    addresses = (host, int(port)), (cluster_launcher.HOST, node.config.nodes[0].amqp_port)
    slots = asyncio.Semaphore(CONCURRENCY)

    async def difference(seed: int) -> str | None:
        async with slots:
            return await compare(partial(Comparison, *addresses, client, seed))

    async with raftmq.connect(node.bootstrap) as client:
        found = await asyncio.gather(*map(difference, seeds), return_exceptions=True)
    if differences := [one if isinstance(one, str) else "".join(format_exception(one)) for one in found if one]:
        pytest.fail("\n\n".join(differences), pytrace=False)


@pytest.mark.parametrize("first", range(0, len(SEEDS), SEEDS_PER_TEST))
async def test_random_amqp_sequences_give_the_same_results_as_rabbitmq(node: LocalCluster, first: int) -> None:
    seeds = SEEDS[first : first + SEEDS_PER_TEST]
    await expect_agreement(node, seeds, lambda comparison: comparison(Generator).difference())


@pytest.mark.parametrize("generator", [StreamGenerator, HashGenerator])
async def test_streams_and_consistent_hash_exchanges_behave_like_rabbitmq(node: LocalCluster, generator: type) -> None:
    await expect_agreement(node, STREAM_SEEDS, lambda comparison: comparison(generator).difference())


async def test_delayed_messages_are_routed_when_due_like_in_rabbitmq(node: LocalCluster) -> None:
    async def compare(comparison: Callable[..., Comparison], delay_ms: int = DELAY_MS) -> str | None:
        try:
            return await comparison(partial(DelayGenerator, delay_ms=delay_ms)).difference()
        except TooSlow:
            return await compare(comparison, 2 * delay_ms)

    await expect_agreement(node, DELAY_SEEDS, compare)
