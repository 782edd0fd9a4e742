"""Tests `send_once` with an id for each record, as the relay of an outbox uses it."""

from __future__ import annotations

import asyncio
from itertools import chain

import pytest

from raftmq import NewRecord, Outcome, QueueSettings, errors
from raftmq.common import rpc_methods
from raftmq.core.records.batch import partition_for_key
from tests.support.client.cluster import Fault
from tests.support.client.either_client import block, done, following, on_client
from tests.support.errors import field

pytestmark = pytest.mark.extended


def rows(numbers, key="k", size=0):
    return [NewRecord(f"{number}".ljust(size), key, id=f"row-{number}") for number in numbers]


@pytest.mark.parametrize("kind", ["asyncio", "blocking"])
async def test_overlapping_batches_store_each_record_once_and_readers_see_its_id(cluster, kind):
    (partition,) = cluster.create("t")

    async def program(client):
        await done(client.send_once("t", rows([0, 1])))
        [receipt] = await done(client.send_once("t", rows([1, 2])))
        assert (receipt.base_offset, receipt.count) == (2, 1)
        assert await done(client.send_once("t", [])) == ()
        async with (
            block(client.consumer("t", start=0)) as consumer,
            block(client.queue("t", "g")) as worker,
            block(await following(worker)) as message,
        ):
            return (await following(consumer)).id, message.id

    assert await on_client(kind, cluster, program) == ("row-0", "row-0")
    assert partition.values() == [b"0", b"1", b"2"]


async def test_records_go_where_a_producer_sends_their_keys_and_keyless_ones_stay_with_their_ids(cluster, client):
    cluster.create("t", partitions=4)
    async with client.producer("t") as producer:
        for key in "abcdef":
            [receipt] = await client.send_once("t", [NewRecord("v", key, id=key)])
            assert receipt.partition == (await producer.send("v", key)).partition
    first = await client.send_once("t", rows(range(20), key=None))
    again = await client.send_once("t", rows(range(20, 0, -1), key=None))
    assert len(first) > 1
    assert sum(receipt.count for receipt in again) == 1


async def test_more_records_and_bytes_than_a_request_takes_stay_in_order(cluster, client):
    await client.admin.create_topic("t", partitions=1, max_batch_bytes=100_000)
    await client.send_once("t", rows(range(1_500)) + rows(range(1_500, 1_530), size=10_000))
    assert list(map(int, cluster.topics["t"][0].values())) == list(range(1_530))


async def test_batch_above_the_backlog_limit_is_stored_as_far_as_it_fits(cluster, client):
    await client.admin.create_topic("t", partitions=1, max_depth_records=3, queue_groups={"g": QueueSettings()})
    with pytest.raises(errors.QueueFull, check=lambda error: error.outcome is Outcome.UNKNOWN):
        await client.send_once("t", rows(range(10)), wait_if_full=False)
    assert cluster.topics["t"][0].values() == [b"0", b"1", b"2"]


async def test_lost_response_and_concurrent_relays_add_no_duplicate(cluster, client):
    (partition,) = cluster.create("t")
    cluster.script("Produce", Fault(lose_answer=True))
    await client.send_once("t", rows(range(2)))
    await asyncio.gather(*(client.send_once("t", rows(range(end))) for end in range(3, 9)))
    assert list(map(int, partition.values())) == list(range(8))


@pytest.mark.parametrize("has_keys", [True, False])
async def test_repeat_adds_no_duplicate_after_partitions_were_added(cluster, client, has_keys):
    cluster.create("t", partitions=2)
    records = [NewRecord(f"{number}", f"{number}" if has_keys else None, id=f"{number}") for number in range(30)]
    for partitions, end in ((3, 10), (7, 20)):
        await client.send_once("t", records[:end])
        cluster.alter("t", partitions=partitions)
    receipts = await client.send_once("t", records)
    assert sum(receipt.count for receipt in receipts) == 10
    stored = [list(map(int, partition.values())) for partition in cluster.topics["t"]]
    assert sorted(chain(*stored)) == list(range(30))
    assert all(number in stored[partition_for_key(b"%d" % number, 7)] for number in range(20, 30))


async def test_former_partitions_are_not_asked_once_they_have_forgotten_the_ids(cluster, client):
    await client.admin.create_topic("t", partitions=1, message_id_window_ms=1_000)
    cluster.alter("t", partitions=4)
    cluster.pass_time(2)
    await client.send_once("t", rows(range(20), key=None))
    assert all(request.record_ids for request in cluster.requests(rpc_methods.PRODUCE))


async def test_id_replaces_one_that_was_copied_with_the_headers(cluster, client):
    cluster.create("t")
    await client.send_once("t", [NewRecord("v", headers={"message-id": "old"}, id="new")])
    async with client.consumer("t", start=0) as consumer:
        assert (await anext(consumer)).headers == (("message-id", b"new"),)


async def test_id_is_rejected_where_it_would_not_deduplicate_and_required_otherwise(cluster, client):
    (partition,) = cluster.create("t")
    async with client.producer("t") as producer:
        for send in (
            producer.send_batch([NewRecord(b"v", id="a")]),
            client.publish_batch("events", rows([1])),
            client.send_once("t", rows([1]), message_id="m"),
            client.send_once("t", [*rows([1]), NewRecord("v", id=7)]),
            client.send_once("t", [*rows([1]), NewRecord("v", id="x" * 257)]),
        ):
            with pytest.raises(errors.InvalidArgument, check=field("id")):
                await send
    with pytest.raises(errors.InvalidArgument, check=field("message_id")):
        await client.send_once("t", [*rows([1]), NewRecord("v")])
    assert partition.values() == []


@pytest.mark.parametrize(
    ("value", "kind", "stored"),
    [(bytes(5_000), errors.MessageTooLarge, [b"0"]), (object(), errors.InvalidArgument, [])],
    ids=["too large", "invalid"],
)
async def test_error_names_the_record_that_cannot_be_stored(cluster, client, value, kind, stored):
    await client.admin.create_topic("t", partitions=1, max_batch_bytes=4_096)
    with pytest.raises(kind, match="record 'bad'", check=lambda error: error.metadata["record_id"] == "bad"):
        await client.send_once("t", [*rows([0]), NewRecord(value, "k", id="bad"), *rows([1])])
    assert cluster.topics["t"][0].values() == stored
