"""Describes which messages of a queue group are unfinished or dead-lettered, for a mirror to compare and copy.

Every function reads the applied state in one step of the event loop, and does a limited amount of work.
"""

from __future__ import annotations

from bisect import bisect_left
from hashlib import blake2b

from raftmq.common.protobuf_conversion import to_fields
from raftmq.core.partition.queues import record_state
from raftmq.core.partition.queues.commands import COPIED_DEAD_LETTERS_MAX, CopiedDeadLetter
from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.queues.leases import to_bytes
from raftmq.core.partition.queues.offset_set import SHIFT, WIDTH, offsets_in_page, page_mask
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.v1 import mirrored_queues_pb2

LISTED_MAX, HASHED_BYTES_MAX = 1_024, 1024 * 1024
"""A list ends after this many pages, or once their dead letters take this many bytes."""
TEXT_MAX = 128 * 1024
"""A range ends once the reasons and errors of its dead letters have this many characters."""


def unfinished_bitmap(state: QueueGroup, page: int) -> int:
    """Return the bitmap of a page's offsets that are open or not enqueued yet."""
    return state.open.page(page) | page_mask(page, state.frontier, (page + 1) << SHIFT)


def page_digest(state: QueueGroup, page: int) -> bytes:
    return _digest(unfinished_bitmap(state, page), _stored_dead_letters(state, page))


def _digest(unfinished: int, dead_letters: bytes) -> bytes:
    if not unfinished:
        return b"\0"
    if unfinished.bit_count() == WIDTH and not dead_letters:
        return b""
    return blake2b(unfinished.to_bytes(WIDTH // 8, "little") + dead_letters, digest_size=16).digest()


def _stored_dead_letters(state: QueueGroup, page: int) -> bytes:
    """Return the rows of a page's dead letters. They include the time of parking, so they change with the counts."""
    if not (bits := state.parked.offsets.page(page)):
        return b""
    numbers = range((page << SHIFT) >> record_state.SHIFT, ((page + 1) << SHIFT) >> record_state.SHIFT)
    return b"".join([to_bytes(bits), *(state.parked.encode_page(number) or b"" for number in numbers)])


def list_pages(machine: PartitionMachine, state: QueueGroup, first: int) -> mirrored_queues_pb2.QueuePages:
    listed = mirrored_queues_pb2.QueuePages(
        start_offset=state.start,
        lowest_unfinished=state.ack_floor,
        unread_offset=state.frontier,
        log_start_offset=machine.queues.earliest_start_offset(state.settings),
        end_offset=machine.next_offset,
        settled=max(0, state.closed - state.counters[QueueCounter.HIDDEN]) + len(state.parked.offsets),
    )
    pages = state.open.pages()
    last = state.frontier >> SHIFT
    hashed = 0
    if last not in pages[-1:]:
        pages.append(last)
    for page in pages[bisect_left(pages, first) :]:
        if len(listed.pages) == LISTED_MAX or hashed >= HASHED_BYTES_MAX:
            listed.next_page = page
            break
        unfinished = unfinished_bitmap(state, page)
        stored = _stored_dead_letters(state, page)
        hashed += len(stored)
        listed.pages.add(
            page=page,
            digest=_digest(unfinished, stored),
            unfinished=unfinished.bit_count(),
            dead_letters=state.parked.offsets.page(page).bit_count(),
        )
    return listed


def dead_letter_at(state: QueueGroup, offset: int) -> CopiedDeadLetter | None:
    if (parked := state.parked.get(offset)) is None:
        return None
    counts = (column[offset] for column in (state.records.deliveries, state.records.failures, state.records.redrives))
    return CopiedDeadLetter(offset, parked.reason, parked.error, parked.wall_ms, parked.routed, *counts)


def read_range(state: QueueGroup, first: int) -> mirrored_queues_pb2.QueueRange:
    page = first >> SHIFT
    size = 0
    queue_range = mirrored_queues_pb2.QueueRange(
        first_offset=first,
        next_offset=(page + 1) << SHIFT,
        finished_from=_start_of_finished_run(state, first),
        unread_offset=state.frontier,
    )
    for offset in offsets_in_page(
        page, state.parked.offsets.page(page) & page_mask(page, first, queue_range.next_offset)
    ):
        if len(queue_range.dead_letters) == COPIED_DEAD_LETTERS_MAX or size >= TEXT_MAX:
            queue_range.next_offset = offset
            break
        letter = dead_letter_at(state, offset)
        assert letter is not None
        queue_range.dead_letters.add(**to_fields(letter))
        size += len(letter.reason) + len(letter.error)
    mask = page_mask(page, first, queue_range.next_offset)
    redrives = state.records.redrives
    queue_range.unfinished = to_bytes(unfinished_bitmap(state, page) & mask)
    if redrives.pages:
        redriven = (offset for offset in offsets_in_page(page, state.open.page(page) & mask) if redrives[offset])
        queue_range.redriven = to_bytes(sum(1 << offset % WIDTH for offset in redriven))
    return queue_range


def _start_of_finished_run(state: QueueGroup, first: int) -> int:
    """Return where the run of finished offsets begins that ends at the offset `first`."""
    if first > state.frontier:
        return first
    pages = state.open.pages()
    after = bisect_left(pages, (first >> SHIFT) + 1)
    for page in reversed(pages[max(0, after - 2) : after]):
        if bits := state.open.page(page) & page_mask(page, 0, first):
            return (page << SHIFT) + bits.bit_length()
    return 0
