"""Produce with parts, which share a log entry and are deduplicated one by one, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from raftmq.core.metadata.feature_gates import CLUSTER_VERSION
from raftmq.core.records.batch_parts import read_parts
from raftmq.errors import ClusterTooOld, InvalidArgument, PreconditionFailed
from raftmq.internal.v1 import storage_pb2
from raftmq.node.broker import produce
from raftmq.v1 import admin_pb2, broker_pb2
from tests.node.broker.queue_nodes import Queues, running
from tests.states import restarted
from tests.support.errors import field

pytestmark = pytest.mark.extended


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        cluster.pass_time(3)  # the leader sets the deduplication window
        yield cluster


def part(message_id: str, **record: Any) -> dict[str, Any]:
    return {"message_id": message_id, "record_set": {"records": [{"value": b"v"} | record]}}


def send(queues: Queues, ids: Sequence[str], /, **fields: Any) -> list[tuple[int, bool]]:
    defaults: dict[str, Any] = {"topic": "orders", "partition": 0, "parts": list(map(part, ids))}
    response = queues.call("Broker/Produce", broker_pb2.ProduceRequest(**defaults | fields))
    return [(place.offset, place.duplicate) for place in response.receipt.places]


def test_parts_are_remembered_in_pages_and_across_a_restart_and_generated_ids_only_up_to_the_count(
    queues: Queues,
) -> None:
    queues.call("Admin/AlterTopic", admin_pb2.AlterTopicRequest(name="orders", message_id_window_count=300))
    queues.pass_time(3)
    ids = [f"{prefix}{number}" for number in range(1_000) for prefix in ("chosen ", "raftmq:")]
    for first in range(0, len(ids), 500):
        send(queues, ids[first : first + 500])
        queues.pass_time(2)
    machine = restarted(queues.machine, queues.machine.all_rows())
    assert len(machine.message_ids.pages) > 0
    assert machine.all_rows() == queues.machine.all_rows()
    queues.stop(queues.lead)
    assert send(queues, [*ids[:2], *ids[-2:]]) == [(0, True), (2_000, False), (1_998, True), (1_999, True)]


def test_readers_do_not_see_the_parts(queues: Queues) -> None:
    send(queues, "ab")
    (batch,) = queues.call("Broker/Fetch", broker_pb2.FetchRequest(topic="orders", partition=0, offset=0)).batches
    size = batch.header.ByteSize()
    batch.header.DiscardUnknownFields()
    assert (batch.header.count, batch.header.ByteSize()) == (2, size)


def test_invalid_parts_append_nothing(queues: Queues) -> None:
    send(queues, "a")
    for fields, name in (
        ({"partition": None}, "partition"),
        ({"message_id": "m"}, "parts"),
        ({"records": [{}]}, "parts"),
        ({"expected_offset": 1}, "parts"),
        ({"parts": [part("b"), part("b")]}, "parts"),
        ({"parts": [part("")]}, "parts"),
        ({"parts": [part("b"), part("\N{SNOWMAN}" * 86)]}, "parts"),
        ({"parts": [{"message_id": "b"}]}, "parts"),
        ({"parts": [part(str(number)) for number in range(1_001)]}, "parts"),
        ({"parts": [part("b"), part("c", priority=256)]}, "parts.records[1].priority"),
        ({"parts": [part("b"), part("a", value=b"other")]}, "message_id"),
    ):
        with pytest.raises(InvalidArgument, check=field(name)):
            send(queues, "b", **fields)
    assert queues.machine.next_offset == 1


def test_parts_need_the_cluster_version_and_a_topic_without_a_backlog_limit(
    queues: Queues, monkeypatch: pytest.MonkeyPatch
) -> None:
    queues.declare(max_depth_records=10)
    with pytest.raises(PreconditionFailed, match="backlog limit"):
        send(queues, "a")
    monkeypatch.setattr(produce, "BATCH_PARTS", CLUSTER_VERSION + 1)
    with pytest.raises(ClusterTooOld):
        send(queues, "a")


@pytest.mark.parametrize(("ids", "counts"), [("aa", [1, 1]), ("ab", [2, 0]), ("ab", [1, 2]), ("ab", [2])])
def test_stored_parts_that_contradict_their_entry_are_unreadable(ids: str, counts: list[int]) -> None:
    stored = storage_pb2.BatchParts(message_ids=list(ids), counts=counts, crc32cs=[1, 2]).SerializeToString()
    with pytest.raises(ValueError, match="do not add up"):
        read_parts(stored, 2)
