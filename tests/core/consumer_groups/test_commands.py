"""The encodings of consumer group commands and stored rows, which must not change."""

from __future__ import annotations

import pytest

from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups import commands
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.pending_offsets import ProducerEpoch
from raftmq.core.consumer_groups.state_codec import (
    decode_group,
    decode_offset,
    decode_producer,
    encode_group,
    encode_offset,
    encode_producer,
    producer_key,
)
from raftmq.core.consumer_groups.types import (
    Assignor,
    Member,
    OffsetAndMetadata,
    Ownership,
    Position,
    TopicMetadata,
    TopicPartition,
)
from raftmq.internal.v1 import groups_pb2

KEY = TopicPartition(7, 1)
FACTS = (TopicMetadata("t", 7, 2, (frozenset("ab"), frozenset("a"))), TopicMetadata("u", 8, 1))
MEMBER = Member("m", ("t", "u"), 10, 20, 0, "i", "c", "a")
OFFSETS = ((KEY, Position(5, "x", 3)), (TopicPartition(8, 0), Position(6)))
CLASSIC = commands.classic_members_from_proto(
    groups_pb2.ClassicGroup(generation=3, members=[groups_pb2.ClassicMember(member_id="m", assignment=b"a")])
)


@pytest.mark.parametrize(
    ("change", "body"),
    [
        (
            commands.Join(MEMBER, Assignor.UNIFORM, FACTS),
            "1a3e0a3c0a016712370a016d1201691a01632201612a01742a01753003380a40144a140a01741007180222060a01610a016222030a01614a070a017510081801",
        ),
        (commands.Join(MEMBER, None, ()), "1a1d0a1b0a016712160a016d1201691a01632201612a01742a0175380a4014"),
        (commands.Leave("m"), "1a0a0a080a01671a030a016d"),
        (commands.ExpireMember("m", "why"), "1a0f0a0d0a016722080a016d1203776879"),
        (commands.ConfirmRevocation("m", 4, (KEY,)), "1a120a100a01672a0b0a016d10041a0408071001"),
        (
            commands.Commit("m", 4, OFFSETS),
            "1a230a210a0167321c0a016d10041a0d0a040807100110051a017820031a060a0208081006",
        ),
        (
            commands.Commit("", 0, OFFSETS, rewind=True),
            "1a200a1e0a016732191a0d0a040807100110051a017820031a060a02080810062001",
        ),
        (
            commands.TopicsChanged(FACTS, (9, 10)),
            "1a2a0a280a01673a230a140a01741007180222060a01610a016222030a01610a070a0175100818011202090a",
        ),
        (commands.SetOffsets(OFFSETS), "1a1e0a1c0a016742170a0d0a040807100110051a017820030a060a0208081006"),
        (commands.DeleteOffsets((KEY,)), "1a0d0a0b0a01674a060a0408071001"),
        (commands.DeleteOffsets((KEY,), 5), "1a0f0a0d0a01674a080a04080710011005"),
        (commands.DeleteGroup(), "1a070a050a01675200"),
        (commands.SetClassicMembers(CLASSIC), "1a110a0f0a01676a0a08032a060a016d420161"),
        (commands.SetClassicMembers(None), "1a070a050a01676a00"),
        (commands.MarkEmpty(), "1a070a050a01675a00"),
        (commands.ExpireGroup(11, 12), "1a0b0a090a01676204080b100c"),
        (
            commands.Commit("m", 4, OFFSETS, producer_id=ProducerId(1001), producer_epoch=2),
            "1a280a260a016732210a016d10041a0d0a040807100110051a017820031a060a020808100628e9073002",
        ),
        (commands.EndTransaction(ProducerId(1001), 3, commit=True), "1a0e0a0c0a0167720708e90710031801"),
        (commands.EndTransaction(ProducerId(1001), 3, False, is_new_epoch=True), "1a0e0a0c0a0167720708e90710032001"),
        (commands.EndTransaction(ProducerId(1001), 3, False, number=2), "1a0e0a0c0a0167720708e90710032802"),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str) else "",
)
def test_consumer_group_raft_commands_encode_to_and_decode_from_golden_bytes(
    change: commands.Change, body: str
) -> None:
    command = commands.Changes((("g", change),))
    assert commands.encode(command).hex() == body
    assert commands.decode(bytes.fromhex(body), commands.required_entry_version(command)) == command


def test_group_join_with_the_range_assignor_round_trips_at_command_version_8() -> None:
    command = commands.Changes((("g", commands.Join(MEMBER, Assignor.RANGE, FACTS)),))
    assert commands.decode(commands.encode(command), 8) == command


def test_stored_consumer_group_offset_and_producer_state_encodes_to_golden_bytes() -> None:
    group = ConsumerGroup("g")
    group.epoch = 4
    group.resting_since = 5
    group.assignor = Assignor.RACK_AWARE
    group.classic = CLASSIC
    group.facts = {topic.name: topic for topic in FACTS}
    group.members = {"m": Member("m", ("t", "u"), 10, 20, 2, "i", "c", "a")}
    group.owners, group.target = {KEY: Ownership("m", 3, 4)}, {KEY: "m", TopicPartition(8, 0): "m"}
    row = (
        "080410021a140a01741007180222060a01610a016222030a01611a070a01751008180122180a016d1201691a01632201612a"
        "01742a0175300a381440022a100a040807100112016d180322016d28042a070a02080822016d30053a0a08032a060a016d420161"
    )
    assert encode_group(group).hex() == row
    assert encode_group(decode_group(b"g", bytes.fromhex(row))).hex() == row
    committed = OffsetAndMetadata(Position(5, "x", 3), 6, 7)
    assert encode_offset(committed).hex() == "0805120178180320062807"
    assert decode_offset(bytes.fromhex("0805120178180320062807")) == committed
    row = "0802120d0a040807100110051a0178200312060a02080810061809"
    assert encode_producer(ProducerEpoch(2, 9), dict(reversed(OFFSETS))).hex() == row
    assert decode_producer(bytes.fromhex(row)) == (ProducerEpoch(2, 9), OFFSETS)
    assert producer_key("g", ProducerId(1001)).hex() == "00016700000000000003e9"
