"""A message that is sent through one protocol and received through another loses nothing silently."""

from __future__ import annotations

import base64
import json
import re
import struct
from collections.abc import Callable
from decimal import Decimal
from typing import Any, NamedTuple

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import check_records
from raftmq.core.records.header_signatures import AMQP_SEAL, NO_SEALS, SQS_SEAL, HeaderSigner
from raftmq.core.records.headers import OTHER_HEADERS, TOMBSTONE, Header, headers_of, pack_headers_as_json
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.records.header_values import from_record_header, to_record_header
from raftmq.protocols.amqp.records.legacy_records import legacy_headers
from raftmq.protocols.amqp.records.properties_header import KEY, LAYOUT, PROPERTY_HEADERS
from raftmq.protocols.amqp.records.record_mapping import (
    PROPERTIES_BYTES_MAX,
    UNVERIFIED_USER,
    envelope_of,
    record_parts,
)
from raftmq.protocols.amqp.wire import field_tables
from raftmq.protocols.amqp.wire.message_envelope import Envelope, encode_exchange_and_key, encode_properties
from raftmq.protocols.sqs import record_mapping
from raftmq.v1 import types_pb2

pytestmark = pytest.mark.extended

SEEDED = settings(max_examples=60, derandomize=True, deadline=None)
SEALS = HeaderSigner(b"secret", required_since_ms=1_000)


class Message(NamedTuple):
    body: bytes | None
    key: bytes | None
    headers: list[Header]


def record_of(message: Message) -> types_pb2.Record:
    headers = [types_pb2.Header(name=name, value=value) for name, value in message.headers]
    return types_pb2.Record(value=message.body, key=message.key, headers=headers)


def through_kafka(record: types_pb2.Record) -> types_pb2.Record:
    written = b"".join(
        kafka_batch.encode_stored_batch(types_pb2.StoredBatch(append_time_ms=1), types_pb2.RecordSet(records=[record]))
    )
    return kafka_batch.decode_record_set(kafka_batch.read_batch(written).records, 1).records[0]


def envelope(headers: dict[str, Any] | None = None, **properties: bytes) -> Envelope:
    table = {} if headers is None else {"headers": field_tables.encode_bare_table(headers)}
    return Envelope(encode_exchange_and_key("shop", "orders.new"), encode_properties(table | properties))


def published(sent: Envelope, body: bytes = b"body", **options: Any) -> types_pb2.Record:
    (record,) = types_pb2.RecordSet.FromString(b"".join(record_parts(sent, body, **options))).records
    check_records([record])
    return record


def stored(sent: Envelope, *, is_legacy: bool) -> types_pb2.Record:
    return record_of(Message(b"body", None, legacy_headers(sent))) if is_legacy else published(sent)


def edited(record: types_pb2.Record, changes: dict[str, bytes | None]) -> types_pb2.Record:
    """Return the record as a stream processor writes it, with these headers set or removed."""
    kept = [header for header in headers_of(record) if header[0] not in changes]
    added = [(name, value) for name, value in changes.items() if value is not None]
    return record_of(Message(record.value, record.key if record.HasField("key") else None, kept + added))


# -- each sender returns its record, and the part of the message that its protocol can express -------------------------


def send_grpc(message: Message) -> tuple[types_pb2.Record, Message]:
    check_records([record := record_of(message)])
    return record, message


def send_kafka(message: Message) -> tuple[types_pb2.Record, Message]:
    return through_kafka(record_of(message)), message


def send_amqp(message: Message) -> tuple[types_pb2.Record, Message]:
    headers = {name: value for name, value in message.headers if len(name) < 256 and len(value) < 100_000}
    sent = envelope(headers | ({} if message.key is None else {KEY: message.key}), type=b"property")
    if len(sent.written) > PROPERTIES_BYTES_MAX:
        raise InvalidArgument("the properties do not fit into a frame")
    body = message.body or b""
    return published(sent, body), Message(body, message.key, [("type", b"property"), *headers.items()])


def send_sqs(message: Message) -> tuple[types_pb2.Record, Message]:
    headers = {name: value for name, value in message.headers if re.fullmatch("[a-zä-]+", name) and value}
    attributes = record_mapping.attributes_as_json({name: ("Binary", value) for name, value in headers.items()})
    record = types_pb2.Record(value=b"text", key=b"group")
    record_mapping.add_attributes_as_headers(record, record_mapping.parse_attributes({"MessageAttributes": attributes}))
    check_records([record])
    return record, Message(b"text", b"group", list(headers.items()))


