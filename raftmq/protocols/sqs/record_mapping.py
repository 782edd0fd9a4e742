"""The mapping between SQS messages and the records of a topic. This does no IO.

    value               the body
    key                 MessageGroupId
    headers "sqs:..."   SQS's system attributes; no message attribute can have such a name
    other headers       the message attributes, as plain names and values for readers of other protocols

Any producer can write any header, so every record must convert to a valid message, and headers that only the broker
should write are trusted only with a valid seal. docs/reference/message-format.md describes the mapping for users.
"""

from __future__ import annotations

import base64
import json
import os
import re
from collections.abc import Mapping, Sequence
from hashlib import blake2b, md5, sha256

from raftmq.core.records.batch import HEADER_NAME_BYTES_MAX, HEADER_VALUE_BYTES_MAX
from raftmq.core.records.header_signatures import (
    DEAD_LETTER_SEAL,
    SEAL_HEADERS,
    SQS_SEAL,
    HeaderSigner,
    is_altered_copy,
)
from raftmq.core.records.headers import (
    AMQP_PROPERTIES,
    DEAD_LETTER_PREFIX,
    LEGACY_AMQP_ENVELOPE,
    OTHER_HEADERS,
    ROUTING_KEY,
    SQS_ID,
    TOMBSTONE,
    headers_of,
    last_by_name,
    pack_headers_as_json,
    split_long_value,
)
from raftmq.protocols.sqs import request_parameters
from raftmq.protocols.sqs.errors import SqsError, format_value, missing_parameter_error
from raftmq.protocols.sqs.request_parameters import FORBIDDEN, Json
from raftmq.v1 import types_pb2

ID, ORIGIN = SQS_ID, "sqs:origin"
"""A record carries its MessageId, or the identity of the topic from which the id is derived. See ``message_id``."""
TYPES = "sqs:types"
"""This header holds JSON with the DataType of each attribute that is not a plain string in a single header."""
SENDER = "sqs:sender"
DEDUPLICATION_ID = "sqs:deduplication-id"
TRACE = "sqs:trace"
SOURCE = DEAD_LETTER_PREFIX + "topic"
ENCODING = "raftmq-body-encoding"
"""This attribute marks a body that is base64-encoded, because the record's value is not text that SQS can carry."""
NO_KEY_GROUP = "raftmq-no-key"
"""The MessageGroupId of a record without a key in a FIFO queue."""
ATTRIBUTES_MAX = 10
OTHER_HEADERS_BYTES = 256 * 1024
TRACE_MAX = 4_096

Attributes = dict[str, tuple[str, bytes]]
"""The DataType and value of each attribute, by name."""

_NAME = re.compile(r"[A-Za-z0-9_.\u00c0-\u017f-]{1,256}")
"""SQS also accepts accented Latin letters, although its documentation does not list them."""
_RESERVED = re.compile(rf"(?i:aws\.|amazon\.)|{DEAD_LETTER_PREFIX}|\.|.*\.\.|.*\.$")
_TYPE = re.compile(r"(String|Number|Binary)(\.[\x20-\x7e]{1,249})?")
_NUMBER = re.compile(r"[+-]?([0-9]{1,200}(\.[0-9]{0,200})?|\.[0-9]{1,200})([eE][+-]?[0-9]{1,3})?")
_SEALED = (ID, ORIGIN, SENDER, DEDUPLICATION_ID)
_IDENTITY = (ID, ORIGIN, DEDUPLICATION_ID)
_PLACE = (DEAD_LETTER_PREFIX + "partition", DEAD_LETTER_PREFIX + "offset")
_GROUP_ID_MAX = 128


# -- sending -----------------------------------------------------------------------------------------------------------


def parse_body(params: Json) -> bytes:
    """Return the message body. Raise SqsError if it is missing or has forbidden characters."""
    body = params.get("MessageBody")
    if not body or not isinstance(body, str):
        raise missing_parameter_error("MessageBody")
    if FORBIDDEN.search(body):
        raise SqsError("InvalidMessageContents", "The message contains characters outside the allowed set.")
    return body.encode()


