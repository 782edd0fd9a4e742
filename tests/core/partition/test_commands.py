"""The encoding of partition commands. A command that cannot be decoded is never skipped."""

import pytest

from raftmq.common.ids import LogIndex, Offset
from raftmq.core.partition.commands import (
    VERSION,
    DeduplicationWindowCommand,
    PartitionCommand,
    TickCommand,
    TrimCommand,
    decode,
    encode,
)
from raftmq.core.partition.message_deduplication import Window
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.internal.v1 import storage_pb2


@pytest.mark.parametrize(
    ("command", "body"),
    [
        (TickCommand(), "0a00"),
        (TrimCommand(Offset(0)), "1200"),
        (TrimCommand(Offset(300)), "120308ac02"),
        (TrimCommand(Offset(300), LogIndex(7)), "120508ac021007"),
        (TrimCommand(Offset(300), makes_room=True), "120508ac021801"),
        (DeduplicationWindowCommand(Window(5, 300)), "1a05080510ac02"),
    ],
)
def test_partition_command_encoding_is_unchanged(command: PartitionCommand, body: str) -> None:
    assert encode(command).hex() == body
    assert decode(bytes.fromhex(body), 1) == command


@pytest.mark.parametrize("version", [0, VERSION + 1, 65535])
def test_partition_command_with_a_wrong_version_fails_to_decode(version: int) -> None:
    with pytest.raises(PoisonEntry, match=f"version {version}"):
        decode(encode(TickCommand()), version)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"\xff",
        encode(DeduplicationWindowCommand(Window(0, 1))),
        encode(DeduplicationWindowCommand(Window(1, 0))),
        b"\x9a\x06\x01x",  # a command of a later version
        encode(TickCommand()) + b"\x9a\x06\x01x",
        storage_pb2.PartitionCommand(trim=storage_pb2.TrimCommand.FromString(b"\x20\x01")).SerializeToString(),
    ],
)
def test_malformed_partition_command_fails_to_decode(body: bytes) -> None:
    with pytest.raises(PoisonEntry):
        decode(body, VERSION)
