"""ReceiveMessage, and what is done with a receipt handle: DeleteMessage, ChangeMessageVisibility, and their batches.

A handle is the id of the queue's group and a delivery token, so it is good at every node, and every other queue
rejects it as invalid.
"""

from __future__ import annotations

import asyncio
import base64
import os
from binascii import a2b_base64, b2a_base64
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

from raftmq import status
from raftmq.broker.queues.receive import in_background, partition_of, release_unused
from raftmq.errors import InvalidArgument, LeaseExpired, QueuePaused, RaftmqError, ShuttingDown, Unavailable
from raftmq.sqs import fields, records
from raftmq.sqs.attributes import ACCOUNT, GROUP, VISIBILITY_S_MAX, Queue, lease_ms_of
from raftmq.sqs.call import CALL_MS, PAUSE_S, Call, only_group
from raftmq.sqs.fields import ENTRIES_MAX, Json
from raftmq.sqs.label import WAIT_S_MAX
from raftmq.sqs.parts import Parts
from raftmq.sqs.refusals import Refusal, invalid, missing, refusal_of, shown
from raftmq.v1 import queue_pb2

PAUSED_S = 1.0
"""How often a poll looks whether its queue is still paused."""
_GROUP_BYTES = 8
_HANDLE_MAX = 1_024
_NOTHING = queue_pb2.ReceiveResponse()


# -- receiving ---------------------------------------------------------------------------------------------------------


async def receive_message(call: Call, ask: Json) -> Json:
    queue = await call.queue(ask)
    count = fields.number(ask, "MaxNumberOfMessages", 1, ENTRIES_MAX, 1)
    wait_s = fields.number(ask, "WaitTimeSeconds", 0, WAIT_S_MAX, queue.label.wait_s)
    visibility_s = fields.number(ask, "VisibilityTimeout", 0, VISIBILITY_S_MAX, queue.visibility_s)
    telling = Telling(call, queue, ask)
    request = queue_pb2.ReceiveRequest(
        topic=queue.name, group=GROUP, max_messages=count, worker=GROUP, only_existing_group=True
    )
    request.lease.FromMilliseconds(lease_ms_of(visibility_s))
    if queue.is_fifo:
        request.key_run_max = count
    attempt = fields.text(ask, "ReceiveRequestAttemptId") if queue.is_fifo else ""
    if only_group(queue) is None:
        request.fill = True
    else:
        named = sha256(f"{call.caller}\n{attempt}".encode()).digest() if attempt else os.urandom(16)
        request.partition, request.attempt_id, request.reuse_attempt_id = 0, named.hex(), bool(attempt)
    messages = (await _poll(call, queue, request, wait_s, gives_back=bool(request.attempt_id) and not attempt)).messages
    if not messages:
        return {}
    if not visibility_s:
        with suppress(RaftmqError):  # then they come back with the end of the shortest lease
            await _hide(call, queue, [message.token for message in messages], 0)
    call.parts.messages["received"] += len(messages)
    return {"Messages": [telling.of(message) for message in messages]}


async def _poll(
    call: Call, queue: Queue, request: queue_pb2.ReceiveRequest, wait_s: int, *, gives_back: bool
) -> queue_pb2.ReceiveResponse:
    """`gives_back`: what was leased for a client that goes away. Not for one that names its attempts, and asks again;
    and for a poll of several partitions the broker does it."""
    parts = call.parts
    if parts.is_closing:
        raise ShuttingDown("this node is shutting down: go on through another one")
    try:
        async with asyncio.timeout(None) as poll:
            parts.polls.add(poll)
            try:
                return await _receive(call, queue, request, wait_s)
            except asyncio.CancelledError:
                if gives_back:
                    _give_back(parts, queue, request)
                raise
            finally:
                parts.polls.discard(poll)
    except TimeoutError:
        return _NOTHING


def _give_back(parts: Parts, queue: Queue, request: queue_pb2.ReceiveRequest) -> None:
    """The leader takes back what a cancelled call was about to get. But its answer may have been on the way from
    another node, or held up by a quota: so it is asked what the call has got, and that is released."""

    async def in_turn() -> None:
        await parts.turnstile.turn()
        release_unused(parts.calls, request, None)

    if parts.calls.quotas.active or not parts.view.host.leads(queue.topic.partitions[0].group):
        in_background(in_turn)


