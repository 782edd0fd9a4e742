"""Validates and encodes records with the same checks as the broker. An error names the field, and nothing is sent.

A producer's records are validated one by one, so that an invalid record fails alone and not with its batch. The common
record, with only a key, a value and headers, is encoded without creating a protobuf message.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import cast

from raftmq.client.net.router import ClusterClock
from raftmq.client.producing.accumulator import EncodedRecords
from raftmq.client.times import to_epoch_ms, to_ms
from raftmq.client.types import Acks, Headers, NewRecord
from raftmq.client.values import encode_value, header_pairs, key_bytes
from raftmq.core.records.batch import (
    PRIORITY_MAX,
    TIMESTAMP_MAX_MS,
    check_delivery_and_expiry,
    check_records,
    plain_records,
)
from raftmq.core.records.column_decoder import NullHeaderValue
from raftmq.core.records.delays import DELAY_MAX_MS
from raftmq.core.records.protobuf_wire import encode_headers, encode_record, encode_records, encode_with_headers
from raftmq.errors import InvalidArgument
from raftmq.v1 import types_pb2

RECORD_BYTES = 16
"""The memory overhead that is counted for each record, in addition to its encoded size."""
_NO_OPTIONS = NewRecord(None)[4:]
_NUMBER_FIELDS: dict[str, type] = {
    "timestamp_ms": datetime,
    "deliver_at_ms": datetime,
    "expires_at_ms": datetime,
    "priority": int,
    "deliver_after_ms": timedelta,
}


def record_to_proto(record: NewRecord, clock: ClusterClock) -> types_pb2.Record:
    """Convert a record to its protobuf message. Raises InvalidArgument."""
    try:
        value, key, headers, timestamp_ms = record.value, record.key, record.headers, record.timestamp_ms
        message = types_pb2.Record(
            key=key if key is None or type(key) is bytes else key_bytes(key),
            value=value if type(value) is bytes else encode_value(value),
            timestamp_ms=to_epoch_ms(timestamp_ms, "timestamp_ms") if timestamp_ms else 0,
        )
        for name, content in header_pairs(headers) if headers else ():
            message.headers.add(name=name, value=content, no_value=type(content) is NullHeaderValue)
        if record[4:] != _NO_OPTIONS:
            _set_options(message, record, clock)
    except AttributeError, TypeError, ValueError:
        check_types(record)
        raise
    return message


def _set_options(message: types_pb2.Record, record: NewRecord, clock: ClusterClock) -> None:
    if record.id:
        raise InvalidArgument("a record's id works only in send_once, and without a message_id", field="id")
    deliver_at_ms = to_epoch_ms(record.deliver_at_ms, "deliver_at_ms") if record.deliver_at_ms else 0
    if record.deliver_after_ms:
        deliver_at_ms = delivery_time(deliver_at_ms, to_ms(record.deliver_after_ms), clock)
    expires_at_ms = to_epoch_ms(record.expires_at_ms, "expires_at_ms") if record.expires_at_ms else 0
    set_queue_options(message, deliver_at_ms, expires_at_ms, record.priority)


def delays_of(records: Sequence[NewRecord]) -> list[int]:
    """Return the field ``delays_ms`` for a request with `records`, which `record_to_proto` has validated."""
    delays_ms = [record.deliver_after_ms for record in records]
    return list(map(to_ms, delays_ms)) if any(delays_ms) else []


def encode(record: NewRecord, clock: ClusterClock) -> EncodedRecords:
    """Validate and encode one record. Raises InvalidArgument."""
    try:
        stamp = record.timestamp_ms or 0
        if type(stamp) is not int:
            stamp = to_epoch_ms(stamp, "timestamp_ms")
        if not 0 <= stamp <= TIMESTAMP_MAX_MS:
            raise InvalidArgument(
                f"must be between 0 and {TIMESTAMP_MAX_MS}, not {record.timestamp_ms}", field="timestamp_ms"
            )
        if record[4:] != _NO_OPTIONS:
            data = plain_records([record_to_proto(record, clock)]).payload
        else:
            key, value = record.key, record.value
            key = key if key is None or type(key) is bytes else key_bytes(key)
            value = value if type(value) is bytes else encode_value(value)
            if record.headers:
                headers = encode_headers(record.headers) or _encode_other_headers(record.headers)
                data = encode_with_headers(key, value, headers, stamp)
            else:
                data = encode_record(key, value, stamp)
    except AttributeError, TypeError, ValueError:
        check_types(record)
        raise
    return EncodedRecords(data, len(data) + RECORD_BYTES, 1, stamp, stamp, record.priority)


def _encode_other_headers(headers: Headers) -> bytes:
    """Encode and validate headers that ``encode_headers`` cannot handle as they are. Raises InvalidArgument."""
    pairs = header_pairs(headers)
    if encoded := encode_headers(pairs):
        return encoded
    message = types_pb2.Record()
    for name, value in pairs:
        message.headers.add(name=name, value=value, no_value=type(value) is NullHeaderValue)
    check_records([message])
    return message.SerializeToString()


def encode_batch(records: Sequence[NewRecord]) -> EncodedRecords | None:
    """Encode a batch of simple records on the fast path, or return None if the batch needs the general encoder.

    Every record must have a value, all or none a key, and no other field except headers. Working column by column with
    built-in functions is several times as fast as a loop.
    """
    if set(map(type, records)) != {NewRecord}:
        return None
    values, keys, headers, timestamps_ms, *numbers, ids = zip(*records, strict=True)
    count = len(values)
    are_keys = set(map(type, keys))
    is_plain = not any(timestamps_ms) and not any(ids) and all(column.count(0) == count for column in numbers)
    if not is_plain or set(map(type, values)) != {bytes} or are_keys not in ({bytes}, {type(None)}):
        return None
    if any(headers):
        encoded = list(map(encode_headers, headers))
        if None in encoded:
            return None
        data = b"".join(map(encode_with_headers, keys, values, cast("list[bytes]", encoded), strict=False))
    else:
        data = encode_records(keys, values)
    return EncodedRecords(data, len(data) + count * RECORD_BYTES, count)


def check_types(record: NewRecord) -> None:
    """Raise InvalidArgument for the first field of a record that has the wrong type. This is called only after encoding
    has failed, because checking every record first would cost as much as encoding it.
    """
    check_are_records([record])
    for name, kind in _NUMBER_FIELDS.items():
        number = getattr(record, name)
        if not isinstance(number, int | kind | None):
            expected = "an integer" if kind is int else f"an integer or a {kind.__name__}"
            raise InvalidArgument(f"must be {expected}, not {_type_name(number)}", field=name)


def check_are_records(records: Sequence[object]) -> None:
    """Check that a sequence holds `NewRecord` objects, by looking at the first. Raises InvalidArgument otherwise."""
    if records and not isinstance(records[0], NewRecord):
        raise InvalidArgument(f"each item must be a raftmq.NewRecord, not {_type_name(records[0])}", field="records")


def check_acks(acks: Acks) -> None:
    """Check that `acks` is an `Acks`. Raises InvalidArgument for other clients' values, such as "all" or 1."""
    if not isinstance(acks, Acks):
        raise InvalidArgument(f"acks must be raftmq.Acks.ALL, QUORUM, LEADER or NONE, not {acks!r}", field="acks")


