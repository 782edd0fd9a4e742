"""Every decoder of stored data, with valid inputs and the errors that it may raise."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from raftmq.common.ids import (
    BootCount,
    Generation,
    GroupId,
    LogIndex,
    NodeId,
    Offset,
    QueueId,
    ReplicaId,
    StoreId,
    Term,
)
from raftmq.config import ConfigError, parse
from raftmq.core.metadata import events
from raftmq.core.partition import commands
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.partition.queues.commands import HoldRecordCopy, MarkDeadLettersRouted, QueueCommand, SettleKind
from raftmq.core.partition.queues.settings import Ordering, QueueSettings
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.types import EntryKind, SnapshotMeta
from raftmq.core.records.batch import check_batch, decode_records, make_batch
from raftmq.core.records.log_entry import CorruptEntry, decode
from raftmq.core.records.raft_membership_codec import decode_membership, encode_membership
from raftmq.core.records.state_machine import CorruptState, PoisonEntry
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import peer_pb2
from raftmq.node.controller.cluster_bootstrap import ClusterIdentity
from raftmq.node.io_interfaces import (
    LogAnchor,
    LostWritesRecord,
    SnapshotEnd,
    SnapshotEntries,
    SnapshotHead,
    SnapshotPart,
    SnapshotState,
    StateKind,
    StorageError,
)
from raftmq.node.storage.keys import (
    decode_key_group,
    decode_key_number,
    decode_number,
    generation_number_key,
    state_key,
    state_suffix,
)
from raftmq.node.storage.row_codec import (
    DiskIdentity,
    decode_identity,
    decode_offset_row,
    decode_replica,
    encode_identity,
    encode_offset_row,
    encode_replica,
)
from raftmq.node.storage.sync_checkpoint import (
    MarkerLost,
    SyncCheckpointRecord,
    decode_checkpoint_record,
    encode_checkpoint_record,
)
from raftmq.node.transport.codec import MalformedFrame
from raftmq.node.transport.snapshot_codec import decode_part, encode_part
from raftmq.v1 import types_pb2
from tests.core.partition.queues.build import Partition
from tests.node.storage.build import GENERATION, MEMBERS, row
from tests.node.storage.whole_disk import real_log
from tests.support.partition.queue_codec import OPS

CORPUS = Path(__file__).parent / "corpus"


@dataclass(frozen=True)
class Decoder:
    """A decoder with its `valid` inputs. For any other input, it may raise only `errors`."""

    read: Callable[[bytes], object]
    valid: Sequence[bytes]
    errors: tuple[type[Exception], ...]


def _batch_bytes(codec: types_pb2.Codec.ValueType) -> bytes:
    records = [types_pb2.Record(key=b"k", value=b"v" * 40) for _ in range(3)]
    return make_batch(records, codec=codec, producer_id=7).SerializeToString()


def _read_batch(data: bytes) -> object:
    batch = types_pb2.RecordBatch.FromString(data)
    check_batch(batch, max_batch_bytes=1 << 20)
    return decode_records(batch.header, batch.records)


def _read_stored_entry(data: bytes) -> object:
    """A row and a payload, the row's length first."""
    length = int.from_bytes(data[:2], "big")
    return decode(data[2 : 2 + length], data[2 + length :])


def _stored_entries() -> list[bytes]:
    return [len(entry.row).to_bytes(2, "big") + entry.row + entry.payload for entry in real_log(3)]


def _read_state(data: bytes) -> object:
    """Pieces, each with a kind, the length of its key, and that of its value."""
    rows: list[tuple[StateKind, bytes, bytes]] = []
    while len(data) >= 4:
        kind = data[0]
        key_length = data[1]
        length = int.from_bytes(data[2:4], "big")
        key = data[4 : 4 + key_length]
        value = data[4 + key_length :][:length]
        data = data[4 + key_length + length :]
        rows.append((StateKind(kind if kind in list(StateKind) else StateKind.APPLIED), key, value))
    machine = PartitionMachine()
    machine.restore(rows)
    return machine


def _stored_queue() -> bytes:
    """Rows of a queue group of every kind."""
    partition = Partition(QueueSettings(ordering=Ordering.KEY, is_fair=True))
    partition.publish(6)
    partition.introduce(0, 6, keys=(1, 1, 2, 3, 4, 5), lanes=(1, 2, 1, 2, 1, 2))
    granted = partition.grant(4)
    partition.ack(granted.lease, 0, processed_keys=(b"key",))
    partition.settle(granted.lease, SettleKind.RETRY, 2)
    partition.settle(granted.lease, SettleKind.PARK, 3, reason="bad", error="it broke")
    partition.ask(HoldRecordCopy(Offset(3), b"record"))
    return _stored_rows(partition.machine)


def _stored_state() -> bytes:
    machine = PartitionMachine()
    for entry in real_log(6):
        machine.apply(entry)
    return _stored_rows(machine)


def _stored_rows(machine: PartitionMachine) -> bytes:
    pieces = []
    for kind, key, value in machine.take_changed_rows():
        assert value is not None
        pieces.append(bytes([kind, len(key)]) + len(value).to_bytes(2, "big") + key + value)
    return b"".join(pieces)


