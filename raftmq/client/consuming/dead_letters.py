"""Copies a record that a group member's handler has given up on to a dead-letter topic."""

from __future__ import annotations

from typing import Any

from raftmq.client.consuming.consumer import Consumer
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.handling.sender import Sender, new_message_id
from raftmq.client.net.router import Router
from raftmq.client.types import ConsumedRecord, NewRecord
from raftmq.client.verdicts import DeadLetter, describe_error

PREFIX = "raftmq-dead-letter-"
TEXT_BYTES_MAX = 1024


async def send_dead_letter(
    router: Router, sender: Sender, topic: str, group: str, record: ConsumedRecord[Any], verdict: DeadLetter
) -> None:
    """Append the record as it is stored, with the headers that a queue's dead letters get."""
    stored = await _read_again(router, record)
    if stored is None:
        return
    origin = {
        "topic": record.topic,
        "partition": str(record.partition),
        "offset": str(record.offset),
        "group": group,
        "reason": verdict.reason,
        "error": describe_error(verdict.__cause__ or verdict),
    }
    headers = [header for header in stored.headers if not header[0].startswith(PREFIX)]
    headers += [(PREFIX + name, text.encode(errors="replace")[:TEXT_BYTES_MAX]) for name, text in origin.items()]
    copy = NewRecord(stored.value, stored.key, headers, stored.timestamp_ms)
    await sender.send_once(topic, [copy], message_id=new_message_id())


async def _read_again(router: Router, record: ConsumedRecord[Any]) -> ConsumedRecord | None:
    """Return the record with the bytes that parsing has replaced, or None if the topic no longer has it."""
    settings = FetchSettings(max_bytes=1, prefetch_bytes=1)
    reader: Consumer = Consumer(
        record.topic, router, settings, partitions=[record.partition], start=record.offset, until=record.offset + 1
    )
    async with reader:
        return await anext(reader, None)
