"""Helpers that build append requests and unpack their responses."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from typing import Any

from raftmq.common.ids import GroupId, Offset
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.records.batch import CheckedBatch, PlainRecords
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import RaftmqError
from raftmq.node.partition.leader.append import Ack, Acks, AppendRequest, TopicLimits
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.replica.log import Extents
from raftmq.settings import NO_LIMIT, DepthLimit


def request(
    records: CheckedBatch | PlainRecords,
    acks: Acks = Acks.ALL,
    min_in_sync: int = 2,
    expected: Offset | None = None,
    depth: DepthLimit = NO_LIMIT,
    queue_groups: Sequence[QueueGroupRecord] = (),
    max_batch_bytes: int = 1 << 20,
) -> AppendRequest:
    return AppendRequest(records, acks, TopicLimits(min_in_sync, max_batch_bytes, depth, queue_groups), expected)


def append(
    local_partitions: LocalPartitions,
    group: int,
    batch: CheckedBatch,
    acks: Acks = Acks.ALL,
    min_in_sync: int = 2,
    timeout_ms: int = 5_000,
    expected: Offset | None = None,
    depth: DepthLimit = NO_LIMIT,
    queue_groups: Sequence[QueueGroupRecord] = (),
) -> Coroutine[Any, Any, Ack]:
    return local_partitions.append(
        GroupId(group), request(batch, acks, min_in_sync, expected, depth, queue_groups), timeout_ms
    )


def acked(answers: list[Ack | RaftmqError]) -> Ack:
    """Return the single response, which must be an acknowledgement."""
    assert len(answers) == 1, answers
    assert isinstance(answers[0], Ack), answers
    return answers[0]


def refused(answers: list[Ack | RaftmqError]) -> RaftmqError:
    """Return the single response, which must be an error."""
    assert len(answers) == 1, answers
    assert isinstance(answers[0], RaftmqError), answers
    return answers[0]


def extents_of(entries: Sequence[LogEntry]) -> Extents:
    """Return the extents of a log in which all of these entries are applied."""
    extents = Extents()
    for entry in entries:
        extents.add(entry)
    return extents
