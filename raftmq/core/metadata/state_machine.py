"""The controller's state machine, which applies the committed metadata log (Raft group 0) to the metadata image.

From cluster version 13 on, the image is stored as rows (``snapshot_codec.py``) and the log is truncated, so a node
starts from the rows. Older data has no rows, and its whole log is replayed.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.common.ids import LogIndex, WallMs
from raftmq.core.metadata import events, snapshot_codec
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import PoisonEntry, StateKind, StateMachine, poison_entry_error
from raftmq.internal.v1 import storage_pb2

METADATA_SNAPSHOTS = 13


class MetadataMachine(StateMachine):
    """The metadata of the cluster on one node, up to the last applied entry.

    If `apply` raises PoisonEntry, the controller's group must stop on this node. The state has not changed then.
    """

    def __init__(self) -> None:
        super().__init__()
        self.image = MetadataImage()
        self._stored_image, self._stored_index = self.image, self.applied_index
        """The image and the applied index that the rows taken so far represent."""

    @property
    def supports_snapshots(self) -> bool:
        """Whether the cluster version allows metadata snapshots and truncation of the metadata log."""
        return self.image.cluster_version >= METADATA_SNAPSHOTS

    def _restore(self, stored: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        rows = list(stored)
        if not rows:
            return
        if any(kind is not StateKind.METADATA for kind, _, _ in rows):
            raise ValueError("the stored cluster metadata is corrupt: it contains a key of another state machine")
        self.image, applied = snapshot_codec.decode((key, value) for _, key, value in rows)
        self.applied_index = LogIndex(applied.applied_index)
        self.raft_start = LogIndex(applied.raft_start)
        self.log_tick, self.wall_ms = applied.log_tick, WallMs(applied.wall_ms)
        self._stored_image, self._stored_index = self.image, self.applied_index

    def apply(self, entry: LogEntry) -> list[Event]:
        """Apply a committed entry, and return its events in order. Raises PoisonEntry; the state has not changed
        then."""
        self._check_next_entry(entry)
        if entry.kind is EntryKind.DATA:
            raise poison_entry_error(entry, "holds records, which are not allowed in the metadata log")
        happened: list[Event] = []
        if entry.kind is EntryKind.COMMAND:
            happened = self._replay(entry)
        self.applied_index = entry.index
        self.log_tick = entry.log_tick
        self.wall_ms = WallMs(entry.wall_ms)
        return happened

    def all_rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        """Return the metadata as key-value pairs for storage, in key order, from which `restore` rebuilds the current
        state.
        """
        changes = self._changes_since(MetadataImage())
        return [(StateKind.METADATA, key, value) for key, value in changes if value is not None]

    def take_changed_rows(self) -> list[tuple[StateKind, bytes, bytes | None]]:
        """Return the key-value pairs of the metadata snapshot that changed since the last call, in key order. They must
        be written to disk atomically. The first call after the cluster version allows snapshots returns all of them.
        """
        if not self.supports_snapshots or self._stored_index == self.applied_index:
            return []
        changes = self._changes_since(self._stored_image)
        self._stored_image, self._stored_index = self.image, self.applied_index
        return [(StateKind.METADATA, key, value) for key, value in changes]

    def _changes_since(self, before: MetadataImage) -> list[snapshot_codec.Change]:
        applied = storage_pb2.AppliedRow(
            applied_index=self.applied_index, log_tick=self.log_tick, wall_ms=self.wall_ms, raft_start=self.raft_start
        )
        return [snapshot_codec.header(self.image, applied), *sorted(snapshot_codec.changes(before, self.image).items())]

    def _replay(self, entry: LogEntry) -> list[Event]:
        """Replay all events of an entry, or none of them if one fails."""
        image = self.image
        try:
            happened, raft_start = events.decode_command(entry.inline, entry.version)
            for event in happened:
                image = image.replay(event)
        except PoisonEntry as error:
            raise poison_entry_error(entry, f"cannot be replayed: {error}") from None
        if raft_start and not self.supports_snapshots:
            raise poison_entry_error(
                entry, f"truncates the metadata log, which cluster version {self.image.cluster_version} does not allow"
            )
        if raft_start > entry.index:
            raise poison_entry_error(
                entry, f"truncates the metadata log up to entry {raft_start}, which is beyond its own index"
            )
        self.raft_start = max(self.raft_start, raft_start)
        if happened:
            self.image = image.with_version(entry.index)
        return happened
