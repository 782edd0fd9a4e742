"""Encodes the state of queue groups as key-value pairs (rows) in RocksDB's ``state`` column family, and restores it.

Every key begins with the group's number. A row depends only on the group's state, not on when the rows were taken, so a
replica's stored rows can be compared with the result of a replay.

| Kind | Then | Value |
|---|---|---|
| QUEUE_GROUP | | ``QueueGroupRow`` |
| QUEUE_OPEN | page of 4,096 offsets | ``QueueOpenRow`` |
| QUEUE_LEASE | lease | ``QueueLeaseRow`` |
| QUEUE_RECORDS | page of 256 offsets | ``QueueRecordsRow`` |
| QUEUE_PARKED | offset | ``QueueParkedRow`` |
| QUEUE_PROCESSED | number | ``QueueProcessedRow`` |
| QUEUE_HELD | offset (no group) | the record |
| QUEUE_PARKED_PAGE | page of 256 offsets | ``QueueParkedPageRow`` |
| QUEUE_HELD_PAGE | page of 256 offsets (no group) | ``QueueHeldPageRow`` |

Dead letters before the offset `paged_below` are stored in pages, and the others in a row each.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from raftmq.common.ids import LeaseId, QueueId
from raftmq.core.partition.queues.dead_letters import DeadLetterStore
from raftmq.core.partition.queues.delivery_index import Timer
from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.queues.held_records import HeldRecords
from raftmq.core.partition.queues.leases import Breaker, Lease, TokenBucket, to_bytes
from raftmq.core.partition.queues.offset_set import WIDTH
from raftmq.core.partition.queues.record_state import SHIFT, ProcessedKeys
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.records.state_machine import KeyRange, StateKind
from raftmq.internal.v1 import queues_pb2

_GROUP_KEY = struct.Struct(">Q")
_KEY = struct.Struct(">QQ")

_RANGE_ITEMS_MIN = 1_024
_GROUP_KINDS = (
    StateKind.QUEUE_GROUP,
    StateKind.QUEUE_OPEN,
    StateKind.QUEUE_LEASE,
    StateKind.QUEUE_RECORDS,
    StateKind.QUEUE_PARKED,
    StateKind.QUEUE_PROCESSED,
    StateKind.QUEUE_PARKED_PAGE,
)

StateRow = tuple[StateKind, bytes, bytes | None]


def group_key(queue_id: QueueId) -> bytes:
    return _GROUP_KEY.pack(queue_id)


def changed_rows(queue_id: QueueId, group: QueueGroup, paged_below: int) -> Iterator[StateRow]:
    """Yield the key-value pairs of persisted queue state that changed, in any order, and mark them as written."""
    yield StateKind.QUEUE_GROUP, group_key(queue_id), _encode_group(group)
    for page in group.open.changed:
        yield StateKind.QUEUE_OPEN, _KEY.pack(queue_id, page), _encode_unfinished_bitmap(group, page)
    for lease_id in group.leases.changed:
        lease = group.leases.get(lease_id)
        yield StateKind.QUEUE_LEASE, _KEY.pack(queue_id, lease_id), None if lease is None else lease.encode()
    for page in group.records.changed:
        yield StateKind.QUEUE_RECORDS, _KEY.pack(queue_id, page), group.records.encode(page)
    if group.parked.changed:
        yield from _changed_dead_letters(queue_id, group.parked, paged_below)
    for number, key in group.processed.changed.items():
        value = None if key is None else group.processed.encode(key)
        yield StateKind.QUEUE_PROCESSED, _KEY.pack(queue_id, number), value
    mark_stored(group)


def _changed_dead_letters(queue_id: QueueId, parked: DeadLetterStore, paged_below: int) -> Iterator[StateRow]:
    for offset in parked.obsolete:
        yield StateKind.QUEUE_PARKED, _KEY.pack(queue_id, offset), None
    for offset in sorted(offset for offset in parked.changed if offset >= paged_below):
        yield StateKind.QUEUE_PARKED, _KEY.pack(queue_id, offset), parked.encode(offset)
    for page in {offset >> SHIFT for offset in parked.changed if offset < paged_below}:
        yield StateKind.QUEUE_PARKED_PAGE, _KEY.pack(queue_id, page), parked.encode_page(page)


def key_ranges(queue_id: QueueId, group: QueueGroup) -> list[KeyRange]:
    """Return ranges that cover all rows of a queue group, or none if it is small."""
    changed = len(group.parked.changed) + len(group.leases.changed) + len(group.records.changed)
    if len(group.open) + len(group.leases) + len(group.processed) + changed < _RANGE_ITEMS_MIN:
        return []
    return [KeyRange(kind, group_key(queue_id), group_key(QueueId(queue_id + 1))) for kind in _GROUP_KINDS]


def all_keys(queue_id: QueueId, group: QueueGroup, paged_below: int) -> Iterator[tuple[StateKind, bytes]]:
    """Yield all storage keys of a queue group's persisted state, including keys that were written earlier and are no
    longer in use.
    """
    yield StateKind.QUEUE_GROUP, group_key(queue_id)
    leases = group.leases
    records = group.records
    parked = group.parked
    processed = group.processed
    pages = [*parked.pages(), *(offset >> SHIFT for offset in parked.changed)]
    for kind, numbers, changed in (
        (StateKind.QUEUE_OPEN, group.open.pages(), group.open.changed),
        (StateKind.QUEUE_LEASE, [lease_id for lease_id, _ in leases], leases.changed),
        (StateKind.QUEUE_RECORDS, records.pages(), records.changed),
        (StateKind.QUEUE_PARKED, parked.offsets.offsets(paged_below), parked.changed),
        (StateKind.QUEUE_PARKED_PAGE, [page for page in pages if page << SHIFT < paged_below], ()),
        (StateKind.QUEUE_PROCESSED, [number for number, _ in processed.items()], processed.changed),
    ):
        yield from ((kind, _KEY.pack(queue_id, number)) for number in numbers)
        yield from ((kind, _KEY.pack(queue_id, number)) for number in changed)


def all_rows(queue_id: QueueId, group: QueueGroup, paged_below: int) -> Iterator[tuple[StateKind, bytes, bytes]]:
    """Yield the queue group's whole state as key-value pairs for storage, sorted by kind and key."""
    yield StateKind.QUEUE_GROUP, group_key(queue_id), _encode_group(group)
    for page in group.open.pages():
        value = _encode_unfinished_bitmap(group, page)
        assert value is not None
        yield StateKind.QUEUE_OPEN, _KEY.pack(queue_id, page), value
    for lease_id, lease in group.leases:
        yield StateKind.QUEUE_LEASE, _KEY.pack(queue_id, lease_id), lease.encode()
    for page in group.records.pages():
        value = group.records.encode(page)
        assert value is not None
        yield StateKind.QUEUE_RECORDS, _KEY.pack(queue_id, page), value
    for offset in group.parked.offsets.offsets(paged_below):
        value = group.parked.encode(offset)
        assert value is not None
        yield StateKind.QUEUE_PARKED, _KEY.pack(queue_id, offset), value
    for number, key in group.processed.items():
        yield StateKind.QUEUE_PROCESSED, _KEY.pack(queue_id, number), group.processed.encode(key)
    for page in group.parked.pages():
        if page << SHIFT < paged_below and (value := group.parked.encode_page(page)):
            yield StateKind.QUEUE_PARKED_PAGE, _KEY.pack(queue_id, page), value


