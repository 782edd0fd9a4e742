"""Queue methods reject invalid fields before they call any partition, and report partial failures per partition."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId, NodeId, Offset
from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.metadata.queue_groups import QueueGroupRecord, QueueGroupSet
from raftmq.core.partition.queues.commands import DONE, QueueAnswer, QueueOp, Rejected, RejectReason, Seek, SeekResult
from raftmq.errors import DeadlineExceeded, NotLeader, Outcome, RaftmqError, Unavailable, UnknownQueueGroup
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.queues.receive import pack_token
from raftmq.node.queues.peek import ParkedFilter, RedriveCount, RedriveRequest
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2, types_pb2
from tests.node.broker.cluster import Node, rejection, running
from tests.node.broker.fakes import FakeQueues
from tests.support.rpc import METHODS

TOKEN = pack_token(0, 1, 7, bytes(16))
STRANGE = pack_token(99, 1, 7, bytes(16))
BACKWARDS = Duration(seconds=-1)
BEYOND = Timestamp(seconds=2**62)
PARKED = queue_pb2.MESSAGE_STATE_PARKED
HUGE = 2**32 - 1
OFFSET_HUGE = 2**64 - 1

GOOD: dict[str, dict[str, Any]] = {
    "Receive": {"partition": 0},
    "Ack": {"tokens": [TOKEN]},
    "AckAndPublish": {"tokens": [TOKEN], "records": [types_pb2.Record()]},
    "Release": {"tokens": [TOKEN]},
    "Retry": {"tokens": [TOKEN]},
    "Park": {"tokens": [TOKEN]},
    "Extend": {"tokens": [TOKEN]},
    "DescribeGroup": {},
    "Peek": {"partition": 0, "state": PARKED},
    "Redrive": {},
    "Purge": {},
    "SeekGroup": {"earliest": True},
    "ResumeGroup": {},
    "CancelScheduled": {"partition": 0, "offset": 1},
    "FindProcessedKeys": {"keys": [b"k"]},
}
"""Besides topic and group, what makes a request right."""

BAD: list[tuple[str, str, dict[str, Any]]] = [
    ("Receive", "lease_grace", {"lease_grace": True}),
    ("Receive", "partition", {"partition": 99}),
    ("Receive", "partition", {"partition": None, "no_forward": True}),
    ("Receive", "max_messages", {"max_messages": 10_001}),
    ("Receive", "key_run_max", {"key_run_max": 10_001}),
    ("Receive", "worker_weight", {"worker_weight": 10_001}),
    ("Receive", "max_bytes", {"max_bytes": 4 * 2**20 + 1}),
    ("Receive", "lease", {"lease": Duration(nanos=99_000_000)}),
    ("Receive", "max_wait", {"max_wait": BACKWARDS}),
    ("Receive", "worker", {"worker": "é" * 65}),
    ("Receive", "attempt_id", {"attempt_id": "é" * 129}),
    ("Receive", "acks", {"acks": [TOKEN] * 1_001}),
    ("Receive", "acks[1]", {"acks": [TOKEN, TOKEN[:-1]]}),
    ("Receive", "acks[0]", {"acks": [STRANGE]}),
    ("Receive", "partition", {"partition": None, "acks": [TOKEN]}),
    ("Ack", "tokens", {"tokens": [TOKEN] * 10_001}),
    ("Ack", "tokens[1]", {"tokens": [TOKEN, TOKEN[:-1]]}),
    ("Ack", "processed_keys", {"processed_keys": [b"a", b"b"]}),
    ("Ack", "processed_keys[0]", {"processed_keys": [b"k" * 257]}),
    ("Ack", "transaction.id", {"transaction": types_pb2.Transaction(producer_id=7)}),
    ("Ack", "processed_keys", {"processed_keys": [b"k"], "transaction": types_pb2.Transaction(id="t", producer_id=7)}),
    ("AckAndPublish", "tokens[1]", {"tokens": [TOKEN, STRANGE]}),
    ("AckAndPublish", "tokens[0]", {"tokens": [STRANGE]}),
    ("AckAndPublish", "processed_keys", {"processed_keys": [b"a", b"b"]}),
    ("AckAndPublish", "records", {"records": [types_pb2.Record()] * 10_001}),
    ("AckAndPublish", "acks", {"acks": types_pb2.ACKS_NONE}),
    ("AckAndPublish", "timeout", {"timeout": BACKWARDS}),
    ("AckAndPublish", "delays_ms", {"delays_ms": [1, 2]}),
    ("Release", "tokens", {"tokens": []}),
    ("Retry", "tokens[0]", {"tokens": [b"\x02" + TOKEN[1:]]}),
    ("Retry", "delay", {"delay": BACKWARDS}),
    ("Retry", "error", {"error": "é" * 513}),
    ("Park", "tokens[0]", {"tokens": [STRANGE]}),
    ("Park", "reason", {"reason": "é" * 65}),
    ("Park", "error", {"error": "x" * 1_025}),
    ("Extend", "tokens", {"tokens": []}),
    ("Extend", "lease", {"lease": Duration()}),
    ("DescribeGroup", "partitions[1]", {"partitions": [0, 99]}),
    ("DescribeGroup", "partitions", {"partitions": [0] * 10_001}),
    ("Peek", "partition", {"partition": None}),
    ("Peek", "partition", {"partition": 99}),
    ("Peek", "state", {"state": 0}),
    ("Peek", "state", {"state": 9}),
    ("Peek", "offset", {"offset": OFFSET_HUGE}),
    ("Peek", "max_messages", {"max_messages": 1_001}),
    ("Redrive", "partition", {"partition": 99}),
    ("Redrive", "partition", {"filter": queue_pb2.ParkedFilter(offsets=[1])}),
    ("Redrive", "filter.offsets", {"partition": 0, "filter": queue_pb2.ParkedFilter(offsets=[1] * 10_001)}),
    ("Redrive", "filter.parked_after", {"filter": queue_pb2.ParkedFilter(parked_after=BEYOND)}),
    ("Redrive", "filter.parked_before", {"filter": queue_pb2.ParkedFilter(parked_before=Timestamp(nanos=-1))}),
    ("Redrive", "max_messages", {"max_messages": 100_001}),
    ("Redrive", "timeout", {"timeout": Duration()}),
    ("Purge", "partitions[0]", {"partitions": [99]}),
    ("SeekGroup", "partitions[0]", {"partitions": [99]}),
    ("SeekGroup", "partitions", {"partitions": [0] * 10_001}),
    ("SeekGroup", "offset", {"earliest": None}),
    ("SeekGroup", "offset", {"earliest": None, "offset": OFFSET_HUGE}),
    ("SeekGroup", "appended_at", {"earliest": None, "appended_at": BEYOND}),
    ("SeekGroup", "earliest", {"earliest": False}),
    ("SeekGroup", "latest", {"earliest": None, "latest": False}),
    ("ResumeGroup", "partitions[1]", {"partitions": [0, HUGE]}),
    ("ResumeGroup", "partitions", {"partitions": [0] * 10_001}),
    ("CancelScheduled", "partition", {"partition": None}),
    ("CancelScheduled", "partition", {"partition": 99}),
    ("CancelScheduled", "offset", {"offset": None}),
    ("CancelScheduled", "offset", {"offset": OFFSET_HUGE}),
    ("FindProcessedKeys", "keys", {"keys": []}),
    ("FindProcessedKeys", "keys[1]", {"keys": [b"k", b""]}),
    ("FindProcessedKeys", "keys[0]", {"keys": [b"k" * 257]}),
    ("FindProcessedKeys", "partitions[0]", {"partitions": [99]}),
    ("FindProcessedKeys", "partitions", {"partitions": [0] * 10_001}),
]
ANYTHING = {
    "Receive": {
        "no_forward",
        "leave",
        "fill",
        "only_existing_group",
        "reuse_attempt_id",
        "worker_priority",
        "topic_id",
    },
    "Purge": {"topic_id"},
    "Extend": {"alone"},
    "Release": {"undelivered"},
    "Peek": {"no_forward"},
    "CancelScheduled": {"no_forward", "topic_id"},
    "Redrive": {"rate_per_s", "dry_run", "topic_id"},
    "SeekGroup": {"topic_id", "forget_record_ids"},
}
"""Fields of which every value makes sense."""


def valid_request(name: str, **values: Any) -> Any:
    kind: Any = getattr(queue_pb2, f"{name}Request")
    return kind(**({"topic": "orders", "group": "billing"} | GOOD[name] | values))


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    async with running(1) as nodes:
        (node,) = nodes
        for number, name in ((1, "billing"), (2, "shipping")):
            event = QueueGroupSet(number, 1, name, QueueSettings())
            node.cluster.image = node.cluster.image.replay(event)
        node.cluster.image = replace(node.cluster.image, cluster_version=CLUSTER_VERSION)
        # This covers all partitions, because an error for several partitions does not describe their leaders.
        node.host.leaders.update(dict.fromkeys(node.host.leaders, NodeId(1)))
        yield node


async def rejection_of(node: Node, name: str, request: Any) -> RaftmqError:
    """Return the error with which the node rejects the request without calling any partition."""
    with pytest.raises(RaftmqError) as refused:
        await node.calls.target(METHODS[f"Queue.{name}"], request, CallContext.for_new_call(10_000, ANONYMOUS))
    assert refused.value.outcome is Outcome.NOT_APPLIED
    return refused.value


@pytest.mark.parametrize(("name", "field", "values"), BAD)
async def test_invalid_queue_request_is_rejected_with_its_field(
    node: Node, name: str, field: str, values: dict[str, Any]
) -> None:
    assert (await rejection_of(node, name, valid_request(name, **values))).field == field


@pytest.mark.parametrize("name", list(GOOD))
async def test_queue_request_rejects_a_missing_or_unknown_topic_or_group(node: Node, name: str) -> None:
    assert (await rejection_of(node, name, valid_request(name, topic=""))).field == "topic"
    assert (await rejection_of(node, name, valid_request(name, topic="nope"))).reason == "UNKNOWN_TOPIC"
    if name == "CancelScheduled":  # without a group it is about all of them
        await node.calls.target(
            METHODS["Queue.CancelScheduled"], valid_request(name, group=""), CallContext.for_new_call(9, ANONYMOUS)
        )
    else:
        assert (await rejection_of(node, name, valid_request(name, group=""))).field == "group"
    if name == "Receive":  # makes the group
        assert (await rejection_of(node, name, valid_request(name, group="a/b"))).field == "group"
    else:
        assert (await rejection_of(node, name, valid_request(name, group="nope"))).reason == "UNKNOWN_QUEUE_GROUP"


@pytest.mark.parametrize("name", list(GOOD))
async def test_valid_queue_request_is_accepted(node: Node, name: str) -> None:
    await node.calls.target(METHODS[f"Queue.{name}"], valid_request(name), CallContext.for_new_call(10_000, ANONYMOUS))


def test_queue_request_validation_tests_cover_every_protobuf_field() -> None:
    for name in GOOD:
        tried = {field.split("[")[0].split(".")[0] for method, field, _ in BAD if method == name}
        fields = {field.name for field in getattr(queue_pb2, f"{name}Request").DESCRIPTOR.fields}
        assert fields == tried | ANYTHING.get(name, set()) | {"topic", "group"}, name
    filtered = {field.split(".")[1] for _, field, _ in BAD if field.startswith("filter.")}
    assert filtered | {"reason", "error_contains"} == {field.name for field in queue_pb2.ParkedFilter.DESCRIPTOR.fields}


# -- in some partitions only -------------------------------------------------------------------------------------------


def stub_leaders(monkeypatch: pytest.MonkeyPatch, name: str, answer: Any) -> None:
    """Make the queue leaders respond to the method `name` with the result of `answer`, which is raised if it is an
    error."""

    def leader(partition: GroupId, group: QueueGroupRecord) -> object:
        async def method(*args: Any) -> Any:
            answered = answer(partition, group, *args)
            if isinstance(answered, RaftmqError):
                raise answered
            return answered

        return SimpleNamespace(**{name: method})

    monkeypatch.setattr(FakeQueues, "leaders", leader)


async def test_redrive_reports_per_partition_and_fails_only_if_all_fail(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = Unavailable("cut", outcome=Outcome.UNKNOWN)

    def redriven(group_id: GroupId, _: QueueGroupRecord, request: RedriveRequest) -> object:
        wanted = ParkedFilter(reason="bad", after_ms=5_000)
        assert replace(request, timeout_ms=0) == RedriveRequest(wanted, 7, 0, per_s=3, dry_run=True)
        return refused if group_id == 2 else RedriveCount(5, 2, 1)

    monkeypatch.setattr("raftmq.node.broker.queues.admin.redrive", lambda group, request: group.redrive(request))
    stub_leaders(monkeypatch, "redrive", redriven)
    chosen = queue_pb2.ParkedFilter(reason="bad", parked_after=Timestamp(seconds=5))
    request = valid_request("Redrive", filter=chosen, max_messages=7, rate_per_s=3, dry_run=True)
    answer = await node.queue.Redrive(request)
    assert [(partition.partition, partition.remaining, partition.error.reason) for partition in answer.partitions] == [
        (0, 2, ""), (1, 0, "UNAVAILABLE"), (2, 2, ""),
    ]  # fmt: skip
    stub_leaders(monkeypatch, "redrive", lambda *_: refused)
    error = await rejection(node.queue.Redrive(valid_request("Redrive")))
    assert (error.reason, error.outcome) == ("UNAVAILABLE", Outcome.UNKNOWN)


async def test_seek_and_resume_of_a_deleted_queue_group_fail(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    """The response must not suggest that the group now starts at that offset."""

    def answer(group_id: GroupId, _: QueueGroupRecord, op: QueueOp, _ms: int) -> QueueAnswer:
        if group_id == 2:
            return Rejected(RejectReason.UNKNOWN_GROUP)
        return SeekResult(Offset(4)) if isinstance(op, Seek) else DONE

    stub_leaders(monkeypatch, "execute", answer)
    sought = await node.queue.SeekGroup(valid_request("SeekGroup"))
    assert [(partition.partition, partition.offset, partition.error.reason) for partition in sought.partitions] == [
        (0, 4, ""), (1, 0, "UNKNOWN_QUEUE_GROUP"), (2, 4, ""),
    ]  # fmt: skip
    resumed = await node.queue.ResumeGroup(valid_request("ResumeGroup"))
    assert [(failure.partition, failure.error.reason) for failure in resumed.failures] == [(1, "UNKNOWN_QUEUE_GROUP")]
    for name in ("SeekGroup", "ResumeGroup"):
        assert isinstance(
            await rejection(getattr(node.queue, name)(valid_request(name, partitions=[1]))), UnknownQueueGroup
        )


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (DeadlineExceeded("unknown to it", outcome=Outcome.NOT_APPLIED), Outcome.UNKNOWN),
        (NotLeader("it moved"), Outcome.UNKNOWN),
        (Unavailable("cut", outcome=Outcome.UNKNOWN), Outcome.UNKNOWN),
    ],
)
async def test_cancelling_a_scheduled_message_has_an_unknown_outcome_if_it_fails_in_only_one_queue_group(
    node: Node, monkeypatch: pytest.MonkeyPatch, error: RaftmqError, outcome: Outcome
) -> None:
    """NOT_APPLIED would cause a retry, which would report "too late" for the group where the first attempt
    succeeded."""
    asked_of: list[str] = []

    def cancelled(_: GroupId, group: QueueGroupRecord, _offset: Offset, _ms: int) -> object:
        asked_of.append(group.name)
        return True if group.name == "billing" else error

    stub_leaders(monkeypatch, "cancel", cancelled)
    refused = await rejection(node.queue.CancelScheduled(valid_request("CancelScheduled", group="")))
    assert (refused.reason, refused.outcome) == (error.reason, outcome)
    assert asked_of == ["billing", "shipping"], "once"


async def test_cancel_scheduled_reports_the_result_for_each_group(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    stub_leaders(monkeypatch, "cancel", lambda _, group, *__: group.name == "shipping")
    answer = await node.queue.CancelScheduled(valid_request("CancelScheduled", group=""))
    assert (list(answer.cancelled), list(answer.too_late)) == (["shipping"], ["billing"])
    answer = await node.queue.CancelScheduled(valid_request("CancelScheduled"))
    assert (list(answer.cancelled), list(answer.too_late)) == ([], ["billing"])
