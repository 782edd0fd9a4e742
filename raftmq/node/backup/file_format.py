"""The files of a backup. They never change after the backup was made, and can be copied, archived and moved.

::

    <backup>/              mode 0700, because it holds all of the cluster's records
      manifest.json        lists the files, with a checksum of each file and of the manifest, and the partitions that
                           could not be read. Written last: without a manifest, the backup was interrupted and cannot
                           be used
      metadata             the log of the controller's group, after a snapshot if the log was truncated
      partitions/<group>   state and log of one partition
      partitions/<group>.tail   the log entries after that state, if the cut or a late batch needs any

A file consists of "RMQB", the format (u16), and frames: length (u32), CRC-32C (u32), and a part of a snapshot, encoded
as for the network (``node/transport/snapshot_codec.py``). Numbers are big-endian. In a partition's file the state
precedes the compacted segment, if the partition is compacted, and the log.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from hashlib import blake2b
from pathlib import Path
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.records.log_entry import crc32c
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import SnapshotPart
from raftmq.node.storage.atomic_file import atomic_file, open_private
from raftmq.node.storage.sync_checkpoint import sync_directory
from raftmq.node.transport.codec import MalformedFrame
from raftmq.node.transport.snapshot_codec import decode_part, encode_part

FORMAT = 1
INCOMPLETE_FORMAT = 2
"""The format of a manifest that lists missing partitions. Releases that do not support them reject it."""
COMPACTED_FORMAT = 3
"""The format of a manifest with compacted partitions."""
CUT_FORMAT = 4
"""The format of a manifest with a consistent cut or a metadata snapshot. Releases that know neither reject it."""
PAGED_FORMAT = 5
"""The format of a manifest with paged state or other rows that earlier releases would take for damage."""
LOST_FORMAT = 6
"""The format of a manifest that lists lost records, so that a log has gaps."""
_OPTIONAL = {
    "missing": INCOMPLETE_FORMAT,
    "has_bases": COMPACTED_FORMAT,
    "has_consistent_cut": CUT_FORMAT,
    "tails": CUT_FORMAT,
    "has_metadata_snapshot": CUT_FORMAT,
    "has_paged_state": PAGED_FORMAT,
    "lost": LOST_FORMAT,
}
"""The fields of a manifest that are left out while they are empty, and the format that each one needs otherwise."""
MANIFEST = "manifest.json"
_METADATA = "metadata"
_PARTITIONS = "partitions"
_HEADER = struct.Struct(">4sH")
_FRAME = struct.Struct(">II")
_MAGIC = b"RMQB"
FRAME_BYTES_MAX = 256 * 1024 * 1024
"""Maximum frame length. No valid part comes close to it, so a longer frame means that the file is damaged."""
_DIGEST_BYTES = 16


class NoBackup(Exception):
    """There is no backup, or this raftmq cannot use it. The text says why, and what to do."""


class DamagedBackup(Exception):
    """The backup's files have changed since it was made. The text says which file, and where."""


@frozen
class FileEntry:
    """The manifest's description of one file."""

    group: int
    """The Raft group, which is 0 for the metadata."""
    topic: str
    partition: int
    last_index: int
    """Index of the last log entry."""
    bytes: int
    digest: str
    """BLAKE2b of the whole file, 32 hexadecimal digits."""


@frozen
class MissingPartition:
    """A partition that could not be read during the backup. It is restored as an empty partition."""

    group: int
    topic: str
    partition: int
    problem: str


@frozen
class LostRecords:
    """Log entries whose tiered objects were missing or damaged. The restored log has no records at their offsets."""

    group: int
    topic: str
    partition: int
    first_index: int
    last_index: int
    first_offset: int
    next_offset: int