def restore_group(value: bytes, held: HeldRecords) -> QueueGroup:
    """Restore a queue group from its main persisted value (kind QUEUE_GROUP), without its records and leases. Raises
    ValueError or DecodeError.
    """
    row = queues_pb2.QueueGroupRow.FromString(value)
    group = QueueGroup(QueueSettings.from_proto(row.settings), row.start, held)
    group.frontier = row.frontier
    group.closed = row.closed
    group.expired_below = row.expired_below
    group.next_lease = LeaseId(row.next_lease)
    if len(row.counters) > len(QueueCounter):
        raise ValueError(
            f"a stored queue group has {len(row.counters)} counters, which is more than this release supports"
        )
    group.counters[: len(row.counters)] = row.counters
    group.dispatch.cursor = row.lane_cursor
    group.drain = TokenBucket(row.drain_tokens, row.drain_tick)
    group.breaker = Breaker(row.breaker_failures, row.breaker_until)
    group.processed = ProcessedKeys(row.processed_total)
    for schedule, late in zip(group.timer_queues, row.late, strict=False):
        schedule.late = Timer(late.time, late.offset) if late.time else None
    return group


def restore_row(groups: dict[QueueId, QueueGroup], kind: StateKind, key: bytes, value: bytes) -> None:
    """Restore one persisted key-value pair, such as a lease, into its queue group in `groups`. Raises ValueError,
    DecodeError, OverflowError or struct.error.
    """
    queue_id, number = _KEY.unpack(key)
    group = groups.get(QueueId(queue_id))
    if group is None:
        raise ValueError(f"a stored key belongs to queue group {queue_id}, which does not exist")
    match kind:
        case StateKind.QUEUE_OPEN:
            bits = int.from_bytes(queues_pb2.QueueOpenRow.FromString(value).open, "little")
            if bits >> WIDTH:
                raise ValueError(
                    "a stored bitmap of a queue group's unfinished offsets is longer than the fixed chunk size"
                )
            group.open.set_page(number, bits)
        case StateKind.QUEUE_LEASE:
            group.leases.add(LeaseId(number), Lease.decode(value))
        case StateKind.QUEUE_RECORDS:
            group.records.load_page(number, value)
        case StateKind.QUEUE_PARKED:
            group.parked.load(number, value)
        case StateKind.QUEUE_PARKED_PAGE:
            group.parked.load_page(number, value)
        case StateKind.QUEUE_PROCESSED:
            group.processed.restore(number, value)
        case _:
            raise ValueError(f"a stored key has kind {kind!r}, which is not valid for a queue group")


