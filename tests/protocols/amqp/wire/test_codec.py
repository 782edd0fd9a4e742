"""Frames, tables and properties are encoded and decoded as pamqp does it, and any other input is rejected."""

from __future__ import annotations

import struct
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pamqp import commands, encode, frame, header

from raftmq.core.records.batch import check_records
from raftmq.protocols.amqp.queues.x_death import closes_cycle, dead_letter_envelope
from raftmq.protocols.amqp.records.record_mapping import PROPERTIES_BYTES_MAX, envelope_of, record_parts
from raftmq.protocols.amqp.wire import field_tables, methods
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope, encode_exchange_and_key, encode_properties
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

SEEDED = settings(max_examples=100, derandomize=True, deadline=None)
NAMES = st.text("abcxyz-é", max_size=12)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.text(max_size=20) | st.sampled_from([0.5, -2.25]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=8,
)
TABLES = st.dictionaries(NAMES, VALUES, max_size=5)


def written(**properties: object) -> bytes:
    return header.ContentHeader(properties=commands.Basic.Properties(**properties)).marshal()[12:]


def record_of(envelope: Envelope, body: bytes = b"") -> types_pb2.Record:
    (record,) = types_pb2.RecordSet.FromString(b"".join(record_parts(envelope, body))).records
    return record


@pytest.mark.filterwarnings("ignore:This command is deprecated")
@pytest.mark.parametrize("name", methods.METHODS)
def test_amqp_methods_are_encoded_as_pamqp_decodes_them(name: str) -> None:
    method = methods.METHODS[name]
    samples = {"s": "x", "r": b"y", "S": b"z", "F": {"k": 1}, "B": 2, "H": 3, "I": 4, "Q": 5}
    for parity in (0, 1):
        values = {
            field: samples.get(kind, position % 2 == parity)
            for position, (field, kind) in enumerate(method.fields)
            if field != "_"
        }
        payload = methods.encode(name, **values)
        decoded, fields_read = methods.decode(payload)
        assert (decoded, {field: getattr(fields_read, field) for field in values}) == (name, values)
        theirs = frame.unmarshal(methods.frame(methods.METHOD, 1, payload))[2]
        assert theirs.name.lower() == name.replace("_", "")
        seen = [value for (field, _), (_, value) in zip(method.fields, theirs, strict=True) if field != "_"]
        assert seen == [value.decode() if isinstance(value, bytes) else value for value in values.values()]


@SEEDED
@given(TABLES)
def test_field_tables_round_trip_and_match_pamqp(table: dict) -> None:
    assert field_tables.decode_bare_table(encode.field_table(table)[4:]) == table
    assert field_tables.decode_bare_table(field_tables.encode_bare_table(table)) == table


def test_timestamp_decimal_and_byte_array_fields_round_trip() -> None:
    table = {"at": datetime.fromtimestamp(1_700_000_000, UTC), "price": Decimal("4.99"), "raw": bytearray(b"\xff")}
    read = field_tables.decode_bare_table(encode.field_table(table)[4:])
    assert read == {"at": 1_700_000_000, "price": Decimal("4.99"), "raw": b"\xff"}
    assert field_tables.encode_bare_table(read) == encode.field_table(table)[4:]


def test_deeply_nested_field_table_is_rejected() -> None:
    table = b""
    for _ in range(5_000):
        table = b"\0F" + field_tables.encode_long_string(table)
    with pytest.raises(AmqpError, match="more than 64 levels deep"):
        field_tables.decode_bare_table(table)


@pytest.mark.quick
def test_short_string_is_truncated_at_a_character_boundary() -> None:
    assert field_tables.encode_short_string("é" * 200)[1:].decode() == "é" * 127


@st.composite
def damaged(draw: st.DrawFn, whole: st.SearchStrategy[bytes]) -> bytes:
    data = bytearray(draw(whole))
    for _ in range(draw(st.integers(0, 3))):
        at = draw(st.integers(0, len(data)))
        data[at : at + draw(st.integers(0, 3))] = draw(st.binary(max_size=3))
    return bytes(data)


