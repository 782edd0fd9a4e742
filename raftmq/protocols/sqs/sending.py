"""SendMessage and SendMessageBatch. The messages of a request are one Produce, and answered when all replicas in sync
have them on their disks.

A Produce whose fate is not known is repeated. In a standard queue that may double a message, as SQS may; both have the
same MessageId. In a FIFO queue the deduplication ids are those of the records, so the partition takes each once.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256

from raftmq.core.records.batch import partition_for_key, seal_batch
from raftmq.protocols.sqs import fields, records
from raftmq.protocols.sqs.attributes import Queue
from raftmq.protocols.sqs.call import Call
from raftmq.protocols.sqs.errors import Refusal, invalid, missing
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.label import DELAY_S_MAX, MESSAGE_BYTES_MAX
from raftmq.v1 import broker_pb2, types_pb2

_TOKEN = re.compile(r"[\x21-\x7e]{1,128}")
_NOT_FOR_THIS_TYPE = "The request include parameter that is not valid for this queue type."


@dataclass(slots=True)
class Outgoing:
    """A message that is checked."""

    record: types_pb2.Record
    size: int
    """As SQS counts it."""
    answer: Json
    """What its sender is told; complete once it is stored."""
    once: str = ""
    """The id by which a FIFO queue takes it once."""


async def send_message(call: Call, ask: Json) -> Json:
    queue = await call.queue(ask)
    message = outgoing(call, queue, ask)
    _check_size(queue, message)
    await append(call, queue, [message])
    return message.answer


async def send_message_batch(call: Call, ask: Json) -> Json:
    queue = await call.queue(ask)
    entries = fields.entries(ask, "SendMessageBatch")
    outcomes: list[Json | Refusal] = []
    messages, size = [], 0
    for entry in entries:
        if queue.is_fifo:
            _expect_order(queue, entry)  # as in SQS, this fails the whole batch
        try:
            message = outgoing(call, queue, entry)
            size += message.size
            _check_size(queue, message)
        except Refusal as refusal:
            outcomes.append(refusal)
        else:
            messages.append(message)
            outcomes.append(message.answer)
    if size > MESSAGE_BYTES_MAX:
        problem = f"Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {size} bytes."
        raise Refusal("BatchRequestTooLong", problem)
    if messages:
        await append(call, queue, messages)
    return fields.results(entries, outcomes)


def _check_size(queue: Queue, message: Outgoing) -> None:
    if message.size > (most := queue.label.message_bytes):
        problem = f"One or more parameters are invalid. Reason: Message must be shorter than {most} bytes."
        raise Refusal("InvalidParameterValue", problem)


def _expect_order(queue: Queue, ask: Json) -> None:
    """Raises Refusal unless a message has what a FIFO queue needs."""
    if not ask.get("MessageGroupId"):
        raise missing("MessageGroupId")
    if not ask.get("MessageDeduplicationId") and "ContentBasedDeduplication" not in queue.label.texts:
        raise Refusal(
            "InvalidParameterValue",
            "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided "
            "explicitly",
        )


def _token(ask: Json, name: str) -> str:
    if (value := fields.text(ask, name)) and not _TOKEN.fullmatch(value):
        raise invalid(name, value, "It can only include alphanumeric and punctuation characters. 1 to 128 in length.")
    return value


def outgoing(call: Call, queue: Queue, ask: Json) -> Outgoing:
    """The message in the parameters of SendMessage, or in an entry of a batch. Raises Refusal."""
    body = records.body_of(ask)
    record = types_pb2.Record(value=body)
    message = Outgoing(record, len(body), {"MD5OfMessageBody": records.digest(body)})
    if "MessageAttributes" in ask and (attributes := records.attributes_of(ask)):
        message.size += records.size_of(attributes)
        message.answer["MD5OfMessageAttributes"] = records.attributes_digest(attributes)
        records.add_attributes(record, attributes)
    if "MessageSystemAttributes" in ask and (trace := records.trace_of(ask)):
        message.answer["MD5OfMessageSystemAttributes"] = records.attributes_digest(trace)
        record.headers.add(name=records.TRACE, value=trace["AWSTraceHeader"][1])
    if call.caller.name:
        record.headers.add(name=records.SENDER, value=call.caller.name.encode())
    if group := _token(ask, "MessageGroupId"):
        record.key = group.encode()
    delay_s, once = fields.number(ask, "DelaySeconds", 0, DELAY_S_MAX, None), _token(ask, "MessageDeduplicationId")
    if queue.is_fifo:
        if delay_s:
            raise invalid("DelaySeconds", delay_s, _NOT_FOR_THIS_TYPE)
        _expect_order(queue, ask)
        delay_s, once = None, once or sha256(body).hexdigest()
        record.headers.add(name=records.DEDUPLICATION_ID, value=once.encode())
        record.headers.add(
            name=records.ORIGIN, value=records.origin_of(call.parts.cluster.cluster_id, queue.topic.topic_id)
        )
        is_by_group = "DeduplicationScope" in queue.label.texts
        message.once = sha256(f"{group} {once}".encode()).hexdigest() if is_by_group else once
    elif once:
        raise invalid("MessageDeduplicationId", once, _NOT_FOR_THIS_TYPE)
    else:
        message.answer["MessageId"] = known_by = records.new_id()
        record.headers.add(name=records.ID, value=known_by.encode())
    if delay_s := queue.label.delay_s if delay_s is None else delay_s:
        record.deliver_at_ms = call.parts.view.local_partitions.wall_ms() + delay_s * 1000
    return message


async def append(call: Call, queue: Queue, messages: Sequence[Outgoing]) -> None:
    """Store `messages`, and complete their answers. Raises RaftmqError."""
    together = [messages[0].answer.get("MessageId", "")] * len(messages)
    for partition, positions in by_partition(queue, [message.record for message in messages], together).items():
        some = [messages[position] for position in positions]
        request = broker_pb2.ProduceRequest(topic=queue.name, partition=partition)
        listed = [message.record for message in some]
        if some[0].once:
            request.records.extend(listed)
            request.record_ids.extend(message.once for message in some)
        else:
            raw = types_pb2.RecordSet(records=listed).SerializeToString()
            request.batch.CopyFrom(seal_batch(types_pb2.BatchHeader(count=len(listed)), raw))
        receipt = (await call.ask("Broker.Produce", request, queue.topic.partitions[partition].group)).receipt
        duplicates = 0
        if some[0].once:
            origin = records.origin_of(call.parts.cluster.cluster_id, queue.topic.topic_id)
            for message, place in zip(some, receipt.places, strict=True):
                message.answer["MessageId"] = records.id_at(origin, partition, place.offset)
                message.answer["SequenceNumber"] = records.sequence_number(place.offset)
                duplicates += place.duplicate
        call.parts.messages["sent"] += len(some) - duplicates
        call.parts.messages["duplicate"] += duplicates


def by_partition(queue: Queue, listed: Sequence[types_pb2.Record], ids: Sequence[str]) -> Mapping[int, Sequence[int]]:
    """The positions of the records for each partition. A queue has one, unless it was a topic before or has got more.
    Then a key goes where all producers put it, and a record without one by its id, so that it always meets the same.

    A FIFO queue stays with its first partition: ids are remembered and groups are ordered in one alone."""
    count = len(queue.topic.partitions)
    if count == 1 or queue.is_fifo:
        return {0: range(len(listed))}
    found: dict[int, list[int]] = {}
    for position, (record, known_by) in enumerate(zip(listed, ids, strict=True)):
        key = record.key if record.HasField("key") else known_by.encode()
        found.setdefault(partition_for_key(key, count), []).append(position)
    return found