@frozen
class Manifest:
    """Describes a backup. Times are milliseconds since the Unix epoch, by the clock of the machine that made the
    backup."""

    backup_id: str
    """The backup's id, which is 32 random hexadecimal digits."""
    raftmq_version: str
    cluster_name: str
    cluster_id: str
    began_ms: int
    """When the backup began. It contains every record that was acknowledged before."""
    cut_ms: int
    """When the last state or tail was read. The backup contains no record that was acknowledged later, but possibly
    later metadata."""
    ended_ms: int
    files: tuple[FileEntry, ...]
    """The files, sorted by group, so the metadata comes first."""
    missing: tuple[MissingPartition, ...] = ()
    """The partitions that could not be read, sorted by group."""
    has_bases: bool = False
    """Whether there are compacted partitions."""
    has_consistent_cut: bool = False
    """Whether the cluster uses transactions, and the logs end at a consistent cut."""
    tails: tuple[FileEntry, ...] = ()
    """The tail files, sorted by group. `last_index` is the cut, after which only ``late_batches`` count."""
    has_metadata_snapshot: bool = False
    """Whether the metadata file starts with a snapshot."""
    has_paged_state: bool = False
    """Whether the state of some partition has pages of message ids, dead letters or held records."""
    lost: tuple[LostRecords, ...] = ()
    """The gaps in the logs, sorted by group and index."""

    @property
    def size(self) -> int:
        return sum(file.bytes for file in (*self.files, *self.tails))

    def encode(self) -> bytes:
        content = {"format": FORMAT, **asdict(self)}
        for name, needed in _OPTIONAL.items():
            if content[name]:
                content["format"] = max(content["format"], needed)
            else:
                del content[name]
        return (json.dumps({"checksum": _checksum(content), **content}, indent=1) + "\n").encode()

    @classmethod
    def decode(cls, text: bytes) -> Manifest:
        """Parse a manifest. Raises NoBackup for an unknown format, and DamagedBackup if it is corrupt."""
        try:
            content = json.loads(text)
            checksum = content.pop("checksum")
            version = content.pop("format")
            if version not in (FORMAT, *_OPTIONAL.values()):
                raise NoBackup(
                    f"the backup has format {version!r}, but this release reads up to {LOST_FORMAT}: use the release "
                    "that created it"
                )
            if checksum != _checksum({"format": version, **content}):
                raise DamagedBackup(f"{MANIFEST} fails its checksum")
            files = tuple(FileEntry(**entry) for entry in content.pop("files"))
            missing = tuple(MissingPartition(**entry) for entry in content.pop("missing", ()))
            tails = tuple(FileEntry(**entry) for entry in content.pop("tails", ()))
            lost = tuple(LostRecords(**entry) for entry in content.pop("lost", ()))
            return cls(**content, files=files, missing=missing, tails=tails, lost=lost)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise DamagedBackup(f"{MANIFEST} cannot be read: {error!r}") from error


def _checksum(content: Mapping[str, Any]) -> str:
    text = json.dumps(content, sort_keys=True, separators=(",", ":"))
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()


def group_file_path(directory: Path, group: GroupId, *, is_tail: bool = False) -> Path:
    """Return the path of a Raft group's file in the backup.

    It is derived from the group's number, not from a name in the manifest, because the manifest may come from an
    untrusted source.
    """
    name = f"{int(group)}.tail" if is_tail else str(int(group))
    return directory / _METADATA if group == CONTROLLER_GROUP else directory / _PARTITIONS / name


# -- writing -----------------------------------------------------------------------------------------------------------


