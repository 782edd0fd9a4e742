"""Copies a record that a group member's handler has given up on to a dead-letter topic."""

from __future__ import annotations

from typing import Any, cast

from raftmq.client.consuming.consumer import Consumer
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.handling.sender import Sender, new_message_id
from raftmq.client.net.router import Router
from raftmq.client.types import ConsumedRecord, NewRecord
from raftmq.client.values import Codec
from raftmq.client.verdicts import DeadLetter, describe_error

PREFIX = "raftmq-dead-letter-"
TEXT_BYTES_MAX = 1024


async def send_dead_letter(
    router: Router,
    sender: Sender,
    codec: Codec | None,
    topic: str,
    group: str,
    record: ConsumedRecord[Any],
    verdict: DeadLetter,
) -> None:
    """Append the record as it is stored, with the headers that a queue's dead letters get."""
    value = await _stored_value(router, codec, record)
    origin = {
        "topic": record.topic,
        "partition": str(record.partition),
        "offset": str(record.offset),
        "group": group,
        "reason": verdict.reason,
        "error": describe_error(verdict.__cause__ or verdict),
    }
    headers = [header for header in record.headers if not header[0].startswith(PREFIX)]
    headers += [(PREFIX + name, text.encode(errors="replace")[:TEXT_BYTES_MAX]) for name, text in origin.items()]
    copy = NewRecord(value, record.key, headers, record.timestamp_ms)
    await sender.send_once(topic, [copy], message_id=new_message_id())


async def _stored_value(router: Router, codec: Codec | None, record: ConsumedRecord[Any]) -> bytes | None:
    """Return the bytes that parsing has replaced. If the topic no longer has them, encode the parsed value instead."""
    value = record._asdict()["value"]  # reading the attribute raises if the value did not parse
    if codec is None or isinstance(value, bytes | None):
        return cast("bytes | None", value)
    settings = FetchSettings(max_bytes=1, prefetch_bytes=1)
    reader: Consumer = Consumer(
        record.topic, router, settings, partitions=[record.partition], start=record.offset, until=record.offset + 1
    )
    async with reader:
        stored = await anext(reader, None)
    return codec.encode_unchecked(value) if stored is None else stored.value
