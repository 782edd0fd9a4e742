"""Tests `send_once`, which retries under a message id so that the records are appended once."""

from __future__ import annotations

import grpc
import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client
from raftmq.core.records.batch import decode_records
from raftmq.errors import Outcome
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

RECORDS = [raftmq.NewRecord(b"a"), raftmq.NewRecord(b"b")]


async def test_send_with_a_message_id_is_retried_after_a_lost_response_and_stored_once(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("t", 1)
    faults = (Fault(lose_answer=True), Fault(refuse=errors.NoLeader("none")), Fault(bare=grpc.StatusCode.UNAVAILABLE))
    cluster.script("Produce", *faults)
    [receipt] = await client.send_once("t", RECORDS, message_id="m")
    assert (receipt.duplicate, receipt.base_offset, receipt.count, receipt.attempts) == (True, 0, 2, 4)
    [again] = await client.send_once("t", RECORDS, message_id="m", acks=raftmq.Acks.QUORUM)
    assert (again.duplicate, again.attempts) == (True, 1)
    assert cluster.topics["t"][0].values() == [b"a", b"b"]


async def test_send_with_a_message_id_raises_a_permanent_error_without_retrying(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("t", 1)
    cluster.script("Produce", Fault(refuse=errors.InvalidArgument("another batch", field="message_id")))
    with pytest.raises(errors.InvalidArgument) as refused:
        await client.send_once("t", RECORDS, message_id="m")
    assert (refused.value.field, refused.value.outcome) == ("message_id", Outcome.NOT_APPLIED)
    with pytest.raises(errors.InvalidArgument) as refused:
        await client.send_once("t", RECORDS, message_id="")
    assert refused.value.field == "message_id"
    assert cluster.count("Produce") == 1


async def test_send_with_a_message_id_rejected_after_a_lost_response_has_an_unknown_outcome(
    cluster: Cluster, client: Client
) -> None:
    """The second attempt was rejected, but the first may have been stored."""
    cluster.create("t", 1)
    cluster.script("Produce", Fault(lose_answer=True), Fault(refuse=errors.MessageTooLarge("since a moment ago")))
    with pytest.raises(errors.MessageTooLarge) as refused:
        await client.send_once("t", RECORDS, message_id="m")
    assert refused.value.outcome is Outcome.UNKNOWN


async def test_batch_and_single_record_sends_store_the_same_delivery_time_expiry_and_priority(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    later = raftmq.NewRecord(b"later", deliver_at_ms=5 * 10**11, expires_at_ms=7 * 10**11, priority=9)
    await client.send_once("t", [later], message_id="id", partition=0)
    async with client.producer("t") as producer:
        await producer.send_batch([later], partition=0)
        await producer.send(b"later", partition=0, deliver_at_ms=5 * 10**11, expires_at_ms=7 * 10**11, priority=9)
        with pytest.raises(errors.InvalidArgument):
            await producer.send_batch([later._replace(priority=256)], partition=0)
    with pytest.raises(errors.InvalidArgument):
        await client.send_once("t", [later._replace(priority=-1)], message_id="other", partition=0)
    stored = [record for batch in partition.batches for record in decode_records(batch.header, batch.records)]
    assert [(one.deliver_at_ms, one.expires_at_ms, one.priority) for one in stored] == [(5 * 10**11, 7 * 10**11, 9)] * 3


async def test_repeated_call_with_a_delay_is_a_duplicate_unless_the_delay_or_the_records_differ(
    cluster: Cluster, client: Client
) -> None:
    cluster.create("t", partitions=2)
    await client.exchanges.declare("x", "fanout")
    await client.exchanges.bind("x", topic="t")
    records = [raftmq.NewRecord(b"v", b"%d" % key, deliver_after_ms=60_000 * (key % 3)) for key in range(8)]

    async def send(records: list[raftmq.NewRecord]) -> list[bool]:
        cluster.pass_time(2)
        async with raftmq.connect(cluster.addresses) as process:
            receipts = await process.send_once("t", records, message_id="sent")
            published = await process.publish_batch("x", records, message_id="published")
        return [receipt.duplicate for receipt in (*receipts, *published.topics[0].receipts)]

    assert await send(records) == [False] * 4
    assert await send(records) == [True] * 4
    for change in ({"deliver_after_ms": 60_001}, {"value": b"w"}):
        with pytest.raises(errors.InvalidArgument, match="already used for a different batch"):
            await send([records[0], records[1]._replace(**change), *records[2:]])
    for batch in (batch for partition in cluster.topics["t"] for batch in partition.batches):
        for stored in decode_records(batch.header, batch.records):
            delay_ms = records[int(stored.key)].deliver_after_ms
            assert stored.deliver_at_ms == (delay_ms and batch.append_time_ms + delay_ms)