@SEEDED
@given(
    damaged(
        st.builds(
            lambda name, table: methods.encode(name, arguments=table, properties=table, name="q"),
            st.sampled_from(sorted(methods.METHODS)),
            TABLES,
        )
    )
)
def test_corrupted_amqp_method_is_decoded_or_rejected(payload: bytes) -> None:
    with suppress(AmqpError):
        name, _ = methods.decode(payload)
        assert methods.METHODS[name].code == payload[:4]


HEADERS = st.dictionaries(
    NAMES | st.sampled_from(["x-death", "CC", "amqp", "x-first-death-reason"]), VALUES, max_size=4
)


def with_headers(table: dict) -> bytes:
    others = {"expiration": b"5", "priority": b"\3", "timestamp": b"\xff" * 8}
    return encode_properties({"headers": field_tables.encode_bare_table(table), **others})


@settings(SEEDED, max_examples=300)
@given(damaged(HEADERS.map(with_headers)))
def test_accepted_amqp_properties_can_be_stored_delivered_and_dead_lettered(properties: bytes) -> None:
    try:
        envelope = Envelope(encode_exchange_and_key("shop", b"\xff"), properties)
    except AmqpError:
        return
    record = record_of(envelope, b"body")
    check_records([record])
    assert (envelope_of(record, "q").whole, record.value) == (envelope.whole, b"body")
    letter, _ = dead_letter_envelope(envelope, "q", "expired", "graves", None)
    assert closes_cycle(letter, "q")


def test_changing_one_amqp_header_preserves_the_bytes_of_the_others() -> None:
    narrow = b"\5smalls" + struct.pack(">h", 7) + b"\4halff" + struct.pack(">f", 0.1)
    envelope = Envelope(
        encode_exchange_and_key("", "q"), encode_properties({"headers": narrow + b"\3BCCA\0\0\0\0", "type": b"t"})
    )
    assert envelope.with_changes(headers={"BCC": None}).written == encode_properties({"headers": narrow, "type": b"t"})


def test_amqp_headers_are_stored_as_text_for_other_protocols() -> None:
    headers = {"shop": "eu", "n": 3, "paid": True, "items": [1], "amqp": "mine", "": "nameless"}
    properties = written(
        headers=headers, content_type="text/plain", reply_to="back", timestamp=datetime.fromtimestamp(9, UTC)
    )
    record = record_of(Envelope(encode_exchange_and_key("shop", "orders.new"), properties))
    assert {one.name: one.value for one in record.headers[1:]} == {
        "raftmq-routing-key": b"orders.new",
        "content-type": b"text/plain",
        "raftmq-reply-to": b"back",
        "shop": b"eu",
        "n": b"3",
        "paid": b"true",
        "items": b"[1]",
        "amqp": b"mine",
    }
    assert record.timestamp_ms == 9_000


def test_amqp_properties_larger_than_one_record_header_round_trip() -> None:
    envelope = Envelope(encode_exchange_and_key("", "q"), written(headers={f"h{n}": "x" * 300 for n in range(400)}))
    record = record_of(envelope)
    check_records([record])
    assert envelope_of(record, "q").whole == envelope.whole


@SEEDED
@given(st.binary(max_size=40), st.integers(0, 6))
def test_record_with_arbitrary_headers_becomes_a_valid_amqp_message(forged: bytes, large: int) -> None:
    headers = [
        {"name": "amqp", "value": forged},
        *({"name": f"h{n}", "value": b"\xff" * 60_000} for n in range(large)),
    ]
    envelope = envelope_of(types_pb2.Record(headers=headers, key=b"k", priority=200, timestamp_ms=-1), "q")
    assert Envelope.parse(envelope.whole).headers == envelope.headers
    assert len(envelope.written) <= PROPERTIES_BYTES_MAX


def test_message_body_is_split_by_the_clients_frame_max() -> None:
    data = methods.content_frames(1, methods.encode("basic.deliver"), written(), bytes(10_000), 4_096)
    parts = []
    while data:
        size, _, part = frame.unmarshal(data)
        assert size <= 4_096
        data = data[size:]
        parts = [*parts, part]
    assert parts[1].body_size == sum(len(part.value) for part in parts[2:]) == 10_000
