"""Entry bodies are parsed strictly, so an unknown field is an error."""

import pytest

from raftmq.core.records.state_machine import first_unknown_field, parse_strictly
from raftmq.internal.v1 import peer_pb2, storage_pb2

FIELD_99 = b"\x9a\x06\x01x"  # tag 99, length-delimited, one byte


def test_strict_protobuf_parser_accepts_a_message_with_only_known_fields() -> None:
    message = storage_pb2.PartitionCommand(trim=storage_pb2.TrimCommand(log_start_offset=7))
    assert parse_strictly(storage_pb2.PartitionCommand, message.SerializeToString()) == message


def test_strict_protobuf_parser_rejects_and_names_an_unknown_field() -> None:
    with pytest.raises(ValueError, match="field 99 of PartitionCommand is not known to this version"):
        parse_strictly(storage_pb2.PartitionCommand, FIELD_99)


def test_unknown_protobuf_field_is_found_in_nested_messages() -> None:
    member = peer_pb2.ReplicaId.FromString(FIELD_99)
    assert (
        first_unknown_field(peer_pb2.Membership(voters=[peer_pb2.ReplicaId(node=1), member])) == "field 99 of ReplicaId"
    )
    row = storage_pb2.IndexedMembership(membership=peer_pb2.Membership(learners=[member]))
    assert first_unknown_field(row) == "field 99 of ReplicaId"
    assert first_unknown_field(peer_pb2.Membership(voters=[peer_pb2.ReplicaId(node=1)])) is None


@pytest.mark.parametrize("body", [b"\xff", b"\x12\x7fx", b"\x0b"])
def test_strict_protobuf_parser_rejects_malformed_bytes(body: bytes) -> None:
    with pytest.raises(ValueError, match="are not a valid PartitionCommand message"):
        parse_strictly(storage_pb2.PartitionCommand, body)
