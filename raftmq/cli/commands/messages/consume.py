"""``raftmq consume`` prints the records of topics, one per line."""

from __future__ import annotations

import asyncio
import base64
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from shlex import quote
from typing import Annotated, Literal

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import PartitionsOption, RetryNotifier, Target, client_command, stop_on_broken_pipe
from raftmq.cli.input.record_parser import parse_separator
from raftmq.cli.offset_options import (
    Position,
    check_offset_not_past_end,
    cluster_time,
    explain_out_of_range,
    parse_start_position,
)
from raftmq.cli.stdout_pipe import write_and_wait_for_reader
from raftmq.client import Client, ConsumedRecord, Consumer, GroupConsumer
from raftmq.client.consuming.commits import CommitMode
from raftmq.client.consuming.group_options import AssignorName, GroupOptions
from raftmq.client.queues.message import QueueMessage
from raftmq.common.virtual_hosts import stored_name
from raftmq.core.records.column_decoder import NullHeaderValue
from raftmq.errors import OffsetOutOfRange, RaftmqError

IDLE_NOTICE_AFTER_S = 5
NOTICE_TIMEOUT_MS = 5_000


@dataclass(frozen=True)
class GroupMemberOptions:
    """These options apply when the command joins a consumer group."""

    group: Annotated[
        str,
        typer.Option(
            metavar="GROUP",
            help="Join this consumer group, resume from its committed offsets, and commit what is printed. --from "
            "(earliest or latest) applies to partitions without a committed offset. Implies --follow.",
        ),
    ] = ""
    instance: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="Instance id for static group membership. A consumer that rejoins with the same id within 30 s "
            "gets the same partitions.",
        ),
    ] = ""
    assignor: Annotated[
        AssignorName | None,
        typer.Option(
            help="Set how the group assigns partitions to all of its members. sticky moves as few partitions as "
            "possible, rack_aware prefers members whose --rack has a replica, uniform only balances the counts, and "
            "range gives a member the same partition numbers of each topic. Default: the group's current assignor."
        ),
    ] = None
    commit: Annotated[
        CommitMode,
        typer.Option(
            help="When to commit offsets with --group. after: once records are printed (at least once; a crash may "
            "repeat some). before: before they are printed (at most once; a crash may lose some). manual: the command "
            "prints its final offsets for 'raftmq group commit', and uncommitted records are delivered again. none: "
            "never, so every run starts at --from."
        ),
    ] = "after"

    def check(self, names: Sequence[str], *, is_placed: bool) -> None:
        """Raise typer.BadParameter if an option conflicts with --group, or requires it."""
        if self.group and is_placed:
            raise typer.BadParameter("with --group, --from must be earliest or latest, and --partition cannot be used")
        if not self.group and (self.instance or self.assignor or self.commit != "after"):
            raise typer.BadParameter("--instance, --assignor and --commit require --group")
        if not self.group and len(names) > 1:
            raise typer.BadParameter("reading several topics requires --group")

    def consumer(self, client: Client, names: list[str], begin: Position, rack: str) -> GroupConsumer:
        start: Literal["earliest", "latest"] = "latest" if begin == "latest" else "earliest"
        options = GroupOptions(start=start, rack=rack, instance_id=self.instance, commit=self.commit)
        if self.assignor is not None:
            options["assignor"] = self.assignor
        return _with_idle_notice(client.consumer(names, group=self.group, **options))


@client_command
async def consume(
    target: Target,
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="TOPIC", help="The topic to read. With --group, you can give several.", show_default=False
        ),
    ],
    start: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="earliest|latest|OFFSET|TIME",
            help="Where to start reading in each partition. A time refers to when records were appended: 2026-01-31, "
            "2026-01-31T08:00 (local time unless it ends with Z or +01:00), or an age such as 90s, 15m, 2h or 7d.",
        ),
    ] = "earliest",
    maximum: Annotated[
        int | None, typer.Option("--max", min=1, metavar="N", help="Stop after this many records.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep waiting for new records after reaching the end.")
    ] = False,
    partition: PartitionsOption = None,
    key_separator: Annotated[
        str,
        typer.Option(
            metavar="TEXT",
            help="Print the key and this separator before each value. Use '\\t' for a tab.",
        ),
    ] = "",
    rack: Annotated[
        str, typer.Option(help="Read from in-sync replicas in this rack, which may lag slightly behind the leader.")
    ] = "",
    *,
    member: GroupMemberOptions,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print each record as one line of JSON, with its key, headers and offset.")
    ] = False,
) -> None:
    """Print the records of a topic. With --follow, keep printing new ones.

    Without --follow, the command stops at the records that existed when it started. Records are ordered within each
    partition.
    """
    names = [stored_name(name) for name in names]
    begin = parse_start_position(start, datetime.now(UTC))
    member.check(names, is_placed=bool(partition) or begin not in ("earliest", "latest"))
    line = _json_line if as_json else _text_line_formatter(parse_separator(key_separator))
    printer = _Printer(line, maximum, write_and_wait_for_reader if member.group else _write_to_stdout)
    try:
        async with target.client(RetryNotifier(", ".join(names), reads=True)) as client:
            if member.group:
                consumer: Consumer | GroupConsumer = member.consumer(client, names, begin, rack)
            else:
                until: Literal["high_watermark"] | None = None if follow else "high_watermark"
                position = parse_start_position(start, cluster_time(client))
                consumer = client.consumer(names[0], partitions=partition, start=position, until=until, rack=rack)
            async with _report_commits_on_broken_pipe(client, member), consumer, stop_on_broken_pipe():
                await printer.run(consumer)
                if isinstance(consumer, GroupConsumer) and member.commit == "after":
                    await consumer.commit()  # --max ends the loop without asking for another record
            if not printer.printed:
                await check_offset_not_past_end(client, names[0], begin, partition, "--from")
    except OffsetOutOfRange as error:
        raise explain_out_of_range(error, begin, names, member.group) from error
    finally:
        if member.commit == "manual" and printer.next_offsets_text:
            output.print_notice(
                f"not committed yet: raftmq group commit {quote(member.group)} {printer.next_offsets_text}"
            )
    if not printer.printed and output.notices.is_terminal:
        output.print_notice("no records found; use --follow to wait for new ones")


