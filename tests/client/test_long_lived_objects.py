"""Objects that an application opens once keep working after an outage or a recreated topic, on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from raftmq import errors
from raftmq.client import Client, NewRecord, Requester
from raftmq.client.transactions import known_ids
from raftmq.sim import Cluster

pytestmark = pytest.mark.extended

OUTAGE_S = 300
"""Longer than any default timeout."""


@pytest.fixture
def sim() -> Iterator[Cluster]:
    with Cluster(nodes=1, seed=1) as cluster:
        cluster.create_topic("quotes")
        cluster.create_topic("replies")
        yield cluster


async def outage(sim: Cluster) -> None:
    sim.kill(1)
    await asyncio.sleep(OUTAGE_S)
    sim.restart(1)


async def answer(client: Client, offset: int) -> None:
    async with client.consumer("quotes", start=offset) as requests:
        request = await anext(requests)
    await client.reply(request, request.value)


async def ask(client: Client, requester: Requester, offset: int) -> None:
    reply, _ = await asyncio.gather(requester.request(b"%d" % offset, topic="quotes"), answer(client, offset))
    assert reply.value == b"%d" % offset


def test_requester_gets_the_replies_to_old_and_new_requests_after_a_long_outage(sim: Cluster) -> None:
    async def work() -> None:
        async with sim.client() as client, client.requester("replies") as requester:
            pending = asyncio.create_task(requester.request(b"old", topic="quotes", timeout_ms=2_000 * OUTAGE_S))
            await asyncio.sleep(1)
            await outage(sim)
            await answer(client, 0)
            assert (await pending).value == b"old"
            await ask(client, requester, 1)

    sim.run(work(), limit_s=3 * OUTAGE_S)


@pytest.mark.parametrize("is_used_meanwhile", [False, True])
def test_requester_works_after_its_reply_topic_is_recreated(sim: Cluster, is_used_meanwhile: bool) -> None:
    async def work() -> None:
        async with sim.client() as client, sim.client() as operator, client.requester("replies") as requester:
            await ask(client, requester, 0)
            await operator.admin.delete_topic("replies")
            if is_used_meanwhile:
                await asyncio.sleep(5)
                with pytest.raises(errors.UnknownTopic):
                    await requester.request(b"not sent", topic="quotes")
            await operator.admin.create_topic("replies", partitions=2)
            await ask(client, requester, 1)
        with pytest.raises(errors.Unavailable, match="is closed"):
            await requester.request(b"?", topic="quotes")

    sim.run(work())


def test_table_publishing_and_administration_work_after_a_long_outage(sim: Cluster) -> None:
    async def work() -> None:
        async with sim.client() as client, client.table("quotes") as table:
            down = asyncio.create_task(outage(sim))
            await asyncio.sleep(1)
            for call in (client.admin.list_topics(), client.send_once("quotes", [NewRecord(b"")], message_id="m")):
                with pytest.raises(errors.Unavailable):
                    await call
            await down
            await client.admin.create_topic("new")
            await client.exchanges.declare("x", "fanout")
            await client.exchanges.bind("x", topic="quotes")
            await asyncio.gather(*(client.publish("x", b"1.20", key=key) for key in (b"apple", b"pear")))
            await table.caught_up()
            assert dict(table) == {b"apple": b"1.20", b"pear": b"1.20"}

    sim.run(work(), limit_s=3 * OUTAGE_S)


def test_group_that_starts_at_the_end_keeps_that_position_however_soon_its_first_member_leaves(sim: Cluster) -> None:
    async def work() -> None:
        async with sim.client() as client, client.producer("quotes") as producer:
            await producer.send(b"before")
            async with client.consumer("quotes", group="g", start="latest"):
                pass
            await producer.send(b"between")
            async with asyncio.timeout(60), client.consumer("quotes", group="g", start="latest") as consumer:
                assert (await anext(consumer)).value == b"between"

    sim.run(work())


def test_client_forgets_old_transactional_ids_unless_they_are_fenced(
    sim: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(known_ids, "IDS_MAX", 3)

    async def transact(client: Client, name: str) -> None:
        async with client.transaction(name) as transaction:
            await transaction.send("quotes", b"")

    async def work() -> None:
        async with sim.client() as client, sim.client() as successor:
            await transact(client, "fenced")
            await transact(successor, "fenced")
            for _ in range(2):
                with pytest.raises(errors.FencedProducer):
                    await transact(client, "fenced")
                for number in range(5):
                    await transact(client, f"request-{number}")
            assert list(client._transactional_ids._managers) == ["fenced", "request-3", "request-4"]

    sim.run(work())