def begin(directory: Path) -> None:
    """Create the directory of a new backup, or use an empty one. Raises NoBackup if the directory is not empty."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if set(os.listdir(directory)) - {"lost+found"}:
        is_broken_off = not (directory / MANIFEST).exists() and (directory / _PARTITIONS).is_dir()
        what = "an interrupted backup: remove it" if is_broken_off else ("other files, which are never overwritten")
        raise NoBackup(f"{directory} contains {what}. Each backup needs a new or empty directory")
    directory.chmod(0o700)
    (directory / _PARTITIONS).mkdir(mode=0o700)


def end(directory: Path, manifest: Manifest) -> None:
    """Write the manifest. This completes the backup."""
    sync_directory(directory / _PARTITIONS)
    sync_directory(directory)
    with atomic_file(directory / MANIFEST) as file:
        file.write(manifest.encode())
    sync_directory(directory.parent)


def discard_group_files(directory: Path, group: GroupId, *, is_tail: bool = False) -> None:
    """Remove the backup files written so far for a Raft group, if any."""
    group_file_path(directory, group, is_tail=is_tail).unlink(missing_ok=True)


class PartFile:
    """A file of a backup that is being written, by any number of calls of `append`. The file is open only during a
    call, as a backup may write thousands of files at the same time."""

    def __init__(self, directory: Path, group: GroupId, *, is_tail: bool = False) -> None:
        self._group = group
        self._path = group_file_path(directory, group, is_tail=is_tail)
        self._digest = blake2b(digest_size=_DIGEST_BYTES)
        self.bytes = 0
        with open_private(self._path, "wb") as file:
            self._write(file, _HEADER.pack(_MAGIC, FORMAT))

    def append(self, parts: Iterator[SnapshotPart] | Sequence[SnapshotPart]) -> None:
        """Append parts to the file. Raises OSError."""
        with open_private(self._path, "ab") as file:
            for part in parts:
                body = encode_part(part).SerializeToString()
                self._write(file, _FRAME.pack(len(body), crc32c(body)) + body)

    def parts(self) -> Iterator[SnapshotPart]:
        """Yield the parts that have been written so far."""
        entry = FileEntry(self._group, "", 0, 0, self.bytes, self._digest.hexdigest())
        return _read_file(self._path, entry)

    def finish(self, topic: str, partition: int, last_index: int) -> FileEntry:
        """Sync the file to disk. Raises OSError."""
        with self._path.open("rb") as file:
            os.fsync(file.fileno())
        return FileEntry(self._group, topic, partition, last_index, self.bytes, self._digest.hexdigest())

    def _write(self, file: Any, data: bytes) -> None:
        file.write(data)
        self._digest.update(data)
        self.bytes += len(data)


# -- reading -----------------------------------------------------------------------------------------------------------


def is_backup(directory: Path) -> bool:
    """Whether the directory looks like a backup, complete or interrupted."""
    return (directory / MANIFEST).is_file() or (directory / _PARTITIONS).is_dir()


def read_manifest(directory: Path) -> Manifest:
    """Read the manifest of a backup. Raises NoBackup or DamagedBackup."""
    try:
        return Manifest.decode((directory / MANIFEST).read_bytes())
    except FileNotFoundError:
        if is_backup(directory):
            raise NoBackup(f"the backup in {directory} was interrupted and is incomplete: take a new one") from None
        raise NoBackup(f"there is no backup in {directory}: it has no {MANIFEST}") from None


def read_parts(directory: Path, entry: FileEntry, *, is_tail: bool = False) -> Iterator[SnapshotPart]:
    """Yield the parts of a file. Each part is checked before it is yielded; the length and checksum of the whole file
    are checked after the last part. Raises DamagedBackup."""
    return _read_file(group_file_path(directory, GroupId(entry.group), is_tail=is_tail), entry)


def _read_file(path: Path, entry: FileEntry) -> Iterator[SnapshotPart]:
    digest = blake2b(digest_size=_DIGEST_BYTES)
    size = 0

    def take(file: Any, count: int) -> bytes:
        nonlocal size
        data: bytes = file.read(count)
        digest.update(data)
        size += len(data)
        if len(data) < count:
            raise DamagedBackup(f"{path} is truncated")
        return data

    try:
        with path.open("rb") as file:
            magic, format_version = _HEADER.unpack(take(file, _HEADER.size))
            if (magic, format_version) != (_MAGIC, FORMAT):
                raise DamagedBackup(f"{path} is not a backup file")
            while size < entry.bytes:
                length, checksum = _FRAME.unpack(take(file, _FRAME.size))
                body = take(file, length) if length <= FRAME_BYTES_MAX else b""
                if len(body) != length or crc32c(body) != checksum:
                    raise DamagedBackup(f"{path} is damaged before byte {size}")
                yield decode_part(peer_pb2.SnapshotPart.FromString(body))
            is_whole = size == entry.bytes and digest.hexdigest() == entry.digest and not file.read(1)
    except FileNotFoundError:
        raise DamagedBackup(f"{path} is missing") from None
    except (MalformedFrame, ValueError) as error:
        raise DamagedBackup(f"{path}: {error}") from error
    if not is_whole:
        raise DamagedBackup(f"{path} does not match {MANIFEST}: its checksum or length differs")