# -- each receiver returns what a program can reconstruct, and the size of each header that is only named --------------

Received = tuple[Message, list[tuple[str, int]]]


def receive_grpc(record: types_pb2.Record) -> Received:
    body, key = (getattr(record, name) if record.HasField(name) else None for name in ("value", "key"))
    return Message(body, key, headers_of(record)), []


def receive_kafka(record: types_pb2.Record) -> Received:
    return receive_grpc(through_kafka(record))


def receive_amqp(record: types_pb2.Record) -> Received:
    envelope = envelope_of(record, "queue")
    assert len(envelope.written) <= PROPERTIES_BYTES_MAX
    values = {name: value.encode() if isinstance(value, str) else value for name, value in envelope.headers.items()}
    properties = [
        (PROPERTY_HEADERS[name], value) for name, value in envelope.properties.items() if name in PROPERTY_HEADERS
    ]
    message, omitted = _with_other_headers(record.value, values.pop(KEY, None), values)
    return message._replace(headers=message.headers + properties), omitted


def receive_sqs(record: types_pb2.Record) -> Received:
    body, marks = record_mapping.to_sqs_body(record)
    attributes = record_mapping.to_sqs_attributes(record, record_mapping.system_headers(record, NO_SEALS, 0), marks)
    for name, attribute in record_mapping.attributes_as_json(attributes).items():
        assert record_mapping.parse_attributes({"MessageAttributes": {name: attribute}}) == {name: attributes[name]}
    group = record_mapping.group_id(record, is_fifo=True)
    assert record_mapping.decode_sqs_text(group.encode())
    key = base64.b64decode(group[7:]) if group.startswith("base64:") else group.encode()
    return _with_other_headers(
        base64.b64decode(body) if record_mapping.ENCODING in marks else body.encode(),
        None if group == record_mapping.NO_KEY_GROUP else key,
        {name: value for name, (_, value) in attributes.items()},
    )


def _with_other_headers(body: bytes, key: bytes | None, values: dict[str, bytes]) -> Received:
    headers = list(values.items())
    omitted = []
    for one in json.loads(values.get(OTHER_HEADERS, "[]")):
        if "bytes" in one:
            omitted.append((one["name"], one["bytes"]))
        else:
            headers.append((one["name"], one["value"].encode() if "value" in one else base64.b64decode(one["base64"])))
    return Message(None if TOMBSTONE in values else body, key, headers), omitted


SENDERS = (send_grpc, send_kafka, send_amqp, send_sqs)
RECEIVERS = (receive_grpc, receive_kafka, receive_amqp, receive_sqs)
SHORT = st.sampled_from([b"", b"text", "söck".encode(), b"\xff\0", b"\x1b[0m", b"7"])
LONG = st.sampled_from([256, 70_000, 131_082, 200_000]).map(lambda size: b"x" * size)
NAMES = st.sampled_from(["a", "b", "type", "content-type", "amqp", "ä", "a b", "a:b", "名", "n" * 256])
MESSAGES = st.builds(
    Message, st.none() | SHORT, st.none() | SHORT, st.lists(st.tuples(NAMES, SHORT | SHORT | LONG), max_size=5)
)


@SEEDED
@given(MESSAGES)
@example(Message(None, b"\0", [("a", b"first"), ("a", b"last"), ("type", b"x" * 256), ("b", b"x" * 131_082)]))
def test_message_keeps_body_and_key_across_protocols_and_omitted_headers_are_reported(message: Message) -> None:
    for send in SENDERS:
        try:
            record, sent = send(message)
        except InvalidArgument:
            assert any(len(value) > 65_536 for _, value in message.headers)
            continue
        for receive in RECEIVERS:
            received, omitted = receive(record)
            pair = send.__name__, receive.__name__
            assert (received.body, received.key) == (sent.body, sent.key), pair
            for name, value in sent.headers:
                if (name, value) in received.headers:
                    received.headers.remove((name, value))
                else:
                    assert (name, len(value)) in omitted, pair
                    assert sum(len(value) for _, value in sent.headers) > 120_000, pair


@SEEDED
@given(st.lists(st.tuples(NAMES, SHORT | LONG), max_size=30), st.integers(256, 3_000))
def test_json_summary_of_excess_headers_fits_its_size_limit_and_counts_every_header(
    headers: list[Header], max_bytes: int
) -> None:
    written = pack_headers_as_json(headers, max_bytes)
    assert len(written) <= max_bytes
    assert sum(one.get("more", 1) for one in json.loads(written)) == len(headers)


