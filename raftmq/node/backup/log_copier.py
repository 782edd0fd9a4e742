"""Copies a partition's log up to the index of its state, or the part of it that an earlier copy lacks.

Entries whose tiered object is lost are taken from an earlier backup in the destination. If none has them, the copy has
a gap, which the manifest lists and a restore bridges (``lost_records``).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile

from raftmq.common.ids import GroupId, LogIndex
from raftmq.core.records.log_entry import LogEntry, is_chain_hash_valid
from raftmq.errors import DataLoss, RaftmqError
from raftmq.node.backup.destination import Destination, EarlierCopy
from raftmq.node.backup.file_format import LostRecords
from raftmq.node.backup.partition_task import Copied, PartitionTask, StateRead
from raftmq.node.io_interfaces import SnapshotEntries

PROBED_MAX = 8
"""The number of gaps in an earlier copy for which a backup checks whether their objects are back."""

Read = Callable[[GroupId, LogIndex, LogIndex], Awaitable[tuple[LogEntry, ...]]]
"""Reads entries from the first index up to the second. It returns none if the log begins later."""


@dataclass(slots=True)
class _Position:
    """The end of what has been copied."""

    index: int
    chain: bytes | None
    """The log's running checksum, or None after a gap."""
    next_offset: int = 0

    def advance(self, entries: Sequence[LogEntry]) -> bool:
        """Move past `entries` and return True, if they continue the log."""
        index = self.index
        chain = self.chain
        for entry in entries:
            if entry.index != index + 1 or (chain is not None and not is_chain_hash_valid(chain, entry)):
                return False
            index = entry.index
            chain = entry.chain
        self.index, self.chain, self.next_offset = index, chain, entries[-1].next_offset
        return True


class LogCopier:
    """Methods raise RaftmqError, and the errors of the destination.

    `failed_at` has the index at which the last copy of a log failed. That entry is read first, so that a lasting
    failure does not store everything before it again and again.
    """

    def __init__(self, read: Read, destination: Destination, failed_at: dict[GroupId, LogIndex]) -> None:
        self._read = read
        self._destination = destination
        self._failed_at = failed_at

    async def copy(self, task: PartitionTask, state: StateRead) -> Copied | None:
        """Return None if the state must be read again, because entries were removed from the log since then, or do not
        continue the earlier copy.
        """
        head = state.head
        earlier = state.earlier
        last = state.head.meta.index
        at = _Position(head.raft_start - 1, head.anchor.chain)
        lost: list[LostRecords] = []
        if earlier is not None:
            at = _Position(earlier.head.meta.index, earlier.head.chain)
            lost = [loss for loss in earlier.lost if loss.last_index >= head.raft_start]
        if at.index + 1 < (suspect := self._failed_at.pop(task.group, LogIndex(0))) <= last:
            await self._read_entries_or_loss(task.group, suspect, suspect)
        while at.index < last:
            entries_or_loss = await self._read_entries_or_loss(task.group, LogIndex(at.index + 1), last)
            if isinstance(entries_or_loss, Mapping):
                if int(entries_or_loss["lost_last_index"]) >= last:
                    return None
                await self._salvage_lost_object(task, state, at, entries_or_loss, lost)
            elif not entries_or_loss:
                task.may_extend &= earlier is None or not head.base  # Only a whole copy holds back compaction.
                return None
            elif at.advance(entries_or_loss):
                await state.file.add(SnapshotEntries(entries_or_loss))
            else:
                break
        if (at.index, at.chain) == (last, head.chain):
            entry = state.file.finish(task.topic.name, task.partition.partition, last)
            return Copied(state.file, head, entry, tuple(lost), state.tail)
        if earlier is None:
            raise DataLoss("the log entries received for a partition's backup do not end where its snapshot ends")
        task.may_extend = False
        return None

    async def can_fill_gap(self, group: GroupId, earlier: EarlierCopy) -> bool:
        """Return whether entries that an earlier copy lacks can be read again. Raises nothing."""
        for index in [LogIndex(loss.first_index) for loss in earlier.lost[:PROBED_MAX]]:
            try:
                if await self._read(group, index, index):
                    return True
            except RaftmqError as error:
                if "lost_last_index" not in error.metadata:
                    break
        return False

    async def _read_entries_or_loss(
        self, group: GroupId, first: LogIndex, last: LogIndex
    ) -> tuple[LogEntry, ...] | Mapping[str, str]:
        """Return entries or, if their object is lost, the metadata of the error that says so."""
        try:
            return await self._read(group, first, last)
        except RaftmqError as error:
            if "lost_last_index" in error.metadata:
                return error.metadata
            self._failed_at[group] = first
            raise

    async def _salvage_lost_object(
        self, task: PartitionTask, state: StateRead, at: _Position, loss: Mapping[str, str], lost: list[LostRecords]
    ) -> None:
        """Salvage the next entries of a lost object. If there are none, add the rest of the object to `lost`."""
        last, next_offset, began = int(loss["lost_last_index"]), int(loss["lost_next_offset"]), at.index
        while at.index < last:
            saved = await self._destination.salvage(task.group, LogIndex(at.index + 1))
            if not (entries := tuple(takewhile(lambda entry: entry.index <= last, saved))) or not at.advance(entries):
                break
            await state.file.add(SnapshotEntries(entries))
        if at.index > began:
            return  # The object's later blocks may be intact.
        if lost and lost[-1].last_index == at.index:
            lost[-1] = replace(lost[-1], last_index=last, next_offset=next_offset)
        else:
            first_offset, number = max(at.next_offset, int(loss["lost_first_offset"])), task.partition.partition
            lost.append(LostRecords(task.group, task.topic.name, number, at.index + 1, last, first_offset, next_offset))
        at.index = last
        at.chain = None
        at.next_offset = next_offset
