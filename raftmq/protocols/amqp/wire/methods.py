"""The frames (section 4.2.3) and methods of AMQP 0-9-1, with RabbitMQ's extensions. This does no IO.

    frame    kind (1)  channel (2)  size (4)  payload  0xCE
    method   class (2)  number (2)  fields

The methods that occur once per message also have hand-written fast paths where they are used. This table serves all
other methods, and the tests compare the fast paths with it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.protocols.amqp.wire import field_tables as fields
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, syntax_error

PROTOCOL = b"AMQP\0\0\x09\x01"
METHOD = 1
HEADER = 2
BODY = 3
HEARTBEAT = 8
FRAME_END = 0xCE
FRAME_HEAD = struct.Struct(">BHI")
FRAME_OVERHEAD = FRAME_HEAD.size + 1
BASIC = 60

_DEFINITIONS = """
connection 10
 start 10 major:B minor:B properties:F mechanisms:S locales:S
 start_ok 11 properties:F mechanism:s response:S locale:s
 tune 30 channels:H frame_bytes:I heartbeat_s:H
 tune_ok 31 channels:H frame_bytes:I heartbeat_s:H
 open 40 vhost:s _:s _:b
 open_ok 41 _:s
 close 50 code:H text:r class_id:H method_id:H
 close_ok 51
 blocked 60 reason:s
 unblocked 61
 update_secret 70 secret:S reason:s
 update_secret_ok 71
channel 20
 open 10 _:s
 open_ok 11 _:S
 flow 20 active:b
 flow_ok 21 active:b
 close 40 code:H text:r class_id:H method_id:H
 close_ok 41
exchange 40
 declare 10 _:H name:s type:s passive:b durable:b auto_delete:b internal:b no_wait:b arguments:F
 declare_ok 11
 delete 20 _:H name:s if_unused:b no_wait:b
 delete_ok 21
 bind 30 _:H name:s source:s key:s no_wait:b arguments:F
 bind_ok 31
 unbind 40 _:H name:s source:s key:s no_wait:b arguments:F
 unbind_ok 51
queue 50
 declare 10 _:H name:s passive:b durable:b exclusive:b auto_delete:b no_wait:b arguments:F
 declare_ok 11 name:s messages:I consumers:I
 bind 20 _:H name:s source:s key:s no_wait:b arguments:F
 bind_ok 21
 purge 30 _:H name:s no_wait:b
 purge_ok 31 messages:I
 delete 40 _:H name:s if_unused:b if_empty:b no_wait:b
 delete_ok 41 messages:I
 unbind 50 _:H name:s source:s key:s arguments:F
 unbind_ok 51
basic 60
 qos 10 size:I count:H is_shared:b
 qos_ok 11
 consume 20 _:H name:s tag:s no_local:b no_ack:b exclusive:b no_wait:b arguments:F
 consume_ok 21 tag:s
 cancel 30 tag:s no_wait:b
 cancel_ok 31 tag:s
 publish 40 _:H exchange:r key:r mandatory:b immediate:b
 return 50 code:H text:r exchange:r key:r
 deliver 60 consumer:s tag:Q redelivered:b exchange:r key:r
 get 70 _:H name:s no_ack:b
 get_ok 71 tag:Q redelivered:b exchange:r key:r messages:I
 get_empty 72 _:s
 ack 80 tag:Q multiple:b
 reject 90 tag:Q requeue:b
 recover_async 100 requeue:b
 recover 110 requeue:b
 recover_ok 111
 nack 120 tag:Q multiple:b requeue:b
confirm 85
 select 10 no_wait:b
 select_ok 11
tx 90
 select 10
 select_ok 11
 commit 20
 commit_ok 21
 rollback 30
 rollback_ok 31