def test_sqs_message_id_is_delivered_to_amqp_as_the_message_id_property() -> None:
    record = record_of(Message(b"", None, [(record_mapping.ID, b"id-7")]))
    assert envelope_of(record, "queue").properties["message_id"] == b"id-7"


@pytest.mark.parametrize("seals", [NO_SEALS, HeaderSigner(b"secret"), HeaderSigner(b"secret", 1)])
@given(values=st.lists(st.binary(max_size=4), min_size=2, max_size=4, unique=True))
def test_records_with_copied_sqs_headers_get_their_own_message_ids(seals: HeaderSigner, values: list[bytes]) -> None:
    original = record_of(Message(values[0], None, [(record_mapping.ID, b"id-7")]))
    seals.add(SQS_SEAL, original)
    copies = [types_pb2.Record(value=value, headers=original.headers) for value in values[1:]]
    by_amqp = published(envelope_of(original, "queue"))
    ids = [
        record_mapping.message_id(record, record_mapping.system_headers(record, seals, 5), b"topic", 0, offset)
        for offset, record in enumerate([original, *copies, by_amqp])
    ]
    assert ids[0] == "id-7"
    assert len(set(ids)) == len(ids)
    assert envelope_of(original, "queue").properties["message_id"] == b"id-7"
    assert not any("message_id" in envelope_of(copy, "queue").properties for copy in copies)


def test_sqs_number_attribute_edited_to_text_by_another_protocol_gets_type_string() -> None:
    record = types_pb2.Record()
    record_mapping.add_attributes_as_headers(record, {"size": ("Number", b"43")})
    assert record_mapping.to_sqs_attributes(edited(record, {"size": b"large"}), {}, {}) == {
        "size": ("String", b"large")
    }


# -- AMQP's types ------------------------------------------------------------------------------------------------------

NARROW = [b"b\xff", b"s\0\7", b"I\0\0\0\7", b"f" + struct.pack(">f", 0.1), b"t\2", b"S\0\0\0\1\xff"]
PLAIN = st.none() | st.booleans() | st.integers(-9, 9) | st.floats() | SHORT | st.text(max_size=3)
SPECIAL = st.sampled_from([Decimal("4.90"), Decimal("1E-20"), field_tables.Timestamp(1_700_000_000)])
WRITTEN = st.recursive(
    (PLAIN | SPECIAL).map(field_tables.write) | st.sampled_from(NARROW),
    lambda inner: (
        st.lists(inner, max_size=3).map(lambda items: b"A" + field_tables.encode_long_string(b"".join(items)))
        | st.dictionaries(st.text(max_size=2), inner, max_size=3).map(
            lambda one: b"F" + field_tables.encode_long_string(field_tables.join_entries(one))
        )
    ),
    max_leaves=5,
)
TABLE_NAMES = st.sampled_from(["a", "b", "", "type", "amqp", "raftmq-routing-key", KEY, LAYOUT, AMQP_SEAL, TOMBSTONE])


@SEEDED
@given(st.dictionaries(TABLE_NAMES, WRITTEN, max_size=5), st.sampled_from([{}, {"type": b"t"}]), st.booleans())
@example({AMQP_SEAL: field_tables.write("own")}, {}, True)
def test_amqp_properties_round_trip_byte_for_byte(entries: dict[str, bytes], properties: Any, is_legacy: bool) -> None:
    sent = Envelope(
        encode_exchange_and_key("shop", ""),
        encode_properties({"headers": field_tables.join_entries(entries), **properties}),
    )
    assert envelope_of(stored(sent, is_legacy=is_legacy), "queue").whole == sent.whole


def test_amqp_table_and_array_headers_are_json_for_other_protocols() -> None:
    death = [{"count": 1, "time": field_tables.Timestamp(9), "routing-keys": ["a"]}]
    headers = dict(headers_of(published(envelope({"x-death": death, "none": None}))))
    assert (json.loads(headers["x-death"]), headers["none"]) == (death, b"")


@SEEDED
@given(WRITTEN, st.text("SxAFtlfDTV?", max_size=4), st.none() | SHORT | st.sampled_from([b"[" * 5_000, b"1E999999"]))
def test_record_header_round_trips_through_an_amqp_field_even_with_a_wrong_type_hint(
    written: bytes, types: str, value: bytes | None
) -> None:
    own_types, own_value = to_record_header(written) or ("", b"")
    for pair in ((types, own_value), (own_types, value or b""), (types, value or b"")):
        assert to_record_header(from_record_header(*pair))[1] == pair[1]


