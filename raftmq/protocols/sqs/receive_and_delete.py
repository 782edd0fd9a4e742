"""ReceiveMessage, DeleteMessage and ChangeMessageVisibility, with their batch forms.

A receipt handle consists of the id of the queue's group and a delivery token. It is therefore valid on every node, and
every other queue rejects it as invalid.
"""

from __future__ import annotations

import asyncio
import os
from binascii import a2b_base64, b2a_base64
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.errors import InvalidArgument, LeaseExpired, QueuePaused, RaftmqError, ShuttingDown, Unavailable
from raftmq.node.client_context import (
    BYTES_MAX,
    CALL_MS,
    RETRY_PAUSE_S,
    partition_of_token,
)
from raftmq.protocols.sqs import record_mapping, request_parameters
from raftmq.protocols.sqs.attributes import ACCOUNT, GROUP, VISIBILITY_S_MAX, Queue, visibility_to_lease_ms
from raftmq.protocols.sqs.errors import (
    SqsError,
    format_value,
    invalid_parameter_error,
    missing_parameter_error,
    to_sqs_error,
)
from raftmq.protocols.sqs.request_parameters import ENTRIES_MAX, Json
from raftmq.protocols.sqs.session import SqsSession, single_partition_raft_group
from raftmq.protocols.sqs.shared_state import SqsContext
from raftmq.protocols.sqs.stored_attributes import WAIT_S_MAX
from raftmq.v1 import queue_pb2

PAUSED_S = 1.0
"""The interval at which a long poll checks whether its queue is still paused."""
_GROUP_BYTES = 8
_HANDLE_MAX = 1_024
_NOT_IN_FLIGHT = "Message does not exist or is not available for visibility timeout change."
_NOTHING = queue_pb2.ReceiveResponse()


# -- receiving ---------------------------------------------------------------------------------------------------------


async def receive_message(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params)
    count = request_parameters.number(params, "MaxNumberOfMessages", 1, ENTRIES_MAX, 1)
    wait_s = request_parameters.number(params, "WaitTimeSeconds", 0, WAIT_S_MAX, queue.label.wait_s)
    visibility_s = request_parameters.number(params, "VisibilityTimeout", 0, VISIBILITY_S_MAX, queue.visibility_s)
    formatter = MessageFormatter(session, queue, params)
    # The name tells operators which connection has received a message. Anyone who may peek can read it, so it
    # must not contain the client's address.
    activity = None if queue.group.settings.single_active_worker else session.activity
    worker = GROUP if activity is None else f"{GROUP}-node-{session.context.cluster.node_id}-{activity.number}"
    request = queue_pb2.ReceiveRequest(
        topic=queue.name, group=GROUP, max_messages=count, max_bytes=BYTES_MAX, worker=worker, only_existing_group=True
    )
    request.lease.FromMilliseconds(visibility_to_lease_ms(visibility_s))
    if queue.is_fifo:
        request.key_run_max = count
    attempt = request_parameters.text(params, "ReceiveRequestAttemptId") if queue.is_fifo else ""
    if single_partition_raft_group(queue) is None:
        request.fill = True
    else:
        named = sha256(f"{session.caller}\n{attempt}".encode()).digest() if attempt else os.urandom(16)
        request.partition, request.attempt_id, request.reuse_attempt_id = 0, named.hex(), bool(attempt)
    received = await _long_poll(session, queue, request, wait_s, gives_back=bool(request.attempt_id) and not attempt)
    if not (messages := received.messages):
        return {}
    # The client's disconnect can arrive together with the messages, before aiohttp has cancelled this handler.
    if not attempt and session.activity is not None and session.activity.is_closing():
        session.node.release_undelivered_messages(request, received)
        return {}
    if not visibility_s:
        with suppress(RaftmqError):  # on failure, they reappear when the shortest lease expires
            await _extend_leases(session, queue, [message.token for message in messages], 0)
    session.context.messages["received"] += len(messages)
    return {"Messages": [formatter.format(message) for message in messages]}