"""
"""A field's type is a `struct` code for a number, b (bit), s (short string), r (short string as raw bytes), S (long
string) or F (table)."""
_NUMBERS = {code: struct.Struct(f">{code}") for code in "BHIQ"}


@frozen
class Method:
    """The definition of one AMQP method."""

    name: str
    """A name such as "queue.declare_ok"."""
    code: bytes
    """The class id and method id, as they begin a payload."""
    fields: tuple[tuple[str, str], ...]
    """The name and type of each field."""


def _methods() -> Iterator[Method]:
    for line in _DEFINITIONS.strip().splitlines():
        word, number, *listed = line.split()
        if not line.startswith(" "):
            group = word
            group_number = int(number)
            continue
        described = tuple((field[:-2], field[-1]) for field in listed)
        yield Method(f"{group}.{word}", struct.pack(">HH", group_number, int(number)), described)


METHODS = {method.name: method for method in _methods()}
_BY_CODE = {method.code: method for method in METHODS.values()}


def decode(payload: bytes) -> tuple[str, SimpleNamespace]:
    """Return a method's name and fields. Raise AmqpError if it is unknown or malformed."""
    method = _BY_CODE.get(payload[:4])
    if method is None:
        raise AmqpError(Code.NOT_IMPLEMENTED, f"unknown AMQP class and method id 0x{payload[:4].hex()}")
    values: dict[str, Any] = {}
    at = 4
    bit = 0
    try:
        for name, kind in method.fields:
            if kind == "b":  # consecutive bits share a byte
                at += not bit
                values[name], bit = bool(payload[at - 1] >> bit & 1), bit + 1
            else:
                (values[name], at), bit = _read(kind, payload, at), 0
    except IndexError, struct.error:
        raise syntax_error(f"the {method.name} frame is truncated") from None
    except UnicodeDecodeError:
        raise syntax_error(f"field {name} of {method.name} is not valid UTF-8") from None
    return method.name, SimpleNamespace(**values)


def _read(kind: str, payload: bytes, at: int) -> tuple[Any, int]:
    if kind in "sr":
        text, at = fields.read_short_string(payload, at)
        return text.decode() if kind == "s" else text, at
    if kind in "SF":
        data, at = fields.read_long_value(payload, at)
        return data if kind == "S" else fields.decode_bare_table(data), at
    number = _NUMBERS[kind]
    return number.unpack_from(payload, at)[0], at + number.size


def encode(method_name: str, /, **values: Any) -> bytes:
    """Encode the payload of a method. Omitted fields are zero or empty."""
    method = METHODS[method_name]
    payload = bytearray(method.code)
    bit = 0
    for name, kind in method.fields:
        value: Any = values.get(name)
        if kind == "b":
            if not bit:
                payload.append(0)
            payload[-1] |= bool(value) << bit
            bit += 1
            continue
        bit = 0
        if kind in "sr":
            payload += fields.encode_short_string(value or b"")
        elif kind in "SF":
            payload += fields.encode_long_string(fields.encode_bare_table(value or {}) if kind == "F" else value or b"")
        else:
            payload += _NUMBERS[kind].pack(value or 0)
    return bytes(payload)


def frame(kind: int, channel: int, payload: bytes) -> bytes:
    return b"%b%b\xce" % (FRAME_HEAD.pack(kind, channel, len(payload)), payload)


_CONTENT_HEAD = struct.Struct(">BHIHHQ")


def content_frames(channel: int, method: bytes, properties: bytes, body: bytes, frame_bytes: int) -> bytes:
    """Encode the frames of a method that carries a message.

    `frame_bytes` is the largest frame that the peer accepts.
    """
    head = b"%b%b\xce%b%b\xce" % (
        FRAME_HEAD.pack(METHOD, channel, len(method)),
        method,
        _CONTENT_HEAD.pack(HEADER, channel, 12 + len(properties), BASIC, 0, len(body)),
        properties,
    )
    most = frame_bytes - FRAME_OVERHEAD
    if len(body) <= most:
        return b"%b%b%b\xce" % (head, FRAME_HEAD.pack(BODY, channel, len(body)), body) if body else head
    parts: list[bytes | memoryview] = [head]
    for at in range(0, len(body), most):
        part = memoryview(body)[at : at + most]
        parts += FRAME_HEAD.pack(BODY, channel, len(part)), part, b"\xce"
    return b"".join(parts)