def parse_attributes(params: Json, count_max: int = ATTRIBUTES_MAX) -> Attributes:
    """Return the message attributes. Raise SqsError if they are invalid."""
    given = request_parameters.mapping(params, "MessageAttributes")
    if len(given) > count_max:
        raise _invalid_value_error(
            f"Number of message attributes [{len(given)}] exceeds the allowed maximum [{count_max}]."
        )
    for name in given:
        if not _NAME.fullmatch(name) or len(name.encode()) > HEADER_NAME_BYTES_MAX:
            raise _invalid_value_error(
                f"The message attribute name '{format_value(name)}' is invalid. Attribute name can contain A-Z, a-z, "
                f"0-9, underscore (_), hyphen (-), and period (.) characters."
            )
        if _RESERVED.match(name):
            raise _invalid_value_error(
                f"The message attribute name '{name}' is reserved, or has a leading, trailing or repeated period."
            )
    return {name: _parse_attribute(name, request_parameters.mapping(given, name)) for name in given}


def parse_trace_attribute(params: Json) -> Attributes:
    """Return the system attributes, of which AWSTraceHeader is the only one. Raise SqsError if they are invalid."""
    given = request_parameters.mapping(params, "MessageSystemAttributes")
    attributes = {name: _parse_attribute(name, request_parameters.mapping(given, name)) for name in given}
    if any(
        name != "AWSTraceHeader" or kind != "String" or len(value) > TRACE_MAX
        for name, (kind, value) in attributes.items()
    ):
        raise _invalid_value_error(
            f"The only message system attribute is AWSTraceHeader, a String of at most {TRACE_MAX} bytes."
        )
    return attributes


def _parse_attribute(name: str, given: Json) -> tuple[str, bytes]:
    kind = request_parameters.text(given, "DataType")
    about = f"The message attribute '{format_value(name)}'"
    if not _TYPE.fullmatch(kind):
        raise _invalid_value_error(
            f"{about} has an invalid message attribute type, the set of supported type prefixes is Binary, Number, and "
            "String."
        )
    if kind[0] == "B":
        try:
            value = base64.b64decode(request_parameters.text(given, "BinaryValue"), validate=True)
        except ValueError:
            raise _invalid_value_error(f"{about} has a value that is not valid base64.") from None
    else:
        text = request_parameters.text(given, "StringValue")
        if kind[0] == "N" and not _NUMBER.fullmatch(text):
            raise _invalid_value_error(f"{about} has a value that is not a number.")
        value = text.encode()
    if not value:
        raise _invalid_value_error(f"{about} must contain a non-empty value of type '{kind.partition('.')[0]}'.")
    return kind, value


def _invalid_value_error(problem: str) -> SqsError:
    return SqsError("InvalidParameterValue", problem)


def attributes_size(attributes: Attributes) -> int:
    """Return how many bytes the attributes add to the size of a message."""
    return sum(len(name.encode()) + len(kind) + len(value) for name, (kind, value) in attributes.items())


def add_attributes_as_headers(record: types_pb2.Record, attributes: Attributes) -> None:
    """Add SQS message attributes to a record as headers.

    A value that is too long for one header is split over several with the same name.
    """
    types = {}
    for name, (kind, value) in attributes.items():
        if kind != "String" or len(value) > HEADER_VALUE_BYTES_MAX or name == LEGACY_AMQP_ENVELOPE:
            types[name] = kind
        _add_header(record, name, value)
    if types:
        _add_header(record, TYPES, json.dumps(types, separators=(",", ":")).encode())


def _add_header(record: types_pb2.Record, name: str, value: bytes) -> None:
    for piece in split_long_value(value):
        record.headers.add(name=name, value=piece)


# -- digests and ids ---------------------------------------------------------------------------------------------------


def md5_hex(data: bytes) -> str:
    return md5(data, usedforsecurity=False).hexdigest()


def attributes_digest(attributes: Attributes) -> str:
    """Return the MD5 digest that SDKs verify, over the attributes in name order with each part length-prefixed."""
    parts = []
    for name, (kind, value) in sorted(attributes.items()):
        parts += [
            _length_prefixed(name.encode()),
            _length_prefixed(kind.encode()),
            b"\2" if kind[0] == "B" else b"\1",
            _length_prefixed(value),
        ]
    return md5_hex(b"".join(parts))


