"""The counts and names that several previews show."""

from __future__ import annotations

from collections.abc import Iterable

from raftmq.common.virtual_hosts import written_name
from raftmq.core.metadata.cross_protocol_queues import PROTOCOL_GROUPS
from raftmq.core.metadata.image import MetadataImage
from raftmq.health.assessment import count
from raftmq.v1 import broker_pb2, queue_pb2


def stored_records(partitions: Iterable[broker_pb2.PartitionOffsets]) -> int:
    """Count the records in the logs, and those that queue groups hold outside them."""
    return sum(part.high_watermark - part.log_start_offset + part.held_records for part in partitions)


def ready_messages(part: queue_pb2.QueueCounts) -> int:
    """Count the messages that wait only for a consumer, or for an earlier message with their key."""
    return part.ready + part.waiting + part.unseen


def unprocessed_messages(part: queue_pb2.QueueCounts) -> int:
    """Count the unfinished messages, except dead letters."""
    return ready_messages(part) + part.leased + part.delayed


def format_queue_contents(partitions: Iterable[queue_pb2.QueueCounts]) -> str:
    counts = [(unprocessed_messages(part), part.parked) for part in partitions]
    unprocessed = count(sum(number for number, _ in counts), "unprocessed message")
    return f"{unprocessed} and {count(sum(number for _, number in counts), 'dead letter')}"


def removed_bindings(before: MetadataImage, after: MetadataImage) -> int:
    """Count the bindings that a change of the metadata removes."""
    old, new = (sum(len(exchange.bindings) for exchange in image.exchanges.values()) for image in (before, after))
    return old - new


def queue_label(topic: str, group: str) -> str:
    """Return the name by which users know a queue: that of its topic if AMQP or SQS clients consume it."""
    return written_name(topic) if group in PROTOCOL_GROUPS else group