async def _receive(
    call: Call, queue: Queue, request: queue_pb2.ReceiveRequest, wait_s: int
) -> queue_pb2.ReceiveResponse:
    """Goes on under the next leader, for what is left of its time."""
    loop = asyncio.get_running_loop()
    began, wait_ms = loop.time(), wait_s * 1000
    while True:
        request.max_wait.FromMilliseconds(wait_ms)
        try:
            response: queue_pb2.ReceiveResponse = await call.once(
                "Queue.Receive", request, wait_ms + CALL_MS, only_group(queue)
            )
            return response
        except QueuePaused:
            if not wait_ms:
                return _NOTHING
            await asyncio.sleep(min(PAUSED_S, wait_ms / 1000))
        except Unavailable:
            if loop.time() - began > max(wait_s, CALL_MS / 1000):
                raise
            await asyncio.sleep(PAUSE_S)
        wait_ms = max(0, int((began + wait_s - loop.time()) * 1000))


class Telling:
    """Makes of leased records the messages that one request asks for."""

    def __init__(self, call: Call, queue: Queue, ask: Json) -> None:
        self._call = call
        self._is_fifo = queue.is_fifo
        self._group = queue.group.id.to_bytes(_GROUP_BYTES, "big")
        self._origin = records.origin_of(call.parts.cluster.cluster_id, queue.topic.topic_id)
        self._selection = records.Selection(fields.texts(ask, "MessageAttributeNames"))
        self._system = {*fields.texts(ask, "AttributeNames"), *fields.texts(ask, "MessageSystemAttributeNames")}

    def of(self, message: queue_pb2.QueueMessage) -> Json:
        record = message.record
        headers, value = {header.name: header.value for header in record.headers}, record.value
        text = records.text_of(value)
        if text is None:
            value, headers[records.ENCODING] = base64.b64encode(value), b"base64"
        told: Json = {
            "MessageId": records.message_id(record, headers, self._origin, message.partition, message.offset),
            "ReceiptHandle": b2a_base64(self._group + message.token, newline=False).decode(),
            "MD5OfBody": records.digest(value),
            "Body": value.decode() if text is None else text,
        }
        if self._system and (system := self._system_attributes(message, headers)):
            told["Attributes"] = system
        if self._selection and (attributes := self._selection.of(records.attributes_in(record, headers))):
            told["MessageAttributes"] = records.attributes_told(attributes)
            told["MD5OfMessageAttributes"] = records.attributes_digest(attributes)
        return told

    def _system_attributes(self, message: queue_pb2.QueueMessage, headers: dict[str, bytes]) -> dict[str, str]:
        source = records.text_of(headers.get(records.SOURCE))
        first_ms = message.first_delivery_time_ms or self._call.parts.view.host.wall_ms()
        found = {
            "SenderId": records.text_of(headers.get(records.SENDER)) or ACCOUNT,
            "SentTimestamp": str(message.append_time_ms),
            "ApproximateReceiveCount": str(message.attempt),
            "ApproximateFirstReceiveTimestamp": str(first_ms),
            "MessageGroupId": records.text_of(message.record.key),
            "MessageDeduplicationId": records.text_of(headers.get(records.DEDUPLICATION_ID)),
            "SequenceNumber": records.sequence_number(message.offset) if self._is_fifo else None,
            "AWSTraceHeader": records.text_of(headers.get(records.TRACE)),
            "DeadLetterQueueSourceArn": source and self._call.arn(source),
        }
        has_all = "All" in self._system
        return {name: value for name, value in found.items() if value and (has_all or name in self._system)}


# -- handles -----------------------------------------------------------------------------------------------------------


def _tokens(queue: Queue, entries: Sequence[Json], *, is_batch: bool) -> list[bytes | Refusal]:
    group = queue.group.id.to_bytes(_GROUP_BYTES, "big")
    return [_token(queue, group, entry.get("ReceiptHandle"), is_batch=is_batch) for entry in entries]


