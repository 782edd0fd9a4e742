"""The RocksDB column families and the encoding of their keys.

Every key is made of fixed-width big-endian numbers, so that RocksDB's byte order is their numeric order and one
generation of a replica is one contiguous range in each family it has rows in::

    log      generation u64, log index u64      row of the entry (records/log_entry.py)
    payload  generation u64, log index u64      a data entry's opaque bytes
    offsets  generation u64, base offset u64    OffsetRow (rows.py)
    times    generation u64, second u64         first offset that was appended in that second, u64
    raft     group u64                          ReplicaRow, protobuf
    state    generation u64, kind u8, key       derived state, opaque; the log's summary and its segment files
    held     generation u64, key                rows of the compacted segment (records/compacted_segment.py)
    node     name                               rows of the node itself, opaque

A generation is at most 2**63 - 1, so that the next number still fits in a key and can serve as the end of its range.
"""

from __future__ import annotations

import re
import struct
from enum import StrEnum

from raftmq.common.ids import Generation, GroupId
from raftmq.node.io_interfaces import RowKind, StorageError

GENERATION_MAX = (1 << 63) - 1
TIME_BUCKET_MS = 1000
"""Width of a bucket of the ``times`` family."""

_ONE = struct.Struct(">Q")
_PAIR = struct.Struct(">QQ")
_STATE = struct.Struct(">QB")


class Family(StrEnum):
    """A column family. The names are on disk: never change one."""

    LOG = "log"
    PAYLOAD = "payload"
    OFFSETS = "offsets"
    TIMES = "times"
    RAFT = "raft"
    STATE = "state"
    HELD = "held"
    NODE = "node"


LOG_FAMILIES = (Family.LOG, Family.PAYLOAD, Family.OFFSETS, Family.TIMES)
"""The families that hold log entries and their indexes."""
REPLICA_FAMILIES = (*LOG_FAMILIES, Family.STATE, Family.HELD)
"""The families whose keys start with a generation."""


def generation_number_key(generation: Generation, number: int) -> bytes:
    """Build a RocksDB key from the id of a replica's stored data (`generation`) and a log index, offset or time. The
    ``log``, ``payload``, ``offsets`` and ``times`` column families use such keys.
    """
    return _PAIR.pack(generation, number)


def decode_key_number(key: bytes, generation: Generation) -> int:
    """Return the number (a log index, an offset or a time in seconds) encoded in a RocksDB key. Raises StorageError if
    the key is malformed or belongs to another copy of replica data than `generation`."""
    if len(key) != _PAIR.size:
        raise StorageError(f"a stored key must be {_PAIR.size} bytes long, but this one has {len(key)}: {key.hex()}")
    key_generation, number = _PAIR.unpack(key)
    if key_generation != generation:
        raise StorageError(
            f"the database returned another replica's data: a scan of generation {generation} returned a key of "
            f"generation {key_generation}"
        )
    return int(number)


def encode_number(number: int) -> bytes:
    """Encode an offset as a value of the time index (the ``times`` column family)."""
    return _ONE.pack(number)


def decode_number(value: bytes) -> int:
    """Decode the offset in a value of the time index. Raises StorageError."""
    if len(value) != _ONE.size:
        raise StorageError(f"a stored integer must be {_ONE.size} bytes long, but this one has {len(value)}")
    return int(_ONE.unpack(value)[0])


def generation_range(generation: Generation) -> tuple[bytes, bytes]:
    """Return the bounds [begin, end) of all keys of one stored copy of a replica's data."""
    assert 0 <= generation <= GENERATION_MAX, f"generation {generation} is out of range"
    return _ONE.pack(generation), _ONE.pack(generation + 1)


def replica_metadata_key(group: GroupId) -> bytes:
    """Build the key of a Raft group's replica metadata in the ``raft`` column family."""
    return _ONE.pack(group)


def decode_key_group(key: bytes) -> GroupId:
    """Return the Raft group id in a key of the ``raft`` column family. Raises StorageError."""
    return GroupId(decode_number(key))


def state_key(generation: Generation, kind: RowKind, key: bytes) -> bytes:
    return _STATE.pack(generation, kind) + key


def state_range(
    generation: Generation, kind: RowKind, begin: bytes = b"", end: bytes | None = None
) -> tuple[bytes, bytes]:
    """Return the RocksDB key range of the state machine's keys in [`begin`, `end`), by default all keys of that kind.
    `kind` must be between 1 and 254.
    """
    assert 0 < kind < 255
    limit = _STATE.pack(generation, kind + 1) if end is None else state_key(generation, kind, end)
    return state_key(generation, kind, begin), limit


def state_suffix(key: bytes, generation: Generation, kind: RowKind) -> bytes:
    """Return the state machine's key from a RocksDB key of the ``state`` column family, by removing its prefix. Raises
    StorageError if the prefix does not match `generation` and `kind`."""
    prefix = _STATE.pack(generation, kind)
    if not key.startswith(prefix):
        raise StorageError(
            f"a replica's stored state cannot be read: a scan of generation {generation}, kind {kind} returned the "
            f"out-of-range key {key.hex()}"
        )
    return key[len(prefix) :]


def compacted_segment_key(generation: Generation, key: bytes) -> bytes:
    return _ONE.pack(generation) + key


def compacted_key_suffix(key: bytes) -> bytes:
    """Return a key of a compacted segment (``held`` column family) without its prefix, the id of the replica's stored
    data.
    """
    return key[_ONE.size :]


def node_key(name: str) -> bytes:
    """Build a key of the ``node`` column family.

    `name` must be printable ASCII, so it cannot collide with IDENTITY_KEY.
    """
    assert re.fullmatch("[ -~]+", name), f"{name!r} cannot name a row"
    return name.encode("ascii")


IDENTITY_KEY = b"\0identity"
"""The key of the disk's identity in the ``node`` column family. It is written at every open, and ``PutNodeValue``
cannot overwrite it."""
