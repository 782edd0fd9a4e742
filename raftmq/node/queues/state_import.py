"""Gives a queue group of a mirrored partition the state that a mirror has read from the source cluster.

``raftmq.mirror.queue_sync`` explains why this is safe.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import (
    AlignWithMirrorSource,
    CopiedDeadLetter,
    DeliveryOptions,
    Enqueue,
    ReopenedRecord,
    Seek,
)
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.offset_set import SHIFT, WIDTH, offsets_in_page, page_mask
from raftmq.errors import NotReady, OffsetOutOfRange, UnknownQueueGroup
from raftmq.node.queues.group_calls import STEP_TIMEOUT_MS, GroupCalls
from raftmq.node.queues.state_export import dead_letter_at, unfinished_bitmap

TOKEN_BYTES = 16


class Superseded(Exception):
    """The fencing token of a write is not the newest one."""


@frozen
class SourceRange:
    """A validated ``QueueRange``."""

    first: int
    next: int
    finished_from: int
    unread: int
    unfinished: int
    redriven: int
    dead_letters: Mapping[int, CopiedDeadLetter]

    @property
    def page(self) -> int:
        return self.first >> SHIFT

    @property
    def finished_mask(self) -> int:
        return page_mask(self.page, self.first, self.next) & ~self.unfinished

    @property
    def parked_mask(self) -> int:
        return sum(1 << offset % WIDTH for offset in self.dead_letters)


class RemainingDifference(NamedTuple):
    """What still differs after a write, as in ``WriteQueueRangeResponse``."""

    unfinished: int
    missing: int
    dead_letters: int


async def begin(group: GroupCalls) -> bytes:
    """Return a new fencing token, once no write with an earlier one can take effect any more."""
    token = group.leader.import_token = group.driver.entropy(TOKEN_BYTES)
    if group.leader.outputs.has_unfinished_ops:
        await group.driver.execute([None], STEP_TIMEOUT_MS)  # ops are applied in order
    return token


class Importer:
    """Carries out one write. ``admit`` raises an error once a promotion has begun.

    Its methods raise Superseded, and leave the time limit to the caller.
    """

    def __init__(self, group: GroupCalls, token: bytes, admit: Callable[[], None]) -> None:
        self._group = group
        self._fencing_token = token
        self._check_not_promoting = admit

    @property
    def state(self) -> QueueGroup:
        """The group's applied state, if this write may still change it."""
        self._check_not_promoting()
        if not self._fencing_token or self._fencing_token != self._group.leader.import_token:
            raise Superseded
        if (state := self._group.state) is None:
            raise UnknownQueueGroup("the group was deleted", field="group")
        return state

    async def restart(self, offset: int) -> None:
        """Restart the group at `offset`, unless that would discard messages that it holds outside the log."""
        first = self._group.driver.machine.queues.earliest_start_offset(self.state.settings)
        if self.state.ack_floor >= first:
            await self._submit_fenced(Seek(self._group.queue, Offset(max(offset, first))))

    async def write(self, source: SourceRange) -> RemainingDifference:
        """Apply the part of `source` whose records are copied. Nothing is logged if it is applied already."""
        queue = self._group.queue
        page = source.page
        end = self._group.driver.next_offset
        run_end = next(offsets_in_page(page, source.unfinished), source.next)
        await self._finish_offset_range(source.finished_from, min(run_end, end))
        parked = source.parked_mask
        if settled := (source.finished_mask | parked) & page_mask(page, 0, end):
            await self._enqueue_below((page << SHIFT) + settled.bit_length())
        reopened, gaps = await self._read(page, source.unfinished & ~unfinished_bitmap(self.state, page))
        state = self.state
        present = state.open.page(page) | sum(1 << reopening.offset % WIDTH for reopening in reopened)
        letters = [
            letter
            for offset, letter in source.dead_letters.items()
            if present >> offset % WIDTH & 1 and dead_letter_at(state, offset) != letter
        ]
        finished = source.finished_mask & state.open.page(page)
        unparked = source.unfinished & ~parked & state.parked.offsets.page(page)
        if finished or unparked or reopened or letters:
            await self._submit_fenced(
                AlignWithMirrorSource(queue, page, finished, unparked, source.redriven, reopened, letters)
            )
        return _remaining_difference(self.state, source, gaps)

    async def _submit_fenced(self, op: AlignWithMirrorSource | Seek) -> None:
        """Submit `op` in the same step that checks the promotion and the fencing token, and wait for its result."""
        _ = self.state
        await self._group.driver.execute([op], STEP_TIMEOUT_MS)

    async def _enqueue_below(self, offset: int) -> None:
        while (state := self.state).frontier < offset:
            await self._group.enqueue_step(state, offset)

    async def _finish_offset_range(self, first: int, after: int) -> None:
        """Finish all offsets in [`first`, `after`). Records that are not enqueued yet are skipped without a read."""
        if first >= after:
            return
        queue = self._group.queue
        await self._enqueue_below(first)
        if self.state.frontier < after:
            await self._submit_fenced(AlignWithMirrorSource(queue, skip_from=first, skip_to=after))
        for page in [page for page in self.state.open.pages() if first >> SHIFT <= page <= after >> SHIFT]:
            if bits := self.state.open.page(page) & page_mask(page, first, after):
                await self._submit_fenced(AlignWithMirrorSource(queue, page, bits))

    async def _read(self, page: int, closed: int) -> tuple[list[ReopenedRecord], int]:
        """Read the records of the bitmap `closed` that are still in the log. Also return the bitmap of the offsets
        among them that have no record.
        """
        reopened: list[ReopenedRecord] = []
        gaps = 0
        after = (page + 1) << SHIFT
        earliest = self._group.driver.machine.queues.earliest_start_offset(self.state.settings)
        closed &= page_mask(page, max(self.state.start, earliest), after)
        while closed:
            first = Offset(next(offsets_in_page(page, closed)))
            end = min((page << SHIFT) + closed.bit_length(), self._group.driver.next_offset)
            try:
                batches = await self._group.driver.records.batches(first, Offset(end))
            except OffsetOutOfRange:
                raise NotReady("the log was trimmed while the queue group was being copied: try again") from None
            op = self._group.leader.lookahead.enqueue_op(first, batches)
            hidden = set(op.hidden)
            options = {option.offset: option for option in op.options}
            for offset in offsets_in_page(page, closed & page_mask(page, first, op.next)):
                if op.is_gap or offset in hidden:
                    gaps |= 1 << offset % WIDTH
                else:
                    reopened.append(_to_reopened(op, options.get(Offset(offset)) or DeliveryOptions(Offset(offset))))
            closed &= page_mask(page, op.next, after)
        return reopened, gaps


def _to_reopened(op: Enqueue, options: DeliveryOptions) -> ReopenedRecord:
    key, lane, size = (values[options.offset - op.first] if values else 0 for values in (op.keys, op.lanes, op.sizes))
    return ReopenedRecord(
        options.offset, key, lane, size, options.priority, options.deliver_at_ms, options.expires_at_ms
    )


def _remaining_difference(state: QueueGroup, source: SourceRange, gaps: int) -> RemainingDifference:
    """Compare the applied state with `source`. The source counts an offset that it has not read yet as unfinished even
    if it is a transaction marker, so a gap there is no difference.
    """
    page = source.page
    unfinished = unfinished_bitmap(state, page)
    irrelevant = gaps & page_mask(page, source.unread, source.next)
    unread = max(0, source.first - max(source.finished_from, state.frontier))
    surplus = state.parked.offsets.page(page) & page_mask(page, source.first, source.next) & ~source.parked_mask
    return RemainingDifference(
        unread + (source.finished_mask & unfinished).bit_count(),
        (source.unfinished & ~unfinished & ~irrelevant).bit_count(),
        surplus.bit_count() + sum(dead_letter_at(state, at) != letter for at, letter in source.dead_letters.items()),
    )
