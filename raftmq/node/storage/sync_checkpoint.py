"""The sync checkpoint: a small file beside the database that records how much of it was synced.

RocksDB cannot detect a truncated write-ahead log. A log that has a flipped bit in its middle, was cut at a record
boundary or was deleted opens without an error, although synced writes are missing. A voter that lost such writes could
help elect a leader that lacks committed entries. So the sequence number of the last synced write is kept in a second
file and compared at open.

The file has two slots of 4 KiB, used in turn, so that a torn write leaves the other. A slot, big-endian::

    magic "RMQM", format u16, store u64, boot count u64, sequence u64, term u64, groups u64, CRC-32C u32

*Sequence* is a floor: every write up to it was durable before it was recorded, so a database below it has lost
something, whenever the crash happened. *Term* and *groups* are ceilings: they are made durable before the writes that
need them, so that they also cover any votes that are lost.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from typing import NamedTuple

from raftmq.common.ids import BootCount, GroupId, StoreId, Term
from raftmq.core.records.log_entry import crc32c

SLOT_BYTES = 4096
_SLOT = struct.Struct(">4sHQQQQQ")
_CRC = struct.Struct(">I")
_MAGIC = b"RMQM"
_FORMAT = 1


class MarkerLost(Exception):
    """The sync checkpoint file, which records how much of the database was synced, is missing or damaged. The
    message says why."""


class SyncCheckpointRecord(NamedTuple):
    """One record in the sync checkpoint file, which says how much of the database was synced. The records of one disk
    are ordered, and a later one compares as greater.

    ``groups`` is one more than the highest group that ever had a replica on this disk, or 0 if there was none.
    """

    boot_count: BootCount
    sequence: int
    term: Term
    groups: int

    def covers(self, term: Term, groups: int) -> bool:
        """Return whether this sync checkpoint's upper bounds on Raft terms and Raft group ids are already at least
        `term` and `groups`."""
        return term <= self.term and groups <= self.groups

    @property
    def last_group(self) -> GroupId | None:
        return GroupId(self.groups - 1) if self.groups else None


def encode_checkpoint_record(store: StoreId, mark: SyncCheckpointRecord) -> bytes:
    body = _SLOT.pack(_MAGIC, _FORMAT, store, *mark)
    return body + _CRC.pack(crc32c(body))


def decode_checkpoint_record(slot: bytes) -> tuple[StoreId, SyncCheckpointRecord]:
    """Decode one slot of the sync checkpoint file. Raises MarkerLost if it does not start with an intact record."""
    if len(slot) < _SLOT.size + _CRC.size:
        raise MarkerLost(f"a record in the sync checkpoint file is too short, at {len(slot)} bytes")
    body = slot[: _SLOT.size]
    if _CRC.unpack_from(slot, _SLOT.size)[0] != crc32c(body):
        raise MarkerLost("a record in the sync checkpoint file fails its checksum")
    magic, fmt, store, boot, sequence, term, groups = _SLOT.unpack(body)
    if magic != _MAGIC or fmt != _FORMAT:
        raise MarkerLost(f"a record in the sync checkpoint file has the unknown format {magic!r} {fmt}")
    return StoreId(store), SyncCheckpointRecord(BootCount(boot), sequence, Term(term), groups)


def read_sync_checkpoint(path: Path) -> tuple[StoreId, SyncCheckpointRecord]:
    """Return the store id and the newest record in the sync checkpoint file. Raises MarkerLost if there is no intact
    record, and OSError if the file cannot be read now."""
    try:
        content = path.read_bytes()
    except (FileNotFoundError, IsADirectoryError) as error:
        raise MarkerLost(f"the sync checkpoint cannot be read: {error.strerror}") from error
    marks: list[tuple[SyncCheckpointRecord, StoreId]] = []
    problems: list[str] = []
    for at in (0, SLOT_BYTES):
        try:
            store, mark = decode_checkpoint_record(content[at : at + SLOT_BYTES])
        except MarkerLost as problem:
            problems.append(str(problem))
        else:
            marks.append((mark, store))
    if not marks:
        raise MarkerLost(f"the sync checkpoint is damaged: {problems[0]}")
    mark, store = max(marks)
    return store, mark


class SyncCheckpointFile:
    """The open sync checkpoint file, which records how much of the database was synced. ``write_record`` writes a
    record without syncing it, and ``settle`` makes it durable.

    Invariant: at most one slot is not durable, and ``write_record`` only ever writes to that one; the other holds the
    newest durable mark.
    """

    def __init__(self, path: Path, store: StoreId, mark: SyncCheckpointRecord) -> None:
        """Durably create the sync checkpoint file with the record `mark`, replacing any existing file. Raises
        OSError."""
        self._store = store
        self._write_slot = 1
        self._has_unsynced_record = False
        self.mark = mark
        temporary = path.with_name(path.name + ".new")
        self._descriptor = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            slot = encode_checkpoint_record(store, mark).ljust(SLOT_BYTES, b"\0")
            os.pwrite(self._descriptor, slot + slot, 0)
            os.fsync(self._descriptor)
            temporary.replace(path)
            sync_directory(path.parent)
        except OSError:
            os.close(self._descriptor)
            raise

    def write_record(self, mark: SyncCheckpointRecord) -> None:
        """Write the record `mark` to the sync checkpoint file without syncing it. It must not be older than the
        previous record. Raises OSError."""
        assert mark >= self.mark, f"{mark} is older than {self.mark}"
        os.pwrite(self._descriptor, encode_checkpoint_record(self._store, mark), self._write_slot * SLOT_BYTES)
        self.mark = mark
        self._has_unsynced_record = True

    def settle(self) -> None:
        """Sync the last record of the sync checkpoint file to disk, unless it is already durable. Raises OSError."""
        if not self._has_unsynced_record:
            return
        os.fdatasync(self._descriptor)
        self._has_unsynced_record = False
        self._write_slot = 1 - self._write_slot

    def close(self) -> None:
        os.close(self._descriptor)


def sync_directory(path: Path) -> None:
    """Sync a directory, so that files created or renamed in it are durable. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
