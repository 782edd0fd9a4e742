"""What the state machines of group coordinators and transaction coordinators share.

Unlike a partition's log, theirs is not needed once it is applied, because the derived state contains all its effects.
So every entry may be trimmed once no replica needs it for catching up.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftmq.common.ids import LogIndex, WallMs
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import PoisonEntry, StateKind, StateMachine, parse_strictly, poison_entry_error
from raftmq.internal.v1 import storage_pb2

APPLIED_KEY = b""


def decode_command[CommandT](
    read: Callable[[], CommandT], version: int, versions: Sequence[int], version_of: Callable[[CommandT], int]
) -> CommandT:
    """Return what `read` makes of an entry's body. Raises PoisonEntry if this release does not understand all of it."""
    if version not in versions:
        raise PoisonEntry(
            f"a command of version {version}, but this node supports only up to {versions[-1]} and must be upgraded"
        )
    try:
        command = read()
    except ValueError as error:
        raise PoisonEntry(f"a command that cannot be read: {error}") from None
    if version != (required := version_of(command)):
        raise PoisonEntry(f"a command whose content requires version {required}, but whose header says {version}")
    return command


class CoordinatorMachine(StateMachine):
    """If ``apply`` raises PoisonEntry, the state is unchanged and the Raft group must stop on this node."""

    def __init__(self) -> None:
        super().__init__()
        self._taken_index = LogIndex(0)

    def _restore_applied_row(self, kind: StateKind, key: bytes, value: bytes) -> None:
        assert (kind, key) == (StateKind.APPLIED, APPLIED_KEY), f"no row of this coordinator: {kind!r} {key!r}"
        applied = parse_strictly(storage_pb2.AppliedRow, value)
        self.applied_index = self._taken_index = LogIndex(applied.applied_index)
        self.log_tick, self.wall_ms = applied.log_tick, WallMs(applied.wall_ms)
        self.raft_start = LogIndex(max(1, applied.raft_start))

    def _applied_row(self) -> tuple[StateKind, bytes, bytes]:
        applied = storage_pb2.AppliedRow(
            applied_index=self.applied_index, log_tick=self.log_tick, wall_ms=self.wall_ms, raft_start=self.raft_start
        )
        return StateKind.APPLIED, APPLIED_KEY, applied.SerializeToString()

    def _command_of[CommandT](self, entry: LogEntry, decode: Callable[[bytes, int], CommandT]) -> CommandT | None:
        """Return the command of the next entry, or None if it has none. Raises PoisonEntry, and changes nothing."""
        self._check_next_entry(entry)
        if entry.kind is EntryKind.DATA or entry.base_offset:
            raise poison_entry_error(entry, "holds records, which are not allowed in a coordinator's log")
        try:
            return decode(entry.inline, entry.version) if entry.kind is EntryKind.COMMAND else None
        except PoisonEntry as error:
            raise poison_entry_error(entry, f"holds {error}") from None

    def _trim(self, index: LogIndex, entry: LogEntry) -> None:
        self.raft_start = max(self.raft_start, min(index, entry.index))

    def _mark_applied(self, entry: LogEntry) -> None:
        self.applied_index = entry.index
        self.log_tick = entry.log_tick
        self.wall_ms = WallMs(entry.wall_ms)