def _with_idle_notice(consumer: GroupConsumer) -> GroupConsumer:
    """Schedule a notice that is printed if the consumer has no assigned partitions after 5 s, and return the
    consumer.
    """

    def notify() -> None:
        if not consumer.assignment:
            output.print_notice(
                f"this member has been assigned no partitions yet: 'raftmq group describe {quote(consumer.group)}' "
                "shows who has them, 'raftmq cluster status' shows whether there is a quorum"
            )

    asyncio.get_running_loop().call_later(IDLE_NOTICE_AFTER_S, notify)
    return consumer


@asynccontextmanager
async def _report_commits_on_broken_pipe(client: Client, member: GroupMemberOptions) -> AsyncIterator[None]:
    """Print the consumer group's committed offsets if the output pipe is closed early.

    A reader such as `head` may consume more records than it shows, so the user needs to know where the group resumes.
    """
    try:
        yield
    except BrokenPipeError:
        if member.group and member.commit in ("after", "before"):
            with suppress(RaftmqError):
                committed = await client.groups.committed(
                    member.group, despite_transactions=True, timeout_ms=NOTICE_TIMEOUT_MS
                )
                entries = sorted(committed.items())
                positions = " ".join(f"{topic}/{number}={entry.offset}" for (topic, number), entry in entries)
                output.print_notice(
                    f"the output was closed; group {member.group} resumes at {positions}. --max N prints exactly N "
                    "records, and commits no others"
                )
        raise


async def _write_to_stdout(lines: bytes) -> None:
    sys.stdout.buffer.write(lines)
    sys.stdout.buffer.flush()


@dataclass
class _Printer:
    """Prints consumed records to standard output, up to a maximum number."""

    line: Callable[[ConsumedRecord], bytes]
    maximum: int | None
    write: Callable[[bytes], Awaitable[None]]
    printed: int = 0
    next: dict[tuple[str, int], int] = field(default_factory=dict)
    """The next offset, by topic and partition."""

    async def run(self, consumer: Consumer | GroupConsumer) -> None:
        if isinstance(consumer, GroupConsumer) and self.maximum is not None:
            # A group member commits whole batches, even if only their first records are printed.
            await self._print((record,) async for record in consumer)
        else:
            await self._print(batch.records async for batch in consumer.batches())

    async def _print(self, portions: AsyncIterator[Sequence[ConsumedRecord]]) -> None:
        """Print batches of records, each of which comes from one partition."""
        async for portion in portions:
            records = portion if self.maximum is None else portion[: self.maximum - self.printed]
            await self.write(b"".join(self.line(record) for record in records))
            self.printed += len(records)
            self.next[records[-1].topic, records[-1].partition] = records[-1].offset + 1
            if self.printed == self.maximum:
                return

    @property
    def next_offsets_text(self) -> str:
        """The next offsets in the syntax of 'raftmq group commit', or "" if nothing was printed."""
        return " ".join(f"{topic}/{partition}={offset}" for (topic, partition), offset in sorted(self.next.items()))


def _text_line_formatter(separator: bytes) -> Callable[[ConsumedRecord], bytes]:
    def line(record: ConsumedRecord) -> bytes:
        key = record.key + separator if separator and record.key is not None else b""
        return key + (record.value or b"") + b"\n"

    return line


def _json_line(record: ConsumedRecord) -> bytes:
    return json_line(
        record, timestamp_ms=record.timestamp_ms, append_time_ms=record.append_time_ms, leader_epoch=record.leader_epoch
    )


def json_line(record: ConsumedRecord | QueueMessage, **more: object) -> bytes:
    """Format a record as one line of JSON, with the standard fields followed by the extra fields in `more`."""
    document = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        **bytes_field("key", record.key),
        **bytes_field("value", record.value),
        "headers": [{"name": name, **bytes_field("value", value)} for name, value in record.headers],
        **more,
    }
    return json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode() + b"\n"


def bytes_field(name: str, value: bytes | None) -> dict[str, str | None]:
    """Return a JSON field for bytes: ``NAME`` with text if they are valid UTF-8, or else ``NAME_base64``."""
    if value is None or isinstance(value, NullHeaderValue):
        return {name: None}
    try:
        return {name: value.decode()}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(value).decode()}