def _type_name(value: object) -> str:
    return type(value).__name__


def delivery_time(deliver_at_ms: int, deliver_after_ms: int, clock: ClusterClock) -> int:
    """Return the earliest delivery time of a record that is sent now, or 0 for immediately.

    The time is computed once, here, because a retried batch must not change. Raises InvalidArgument.
    """
    if deliver_after_ms == 0:
        return deliver_at_ms
    if not isinstance(deliver_after_ms, int):
        raise InvalidArgument(
            f"must be an integer or a timedelta, not {_type_name(deliver_after_ms)}", field="deliver_after_ms"
        )
    if deliver_at_ms:
        raise InvalidArgument("cannot be combined with deliver_at_ms", field="deliver_after_ms")
    if not 0 < deliver_after_ms <= DELAY_MAX_MS:
        raise InvalidArgument(f"must be between 0 and {DELAY_MAX_MS}, not {deliver_after_ms}", field="deliver_after_ms")
    return clock.time_ms() + deliver_after_ms


def set_queue_options(message: types_pb2.Record, deliver_at_ms: int, expires_at_ms: int, priority: int) -> None:
    """Set a record's delivery time, expiry time and priority, which only queues use. Raises InvalidArgument."""
    check_delivery_and_expiry(deliver_at_ms, expires_at_ms)
    for name, value, most in (
        ("deliver_at_ms", deliver_at_ms, TIMESTAMP_MAX_MS),
        ("expires_at_ms", expires_at_ms, TIMESTAMP_MAX_MS),
        ("priority", priority, PRIORITY_MAX),
    ):
        if not 0 <= value <= most:
            raise InvalidArgument(f"must be between 0 and {most}, not {value}", field=name)
        setattr(message, name, value)
