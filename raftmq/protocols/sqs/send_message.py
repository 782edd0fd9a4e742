"""SendMessage and SendMessageBatch.

The messages of a request form one Produce, and are acknowledged when all in-sync replicas have them on disk. A Produce
with an unknown outcome is retried. In a standard queue that can duplicate a message, as SQS itself can, and both copies
have the same MessageId. In a FIFO queue the deduplication ids are the record ids, so the partition stores each message
once.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256

from raftmq.common import rpc_methods
from raftmq.core.records.batch import build_batch, partition_for_key
from raftmq.core.records.header_signatures import SQS_SEAL
from raftmq.protocols.sqs import record_mapping, request_parameters
from raftmq.protocols.sqs.attributes import Queue
from raftmq.protocols.sqs.errors import SqsError, invalid_parameter_error, missing_parameter_error
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.session import SqsSession
from raftmq.protocols.sqs.stored_attributes import DELAY_S_MAX, MESSAGE_BYTES_MAX
from raftmq.v1 import broker_pb2, types_pb2

_TOKEN = re.compile(r"[\x21-\x7e]{1,128}")
_NOT_FOR_THIS_TYPE = "The request include parameter that is not valid for this queue type."


@dataclass(slots=True)
class OutgoingMessage:
    """A validated message that is ready to be appended."""

    record: types_pb2.Record
    size: int
    """The size as SQS counts it."""
    result: Json
    """The result for the sender, which is complete once the message is stored."""
    deduplication_id: str = ""
    """The id by which a FIFO queue deduplicates it."""
    former_id: str = ""
    """The id that it would have under the other DeduplicationScope, which the queue may have had until recently."""


async def send_message(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params)
    message = parse_outgoing_message(session, queue, params)
    _check_size(queue, message)
    await append(session, queue, [message])
    return message.result


async def send_message_batch(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params)
    entries = request_parameters.entries(params, "SendMessageBatch")
    outcomes: list[Json | SqsError] = []
    messages = []
    size = 0
    for entry in entries:
        if queue.is_fifo:
            _require_fifo_fields(queue, entry)  # as in SQS, this fails the whole batch
        try:
            message = parse_outgoing_message(session, queue, entry)
            size += message.size
            _check_size(queue, message)
        except SqsError as sqs_error:
            outcomes.append(sqs_error)
        else:
            messages.append(message)
            outcomes.append(message.result)
    if size > MESSAGE_BYTES_MAX:
        problem = f"Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {size} bytes."
        raise SqsError("BatchRequestTooLong", problem)
    if messages:
        await append(session, queue, messages)
    return request_parameters.results(entries, outcomes)


def _check_size(queue: Queue, message: OutgoingMessage) -> None:
    if message.size > (most := queue.label.message_bytes):
        problem = f"One or more parameters are invalid. Reason: Message must be shorter than {most} bytes."
        raise SqsError("InvalidParameterValue", problem)


def _require_fifo_fields(queue: Queue, params: Json) -> None:
    """Raise SqsError unless the message has the group id and deduplication id that a FIFO queue needs."""
    if not params.get("MessageGroupId"):
        raise missing_parameter_error("MessageGroupId")
    if not params.get("MessageDeduplicationId") and "ContentBasedDeduplication" not in queue.label.texts:
        raise SqsError(
            "InvalidParameterValue",
            "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided "
            "explicitly",
        )


def _parse_fifo_id(params: Json, name: str) -> str:
    if (value := request_parameters.text(params, name)) and not _TOKEN.fullmatch(value):
        raise invalid_parameter_error(
            name, value, "It can only include alphanumeric and punctuation characters. 1 to 128 in length."
        )
    return value


def parse_outgoing_message(
    session: SqsSession, queue: Queue, params: Json, attributes_max: int = record_mapping.ATTRIBUTES_MAX
) -> OutgoingMessage:
    """Validate the message of SendMessage or of a batch entry, and raise SqsError if it is invalid."""
    body = record_mapping.parse_body(params)
    record = types_pb2.Record(value=body)
    message = OutgoingMessage(record, len(body), {"MD5OfMessageBody": record_mapping.md5_hex(body)})
    if "MessageAttributes" in params and (attributes := record_mapping.parse_attributes(params, attributes_max)):
        message.size += record_mapping.attributes_size(attributes)
        message.result["MD5OfMessageAttributes"] = record_mapping.attributes_digest(attributes)
        record_mapping.add_attributes_as_headers(record, attributes)
    if "MessageSystemAttributes" in params and (trace := record_mapping.parse_trace_attribute(params)):
        message.result["MD5OfMessageSystemAttributes"] = record_mapping.attributes_digest(trace)
        record.headers.add(name=record_mapping.TRACE, value=trace["AWSTraceHeader"][1])
    elif session.trace:
        record.headers.add(name=record_mapping.TRACE, value=session.trace.encode())
    if session.caller.name:
        record.headers.add(name=record_mapping.SENDER, value=session.caller.name.encode())
    if group := _parse_fifo_id(params, "MessageGroupId"):
        record.key = group.encode()
    delay_s = request_parameters.number(params, "DelaySeconds", 0, DELAY_S_MAX, None)
    deduplication_id = _parse_fifo_id(params, "MessageDeduplicationId")
    if queue.is_fifo:
        if delay_s:
            raise invalid_parameter_error("DelaySeconds", delay_s, _NOT_FOR_THIS_TYPE)
        _require_fifo_fields(queue, params)
        delay_s = None
        deduplication_id = deduplication_id or sha256(body).hexdigest()
        record.headers.add(name=record_mapping.DEDUPLICATION_ID, value=deduplication_id.encode())
        record.headers.add(
            name=record_mapping.ORIGIN,
            value=record_mapping.topic_identity(session.context.cluster.cluster_id, queue.topic.topic_id),
        )
        ids = deduplication_id, sha256(f"{group} {deduplication_id}".encode()).hexdigest()
        message.deduplication_id, message.former_id = ids[::-1] if "DeduplicationScope" in queue.label.texts else ids
    elif deduplication_id:
        raise invalid_parameter_error("MessageDeduplicationId", deduplication_id, _NOT_FOR_THIS_TYPE)
    else:
        message.result["MessageId"] = message_id = record_mapping.new_id()
        record.headers.add(name=record_mapping.ID, value=message_id.encode())
    session.seals.add(SQS_SEAL, record)
    if delay_ms := _own_delay_ms(queue, delay_s):
        record.deliver_at_ms = session.node.wall_ms() + delay_ms
    return message


def _own_delay_ms(queue: Queue, delay_s: int | None) -> int:
    """Return the delivery delay to write into a record, or 0 to use the queue's default delay.

    A DelaySeconds of 0 overrides that default with a time in the past, so that the message is due at once even if the
    leader's clock is slightly behind.
    """
    if not queue.group.settings.delay_ms:
        return 1000 * (queue.label.delay_s if delay_s is None else delay_s)
    return 0 if delay_s is None else 1000 * (delay_s or -1)


async def append(session: SqsSession, queue: Queue, messages: Sequence[OutgoingMessage]) -> None:
    """Append `messages` to the queue's topic, and fill in each one's SendMessage result. This can raise RaftmqError."""
    together = [messages[0].result.get("MessageId", "")] * len(messages)
    for partition, positions in assign_partitions(queue, [message.record for message in messages], together).items():
        batch = [messages[position] for position in positions]
        request = broker_pb2.ProduceRequest(topic=queue.name, partition=partition)
        listed = [message.record for message in batch]
        if batch[0].deduplication_id:
            request.records.extend(listed)
            request.record_ids.extend(message.deduplication_id for message in batch)
            request.former_record_ids.extend(message.former_id or message.deduplication_id for message in batch)
        else:
            raw = types_pb2.RecordSet(records=listed).SerializeToString()
            request.batch.CopyFrom(build_batch(types_pb2.BatchHeader(count=len(listed)), raw))
        receipt = (
            await session.call(rpc_methods.PRODUCE, request, group=queue.topic.partitions[partition].group, retry=True)
        ).receipt
        duplicates = 0
        if batch[0].deduplication_id:
            origin = record_mapping.topic_identity(session.context.cluster.cluster_id, queue.topic.topic_id)
            for message, place in zip(batch, receipt.places, strict=True):
                message.result["MessageId"] = record_mapping.message_id_at(origin, partition, place.offset)
                message.result["SequenceNumber"] = record_mapping.sequence_number(place.offset)
                duplicates += place.duplicate
        session.context.messages["sent"] += len(batch) - duplicates
        session.context.messages["duplicate"] += duplicates


def assign_partitions(
    queue: Queue, listed: Sequence[types_pb2.Record], ids: Sequence[str]
) -> Mapping[int, Sequence[int]]:
    """Choose a partition for each record, and return the records' indexes in `listed`, grouped by partition.

    A queue has one partition, unless it was a topic before or was given more. A keyed record then goes where all
    producers put that key, and any other by its id, so a retry reaches the same partition. Deduplication works within
    one partition, so a FIFO queue uses only its first, unless it has always deduplicated by message group.
    """
    count = len(queue.topic.partitions)
    if queue.is_fifo:
        count = min(count, queue.label.partitions)
    if count == 1:
        return {0: range(len(listed))}
    positions: dict[int, list[int]] = {}
    for position, (record, message_id) in enumerate(zip(listed, ids, strict=True)):
        key = record.key if record.HasField("key") else message_id.encode()
        positions.setdefault(partition_for_key(key, count), []).append(position)
    return positions
