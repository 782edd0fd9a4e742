"""Tests that an argument of the wrong type is rejected, with its field name, before anything is sent."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftmq import errors
from raftmq.client import Client, NewRecord
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"value": Exception()}, "value"),
        ({"value": "\ud800"}, "value"),
        ({"value": {"a": Exception()}}, "value"),
        ({"value": b"", "key": 7}, "key"),
        ({"value": b"", "headers": {"name": 7}}, "headers"),
        ({"value": b"", "headers": ("id", "42")}, "headers"),
        ({"value": b"", "deliver_at_ms": timedelta(minutes=1)}, "deliver_at_ms"),
        ({"value": b"", "deliver_after_ms": datetime.now(UTC)}, "deliver_after_ms"),
        ({"value": b"", "expires_at_ms": datetime(2040, 1, 1)}, "expires_at_ms"),
        ({"value": b"", "deliver_at_ms": 1.5}, "deliver_at_ms"),
        ({"value": b"", "deliver_after_ms": 1.5}, "deliver_after_ms"),
        ({"value": b"", "deliver_at_ms": 1_797_897_600}, "deliver_at_ms"),
        ({"value": b"", "expires_at_ms": 1_797_897_600}, "expires_at_ms"),
        ({"value": b"", "deliver_at_ms": 300_000}, "deliver_at_ms"),
        ({"value": b"", "expires_at_ms": 300_000}, "expires_at_ms"),
        ({"value": b"", "timestamp_ms": 1.5}, "timestamp_ms"),
    ],
)
async def test_record_field_of_the_wrong_type_is_named_in_the_error(
    cluster: Cluster, client: Client, given: dict[str, Any], field: str
) -> None:
    (partition,) = cluster.create("t", partitions=1)
    async with client.producer("t") as producer:
        record = NewRecord(**given)
        for send in (
            producer.send(**given),
            producer.send_batch([record], 0),
            client.send_once("t", [record], message_id="m"),
            client.publish_batch("events", [record], routing_key="k"),
        ):
            with pytest.raises(
                errors.InvalidArgument, match=r"must be|must have a time zone|milliseconds are expected"
            ) as caught:
                await send
            assert caught.value.field == field
        assert producer.buffered_bytes == 0
        await producer.send(b"good")
    assert partition.values() == [b"good"]


async def test_batch_of_bare_bytes_instead_of_records_is_rejected(cluster: Cluster, client: Client) -> None:
    cluster.create("t", partitions=1)
    bare: Any = [b"text"]
    async with client.producer("t") as producer:
        for send in (
            producer.send_batch(bare),
            client.send_once("t", bare, message_id="m"),
            client.publish_batch("events", bare, routing_key="k"),
        ):
            with pytest.raises(errors.InvalidArgument, match="NewRecord") as caught:
                await send
            assert caught.value.field == "records"


async def test_acks_given_as_a_string_is_rejected(client: Client) -> None:
    foreign: Any = "all"
    with pytest.raises(errors.InvalidArgument, match="QUORUM, LEADER or NONE, not 'all'") as caught:
        client.producer("t", acks=foreign)
    assert caught.value.field == "acks"
    with pytest.raises(errors.InvalidArgument, match="QUORUM, LEADER or NONE, not 'all'"):
        await client.send_once("t", [NewRecord(b"")], message_id="m", acks=foreign)
