"""A table always holds the latest value per key of its topic, whatever happens to partitions and leaders."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import Any

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, Table
from raftmq.client.blocking import BlockingClient
from raftmq.client.consuming.table import TOMBSTONES_MAX
from raftmq.core.records.batch import make_batch
from raftmq.v1 import types_pb2
from tests.clock import LoopClock
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster, Fault, Partition

pytestmark = pytest.mark.extended


def put(partition: Partition, **values: str | None) -> None:
    """Append a batch with these keys and values, where None is a tombstone."""
    records = [types_pb2.Record(key=key.encode(), value=to_bytes(value)) for key, value in values.items()]
    partition.append(make_batch(records))


def to_bytes(value: str | None) -> bytes | None:
    return None if value is None else value.encode()


async def test_topic_table_view_holds_the_latest_value_per_key_and_omits_tombstoned_keys(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("prices")
    put(partition, socks="3", shoes="80")
    put(partition, socks="4", hat="20")
    partition.append(make_batch([types_pb2.Record(value=b"without a key")]))
    put(partition, shoes=None, belt=None)
    async with client.table("prices", key=str, value=float) as prices:
        assert prices["socks"] == 4.0
        assert ("hat" in prices, "shoes" in prices, prices.get("shoes"), len(prices)) == (True, False, None, 2)
        assert (list(prices), list(prices.values())) == (["socks", "hat"], [4.0, 20.0])
        assert dict(prices.items()) == prices
        assert (prices.record("socks").offset, prices.record("hat").append_time_ms) == (
            2,
            partition.batches[1].append_time_ms,
        )
        with pytest.raises(KeyError):
            prices.record("shoes")
        async with client.producer("prices") as producer:
            await producer.send(b"5", key=b"socks")
            await producer.send(None, key=b"hat")
        await prices.caught_up()
        assert dict(prices) == {"socks": 5.0}
    with pytest.raises(RuntimeError, match="the table is not open"):
        prices["socks"]


async def test_topic_table_view_returns_bytes_unless_key_or_value_decoders_are_given(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    put(partition, a='{"b": 1}')
    async with client.table("t") as plain, client.table("t", value=json.loads) as read:
        assert (dict(plain), dict(read)) == ({b"a": b'{"b": 1}'}, {b"a": {"b": 1}})
    wrong: Any
    for wrong in (3, asyncio.sleep):
        with pytest.raises(errors.InvalidArgument, match="a regular function that takes bytes") as refused:
            client.table("t", value=wrong)
        assert refused.value.field == "value"


async def test_topic_table_view_change_iterator_yields_only_the_latest_unread_value_per_key(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("prices")
    put(partition, socks="3", hat="20")
    async with client.table("prices", key=str, value=int) as prices:
        changes = prices.changes()
        put(partition, socks="4")
        assert await anext(changes) == ("socks", 4)
        for value in range(100):
            put(partition, socks=str(value), hat=None)
        await prices.caught_up()
        assert [await anext(changes) for _ in range(2)] == [("socks", 99), ("hat", None)]
        waiting = asyncio.ensure_future(anext(changes, "end"))
        await asyncio.sleep(0)
        assert not waiting.done()
    assert await waiting == "end"


async def test_topic_table_view_catches_up_when_the_log_ends_with_an_aborted_transaction(
    cluster: Cluster, client: Client
) -> None:
    """No batch shows that the table has reached the offsets of transaction markers."""
    (partition,) = cluster.create("t")
    put(partition, a="1")
    async with client.table("t", key=str) as table:
        with pytest.raises(ZeroDivisionError):  # noqa: PT012
            async with client.transaction("aborted") as transaction:
                await (await transaction.send("t", b"2", key=b"a"))
                raise ZeroDivisionError
        cluster.pass_time(0.1)
        async with asyncio.timeout(60):
            await table.caught_up()
        assert dict(table) == {"a": b"1"}


async def test_materialized_topic_view_keeps_the_newest_value_of_a_key_that_is_in_several_partitions(
    cluster: Cluster, client: Client
) -> None:
    """Adding partitions moves most keys, and the old partitions may be read last."""
    first, second = cluster.create("t", partitions=2)
    for key, old in (("a", first), ("b", second)):
        put(old, **{key: "old", f"{key}-deleted": "old", f"{key}-again": "old"})
    for key, new in (("a", second), ("b", first)):
        put(new, **{key: "new", f"{key}-deleted": None, f"{key}-again": None})
        put(new, **{f"{key}-again": "new"})
    expected = {"a": "new", "b": "new", "a-again": "new", "b-again": "new"}
    async with client.table("t", key=str, value=str) as table:
        assert dict(table) == expected
        (third,) = cluster.alter("t", partitions=3)[-1:]
        put(third, a="newer")
        await client.admin.alter_topic("t", retention_bytes=0)  # the client looks at the topic again
        await table.caught_up()
        assert dict(table) == expected | {"a": "newer"}


async def test_materialized_topic_view_keeps_a_key_deleted_if_an_older_value_arrives_after_its_tombstone(
    cluster: Cluster, client: Client
) -> None:
    old, new = cluster.create("t", partitions=2)
    # The old partition's batch was appended first, and arrives last.
    cluster.edits["Fetch"] = lambda found: [
        setattr(batch, "append_time_ms", 10) for batch in found.batches if batch.header.count == 2
    ]
    async with client.table("t", key=str, value=str) as table:
        put(new, a=None)
        await table.caught_up()
        put(old, a="deleted", b="kept")
        await table.caught_up()
        assert dict(table) == {"b": "kept"}


async def test_topic_table_view_frees_its_tombstones_once_all_partitions_are_read(
    cluster: Cluster, client: Client
) -> None:
    first, _ = cluster.create("t", partitions=2)
    put(first, **dict.fromkeys(map(str, range(TOMBSTONES_MAX))))
    async with client.table("t") as table:
        assert table._tombstone_cleanup_task is not None
        await table._tombstone_cleanup_task
        assert not table._tombstones


async def test_topic_table_view_keeps_its_values_in_an_outage_and_updates_from_the_new_leader(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    (partition,) = cluster.create("t")
    put(partition, a="1")
    async with client.table("t", key=str, value=int, unavailable_timeout_ms=2_000) as table:
        cluster.script(
            "ListOffsets", *[Fault(refuse=errors.NoLeader("an election"), first=partial(clock.advance, 1))] * 100
        )
        await cluster.disconnect(1)
        with pytest.raises(errors.RaftmqError) as silence:
            await table.caught_up()
        assert silence.value.retriable
        assert table["a"] == 1, "what is known stays"
        cluster.forget_script("ListOffsets")
        changes = table.changes()
        cluster.move_leader("t", 0, 2)
        put(partition, a="2")
        async with asyncio.timeout(60):
            assert await anext(changes) == ("a", 2)


async def test_topic_table_view_raises_a_data_loss_fetch_error_on_every_later_access(
    cluster: Cluster, client: Client
) -> None:
    (partition,) = cluster.create("t")
    put(partition, a="1")
    async with client.table("t", key=int.from_bytes) as table:
        changes = table.changes()
        cluster.script("Fetch", Fault(refuse=errors.DataLoss("a record is missing")))
        cluster.pass_time(31)  # the long poll ends
        with pytest.raises(errors.DataLoss):
            await anext(changes)
        for use in (lambda: table[0], lambda: len(table), lambda: 0 in table, lambda: list(table), table.changes):
            with pytest.raises(errors.DataLoss):
                use()
        with pytest.raises(errors.DataLoss):
            await table.caught_up()


async def test_topic_table_view_error_names_an_undecodable_key_and_its_offset(cluster: Cluster, client: Client) -> None:
    (partition,) = cluster.create("t")
    partition.append(make_batch([types_pb2.Record(key=b"\xff", value=b"")]))
    with pytest.raises(errors.InvalidArgument, match=r"the key b'\\xff' at t/0@0 cannot be decoded"):
        async with client.table("t", key=str):
            pass


async def test_topic_table_view_of_a_missing_topic_raises_unknown_topic(client: Client) -> None:
    with pytest.raises(errors.UnknownTopic):
        async with client.table("nothing"):
            pass


async def test_blocking_topic_table_view_supports_key_lookups_and_iterating_over_changes(cluster: Cluster) -> None:
    (partition,) = cluster.create("prices")
    put(partition, socks="3", hat="20")

    def work(client: BlockingClient) -> None:
        table: raftmq.blocking.BlockingTable[str, int] = client.table("prices", key=str, value=int)
        with pytest.raises(RuntimeError, match="the table is not open"):
            len(table)
        with table as prices, client.producer("prices") as producer:
            changes = prices.changes()
            producer.send(b"4", key=b"socks")
            assert next(changes) == ("socks", 4)
            producer.send(None, key=b"hat")
            prices.caught_up()
            assert (dict(prices), list(prices.items()), len(prices)) == ({"socks": 4}, [("socks", 4)], 1)
            assert (prices.record("socks").offset, "hat" in prices, list(prices.values())) == (2, False, [4])

    await program(cluster, work)


def test_blocking_topic_table_view_has_every_public_method_of_the_async_one() -> None:
    public = {name for name in vars(Table) if not name.startswith("_")}
    assert public <= set(dir(raftmq.blocking.BlockingTable))
