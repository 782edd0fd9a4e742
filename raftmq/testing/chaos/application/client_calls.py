"""Reads from a client's requests and responses which messages it acknowledges and receives."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.client_activity import ConsumedSource
from raftmq.node.broker.queues.receive import partition_of_token, unpack_token
from raftmq.protocols.amqp import declarations
from raftmq.protocols.amqp.queues.queue_interface import Queue
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.amqp.streams import stream_arguments
from raftmq.protocols.amqp.streams.stream_delivery import Stream
from raftmq.testing.chaos.application.triggers import EventKind, message_preview
from raftmq.v1 import broker_pb2, groups_pb2, queue_pb2


class MessageSpan(NamedTuple):
    """The fields of a ``MessageEvent`` that say which messages it concerns."""

    topic: str
    partition: int
    first: int
    end: int
    text: str = ""
    group: str = ""


def acknowledged_by(request: object) -> tuple[EventKind, list[MessageSpan]]:
    """Return what a broker request acknowledges or commits, which is nothing for most requests."""
    match request:
        case queue_pb2.AckRequest() | queue_pb2.AckAndPublishRequest():
            return "acknowledged", _spans_of(request.topic, request.group, request.tokens)
        case queue_pb2.ReceiveRequest():
            return "acknowledged", _spans_of(request.topic, request.group, request.acks)
        case groups_pb2.CommitOffsetsRequest():
            return "committed", [
                MessageSpan(commit.topic, commit.partition, commit.offset - 1, commit.offset, group=request.group)
                for commit in request.offsets
                if commit.offset
            ]
        case _:
            return "acknowledged", []


def delivered_by(source: ConsumedSource, response: object) -> list[MessageSpan]:
    """Return the messages in a response to a request that consumes from `source`."""
    topic, group, _, partition = source
    match response:
        case queue_pb2.WorkResponse():
            return delivered_by(source, response.messages)
        case queue_pb2.ReceiveResponse():
            return [
                MessageSpan(
                    topic,
                    message.partition,
                    message.offset,
                    message.offset + 1,
                    message_preview(message.record.key, message.record.value),
                    group,
                )
                for message in response.messages
            ]
        case groups_pb2.PollResponse() if response.records:
            at = response.next
            return [MessageSpan(at.topic, at.partition, response.records[0].offset, at.offset, group=group)]
        case broker_pb2.FetchResponse() if response.records:
            return [MessageSpan(topic, partition or 0, response.records[0].offset, response.next_offset)]
        case broker_pb2.FetchResponse() | broker_pb2.SubscribeResponse() if response.batches:
            return [MessageSpan(topic, partition or 0, response.batches[0].base_offset, response.next_offset)]
        case _:
            return []


def amqp_spans(queue: Queue, messages: Sequence[Message]) -> list[MessageSpan]:
    """Return the positions of an AMQP queue's messages. Those of a transient queue have none."""
    if isinstance(queue, Stream):
        offsets = (message.envelope.headers.get(stream_arguments.OFFSET) for message in messages)
        return [MessageSpan(queue.key, 0, offset, offset + 1) for offset in offsets if offset is not None]
    topic = getattr(getattr(queue, "source", None), "_name", None)  # only a durable queue has a topic
    if not topic:
        return []
    spans = _spans_of(topic, declarations.GROUP, [message.token for message in messages])
    return [
        span._replace(text=message_preview(None, message.body)) for span, message in zip(spans, messages, strict=True)
    ]


def _spans_of(topic: str, group: str, tokens: Sequence[bytes]) -> list[MessageSpan]:
    try:
        places = [(partition_of_token(token, 0), unpack_token(token).offset) for token in tokens]
    except InvalidArgument:
        return []  # the broker rejects the request
    return [MessageSpan(topic, partition, offset, offset + 1, group=group) for partition, offset in places]