async def _long_poll(
    session: SqsSession, queue: Queue, request: queue_pb2.ReceiveRequest, wait_s: int, *, gives_back: bool
) -> queue_pb2.ReceiveResponse:
    """Receive messages with long polling, waiting up to `wait_s` seconds for the first one.

    With `gives_back`, release the leased messages if the client disconnects. That is not done for a client that names
    its attempt and will repeat it, nor for several partitions, where the broker does it.
    """
    context = session.context
    if context.is_closing:
        raise ShuttingDown("this node is shutting down: retry on another node")
    try:
        async with asyncio.timeout(None) as poll:
            context.polls.add(poll)
            try:
                return await _receive(session, queue, request, wait_s)
            except asyncio.CancelledError:
                if gives_back:
                    _release_messages(context, queue, request)
                raise
            finally:
                context.polls.discard(poll)
    except TimeoutError:
        return _NOTHING


def _release_messages(context: SqsContext, queue: Queue, request: queue_pb2.ReceiveRequest) -> None:
    """Release the messages that a cancelled long poll has leased, so that they become visible again.

    The leader normally does this, unless its response was already on the way from another node.
    """
    if not context.node.leadership.leads(queue.topic.partitions[0].group):
        context.node.release_undelivered_messages(request, None)


async def _receive(
    session: SqsSession, queue: Queue, request: queue_pb2.ReceiveRequest, wait_s: int
) -> queue_pb2.ReceiveResponse:
    """Receive messages. After a leader change, continue for the rest of the wait time."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    wait_ms = wait_s * 1000
    while True:
        if wait_ms and session.is_subject_to_quota:
            if not await session.wait_for_quota(rpc_methods.RECEIVE, wait_ms / 1000):
                return _NOTHING
            wait_ms = max(0, int((began + wait_s - loop.time()) * 1000))
        request.max_wait.FromMilliseconds(wait_ms)
        try:
            return await session.call(
                rpc_methods.RECEIVE, request, wait_ms + CALL_MS, group=single_partition_raft_group(queue)
            )
        except QueuePaused:
            if not wait_ms:
                return _NOTHING
            await asyncio.sleep(min(PAUSED_S, wait_ms / 1000))
        except Unavailable:
            if loop.time() - began > max(wait_s, CALL_MS / 1000):
                raise
            await asyncio.sleep(RETRY_PAUSE_S)
        wait_ms = max(0, int((began + wait_s - loop.time()) * 1000))


class MessageFormatter:
    """Converts leased records to SQS messages, with the attributes that one request asks for."""

    def __init__(self, session: SqsSession, queue: Queue, params: Json) -> None:
        self._session = session
        self._seals = session.seals
        self._is_fifo = queue.is_fifo
        self._group_id_bytes = queue.group.id.to_bytes(_GROUP_BYTES, "big")
        self._topic_identity = record_mapping.topic_identity(session.context.cluster.cluster_id, queue.topic.topic_id)
        self._attribute_selector = record_mapping.AttributeSelector(
            request_parameters.texts(params, "MessageAttributeNames")
        )
        self._system_attribute_names = {
            *request_parameters.texts(params, "AttributeNames"),
            *request_parameters.texts(params, "MessageSystemAttributeNames"),
        }

    def format(self, message: queue_pb2.QueueMessage) -> Json:
        """Convert a leased record to a message of a ReceiveMessage response.

        The attribute that marks a base64 body or a tombstone is included even if it was not requested.
        """
        record = message.record
        headers = record_mapping.system_headers(record, self._seals, message.append_time_ms)
        body, attributes = record_mapping.to_sqs_body(record)
        place = (message.partition, message.offset)
        is_restored = self._session.is_record_from_backup(message.append_time_ms)
        result: Json = {
            "MessageId": record_mapping.message_id(
                record, headers, self._topic_identity, *place, is_restored=is_restored
            ),
            "ReceiptHandle": b2a_base64(self._group_id_bytes + message.token, newline=False).decode(),
            "MD5OfBody": record_mapping.md5_hex(body.encode()),
            "Body": body,
        }
        if self._system_attribute_names and (system := self._system_attributes(message, headers)):
            result["Attributes"] = system
        if self._attribute_selector:
            attributes = (
                self._attribute_selector.select(record_mapping.to_sqs_attributes(record, headers, attributes))
                | attributes
            )
        if attributes:
            result["MessageAttributes"] = record_mapping.attributes_as_json(attributes)
            result["MD5OfMessageAttributes"] = record_mapping.attributes_digest(attributes)
        return result

    def _system_attributes(self, message: queue_pb2.QueueMessage, headers: dict[str, bytes]) -> dict[str, str]:
        source = record_mapping.decode_sqs_text(headers.get(record_mapping.SOURCE))
        first_ms = message.first_delivery_time_ms or self._session.node.wall_ms()
        attributes = {
            "SenderId": record_mapping.decode_sqs_text(headers.get(record_mapping.SENDER)) or ACCOUNT,
            "SentTimestamp": str(message.record.source_append_time_ms or message.append_time_ms),
            "ApproximateReceiveCount": str(message.attempt),
            "ApproximateFirstReceiveTimestamp": str(first_ms),
            "MessageGroupId": record_mapping.group_id(message.record, is_fifo=self._is_fifo),
            "MessageDeduplicationId": record_mapping.decode_sqs_text(headers.get(record_mapping.DEDUPLICATION_ID)),
            "SequenceNumber": record_mapping.sequence_number(message.offset) if self._is_fifo else None,
            "AWSTraceHeader": record_mapping.decode_sqs_text(headers.get(record_mapping.TRACE)),
            "DeadLetterQueueSourceArn": source and self._session.arn(source),
        }
        has_all = "All" in self._system_attribute_names
        return {
            name: value
            for name, value in attributes.items()
            if value and (has_all or name in self._system_attribute_names)
        }


# -- handles -----------------------------------------------------------------------------------------------------------


def _parse_receipt_handles(queue: Queue, entries: Sequence[Json], *, is_batch: bool) -> list[bytes | SqsError]:
    group = queue.group.id.to_bytes(_GROUP_BYTES, "big")
    return [_parse_receipt_handle(queue, group, entry.get("ReceiptHandle"), is_batch=is_batch) for entry in entries]


def _parse_receipt_handle(queue: Queue, group: bytes, handle: object, *, is_batch: bool) -> bytes | SqsError:
    if not handle:
        return missing_parameter_error("ReceiptHandle")
    if isinstance(handle, str) and len(handle) <= _HANDLE_MAX:
        try:
            data = a2b_base64(handle, strict_mode=True)
            token = data[_GROUP_BYTES:]
            if data.startswith(group) and partition_of_token(token, 0) < len(queue.topic.partitions):
                return token
        except ValueError, InvalidArgument:
            pass
    problem = f'"{format_value(handle)}" is not a valid receipt handle' if is_batch else "is invalid"
    return SqsError("ReceiptHandleIsInvalid", f"The input receipt handle {problem}.")


def _errors_by_position(response: Any) -> dict[int, RaftmqError]:
    return {failure.position: grpc_status.from_message(failure.error) for failure in response.failures}


# -- deleting ----------------------------------------------------------------------------------------------------------


async def delete_message(session: SqsSession, params: Json) -> Json:
    return request_parameters.unwrap_single(
        await _delete_entries(session, await session.queue(params), [params], is_batch=False)
    )


async def delete_message_batch(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params)
    entries = request_parameters.entries(params, "DeleteMessageBatch")
    return request_parameters.results(entries, await _delete_entries(session, queue, entries, is_batch=True))


async def _delete_entries(
    session: SqsSession, queue: Queue, entries: Sequence[Json], *, is_batch: bool
) -> list[Json | SqsError]:
    """Delete the messages that the receipt handles identify.

    A handle is stale once its message has been delivered again and is still in flight. As in SQS, only a FIFO queue
    reports that. In a standard queue the request succeeds, and the message remains.
    """
    tokens = _parse_receipt_handles(queue, entries, is_batch=is_batch)
    outcomes: list[Json | SqsError] = [token if isinstance(token, SqsError) else {} for token in tokens]
    good = {position: token for position, token in enumerate(tokens) if isinstance(token, bytes)}
    if not good:
        return outcomes
    request = queue_pb2.AckRequest(topic=queue.name, group=GROUP, tokens=good.values())
    failures = _errors_by_position(
        await session.call(rpc_methods.ACK, request, group=single_partition_raft_group(queue), retry=True)
    )
    positions = list(good)
    session.context.messages["deleted"] += len(good) - len(failures)
    for number, error in failures.items():
        position = positions[number]
        if not isinstance(error, LeaseExpired):
            outcomes[position] = to_sqs_error(error)
            continue
        session.context.messages["deleted_too_late"] += 1
        if queue.is_fifo:
            handle = entries[position]["ReceiptHandle"]
            outcomes[position] = invalid_parameter_error("ReceiptHandle", handle, "The receipt handle has expired.")
    return outcomes


# -- visibility --------------------------------------------------------------------------------------------------------


async def change_message_visibility(session: SqsSession, params: Json) -> Json:
    return request_parameters.unwrap_single(
        await _change_entries_visibility(session, await session.queue(params), [params], is_batch=False)
    )


async def change_message_visibility_batch(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params)
    entries = request_parameters.entries(params, "ChangeMessageVisibilityBatch")
    return request_parameters.results(entries, await _change_entries_visibility(session, queue, entries, is_batch=True))


async def _change_entries_visibility(
    session: SqsSession, queue: Queue, entries: Sequence[Json], *, is_batch: bool
) -> list[Json | SqsError]:
    """Change visibility timeouts, with one broker call for each distinct timeout.

    Giving a message back after its timeout has ended succeeds, because that has already happened. Extending such a
    timeout fails as it does in SQS for a message that is gone: libraries treat any other error as fatal.
    """
    outcomes: list[Json | SqsError] = [{} for _ in entries]
    by_time: dict[int, dict[int, bytes]] = {}
    for position, token in enumerate(_parse_receipt_handles(queue, entries, is_batch=is_batch)):
        try:
            if (
                seconds := request_parameters.number(entries[position], "VisibilityTimeout", 0, VISIBILITY_S_MAX, None)
            ) is None:
                raise missing_parameter_error("VisibilityTimeout")
            if isinstance(token, SqsError):
                raise token
            by_time.setdefault(seconds, {})[position] = token
        except SqsError as sqs_error:
            outcomes[position] = sqs_error
    for seconds, tokens in by_time.items():
        positions = list(tokens)
        for number, error in (await _extend_leases(session, queue, list(tokens.values()), seconds)).items():
            position = positions[number]
            if not isinstance(error, LeaseExpired):
                outcomes[position] = to_sqs_error(error)
            elif seconds:
                gone = invalid_parameter_error("ReceiptHandle", entries[position]["ReceiptHandle"], _NOT_IN_FLIGHT)
                outcomes[position] = SqsError("ReceiptHandleIsInvalid", gone.text) if is_batch else gone
    return outcomes


async def _extend_leases(
    session: SqsSession, queue: Queue, tokens: Sequence[bytes], seconds: int
) -> dict[int, RaftmqError]:
    request = queue_pb2.ExtendRequest(topic=queue.name, group=GROUP, tokens=tokens, alone=True)
    request.lease.FromSeconds(seconds)
    return _errors_by_position(
        await session.call(rpc_methods.EXTEND, request, group=single_partition_raft_group(queue), retry=True)
    )