def _token(queue: Queue, group: bytes, handle: object, *, is_batch: bool) -> bytes | Refusal:
    if not handle:
        return missing("ReceiptHandle")
    if isinstance(handle, str) and len(handle) <= _HANDLE_MAX:
        try:
            data = a2b_base64(handle, strict_mode=True)
            token = data[_GROUP_BYTES:]
            if data.startswith(group) and partition_of(token, 0) < len(queue.topic.partitions):
                return token
        except (ValueError, InvalidArgument):
            pass
    problem = f'"{shown(handle)}" is not a valid receipt handle' if is_batch else "is invalid"
    return Refusal("ReceiptHandleIsInvalid", f"The input receipt handle {problem}.")


def _failures(response: Any) -> dict[int, RaftmqError]:
    return {failure.position: status.from_message(failure.error) for failure in response.failures}


# -- deleting ----------------------------------------------------------------------------------------------------------


async def delete_message(call: Call, ask: Json) -> Json:
    return fields.only(await _delete(call, await call.queue(ask), [ask], is_batch=False))


async def delete_message_batch(call: Call, ask: Json) -> Json:
    queue = await call.queue(ask)
    entries = fields.entries(ask, "DeleteMessageBatch")
    return fields.results(entries, await _delete(call, queue, entries, is_batch=True))


async def _delete(call: Call, queue: Queue, entries: Sequence[Json], *, is_batch: bool) -> list[Json | Refusal]:
    """A handle is too old once another one was given out for its message, and that is still hidden. As in SQS, only a
    FIFO queue says so: in the other kind the request succeeds, and the message stays."""
    tokens = _tokens(queue, entries, is_batch=is_batch)
    outcomes: list[Json | Refusal] = [token if isinstance(token, Refusal) else {} for token in tokens]
    good = {position: token for position, token in enumerate(tokens) if isinstance(token, bytes)}
    if not good:
        return outcomes
    request = queue_pb2.AckRequest(topic=queue.name, group=GROUP, tokens=good.values())
    failures, positions = _failures(await call.ask("Queue.Ack", request, only_group(queue))), list(good)
    call.parts.messages["deleted"] += len(good) - len(failures)
    for number, error in failures.items():
        position = positions[number]
        if not isinstance(error, LeaseExpired):
            outcomes[position] = refusal_of(error)
            continue
        call.parts.messages["deleted_too_late"] += 1
        if queue.is_fifo:
            handle = entries[position]["ReceiptHandle"]
            outcomes[position] = invalid("ReceiptHandle", handle, "The receipt handle has expired.")
    return outcomes


# -- hiding ------------------------------------------------------------------------------------------------------------


async def change_message_visibility(call: Call, ask: Json) -> Json:
    return fields.only(await _change(call, await call.queue(ask), [ask], is_batch=False))


async def change_message_visibility_batch(call: Call, ask: Json) -> Json:
    queue = await call.queue(ask)
    entries = fields.entries(ask, "ChangeMessageVisibilityBatch")
    return fields.results(entries, await _change(call, queue, entries, is_batch=True))


async def _change(call: Call, queue: Queue, entries: Sequence[Json], *, is_batch: bool) -> list[Json | Refusal]:
    """One call for the entries of each time."""
    outcomes: list[Json | Refusal] = [{} for _ in entries]
    by_time: dict[int, dict[int, bytes]] = {}
    for position, token in enumerate(_tokens(queue, entries, is_batch=is_batch)):
        try:
            if (seconds := fields.number(entries[position], "VisibilityTimeout", 0, VISIBILITY_S_MAX, None)) is None:
                raise missing("VisibilityTimeout")
            if isinstance(token, Refusal):
                raise token
            by_time.setdefault(seconds, {})[position] = token
        except Refusal as refusal:
            outcomes[position] = refusal
    for seconds, tokens in by_time.items():
        positions = list(tokens)
        for number, error in (await _hide(call, queue, list(tokens.values()), seconds)).items():
            outcomes[positions[number]] = refusal_of(error)
    return outcomes


async def _hide(call: Call, queue: Queue, tokens: Sequence[bytes], seconds: int) -> dict[int, RaftmqError]:
    request = queue_pb2.ExtendRequest(topic=queue.name, group=GROUP, tokens=tokens, alone=True)
    request.lease.FromSeconds(seconds)
    return _failures(await call.ask("Queue.Extend", request, only_group(queue)))