_REPLICA = ReplicaId(NodeId(3), StoreId(1003))
_EVENTS: list[events.Event] = [
    events.NodeFenced(NodeId(2)),
    events.TopicDeleted(7),
    events.AssignmentChanged(GroupId(3), (_REPLICA,)),
]
_PARTS: list[SnapshotPart] = [
    SnapshotHead(SnapshotMeta(LogIndex(9), Term(3), MEMBERS), bytes(8), LogIndex(1), LogAnchor(), LogIndex(1)),
    SnapshotEntries(tuple(real_log(2))),
    SnapshotState(((StateKind.APPLIED, b"", b"row"),)),
    SnapshotEnd(bytes(16)),
]
_CLUSTER = b"""cluster: local
nodes:
  - {id: 1, client_port: 9401, peer_port: 9501, http_port: 9601, data: data/n1}
timeouts: {heartbeat_interval_ms: 100}
limits: {free_space_percent: 5}
"""
_LOST = DiskIdentity(NodeId(1), StoreId(99), BootCount(4), LostWritesRecord(GroupId(5), Term(8)))

DECODERS: dict[str, Decoder] = {
    "entry": Decoder(_read_stored_entry, _stored_entries(), (CorruptEntry,)),
    "entry_header": Decoder(lambda data: decode(data, None), [entry.row for entry in real_log(3)], (CorruptEntry,)),
    "replica_row": Decoder(decode_replica, [encode_replica(row()), encode_replica(row(suspect=True))], (StorageError,)),
    "offset_row": Decoder(
        decode_offset_row, [encode_offset_row(e) for e in real_log(3) if e.kind is EntryKind.DATA], (StorageError,)
    ),
    "identity": Decoder(
        decode_identity,
        [encode_identity(DiskIdentity(NodeId(1), StoreId(99), BootCount(4))), encode_identity(_LOST)],
        (StorageError,),
    ),
    "marker": Decoder(
        decode_checkpoint_record,
        [encode_checkpoint_record(StoreId(99), SyncCheckpointRecord(BootCount(3), 1234, Term(7), 5))],
        (MarkerLost,),
    ),
    "generation_number_key": Decoder(
        lambda data: decode_key_number(data, GENERATION),
        [generation_number_key(GENERATION, LogIndex(9))],
        (StorageError,),
    ),
    "number": Decoder(decode_number, [bytes(8)], (StorageError,)),
    "group_key": Decoder(decode_key_group, [bytes(8)], (StorageError,)),
    "state_key": Decoder(
        lambda data: state_suffix(data, Generation(7), StateKind.PRODUCER),
        [state_key(Generation(7), StateKind.PRODUCER, b"producer")],
        (StorageError,),
    ),
    "membership": Decoder(decode_membership, [encode_membership(MEMBERS)], (CorruptEntry,)),
    "state": Decoder(_read_state, [_stored_state(), _stored_queue()], (CorruptState,)),
    "command": Decoder(
        lambda data: commands.decode(data, commands.VERSION),
        [commands.encode(commands.TickCommand()), commands.encode(commands.DeduplicationWindowCommand(Window(5, 6)))],
        (PoisonEntry,),
    ),
    "queue_command": Decoder(
        lambda data: commands.decode(data, commands.QUEUE_VERSION),
        [commands.encode(QueueCommand((op,))) for op in OPS],
        (PoisonEntry,),
    ),
    "parkings_command": Decoder(
        lambda data: commands.decode(data, commands.PARKINGS_VERSION),
        [commands.encode(QueueCommand((MarkDeadLettersRouted(QueueId(5), (1, 2), True, (7, 9)),)))],
        (PoisonEntry,),
    ),
    "metadata": Decoder(lambda data: events.decode(data, events.VERSION), [events.encode(_EVENTS)], (PoisonEntry,)),
    "batch": Decoder(
        _read_batch,
        [_batch_bytes(codec) for codec in (types_pb2.CODEC_UNSPECIFIED, types_pb2.CODEC_ZSTD, types_pb2.CODEC_LZ4)],
        (RaftmqError, DecodeError),
    ),
    "snapshot_part": Decoder(
        lambda data: decode_part(peer_pb2.SnapshotPart.FromString(data)),
        [encode_part(part).SerializeToString() for part in _PARTS],
        (MalformedFrame, DecodeError),
    ),
    "formation": Decoder(
        ClusterIdentity.decode, [ClusterIdentity("c" * 32, b"digest", (_REPLICA,)).encode()], (DecodeError,)
    ),
    "cluster_yml": Decoder(
        lambda data: parse(data.decode("utf-8", "replace"), base=Path("/")), [_CLUSTER], (ConfigError,)
    ),
}


def corpus(name: str) -> list[bytes]:
    """Return the saved inputs. Each is a line of hexadecimal, followed by a comment."""
    lines = (CORPUS / f"{name}.txt").read_text().splitlines()
    return [bytes.fromhex(line.partition("#")[0]) for line in lines]
