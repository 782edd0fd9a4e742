"""Parses the offsets and times that users pass to commands, and tracks the offsets of scheduled records."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Sequence
from datetime import UTC, datetime
from shlex import quote
from typing import TYPE_CHECKING, Literal

import typer

from raftmq.cli.exit_codes import CommandError, ExitCode, explain
from raftmq.cli.time_options import guess_iso_time, parse_time
from raftmq.errors import OffsetOutOfRange

if TYPE_CHECKING:
    from raftmq.client import Client
    from raftmq.client.types import PartitionOffsets

Position = Literal["earliest", "latest"] | int | datetime


def parse_start_position(text: str, now: datetime, option: str = "--from") -> Position:
    """Parse the position at which a command begins to read. Raises typer.BadParameter.

    A bare number is an offset. `check_offset_not_past_end` checks that it is not beyond the end of the topic.
    """
    if text == "earliest":
        return "earliest"
    if text == "latest":
        return "latest"
    if text.isdecimal():
        return int(text)
    with contextlib.suppress(ValueError, OverflowError):
        return parse_time(text, now, ahead=False)
    raise typer.BadParameter(f"'{text}' is not an offset, a time, 'earliest' or 'latest'", param_hint=option)


def cluster_time(client: Client) -> datetime:
    """Return the cluster's time, on which relative times such as 15m are based, since the local clock may be wrong."""
    return datetime.fromtimestamp(client.time_ms() / 1000, UTC)


async def resolve_offsets(
    client: Client, topic: str, position: Position, partitions: Sequence[int] | None
) -> dict[PartitionOffsets, int]:
    """Return the offset of `position` in each partition, but at most its high watermark. It must not be "earliest"."""
    time = position if isinstance(position, datetime) else None
    resolved = {}
    for bounds in await client.list_offsets(topic, partitions or None, appended_at=time):
        wanted = position if isinstance(position, int) else bounds.offset_appended_at
        resolved[bounds] = bounds.high_watermark if wanted is None else min(wanted, bounds.high_watermark)
    return resolved


async def check_offset_not_past_end(
    client: Client, topic: str, position: Position | None, partitions: Sequence[int] | None, option: str
) -> None:
    """Raise CommandError for an offset beyond the end of every partition in `partitions`, or of the topic if None.

    Such an offset would skip all records, and is usually a mistyped timestamp or date. An offset that a single
    partition has reached is accepted for all partitions.
    """
    if not isinstance(position, int):
        return
    bounds = await client.list_offsets(topic, partitions or None)
    end = max(partition.high_watermark for partition in bounds)
    if position > end:
        raise _offset_out_of_range_error(position, end, topic, option)


def explain_out_of_range(error: OffsetOutOfRange, begin: Position, topics: Sequence[str], group: str) -> CommandError:
    """Explain why a consumer that started at `begin` got an out-of-range error, and how to continue."""
    explained = explain(error)
    start, end = (error.metadata.get(name, "") for name in ("log_start_offset", "high_watermark"))
    if not start or not end:
        return explained
    if isinstance(begin, int) and begin > int(end):
        return _offset_out_of_range_error(begin, int(end), topics[0], "--from")
    topic = topics[0] if len(topics) == 1 else "TOPIC"
    go_on = f"'raftmq group reset {quote(group)} --topic {topic} --to earliest'" if group else "--from earliest"
    return CommandError(
        f"{explained.message}: the records before {start} are gone, removed by the topic's retention or its limits",
        hint=f"{go_on} continues with the oldest remaining record",
        code=explained.code,
    )


def _offset_out_of_range_error(offset: int, end: int, topic: str, option: str) -> CommandError:
    time = guess_iso_time(str(offset))
    return CommandError(
        f"{option}: there is no offset {offset} in topic {topic}, which ends at {end}",
        hint=f"{f'if you meant a time, write {time}; ' if time else ''}use 'latest' for the end of the topic",
        code=ExitCode.REFUSED,
    )


RUNS_SHOWN = 10


class OffsetRanges:
    """Collects record offsets by topic and partition as ranges, which keeps them compact in memory and on screen."""

    def __init__(self) -> None:
        self._ranges_by_partition: defaultdict[tuple[str, int], list[tuple[int, int]]] = defaultdict(list)
        """The first and last offset of each range, in order of acknowledgement, which may differ from offset order."""

    def add(self, topic: str, partition: int, first: int | None, count: int = 1) -> None:
        """Add `count` consecutive offsets from `first` on. Nothing is added if `first` is None: the broker reports no
        offset for old duplicates and with acks NONE.
        """
        if first is None:
            return
        runs = self._ranges_by_partition[topic, partition]
        if runs and runs[-1][1] + 1 == first:
            first, count = runs[-1][0], count + first - runs[-1][0]
            runs.pop()
        runs.append((first, first + count - 1))

    def partitions(self, topic: str) -> list[int]:
        """Return the partitions of a topic for which offsets were collected."""
        return sorted(partition for run_topic, partition in self._ranges_by_partition if run_topic == topic)

    def describe(self, topic: str, partition: int) -> str:
        """Format offsets as `` at offset 3`` or `` at offsets 3 to 5, 9``, or as "" if there are none."""
        runs = self._merge_ranges(topic, partition)
        if not runs:
            return ""
        shown = ", ".join(str(first) if first == last else f"{first} to {last}" for first, last in runs[:RUNS_SHOWN])
        left = sum(last - first + 1 for first, last in runs[RUNS_SHOWN:])
        is_one = len(runs) == 1 and runs[0][0] == runs[0][1]
        return f" at offset{'' if is_one else 's'} {shown}{f' and {left:,} more, which --json lists' if left else ''}"

    def to_json(self) -> list[dict[str, object]]:
        """Return the collected offsets as a list of ranges per topic and partition, for ``--json``."""
        return [
            {"topic": topic, "partition": partition, "first_offset": first, "last_offset": last}
            for topic, partition in sorted(self._ranges_by_partition)
            for first, last in self._merge_ranges(topic, partition)
        ]

    def _merge_ranges(self, topic: str, partition: int) -> list[tuple[int, int]]:
        merged: list[tuple[int, int]] = []
        for first, last in sorted(self._ranges_by_partition.get((topic, partition), ())):
            if merged and first <= merged[-1][1] + 1:
                merged[-1] = merged[-1][0], max(last, merged[-1][1])
            else:
                merged.append((first, last))
        return merged
