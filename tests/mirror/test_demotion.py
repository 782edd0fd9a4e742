"""A topic that is demoted to a mirror accepts nothing else, whatever fails meanwhile. The cluster is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest

from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.common.ids import Offset
from raftmq.core.metadata.mirror_demotion import PENDING
from raftmq.core.partition.mirror import NO_MIRROR
from raftmq.errors import MirrorFenced, NotReady, PreconditionFailed, RaftmqError, TopicReadOnly
from raftmq.mirror.batch_builder import pack
from raftmq.mirror.destination import Destination
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.sim import Cluster
from raftmq.testing.sim.workloads.workload import retry_until_done
from raftmq.v1 import broker_pb2, mirrors_pb2, transactions_pb2
from tests.support.errors import field
from tests.support.mirrors import TOPIC, read, records_at, simulate, write

pytestmark = pytest.mark.extended

SOURCE = "another cluster"


async def demote(client: Client, epoch: int = 1, source: str = SOURCE) -> None:
    request = mirrors_pb2.DemoteTopicRequest(topic=TOPIC, mirror_source=source, epoch=epoch)
    await Destination(client).read(rpc_methods.DEMOTE_TOPIC, request)


async def copy(client: Client, offset: int) -> None:
    topic = await client.admin.describe_topic(TOPIC)
    (append,) = pack(records_at(offset), offset)
    await Destination(client).append(topic, 0, append, offset + 1)


def test_mirror_partition_ignores_commands_from_an_old_epoch_to_make_it_read_only_or_writable() -> None:
    demoted = NO_MIRROR.as_fenced(0).as_demoted(1, Offset(5))
    assert demoted.may_append_at(Offset(5))
    assert demoted.as_fenced(0) == demoted
    promoted = demoted.as_fenced(1)
    assert not promoted.is_demoted
    assert promoted.as_demoted(1, Offset(9)) == promoted
    assert promoted.as_demoted(2, Offset(9)).may_append_at(Offset(9))


def test_topic_turned_into_a_mirror_rejects_produce_even_if_the_node_has_stale_metadata(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(MetadataView, "expect_writable", lambda *_: None)

    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"own")
        await demote(client)
        with pytest.raises(TopicReadOnly):
            await write(client, b"batch")
        plain = broker_pb2.ProduceRequest(topic=TOPIC, partition=0, records=[{"value": b"plain"}])
        with pytest.raises(TopicReadOnly):
            await Destination(client).write(rpc_methods.PRODUCE, plain)
        await copy(client, 1)
        assert await read(client, TOPIC) == [(0, b"own"), (1, b"1")]

    simulate(scenario)


def test_turning_a_topic_into_a_mirror_fails_as_not_ready_while_a_transaction_is_open() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        async with client.transaction("till") as transaction:
            await transaction.send(TOPIC, b"sold", partition=0)
            await asyncio.sleep(1)  # virtual time, in which the record is appended
            with pytest.raises(NotReady, match="a transaction is open in"):
                await demote(client)
        await demote(client)
        await copy(client, 2)
        assert await read(client, TOPIC) == [(0, b"sold"), (2, b"2")]

    simulate(scenario)


def test_aborting_an_empty_transaction_writes_no_marker_to_a_topic_demoted_to_a_mirror() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        cluster = Destination(client)
        begin = transactions_pb2.BeginTransactionRequest(id="till")
        begun = await cluster.write(rpc_methods.BEGIN_TRANSACTION, begin)
        transaction = {"id": "till", "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
        enlist = transactions_pb2.EnlistRequest(transaction=transaction, partitions=[{"topic": TOPIC}])
        await cluster.write(rpc_methods.ENLIST, enlist)
        await demote(client)
        await cluster.read(rpc_methods.BEGIN_TRANSACTION, begin)  # aborts the first one
        await asyncio.sleep(5)
        await copy(client, 0)

    simulate(scenario)


def test_requests_to_convert_replace_or_append_to_a_mirror_topic_fail_with_a_stale_epoch_or_source() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await demote(client, source=PENDING + SOURCE)
        pending = await client.admin.describe_topic(TOPIC)
        await demote(client)
        with pytest.raises(PreconditionFailed, check=field("epoch")):
            await demote(client, source=PENDING + SOURCE)
        replacing = mirrors_pb2.ReplaceTopicRequest(topic=TOPIC, mirror_source=SOURCE, epoch=1, partitions=1)
        with pytest.raises(PreconditionFailed, check=field("epoch")):
            await Destination(client).write(rpc_methods.REPLACE_TOPIC, replacing)
        with pytest.raises(MirrorFenced, check=field("mirror_source")):
            await Destination(client).append(pending, 0, next(pack(records_at(0), 0)), 1)
        await Destination(client).promote(TOPIC)
        with pytest.raises(PreconditionFailed, match="is writable"):
            await demote(client)
        await write(client, b"own")

    simulate(scenario)


def test_mirrored_topic_does_not_expire_when_unused() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1, unused_ms=10_000)
        await demote(client)
        await asyncio.sleep(40)
        assert [topic.name for topic in await client.admin.list_topics()] == [TOPIC]

    simulate(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_topic_demoted_to_a_mirror_accepts_no_produce_despite_a_stale_leader_and_restarts(seed: int) -> None:
    with Cluster(nodes=3, seed=seed) as cluster:

        async def connected[T](work: Callable[[Client], Awaitable[T]]) -> T:
            async with cluster.client() as client:
                return await work(client)

        async def keep_writing(client: Client) -> int:
            count = 0
            with suppress(RaftmqError):
                async with client.producer(TOPIC) as producer:
                    while True:
                        await producer.send(b"own")
                        count += 1
                        await asyncio.sleep(0.05)
            return count

        async def demote_and_find_end(client: Client) -> int:
            await retry_until_done(lambda: demote(client))
            return (await client.list_offsets(TOPIC))[0].high_watermark

        cluster.create_topic(TOPIC)
        writer = cluster.spawn(connected(keep_writing))
        cluster.pass_time(1)
        stale = cluster.leader(TOPIC)
        cluster.isolate(stale)
        end = cluster.run(connected(demote_and_find_end), limit_s=300)
        cluster.heal()
        assert 0 < cluster.wait(writer, limit_s=300) <= end
        for node in (1, 2, 3):
            cluster.kill(node)
            cluster.restart(node)
        cluster.leader(TOPIC)
        cluster.run(connected(lambda client: copy(client, end)))
        cluster.run(connected(lambda client: Destination(client).promote(TOPIC)))
        cluster.run(connected(lambda client: write(client, b"promoted")))
        assert cluster.run(connected(lambda client: read(client, TOPIC)))[-2:] == [
            (end, b"%d" % end),
            (end + 1, b"promoted"),
        ]
