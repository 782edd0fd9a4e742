"""Every problem, and nothing else, raises an alert with its subject and its remedy."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.node.broker.group_admin import Lag
from raftmq.node.broker.protocol_queue_names import declared_name
from raftmq.node.monitoring import alerts, paging
from raftmq.node.monitoring.queue_trends import SAMPLES, QueueSample, QueueTrends
from raftmq.node.monitoring.rate_sampler import progress
from raftmq.v1 import monitoring_pb2 as wire
from raftmq.v1.transactions_pb2 import TransactionListing
from tests.support.monitoring.explaining import snapshot

KEY = (1, 7)
LONG = timedelta(minutes=40)
SHORT = timedelta(seconds=20)


def fake(**fields: object) -> Any:
    return SimpleNamespace(**fields)


def test_alerts_are_sorted_by_severity() -> None:
    groups = [
        wire.GroupActivity(group="slow", lag=9, lag_time=2 * LONG, progress=wire.GROUP_PROGRESS_SLOW),
        wire.GroupActivity(group="billing", lag=1, lag_time=LONG, progress=wire.GROUP_PROGRESS_STUCK),
        wire.GroupActivity(group="restarting", lag=5, lag_time=SHORT, progress=wire.GROUP_PROGRESS_ABANDONED),
    ]
    queues = [
        wire.QueueActivity(topic="t", group="paused", paused=True, parked=1),
        wire.QueueActivity(topic="t", group="amqp", declared_name="mail out", parked=1400, parked_lately=3),
        wire.QueueActivity(topic="t", group="broken", open_breakers=1),
        wire.QueueActivity(topic="t", group="left", ready=5, state=wire.QUEUE_STATE_NO_CONSUMER, state_for=LONG),
        wire.QueueActivity(topic="t", group="busy", ready=500, leased=2),
    ]
    transactions = [TransactionListing(id="hangs", open_for=2 * LONG), TransactionListing(id="works", open_for=SHORT)]
    found = alerts.worst_first([
        *alerts.consumer_group_alerts(groups), *alerts.queue_alerts(queues), *alerts.transaction_alerts(transactions),
        *alerts.node_alerts(snapshot(2)),
    ])  # fmt: skip
    assert [(one.title, one.WhichOneof("subject"), wire.Remedy.Name(one.remedy)[7:]) for one in found] == [
        ("Node 2 down", "node_id", "UNSPECIFIED"),
        ("Transaction hangs is hanging", "transaction", "ABORT_TRANSACTION"),
        ("Group billing is stuck", "group", "UNSPECIFIED"),
        ("1,400 dead letters in mail out", "queue", "REDRIVE"),
        ("The circuit breaker of broken (t) is open", "queue", "CLOSE_BREAKER"),
        ("Queue left (t) has no active consumers", "queue", "UNSPECIFIED"),
        ("Group slow is 80 min behind", "group", "UNSPECIFIED"),
        ("Queue paused (t) is paused", "queue", "RESUME"),
        ("1 dead letter in paused (t)", "queue", "REDRIVE"),
    ]


def test_certificate_and_slow_disk_alerts_name_their_node() -> None:
    well = snapshot()
    assert well.survey is not None
    assert list(alerts.node_alerts(well)) == []
    views = dict(well.survey.views)
    views[3] = replace(
        views[3], view=replace(well.node_views[3], slow_sync_ms=2500, certificate_expires=well.taken + LONG)
    )
    found = alerts.node_alerts(replace(well, survey=replace(well.survey, views=views)))
    assert [(one.title, one.node_id, one.urgency) for one in found] == [
        ("The certificate of node 3 expires in 40 min", 3, wire.URGENCY_NOW),
        ("The disk of node 3 is slow", 3, wire.URGENCY_SOON),
    ]


def test_under_replicated_alert_counts_partitions_across_all_nodes() -> None:
    parts = [wire.ShortPartitions(), wire.ShortPartitions()]
    for number in range(5):
        alerts.count_affected_partition(parts[number % 2].under_replicated, "orders", number)
    (found,) = alerts.partition_alerts(wire.PartitionCount(), parts)
    assert found.title == "5 partitions under-replicated"
    assert found.detail.startswith("orders/0, orders/1, orders/2 and 2 more")
    alerts.count_affected_partition(parts[0].under_replicated, "__groups", 0)
    (found,) = alerts.partition_alerts(wire.PartitionCount(), parts)
    assert found.title == "5 partitions and 1 internal partition under-replicated"


def test_alert_for_an_abandoned_consumer_group_gives_its_time_lag_but_not_how_long_it_has_fired() -> None:
    group = wire.GroupActivity(group="new", lag=3, lag_time=LONG, progress=wire.GROUP_PROGRESS_ABANDONED)
    (found,) = alerts.consumer_group_alerts([group])
    assert (found.HasField("lasting"), "the oldest is 40 min old" in found.detail) == (False, True)


def test_dead_letter_target_without_consumers_raises_a_no_consumer_alert() -> None:
    queue = wire.QueueActivity(declared_name="jobs", ready=3, state=wire.QUEUE_STATE_NO_CONSUMER)
    queue.dead_letter_sources.add(declared_name="jobs.retry")
    (found,) = alerts.queue_alerts([queue])
    assert found.title == "Queue jobs has no active consumers"
    assert (
        found.detail
        == "No consumer is receiving messages: 3 messages ready. The queue receives the dead letters of jobs.retry."
    )


@pytest.mark.parametrize(
    "members,lag,committed_s_ago,expected",
    [
        (0, Lag(9, 0, 0), 900, "IDLE"),
        (0, Lag(9, 1, 10), 900, "ABANDONED"),
        (1, Lag(9, 1, 10), 900, "KEEPS_UP"),
        (1, Lag(9, 1, 600_000), 1, "SLOW"),
        (1, Lag(9, 1, 600_000), 500, "STUCK"),
    ],
)
def test_lagging_consumer_group_is_slow_if_it_committed_recently_and_otherwise_stuck(
    members: int, lag: Lag, committed_s_ago: int, expected: str
) -> None:
    group = fake(size=members, offsets={TopicPartition(1, 0): fake(wall_ms=10**6 - 1000 * committed_s_ago)})
    found = progress(group, {("orders", 0): lag}, fake(topics={"orders": fake(topic_id=1)}), 10**6)
    assert wire.GroupProgress.Name(found) == f"GROUP_PROGRESS_{expected}"


def test_queue_monitoring_counts_the_dead_letters_of_the_last_ten_minutes() -> None:
    trends = QueueTrends()
    now = QueueSample(parked=7)
    trends.add({KEY: replace(now, parked=3, recent=[1])})
    assert trends.recent_dead_letter_count(KEY, now) == 5, "one was parked just before this node led"
    for _ in range(1, SAMPLES):
        trends.add({KEY: now})
    assert trends.recent_dead_letter_count(KEY, now) == 4
    trends.add({KEY: now})
    assert trends.recent_dead_letter_count(KEY, now) == 0


def test_dead_letters_on_their_way_to_another_queue_raise_no_alert() -> None:
    assert not list(alerts.queue_alerts([wire.QueueActivity(parked=2, parked_lately=2, forwarding=2)]))


@pytest.mark.parametrize(
    "text,name", [('{"name": "mail out"}', "mail out"), ("", ""), ("[", ""), ('{"name": 7}', ""), ("[1]", "")]
)
def test_amqp_queue_is_shown_under_its_declared_name(text: str, name: str) -> None:
    assert declared_name(fake(settings=fake(amqp_settings=text))) == name


def test_queue_stats_list_sorts_by_backlog_before_applying_the_limit() -> None:
    rows = [
        wire.QueueActivity(group=name, ready=ready, unseen=unseen)
        for name, ready, unseen in (("c", 1, 1), ("b", 0, 9), ("a", 2, 0))
    ]
    request = wire.ListQueueActivityRequest(sort_by="ready", descending=True, limit=2)
    assert [row.group for row in paging.sort_and_page(request, rows, lambda row: row.group, id)] == ["b", "a"]


def test_queue_alert_names_the_virtual_host() -> None:
    state = wire.QUEUE_STATE_NO_CONSUMER
    queue = wire.QueueActivity(topic="live~pdf_x3a_render", declared_name="pdf:render", ready=3, state=state)
    (found,) = alerts.queue_alerts([queue])
    assert found.title == "Queue live~pdf:render has no active consumers"
