"""Converts protobuf messages to the value objects in types.py, and a caller's arguments to protobuf messages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime
from difflib import get_close_matches
from typing import Any, cast

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from raftmq.client.types import BatchReceipt, PartitionOffsets, ProducerDescription, TopicDescription
from raftmq.errors import InvalidArgument, UnknownPartition
from raftmq.health.protobuf_conversion import cluster as cluster
from raftmq.health.protobuf_conversion import cluster_version as cluster_version
from raftmq.health.protobuf_conversion import node as node
from raftmq.health.protobuf_conversion import operation as operation
from raftmq.health.protobuf_conversion import partition as partition
from raftmq.health.protobuf_conversion import replica as replica
from raftmq.health.protobuf_conversion import server as server
from raftmq.health.protobuf_conversion import topic as topic
from raftmq.v1 import broker_pb2, types_pb2


def receipt(wire: types_pb2.Receipt, *, latency_us: int, attempts: int) -> BatchReceipt:
    return BatchReceipt(
        topic=wire.topic,
        partition=wire.partition,
        base_offset=wire.base_offset if wire.HasField("base_offset") else None,
        count=wire.count,
        leader_epoch=wire.leader_epoch,
        log_index=wire.log_index,
        append_time_ms=wire.append_time_ms,
        replicas=tuple(wire.replicas),
        duplicate=wire.duplicate,
        queue_us=wire.queue_us,
        sync_us=wire.sync_us,
        replication_us=wire.replication_us,
        latency_us=latency_us,
        attempts=attempts,
        topic_id=wire.topic_id,
    )


def offsets(wire: broker_pb2.PartitionOffsets) -> PartitionOffsets:
    return PartitionOffsets(
        wire.partition,
        wire.log_start_offset,
        wire.high_watermark,
        wire.leader_epoch,
        wire.offset_appended_at if wire.HasField("offset_appended_at") else None,
        max(wire.log_start_offset, wire.group_start_offset),
    )


def producer(partition: int, wire: broker_pb2.ProducerInfo) -> ProducerDescription:
    return ProducerDescription(
        partition=partition,
        producer_id=wire.producer_id,
        producer_epoch=wire.producer_epoch,
        first_sequence=wire.first_sequence,
        last_sequence=wire.last_sequence,
        last_offset=wire.last_offset,
        last_append_time_ms=wire.last_appended.ToMilliseconds(),
        expires_in_ms=wire.expires_in.ToMilliseconds(),
    )


def validating_constructor[**Fields, Message](kind: Callable[Fields, Message]) -> Callable[Fields, Message]:
    """Wrap the message class `kind` so that bad values raise InvalidArgument.

    The error names the first rejected field, which protobuf's own error does not.
    """

    def make(*args: Fields.args, **fields: Fields.kwargs) -> Message:
        try:
            return kind(*args, **fields)
        except TypeError, ValueError:
            for name, value in fields.items():
                try:
                    cast(Any, kind)(**{name: value})
                except (TypeError, ValueError) as error:
                    raise InvalidArgument(
                        f"{value!r} has the wrong type or is out of range: {error}", field=name
                    ) from None
            raise

    return make


def in_range(low: float, high: float, **values: float) -> None:
    """Check that all values are numbers from `low` to `high`. Raises InvalidArgument, naming the first that is not."""
    for name, value in values.items():
        if not isinstance(value, int | float):
            raise InvalidArgument(f"{name} must be a number, not {value!r}", field=name)
        if not low <= value <= high:
            raise InvalidArgument(f"{name} must be between {low} and {high}, not {value}", field=name)


def unknown_option_error(
    name: str, what: str, options: Collection[str], elsewhere: Mapping[str, str], *, prefix: str = ""
) -> InvalidArgument:
    """Build the error for an option that `what` does not have.

    It suggests the synonym in `elsewhere`, or a similar name from `options`. `prefix` precedes the option's name in the
    request.
    """
    hint = elsewhere.get(name) or ", ".join(get_close_matches(name, options, n=1))
    meant = f"; did you mean {hint}?" if hint else f": the options are {', '.join(sorted(options))}"
    return InvalidArgument(f"{what} has no option {name}{meant}", field=prefix + name)


def select_partition_numbers(topic: TopicDescription, chosen: Sequence[int] | None) -> list[int]:
    """Return the numbers of the `chosen` partitions, or of all if it is None. Raises UnknownPartition."""
    existing = [partition.partition for partition in topic.partitions]
    wanted = existing if chosen is None else list(dict.fromkeys(chosen))
    for number in wanted:
        if number not in existing:
            raise UnknownPartition(f"{topic.name} has no partition {number}", field="partitions")
    return wanted


def to_timestamp(time: datetime, field: str) -> Timestamp:
    """Convert a datetime. Raises InvalidArgument, naming `field`, if it is not a datetime or has no time zone."""
    if not isinstance(time, datetime):
        raise InvalidArgument(f"must be a datetime with a time zone, not {time!r}", field=field)
    if time.tzinfo is None:
        raise InvalidArgument("the datetime must have a time zone", field=field)
    timestamp = Timestamp()
    timestamp.FromDatetime(time)
    return timestamp


def to_duration(milliseconds: int, field: str = "timeout_ms") -> Duration:
    """Convert milliseconds to a protobuf Duration. Raises InvalidArgument, naming `field`, for a non-number."""
    if not isinstance(milliseconds, int | float):
        raise InvalidArgument(f"{field} must be a number of milliseconds, not {milliseconds!r}", field=field)
    duration = Duration()
    duration.FromMilliseconds(milliseconds)
    return duration


def set_duration(duration: Duration, milliseconds: int) -> None:
    """Set `duration` to a positive number of milliseconds. This is several times faster than ``FromMilliseconds``."""
    duration.seconds, duration.nanos = divmod(milliseconds * 1_000_000, 1_000_000_000)
