"""Checks that every reader can decode the records of a compressed batch, or of one in Kafka's format.

``batch.check_batch`` looks only at the header and the frame of such a batch. The check here is at least as strict as
``batch.decode_record_set``, which raftmq's readers use, and as the check of a Kafka broker, on which Kafka's clients
rely.
"""

from __future__ import annotations

from collections.abc import Callable

from raftmq.core.records import kafka_batch
from raftmq.core.records.batch import decode_record_set
from raftmq.core.records.kafka_batch import read_zigzag_varint
from raftmq.core.records.kafka_compression import inflate, is_too_large
from raftmq.core.records.protobuf_wire import ELEMENTS_MAX
from raftmq.errors import CorruptBatch
from raftmq.v1 import types_pb2

STEP_ELEMENTS = 500
"""The number of Kafka's records and headers that are checked in one step, which takes a fraction of a millisecond."""
SMALL_BYTES = 128 * 1024
"""About as much is decompressed in that time."""
_INT64 = range(-(2**63), 2**63)
_SHORT_VARINT_MAX = 2**13


class _NotSmall(Exception):
    pass


def check_decodable(header: types_pb2.BatchHeader, payload: bytes, between_steps: Callable[[], None]) -> None:
    """Raise CorruptBatch unless every reader can decode a batch that has passed ``check_batch``.

    `between_steps` is called after every STEP_ELEMENTS records and headers that Python code has checked.
    """
    if header.codec == types_pb2.CODEC_KAFKA:
        body = inflate(*kafka_batch.compressed_records(payload), is_strict=True)
        _check_kafka_records(body, header.count, kafka_batch.first_timestamp_ms(payload), between_steps)
    else:
        decode_record_set(header, payload)


def check_decodable_if_small(header: types_pb2.BatchHeader, payload: bytes) -> bool:
    """Like ``check_decodable``, but give up and return False if that takes more than one step."""
    if header.raw_size > SMALL_BYTES:
        return False
    if header.codec != types_pb2.CODEC_KAFKA:
        decode_record_set(header, payload)
        return True
    if header.count > STEP_ELEMENTS:
        return False
    try:
        body = inflate(*kafka_batch.compressed_records(payload), SMALL_BYTES, is_strict=True)
        _check_kafka_records(body, header.count, kafka_batch.first_timestamp_ms(payload), _give_up)
    except _NotSmall:
        return False
    except CorruptBatch as error:
        if is_too_large(error):
            return False
        raise
    return True


def _give_up() -> None:
    raise _NotSmall


def _check_kafka_records(body: bytes, count: int, first_ms: int, between_steps: Callable[[], None]) -> None:
    """Check that `body` is exactly `count` records with consecutive offsets, each as long as it declares.

    This is the only code on the path of a Kafka batch that runs for each record, so varints of one and two bytes are
    read in place. They stay in zigzag form, where an odd number is negative and 1 means null. No length moves the
    position backwards, so a field that is too long shows at the end of its record.
    """
    at = position = 0
    headers_left = ELEMENTS_MAX - count
    pause_at = STEP_ELEMENTS
    may_overflow = first_ms - _SHORT_VARINT_MAX not in _INT64 or first_ms + _SHORT_VARINT_MAX not in _INT64
    try:
        for position in range(count):
            if position >= pause_at:
                between_steps()
                pause_at = position + STEP_ELEMENTS
            # The record's length. An unused byte of attributes follows, which some clients read as a varint.
            if (size := body[at]) < 0x80:
                at += 2
            elif (high := body[at + 1]) < 0x80:
                size += high * 0x80 - 0x80
                at += 3
            else:
                size, at = _read_long_varint(body, at)
                at += 1
            if size & 1 or body[at - 1] >= 0x80:
                raise ValueError
            end = at - 1 + (size >> 1)
            # The timestamp delta.
            if may_overflow or (body[at] >= 0x80 and body[at + 1] >= 0x80):
                delta_ms, at = read_zigzag_varint(body, at)
                if delta_ms not in _INT64 or first_ms + delta_ms not in _INT64:
                    raise ValueError
            else:
                at += 1 if body[at] < 0x80 else 2
            # The offset delta.
            if (delta := body[at]) < 0x80:
                at += 1
            elif (high := body[at + 1]) < 0x80:
                delta += high * 0x80 - 0x80
                at += 2
            else:
                delta, at = _read_long_varint(body, at)
            # The key.
            if (size := body[at]) == 1:
                at += 1
            elif size < 0x80 and not size & 1:
                at += 1 + (size >> 1)
            else:
                at = _skip_bytes(body, at)
            # The value.
            if (size := body[at]) & 1:
                at = _skip_bytes(body, at)
            elif size < 0x80:
                at += 1 + (size >> 1)
            elif (high := body[at + 1]) < 0x80:
                at += (size >> 1) + high * 0x40 - 0x3E
            else:
                at = _skip_bytes(body, at)
            if body[at]:
                headers, at = _read_long_varint(body, at)
                if headers & 1:
                    raise ValueError
                if (headers_left := headers_left - (headers >> 1)) < 0:
                    raise CorruptBatch(
                        f"the batch has more than {ELEMENTS_MAX} records and headers in total", field="batch.records"
                    )
                for _ in range(headers >> 1):
                    if (pause_at := pause_at - 1) < position:
                        between_steps()
                        pause_at = position + STEP_ELEMENTS
                    if (size := body[at]) & 1:  # a header's name must not be null
                        raise ValueError
                    at = at + 1 + (size >> 1) if size < 0x80 else _skip_bytes(body, at)
                    at = at + 1 + (size >> 1) if not (size := body[at]) & 0x81 else _skip_bytes(body, at)
            else:
                at += 1
            if at != end or delta != position + position:
                raise ValueError
    except IndexError, ValueError:
        raise CorruptBatch(f"record {position} of the Kafka batch is malformed", field="batch.records") from None
    if at != len(body):
        raise CorruptBatch(
            f"the {count} records of the Kafka batch take {at} bytes, but there are {len(body)}", field="batch.records"
        )


def _read_long_varint(body: bytes, at: int) -> tuple[int, int]:
    """Read a varint of at most five bytes, and return it in zigzag form with the position after it."""
    value = 0
    for shift in (0, 7, 14, 21, 28):
        byte = body[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise ValueError


def _skip_bytes(body: bytes, at: int) -> int:
    """Return the position after a length-prefixed field that may be null."""
    size, at = _read_long_varint(body, at)
    if size & 1 and size != 1:
        raise ValueError
    return at + (size >> 1)
