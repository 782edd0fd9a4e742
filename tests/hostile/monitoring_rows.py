"""Rows of the table for the services Monitoring, Connections and Plans."""

from __future__ import annotations

from collections.abc import Iterator

from raftmq.v1 import connections_pb2, plans_pb2, queue_pb2
from raftmq.v1 import monitoring_pb2 as wire
from tests.hostile.node import TOPIC
from tests.hostile.rows import Row, row

MONITORING = "/raftmq.v1.Monitoring"


def monitoring_rows() -> Iterator[Row]:
    lists = {
        "ListTopicActivity": wire.ListTopicActivityRequest,
        "ListGroupActivity": wire.ListGroupActivityRequest,
        "ListQueueActivity": wire.ListQueueActivityRequest,
    }
    for method, kind in {"GetHistory": wire.GetHistoryRequest, "Explain": wire.ExplainRequest, **lists}.items():
        yield row(f"{MONITORING}/{method}", "a node that is none", kind(node_id=99), "UNKNOWN_NODE", "node_id")
    for method, kind in lists.items():
        yield row(f"{MONITORING}/{method}", "a million rows", kind(limit=10**6), "INVALID_ARGUMENT", "limit")
        yield row(f"{MONITORING}/{method}", "by no column", kind(sort_by="__class__"), "INVALID_ARGUMENT", "sort_by")
    partition = wire.PartitionSubject(topic=TOPIC, partition=2**32 - 1)
    yield row(
        f"{MONITORING}/Explain", "a partition that is none", wire.ExplainRequest(partition=partition),
        "UNKNOWN_PARTITION", "partition",
    )  # fmt: skip
    trace = f"{MONITORING}/TraceRecord"
    yield row(trace, "no partition", wire.TraceRecordRequest(topic=TOPIC, offset=0), "INVALID_ARGUMENT", "partition")
    yield row(trace, "no offset", wire.TraceRecordRequest(topic=TOPIC, partition=0), "INVALID_ARGUMENT", "offset")
    search = f"{MONITORING}/SearchRecords"
    yield row(search, "no topic", wire.SearchRecordsRequest(), "INVALID_ARGUMENT", "topic")
    yield row(search, "all records", wire.SearchRecordsRequest(topic=TOPIC, newest=10**9), "INVALID_ARGUMENT", "newest")
    twice = wire.SearchRecordsRequest(topic=TOPIC, ranges=[wire.OffsetRange(), wire.OffsetRange()])
    yield row(search, "a partition twice", twice, "INVALID_ARGUMENT", "ranges")
    endless = wire.ScanPartitionRequest(search={"topic": TOPIC, "ranges": [{}]})
    yield row(f"{MONITORING}/ScanPartition", "a range without an end", endless, "INVALID_ARGUMENT", "search.ranges")
    yield row(f"{MONITORING}/FindKey", "no key", wire.FindKeyRequest(), "INVALID_ARGUMENT", "key")
    yield row(
        f"{MONITORING}/ListConcerns",
        "a node that is none",
        wire.ListConcernsRequest(node_id=99),
        "UNKNOWN_NODE",
        "node_id",
    )
    everywhere = wire.CountDeadLettersRequest(topic=TOPIC, filter={"offsets": [1]})
    yield row(f"{MONITORING}/CountDeadLetters", "offsets of no partition", everywhere, "INVALID_ARGUMENT", "partition")
    yield row(
        f"{MONITORING}/ListMessages", "no state", wire.ListMessagesRequest(topic=TOPIC), "INVALID_ARGUMENT", "state"
    )
    nobodys = wire.DescribeSettingsRequest(of_queue_groups=True, group="g")
    yield row(f"{MONITORING}/DescribeSettings", "a group of no topic", nobodys, "INVALID_ARGUMENT", "topic")
    history = wire.GetHistoryRequest(queue={"topic": TOPIC, "group": "missing"})
    yield row(f"{MONITORING}/GetHistory", "an unknown queue", history, "UNKNOWN_QUEUE_GROUP", "group")
    move = queue_pb2.MoveBackRequest(topic=TOPIC, group="missing")
    yield row("/raftmq.v1.Queue/MoveBack", "an unknown queue", move, "UNKNOWN_QUEUE_GROUP", "group")
    yield from _connection_rows()
    yield from _plan_rows()


def _connection_rows() -> Iterator[Row]:
    listing = "/raftmq.v1.Connections/ListConnections"
    closing = "/raftmq.v1.Connections/CloseConnection"
    to_list = connections_pb2.ListConnectionsRequest
    to_close = connections_pb2.CloseConnectionRequest
    yield row(listing, "an unknown node", to_list(node_id=99), "UNKNOWN_NODE", "node_id")
    yield row(listing, "an unknown protocol", to_list(protocol="mqtt"), "INVALID_ARGUMENT", "protocol")
    yield row(listing, "a million rows", to_list(limit=10**6), "INVALID_ARGUMENT", "limit")
    yield row(listing, "sorted by a list", to_list(sort_by="consumers"), "INVALID_ARGUMENT", "sort_by")
    yield row(closing, "no id", to_close(), "INVALID_ARGUMENT", "id")
    yield row(closing, "an id of an unknown node", to_close(id="99-1-1"), "NOT_FOUND", "id")
    yield row(closing, "a long reason", to_close(id="1-1-1", reason="é" * 101), "INVALID_ARGUMENT", "reason")


def _plan_rows() -> Iterator[Row]:
    make = "/raftmq.v1.Plans/MakePlan"
    apply = "/raftmq.v1.Plans/ApplyPlan"
    yield row(make, "no change", plans_pb2.MakePlanRequest(), "INVALID_ARGUMENT", "change")
    colour = plans_pb2.MakePlanRequest(alter_topic={"name": TOPIC, "settings": ["colour=red"]})
    yield row(make, "a setting that is none", colour, "INVALID_ARGUMENT", "settings")
    yield row(apply, "no id", plans_pb2.ApplyPlanRequest(), "INVALID_ARGUMENT", "plan_id")
    yield row(
        apply, "of a node that is none", plans_pb2.ApplyPlanRequest(plan_id="99-" + "0" * 12), "UNKNOWN_PLAN", "plan_id"
    )