def mark_stored(group: QueueGroup) -> None:
    """Mark all of the queue group's state as written to disk."""
    for changed in (group.open.changed, group.leases.changed, group.records.changed, group.parked.changed):
        changed.clear()
    group.processed.changed.clear()
    group.parked.obsolete.clear()


def _encode_unfinished_bitmap(group: QueueGroup, page: int) -> bytes | None:
    bits = group.open.page(page)
    return queues_pb2.QueueOpenRow(open=to_bytes(bits)).SerializeToString() if bits else None


def _backward_compatible_counters(counters: list[int]) -> list[int]:
    """Omit the most recently added counters from a persisted queue group while they are 0, so that older releases can
    read it.
    """
    for counter in (QueueCounter.PURGED, QueueCounter.HIDDEN, QueueCounter.OVERFLOWED):
        if counters[counter]:
            return counters[: counter + 1]
    return counters[: QueueCounter.OVERFLOWED]


def _encode_group(group: QueueGroup) -> bytes:
    late = [schedule.late or Timer(0, 0) for schedule in group.timer_queues]
    return queues_pb2.QueueGroupRow(
        settings=group.settings.to_proto(),
        start=group.start,
        frontier=group.frontier,
        closed=group.closed,
        expired_below=group.expired_below,
        next_lease=group.next_lease,
        counters=_backward_compatible_counters(group.counters),
        lane_cursor=group.dispatch.cursor,
        drain_tokens=group.drain.tokens,
        drain_tick=group.drain.tick,
        breaker_failures=group.breaker.failures,
        breaker_until=group.breaker.until,
        processed_total=group.processed.total,
        late=[queues_pb2.QueueMoment(time=time, offset=offset) for time, offset in late] if any(map(any, late)) else (),
    ).SerializeToString()
