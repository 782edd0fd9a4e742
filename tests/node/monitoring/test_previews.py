"""What previews and searches say about particular states. `test_preview_counts` covers random ones."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import UTC, datetime

import pytest

from raftmq.common import rpc_methods
from raftmq.common.virtual_hosts import stored_name, written_name
from raftmq.errors import InvalidArgument, PlanOutdated, UnknownQueueGroup
from tests.support.client.cluster import Cluster, simulated_cluster
from tests.support.monitoring.plans import apply, figure, preview, produce, receive, text_of

pytestmark = pytest.mark.extended

STORED = "pdf_x3a_render"
QUEUE = {"topic": STORED, "group": "amqp"}


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with simulated_cluster(1) as cluster:
        yield cluster


def declare_queue(cluster: Cluster, **settings: str) -> None:
    groups = [{"name": "amqp", "settings": {"retention": "QUEUE_RETENTION_DELETE_ON_ACK", **settings}}]
    cluster.call(
        rpc_methods.CREATE_TOPIC, name=STORED, partitions=1, amqp_settings='{"name":"pdf:render"}', queue_groups=groups
    )


def search(cluster: Cluster, **fields: object) -> list[int]:
    return [found.record.offset for found in cluster.call(rpc_methods.SEARCH_RECORDS, topic=STORED, **fields).records]


def test_messages_that_a_queue_holds_outside_the_log_are_counted_and_found(cluster: Cluster) -> None:
    declare_queue(cluster)
    produce(cluster, STORED, 4, key=b"later", deliver_at_ms=cluster.time_ms + 900_000)
    produce(cluster, STORED, 300)
    while tokens := receive(cluster, 300, **QUEUE):
        cluster.call(rpc_methods.ACK, **QUEUE, tokens=tokens)
    cluster.pass_time(120)
    assert cluster.topics[STORED][0].bounds.log_start_offset == 304

    plan = preview(cluster, delete_topic=STORED)
    assert (figure(plan, "has N records"), figure(plan, "N unprocessed")) == (4, 4)
    assert cluster.call(rpc_methods.LIST_TOPIC_ACTIVITY).topics[0].records == 4
    assert search(cluster) == search(cluster, key=b"later", newest=50) == [3, 2, 1, 0]
    assert search(cluster, text="2") == [2]
    minute_ago = datetime.fromtimestamp(cluster.time_ms / 1000 - 60, UTC)
    assert (search(cluster, until=minute_ago), search(cluster, since=minute_ago)) == ([3, 2, 1, 0], [])
    assert search(cluster, since=datetime(2000, 1, 1, tzinfo=UTC), oldest_first=True) == [0, 1, 2, 3]


def test_key_is_found_in_any_partition_and_its_latest_value_wins(cluster: Cluster) -> None:
    cluster.create("orders", 3)
    for partition in (0, 1, 2, 0):
        cluster.pass_time(1)
        produce(cluster, "orders", 1, partition, key=b"7")
        [found] = cluster.call(rpc_methods.FIND_KEY, key=b"7").found
        assert found.newest.partition == partition
    assert len(cluster.call(rpc_methods.SEARCH_RECORDS, topic="orders", key=b"7").records) == 4


def test_reset_counts_the_partitions_without_a_commit(cluster: Cluster) -> None:
    cluster.create("orders", 3)
    for partition in range(3):
        produce(cluster, "orders", 20, partition)
    cluster.call(rpc_methods.COMMIT_OFFSETS, group="billing", offsets=[{"topic": "orders", "offset": 5}])
    plan = preview(cluster, reset_offsets={"group": "billing", "topic": {"topic": "orders"}, "offset": 10})
    assert "25 records will be skipped" in plan.summary


def test_shorter_retention_counts_the_unprocessed_messages_of_a_queue(cluster: Cluster) -> None:
    cluster.call(rpc_methods.CREATE_TOPIC, name="orders", partitions=1, queue_groups=[{"name": "packing"}])
    produce(cluster, "orders", 30)
    plan = preview(cluster, alter_topic={"name": "orders", "settings": ["retention=1m"]})
    assert "Queue packing can lose its 30 unprocessed messages." in plan.details
    kept = preview(cluster, alter_topic={"name": "orders", "settings": ["retention=1m", "keeps_unfinished=true"]})
    assert "unprocessed" not in text_of(kept)


def test_amqp_queue_is_bound_previewed_and_deleted_under_its_declared_name(cluster: Cluster) -> None:
    cluster.call(rpc_methods.DECLARE_EXCHANGE, name="jobs", kind="EXCHANGE_KIND_FANOUT")
    declare_queue(cluster, dead_letter_exchange="jobs")
    unbound = preview(cluster, delete_queue=QUEUE)
    plans = [preview(cluster, bind={"exchange": "jobs", "binding": {"topic": "pdf:render"}})]
    apply(cluster, plans[0])
    with pytest.raises(PlanOutdated):
        apply(cluster, unbound)
    plans += [
        preview(cluster, **change)
        for change in (
            {"delete_exchange": {"name": "jobs"}},
            {"delete_topic": STORED},
            {"purge": QUEUE},
            {"alter_queue_group": {**QUEUE, "settings": ["lease=1m"]}},
            {"delete_queue": QUEUE},
        )
    ]
    texts = [text_of(plan) + plan.command for plan in plans]
    assert [text for text in texts if "pdf:render" not in text or STORED in text] == []
    assert "dead-letter exchange of 1 queue" in text_of(plans[1])
    assert apply(cluster, plans[-1]) == "Deleted the AMQP queue pdf:render."
    assert (cluster.topics, list(cluster.call(rpc_methods.LIST_EXCHANGES).exchanges[0].bindings)) == ({}, [])


def test_only_an_amqp_or_sqs_queue_can_be_deleted_entirely(cluster: Cluster) -> None:
    cluster.call(rpc_methods.CREATE_TOPIC, name="orders", partitions=1, queue_groups=[{"name": "packing"}])
    for group, error in (("packing", InvalidArgument), ("", InvalidArgument), ("sqs", UnknownQueueGroup)):
        with pytest.raises(error):
            preview(cluster, delete_queue={"topic": "orders", "group": group})


@pytest.mark.parametrize(
    ("stored", "written"),
    [
        ("orders", "orders"), ("__offsets", "__offsets"), (STORED, "pdf:render"), ("live~a_x20_b", "live~a b"),
        ("_x2f_eu~a", "/eu~a"), ("a_x1b_b", "a_x1b_b"), ("a_x61_", "a_x61_"),
        ("a_x7e_b", "a_x7e_b"), ("_xd800_", "_xd800_"),
    ],
)  # fmt: skip
def test_name_is_shown_as_written_unless_that_is_unprintable_or_ambiguous(stored: str, written: str) -> None:
    assert (written_name(stored), stored_name(written)) == (written, stored)
