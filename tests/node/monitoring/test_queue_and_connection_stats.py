"""The history of queues, the index of dead-letter queues, and the rates of connections."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord
from raftmq.node.broker.dispatch.client_activity import ClientActivity
from raftmq.node.broker.queues.dead_letter_queues import DeadLetterQueues
from raftmq.node.monitoring.connections import add_unacknowledged_counts
from raftmq.node.monitoring.metric_history import INTERVAL_MS, SAMPLES
from raftmq.node.monitoring.queue_history import QueueHistory, QueueLevels
from raftmq.settings import QueueSettings
from raftmq.v1 import broker_pb2, queue_pb2
from raftmq.v1.connections_pb2 import Connection, Consumer, LeaseHolder


def depths(history: QueueHistory) -> list[float | None]:
    values = [value for one in history.to_proto(1).series if one.name == "ready" for value in one.values]
    return [None if math.isnan(value) else value for value in values]


def test_queue_depth_samples_cover_one_hour_with_gaps_while_another_node_was_leader() -> None:
    history = QueueHistory()
    for interval, ready in enumerate([5, 5, None, 7]):
        history.add(interval * INTERVAL_MS, {} if ready is None else {1: QueueLevels(ready, 0, 0, 0)})
    assert depths(history) == [5, 5, None, 7]
    history.add(2 * INTERVAL_MS, {1: QueueLevels(6, 0, 0, 0)})
    assert depths(history) == [5, 5, 6], "the clock went back"
    for interval in range(3, 2 * SAMPLES):
        history.add(interval * INTERVAL_MS, {1: QueueLevels(interval, 0, 0, 0)})
    assert depths(history) == list(range(SAMPLES, 2 * SAMPLES))
    for interval in range(2 * SAMPLES, 3 * SAMPLES + 1):
        history.add(interval * INTERVAL_MS, {})
    assert (depths(history), history.latest(1)) == ([], None)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, []),
        ({"dead_letter_topic": "a"}, ["a"]),
        ({"dead_letter_exchange": "dlx", "dead_letter_routing_key": "b"}, ["b"]),
        ({"dead_letter_exchange": "dlx"}, ["a", "b", "c_x3a_d"]),
        ({"dead_letter_exchange": "amq.default", "dead_letter_routing_key": "c:d"}, ["c_x3a_d"]),
        ({"dead_letter_exchange": "missing"}, []),
    ],
)
def test_monitoring_identifies_dead_letter_queues_by_following_exchange_bindings(
    settings: dict[str, Any], expected: list[str]
) -> None:
    labels = {"jobs": "", "a": "", "b": "", "c_x3a_d": '{"name": "c:d"}'}
    topics = {
        name: SimpleNamespace(name=name, settings=SimpleNamespace(amqp_settings=label))
        for name, label in labels.items()
    }
    direct = [Binding(name, "", name) for name in ("jobs", "a", "b")] + [Binding("", "inner", "more")]
    inner = [Binding("c_x3a_d", "", ""), Binding("", "dlx", "")]
    image: Any = SimpleNamespace(
        topics=topics,
        topic_by_id=lambda _: topics["jobs"],
        queue_groups={1: SimpleNamespace(topic_id=1, settings=QueueSettings(**settings))},
        exchanges={
            "dlx": ExchangeRecord("dlx", ExchangeKind.DIRECT, bindings=tuple(direct)),
            "inner": ExchangeRecord("inner", ExchangeKind.FANOUT, bindings=tuple(inner)),
        },
    )
    index = DeadLetterQueues(image)
    assert [name for name in topics if any(index.sources(name))] == expected


async def test_connection_stats_report_publish_and_delivery_rates_and_omit_idle_consumers() -> None:
    activity = ClientActivity("grpc", "::1", 7, lambda _: None)
    start = activity.now()
    activity.begin(broker_pb2.ProduceRequest(batch={"header": {"count": 50}}))
    activity.end(activity.begin(broker_pb2.FetchRequest(topic="denied")))
    for request in (broker_pb2.FetchRequest(topic="log"), queue_pb2.ReceiveRequest(topic="jobs", worker="w")):
        source = activity.begin(request)
        activity.note_response(source, queue_pb2.ReceiveResponse(messages=[{}] * 10))
        activity.end(source)
    for seconds, rates, topics in [(10, (5, 2), ["log", "jobs"]), (100, (0, 0), ["jobs"]), (1_000, (0, 0), [])]:
        activity.now = lambda seconds=seconds: start + seconds  # type: ignore[misc]
        activity.sample()
        assert (activity.published_per_s, activity.delivered_per_s) == pytest.approx(rates, rel=0.1)
        assert [consumer.topic for consumer in activity.consumers()] == topics


def test_connection_list_shows_an_idle_queue_consumer_only_while_it_has_unacked_messages() -> None:
    idle = {"topic": "jobs", "group": "g", "is_queue": True, "idle_for": {"seconds": 300}}
    row = Connection(protocol="grpc", consumers=[Consumer(name=name, **idle) for name in ("gone", "hung")])  # type: ignore[arg-type]
    held = [LeaseHolder(partition=at, unacknowledged=2, oldest_unacknowledged={"seconds": 300 + at}) for at in (0, 1)]
    add_unacknowledged_counts(row, {("jobs", "g", "hung"): held})
    assert [consumer.name for consumer in row.consumers] == ["hung"]
    assert (row.unacknowledged, row.oldest_unacknowledged.seconds) == (4, 301)