def _length_prefixed(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def as_uuid(digits: str) -> str:
    """Format 32 random-looking hexadecimal digits as a version 4 UUID."""
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-a{digits[17:20]}-{digits[20:32]}"


def new_id() -> str:
    """Return a random id for a message, a request or a task. This is the module's only use of randomness."""
    return as_uuid(os.urandom(16).hex())


def topic_identity(cluster_id: str, topic_id: int) -> bytes:
    """Return an identity for a topic that is unique across clusters and over time."""
    return blake2b(f"{cluster_id}/{topic_id}".encode(), digest_size=8).hexdigest().encode()


def message_id_at(origin: bytes, partition: int, offset: int) -> str:
    """Derive a MessageId from a record's position, for a record that has no stored id.

    FIFO queues use this: the sender of a duplicate must get the id of the original, of which only the offset is
    remembered.
    """
    return _hash_to_uuid(origin, b"%d" % partition, b"%d" % offset)


def _hash_to_uuid(*place: bytes) -> str:
    return as_uuid(blake2b(b"/".join(place), digest_size=16).hexdigest())


# -- receiving ---------------------------------------------------------------------------------------------------------


def decode_sqs_text(value: bytes | None) -> str | None:
    """Decode `value`, or return None if it is not text that SQS can carry."""
    try:
        text = None if value is None else value.decode()
    except UnicodeDecodeError:
        return None
    return None if text is None or FORBIDDEN.search(text) else text


def to_sqs_body(record: types_pb2.Record) -> tuple[str, Attributes]:
    """Convert a record's value to an SQS message body. Also return the message attributes that mark the body as
    base64-encoded or the record as a tombstone, if any.
    """
    if not record.HasField("value"):
        return "", {TOMBSTONE: ("String", b"true")}
    if (text := decode_sqs_text(record.value)) is not None:
        return text, {}
    return base64.b64encode(record.value).decode(), {ENCODING: ("String", b"base64")}


def group_id(record: types_pb2.Record, *, is_fifo: bool) -> str | None:
    """Return a record's MessageGroupId. Every message of a FIFO queue has one, because client libraries rely on it."""
    if not record.HasField("key"):
        return NO_KEY_GROUP if is_fifo else None
    if text := decode_sqs_text(record.key):
        return text
    encoded = "base64:" + base64.b64encode(record.key).decode()
    return encoded if len(encoded) <= _GROUP_ID_MAX else "sha256:" + sha256(record.key).hexdigest()


def system_headers(record: types_pb2.Record, seals: HeaderSigner, append_time_ms: int) -> dict[str, bytes]:
    """Return the record headers that hold SQS system attributes. Those that only the broker may write are omitted
    unless the record has a valid broker signature, and those that identify a message also if they were copied from
    another one.
    """
    headers = {name: value for name, value in headers_of(record) if name in _SEALED or name in (SOURCE, TRACE)}
    if not headers.keys().isdisjoint(_SEALED) and not seals.is_trusted(SQS_SEAL, record, append_time_ms):
        headers = {name: value for name, value in headers.items() if name not in _SEALED}
    if not headers.keys().isdisjoint(_IDENTITY) and _has_copied_headers(record):
        headers = {name: value for name, value in headers.items() if name not in _IDENTITY}
    if SOURCE in headers and not seals.is_trusted(DEAD_LETTER_SEAL, record, append_time_ms):
        del headers[SOURCE]
    return headers


def _has_copied_headers(record: types_pb2.Record) -> bool:
    names = {header.name for header in record.headers}
    # AMQP consumers never get the checksum, so what they publish again has none.
    return is_altered_copy(record) if SQS_SEAL in names else AMQP_PROPERTIES in names


def message_id(
    record: types_pb2.Record,
    headers: Mapping[str, bytes],
    origin: bytes,
    partition: int,
    offset: int,
    *,
    is_restored: bool = False,
) -> str:
    """Return the MessageId of the record at this offset of the topic `origin`. A dead letter keeps its original id.
    So does a record that was mirrored or restored, which has the same partition and offset as in its first cluster.

    `headers` is the result of ``system_headers``.
    """
    if stored_id := decode_sqs_text(headers.get(ID)):
        return stored_id
    first = headers.get(ORIGIN, origin)
    if first != origin and SOURCE in headers:
        earliest = {header.name: header.value for header in reversed(record.headers)}
        return _hash_to_uuid(first, *(earliest.get(name, b"") for name in _PLACE))
    return message_id_at(first if is_restored or record.source_append_time_ms else origin, partition, offset)


def to_sqs_attributes(record: types_pb2.Record, system: Mapping[str, bytes], marks: Attributes) -> Attributes:
    """Convert a record's headers to SQS message attributes, and add the attributes in `marks`, which flag a base64 body
    or a tombstone.

    Headers from other protocols become String or Binary. Those that cannot be attributes, and are not represented by
    the `system` headers, are listed in the attribute `OTHER_HEADERS`.
    """
    headers = headers_of(record)
    types = (request_parameters.parse_json_object(dict(headers).get(TYPES, b"{}")) or {}) if headers else {}
    if len(headers) > 1 and headers[0][0] == LEGACY_AMQP_ENVELOPE not in types and ROUTING_KEY in dict(headers):
        del headers[0]  # it repeats the other headers
    values, other = last_by_name(
        (name, value)
        for name, value in headers
        if not (name in system or name in SEAL_HEADERS or (name == TYPES and types))
        and not (SOURCE in system and name.startswith(DEAD_LETTER_PREFIX))
    )
    attributes: Attributes = {}
    for name, value in values.items():
        if value and _NAME.fullmatch(name) and not name.startswith(DEAD_LETTER_PREFIX) and name not in marks:
            attributes[name] = _data_type(types.get(name), value), value
        elif name not in marks or marks[name][1] != value:
            other.append((name, value))
    if other:
        if OTHER_HEADERS in attributes:
            other.append((OTHER_HEADERS, attributes[OTHER_HEADERS][1]))
        attributes[OTHER_HEADERS] = "String", pack_headers_as_json(other, OTHER_HEADERS_BYTES)
    return attributes | marks


def _data_type(stored: object, value: bytes) -> str:
    """Return an attribute's stored DataType if `value` is valid for it, and otherwise String or Binary."""
    kind = stored if isinstance(stored, str) and _TYPE.fullmatch(stored) else "String"
    if kind[0] == "B":
        return kind
    if (text := decode_sqs_text(value)) is None:
        return "Binary"
    return "String" if kind[0] == "N" and not _NUMBER.fullmatch(text) else kind


class AttributeSelector:
    """Selects attributes by a request's MessageAttributeNames: "All", exact names, or prefixes that end with ".*"."""

    def __init__(self, names: Sequence[str]) -> None:
        self._exact_names = frozenset(names)
        self._prefixes = tuple(
            "" if name == "All" else name[:-1].removesuffix(".") for name in names if name == "All" or name[-1:] == "*"
        )

    def __bool__(self) -> bool:
        return bool(self._exact_names)

    def select(self, attributes: Attributes) -> Attributes:
        return {
            name: attribute
            for name, attribute in attributes.items()
            if name in self._exact_names or name.startswith(self._prefixes)
        }


def attributes_as_json(attributes: Attributes) -> Json:
    return {
        name: {"DataType": kind, "BinaryValue": base64.b64encode(value).decode()}
        if kind[0] == "B"
        else {"DataType": kind, "StringValue": value.decode()}
        for name, (kind, value) in attributes.items()
    }


def copy_for_move(
    record: types_pb2.Record, system: Mapping[str, bytes], message_id: str, seals: HeaderSigner
) -> types_pb2.Record:
    """Copy a dead letter into a new record with the given MessageId, for a message move task.

    Of the headers that the new seal protects, it keeps only those among the verified `system` headers.
    """
    replaced = (*_SEALED, SQS_SEAL)
    copy = types_pb2.Record(
        key=record.key if record.HasField("key") else None,
        value=record.value if record.HasField("value") else None,
        timestamp_ms=record.timestamp_ms,
        priority=record.priority,
    )
    for name, value in headers_of(record):
        if name not in replaced and not name.startswith(DEAD_LETTER_PREFIX):
            _add_header(copy, name, value)
    for name in (SENDER, DEDUPLICATION_ID):
        if name in system:
            _add_header(copy, name, system[name])
    _add_header(copy, ID, message_id.encode())
    seals.add(SQS_SEAL, copy)
    return copy


def sequence_number(offset: int) -> str:
    """Format an offset as a SequenceNumber of fixed length, which also sorts correctly as a string."""
    return f"{offset:020}"
