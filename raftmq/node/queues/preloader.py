"""Loads a queue group's next records from the object store before they are leased.

A lease that ran out during a slow read would count as a delivery, and turn a healthy message into a dead letter. So a
grant is limited to the records that are on this disk or in memory.

A grant names only a number, and takes whichever records are next when it is applied. The forecast is therefore wrong if
an older record comes back in between, or for priority turns and runs of one key. ``deliveries`` then releases the
record as undelivered if the store is slow, which costs no delivery attempt either.
"""

from __future__ import annotations

from functools import partial
from itertools import islice

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import QueueAnswer
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.errors import OffsetOutOfRange, RaftmqError
from raftmq.node.queues.outputs import ReadRecords
from raftmq.node.queues.record_cache import DecodedBatch
from raftmq.node.queues.views import GroupView


class Preloader:
    def __init__(self, group: GroupView) -> None:
        self._group = group
        self._is_loading = self._is_firing_timers = False
        self._last_loaded_offset: int | None = None
        """The record that was just loaded. It is granted even if the cache has dropped it, so that groups that compete
        for the cache make progress."""

    def grantable_count(self, state: QueueGroup, granting: int, count: int, arriving: int, run_max: int) -> int:
        """Return how many of `count` records a grant may take now, and start loading the first that it may not.

        Grants in flight take up to `granting` records before it, and an enqueue in flight adds `arriving` ones. Each
        ready record may begin a run of `run_max` records with its key.
        """
        partition = self._group.partition
        start = partition.machine.log_start_offset
        end = partition.evicted_below
        if max(start, state.ack_floor) >= end:
            return count
        foreseen = state.ready + arriving - granting
        if foreseen <= 0:
            self._fire_timers()  # so that the records that are due become ready, and can be foreseen
            return 0
        lowest = state.dispatch.ready.lowest()
        if lowest is None or lowest >= end:
            return count
        count = min(count, foreseen * run_max)  # a larger grant would take records that become due before it is applied
        held = partition.machine.queues.held
        cached = range(0)
        for position, offset in enumerate(islice(state.dispatch.peek_upcoming(), granting, granting + count)):
            if offset in cached or not start <= offset < end or offset == self._last_loaded_offset or offset in held:
                continue
            cached = range(offset, partition.cached_batch_end(Offset(offset)))
            if not cached:
                self._load(Offset(offset))
                count = position
                break
        if count:
            self._last_loaded_offset = None
        return count

    def _load(self, offset: Offset) -> None:
        if not self._is_loading:
            self._is_loading = True
            self._group.outputs.read(ReadRecords(offset, Offset(offset + 1), partial(self._on_record_read, offset)))

    def _on_record_read(self, offset: Offset, batches: list[DecodedBatch] | RaftmqError) -> None:
        self._is_loading = False
        if not isinstance(batches, RaftmqError):
            self._last_loaded_offset = offset
        elif not isinstance(batches, OffsetOutOfRange):  # otherwise retention has removed it, and others come next
            self._group.fail_pending(batches)

    def _fire_timers(self) -> None:
        def on_done(answer: QueueAnswer | RaftmqError) -> None:
            self._is_firing_timers = False
            self._group.fail_if_refused(answer)

        if not self._is_firing_timers:
            self._is_firing_timers = True
            self._group.outputs.submit(None, on_done)
