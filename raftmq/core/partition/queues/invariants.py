"""Invariant checks for queue groups."""

from __future__ import annotations

from raftmq.core.partition.queues.delivery_state import OPEN_STATES, GroupCounts, Now, QueueGroup, RecordState
from raftmq.core.partition.queues.offset_set import OffsetSet


def check_group(group: QueueGroup, now: Now) -> None:
    """Check a queue group's invariants: every record is in exactly one state, the counts add up, and the in-memory
    indexes match the persisted state. Raises AssertionError otherwise. This visits every unfinished record, so it is
    meant for tests and simulation.
    """
    _check_states(group)
    check_state_counts(group)
    _check_index(group, now)


def check_state_counts(group: QueueGroup) -> None:
    """Assert that the numbers of records in each state add up to the queue group's totals. This is a cheap check."""
    idle = group.ready + len(group.waiting) + len(group.delayed)
    opened = idle + group.leases.outstanding + len(group.parked.offsets)
    assert opened == len(group.open), f"{opened} records are in an open state, {len(group.open)} are open"
    assert group.closed + opened == group.frontier - group.start, f"the numbers do not add up: {GroupCounts.of(group)}"


def _check_states(group: QueueGroup) -> None:
    states: dict[int, RecordState] = {}
    for state in OPEN_STATES:
        for offset in group.offsets_in_state(state):
            assert offset not in states, f"offset {offset} is {state.value} and {states[offset].value}"
            states[offset] = state
    for offset in group.open:
        assert group.start <= offset < group.frontier, f"offset {offset} was never enqueued"
        assert states.pop(offset, None), f"offset {offset} is open and in no state"
    for offset in group.idle_offsets(0, group.expired_below):
        is_exempt = group.records.redrives[offset] or group.scheduled_ms(offset)
        assert is_exempt, f"offset {offset} is too old, and has not expired"
    assert all(offset in group.parked.offsets for offset in group.parked.routed), "routed, and not parked"
    assert not states, f"closed records have a state: {sorted(states)[:5]}"


def _check_index(group: QueueGroup, now: Now) -> None:
    """Check that the queue group's in-memory indexes match those that ``reindex`` rebuilds from its stored state."""
    before: list[OffsetSet] = [group.dispatch.ready, group.waiting, group.delayed]
    kept = vars(group).copy()
    times = (group.next_timer_tick(), group.next_timer_wall_ms(), group.aging.next())
    group.reindex(now)
    after: list[OffsetSet] = [group.dispatch.ready, group.waiting, group.delayed]
    times_after = (group.next_timer_tick(), group.next_timer_wall_ms(), group.aging.next())
    vars(group).update(kept)
    for name, was, rebuilt in zip(("ready", "waiting", "delayed"), before, after, strict=True):
        assert was == rebuilt, f"{name} is {list(was)[:9]}, what is stored says {list(rebuilt)[:9]}"
    assert times == times_after, f"the next change is at {times}, what is stored says {times_after}"