JSON = st.recursive(
    st.none() | st.integers(-1, 300) | st.sampled_from(["", "l", "AWFW", "\ud800", float("inf")]),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.just("a"), inner),
    max_leaves=4,
)
LAYOUT_FIELDS = st.sampled_from(["exchange", "headers", "unmapped", "key_position", "priority", "expiration"])


@SEEDED
@given(st.dictionaries(LAYOUT_FIELDS, JSON | st.just([[0, "AWFW"], [9, "AQ=="]]), max_size=2))
def test_record_with_a_corrupt_amqp_metadata_header_still_converts_to_an_amqp_message(changes: dict[str, Any]) -> None:
    layout = json.dumps({"exchange": "", "headers": {}} | changes).encode()
    envelope = envelope_of(record_of(Message(b"", b"k", [(LAYOUT, layout), ("b", b"kept")])), "queue")
    assert Envelope.parse(envelope.whole).headers["b"] == "kept"


@pytest.mark.parametrize("is_legacy", [False, True])
def test_amqp_consumer_sees_headers_edited_by_another_protocol(is_legacy: bool) -> None:
    sent = envelope(
        {"card": "0000 1111", "tries": 1, "size": 2, "items": [1]}, content_type=b"text/xml", priority=b"\3"
    )
    changes = {"card": None, "tries": b"2", "size": b"large", "content-type": b"a/b", "raftmq-dead-letter-topic": b"t"}
    record = edited(stored(sent, is_legacy=is_legacy), changes)
    record.key = b"customer"
    received = envelope_of(record, "queue")
    assert received.headers == {
        "tries": 2,
        "size": "large",
        "items": [1],
        "raftmq-dead-letter-topic": "t",
        KEY: "customer",
    }
    assert (received.route, received.properties["content_type"], received.priority) == (sent.route, b"a/b", 3)
    assert is_legacy or b"0000 1111" not in record.SerializeToString()


# -- seals -------------------------------------------------------------------------------------------------------------

TAMPERING: list[Callable[[types_pb2.Record], object]] = [
    lambda record: setattr(record, "value", b"refund everything"),
    lambda record: setattr(record, "key", b""),
    lambda record: record.headers.add(name="amount", value=b"9"),
    lambda record: record.headers.pop(),
]


@pytest.mark.parametrize("tamper", TAMPERING)
def test_sqs_sender_id_and_amqp_user_id_are_dropped_if_the_signed_record_is_tampered(
    tamper: Callable[[types_pb2.Record], object],
) -> None:
    by_sqs = record_of(Message(b"body", None, [(record_mapping.SENDER, b"admin")]))
    SEALS.add(SQS_SEAL, by_sqs)
    by_amqp = published(envelope(user_id=b"admin"), seals=SEALS)

    def senders(append_time_ms: int) -> tuple[bytes | None, bytes | None]:
        system = record_mapping.system_headers(by_sqs, SEALS, append_time_ms)
        return system.get(record_mapping.SENDER), envelope_of(by_amqp, "q", SEALS, append_time_ms).properties.get(
            "user_id"
        )

    assert senders(1_000) == (b"admin", b"admin")
    tamper(by_sqs)
    tamper(by_amqp)
    assert senders(1_000) == (None, None)
    assert envelope_of(by_amqp, "q", SEALS, 1_000).headers[UNVERIFIED_USER] == "admin"
    assert senders(999) == (b"admin", b"admin"), "it was stored before seals were required"


def test_sqs_sender_id_forged_by_an_amqp_publisher_is_ignored_even_after_a_dead_letter_redrive() -> None:
    record = published(envelope({record_mapping.SENDER: "admin"}, user_id=b"writer"), seals=SEALS)
    record.headers.add(name=SQS_SEAL, value=dict(headers_of(record))[AMQP_SEAL])
    assert (system := record_mapping.system_headers(record, SEALS, 1_000)) == {}
    assert b"admin" in record_mapping.to_sqs_attributes(record, system, {})[OTHER_HEADERS][1]
    assert record_mapping.system_headers(record_mapping.copy_for_move(record, system, "id", SEALS), SEALS, 1_000) == {
        record_mapping.ID: b"id"
    }
