"""``raftmq produce`` sends the lines of files, or of standard input, as records."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum
from itertools import product
from pathlib import Path
from typing import Annotated, Literal

import typer
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, RetryNotifier, Target, TopicArgument, client_command
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input import line_reader, options
from raftmq.cli.input.record_parser import Input, InputFormat, parse_separator
from raftmq.cli.input.whole_records import read_records
from raftmq.cli.offset_options import OffsetRanges
from raftmq.client import Acks, Client, NewRecord, Producer, RecordReceipt
from raftmq.errors import OverflowDropped, RaftmqError

ONCE_MAX = 10_000
"""The maximum number of records that can be sent under one message id."""
RUN_RECORDS = 100
"""Records without a key move on to the next partition after at most this many lines."""
DRAIN_TIMEOUT_S = 5
"""How long an interrupted command waits for records that are not acknowledged yet."""

Partitions = Sequence[int | None]
"""The partitions that each get a copy of a record. None stands for the partition of its key."""


class AcksName(Enum):
    """The values of ``--acks``."""

    ALL = "all"
    QUORUM = "quorum"
    LEADER = "leader"
    NONE = "none"


AcksOption = Annotated[
    AcksName,
    typer.Option(
        help="Which replicas must store a record before it is acknowledged: all in-sync replicas, a quorum, the "
        "leader, or none."
    ),
]


@client_command
async def produce(
    target: Target,
    name: TopicArgument,
    files: options.FilesArgument = None,
    form: Annotated[
        Literal["text", "json", "csv", "records"],
        typer.Option(
            "--format",
            help="Input format: lines of text, one JSON object per line, CSV with a header row, or whole records as "
            "'raftmq consume --json' prints them.",
        ),
    ] = "text",
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="NAME", help="The JSON field or CSV column to use as the record key."),
    ] = None,
    key_separator: options.KeySeparatorOption = "",
    delimiter: options.DelimiterOption = None,
    quoting: options.QuotingOption = "auto",
    encoding: options.EncodingOption = None,
    exact: options.ExactOption = False,
    acks: AcksOption = AcksName.ALL,
    partition: Annotated[
        int | None,
        typer.Option(
            "--partition", "-p", min=0, help="Send all records to this partition instead of choosing one by key."
        ),
    ] = None,
    compression: Annotated[
        Literal["none", "zstd", "lz4"],
        typer.Option(
            help="Compression codec for batches. zstd is smaller, and lz4 is faster. Consumers decompress "
            "automatically."
        ),
    ] = "none",
    message_id: Annotated[
        str | None,
        typer.Option(
            metavar="ID",
            help="An idempotency key for the whole input: running the command again with the same input and id writes "
            "no duplicates within the topic's deduplication window, by default ten minutes. Limited to 10,000 records.",
        ),
    ] = None,
    deletions: Annotated[
        bool,
        typer.Option(
            "--tombstones",
            help="Treat each line as a key, and delete it from a compacted topic. Its tombstone goes to every "
            "partition, because clients differ in where they put a key, unless --partition names one.",
        ),
    ] = False,
    *,
    extras: options.RecordAttributeOptions,
    as_json: JsonOption = False,
) -> None:
    """Send each input line as a record, and wait until all are acknowledged.

    Records with the same key go to the same partition. Records without a key are spread over the partitions in runs of
    up to 100; use --partition to keep all of them in order.

    With --key-separator, a line without the separator becomes a record without a key. A JSON object is sent unchanged.
    A CSV row is sent as a JSON object with the column names as fields. With --deliver-at, the summary lists each
    record's offset for 'queue cancel'; within a partition, offsets follow the order of the lines.

    With --format records, each record keeps its key, headers, timestamp and partition, and gets a new offset.

    Encodings, Windows line endings, spreadsheet exports and gzip are detected, and reported on standard error.
    """
    sources = files or [line_reader.STDIN]
    sender = _Sender(name, Acks[acks.name], extras.parse())
    if form == "records":
        parsing = key, key_separator, delimiter, quoting != "auto", encoding, exact, deletions
        if any(parsing) or message_id is not None or extras != options.RecordAttributeOptions():
            problem = "'records' cannot be combined with --message-id, or with options that parse or change records"
            raise typer.BadParameter(problem, param_hint="--format")
        await _produce_records(target, name, sources, sender, partition, compression)
        sender.report(as_json)
        return
    _check_format_options(form, key, key_separator, delimiter, deletions)
    if form != "csv" and quoting != "auto":
        raise typer.BadParameter("requires --format csv", param_hint="--quoting")
    reading = options.build_read_options(encoding, exact=exact, is_text=form != "text")
    given = Input(
        form, key, parse_separator(key_separator), options.parse_delimiter(delimiter), reading, deletions, quoting
    )
    if message_id is not None and compression != "none":
        raise typer.BadParameter("cannot be combined with --message-id", param_hint="--compression")
    await line_reader.check_files(sources, reading, given.parse)
    try:
        async with target.client(RetryNotifier(name)) as client:
            partitions: Partitions = [partition]
            if deletions and partition is None:
                partitions = range(len((await client.admin.describe_topic(name)).partitions))
            if message_id is not None:
                await sender.send_with_message_id(client, sources, given, partitions, message_id)
            else:
                async with client.producer(name, acks=sender.acks, compression=compression) as producer:
                    await sender.send_all(producer, sources, given, partitions, client.time_ms)
                sender.raise_failure()
    except (asyncio.CancelledError, RaftmqError, CommandError) as end:
        output.print_notice(sender.describe_unsent(end))
        raise
    sender.report(as_json)


async def _produce_records(
    target: Target,
    name: str,
    sources: list[Path],
    sender: _Sender,
    partition: int | None,
    compression: Literal["none", "zstd", "lz4"],
) -> None:
    async for _ in read_records(line_reader.regular_files(sources), quiet=True):
        pass  # an invalid line fails before anything is sent
    try:
        async with (
            target.client(RetryNotifier(name)) as client,
            client.producer(name, acks=sender.acks, compression=compression) as producer,
        ):
            await sender.send_records(producer, sources, partition)
        sender.raise_failure()
    except (asyncio.CancelledError, RaftmqError, CommandError) as end:
        output.print_notice(sender.describe_unsent(end))
        raise


def _check_format_options(
    form: InputFormat, key: str | None, key_separator: str, delimiter: str | None, deletions: bool
) -> None:
    if deletions and (form != "text" or key_separator):
        raise typer.BadParameter(
            "cannot be combined with --format or --key-separator, because each line is a key", param_hint="--tombstones"
        )
    if form == "text" and key is not None:
        raise typer.BadParameter("requires --format json or --format csv", param_hint="--key")
    if form != "text" and key_separator:
        raise typer.BadParameter("requires --format text; use --key for JSON and CSV", param_hint="--key-separator")
    if form != "csv" and delimiter is not None:
        raise typer.BadParameter("requires --format csv", param_hint="--delimiter")


class _Sender:
    """Sends records, and counts those that were acknowledged, dropped or duplicates."""

    def __init__(self, topic: str, acks: Acks, extras: options.RecordAttributes) -> None:
        self.acks = acks
        self._topic = topic
        self._record_attributes = extras
        self.enqueued = 0
        self.acknowledged = 0
        self._counts_by_partition: Counter[int] = Counter()
        self._offset_bounds_by_partition: dict[int, tuple[int, int]] = {}
        """Lowest and highest acknowledged offset, by partition."""
        self._scheduled_offsets = OffsetRanges()
        self._duplicate_count = 0
        self._dropped_count = 0
        self._failure: RaftmqError | None = None

    async def send_all(
        self, producer: Producer, sources: list[Path], given: Input, partitions: Partitions, now_ms: Callable[[], int]
    ) -> None:
        """Send the records of all sources. A cancelled task waits up to 5 s for outstanding acknowledgements."""
        try:
            await self._send_all(producer, sources, given, partitions, now_ms)
        except asyncio.CancelledError:
            if self.unsettled_count:
                # The event loop prints this, not this task: the next Ctrl-C would be raised into the task, which would
                # then wait for all records.
                message = (
                    f"waiting for {self.unsettled_count:,} records to be acknowledged; press Ctrl-C again to stop "
                    f"waiting"
                )
                asyncio.get_running_loop().call_soon(output.print_notice, message)
            with suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_TIMEOUT_S):
                    await producer.close()
            raise

    async def _send_all(
        self, producer: Producer, sources: list[Path], given: Input, partitions: Partitions, now_ms: Callable[[], int]
    ) -> None:
        extras = self._record_attributes
        quiet = line_reader.is_interactive(sources) or not output.notices.is_terminal
        columns = (SpinnerColumn(), TextColumn("{task.completed:,.0f} records acknowledged"), TimeElapsedColumn())
        with Progress(*columns, console=output.notices, disable=quiet, transient=True) as progress:
            task = progress.add_task("produce", total=None)
            async for chunk in line_reader.read_rows(sources, given.reading, given.parse):
                deliver_at_ms, expires_at_ms = extras.times(now_ms())
                for (key, value), partition in product(chunk, partitions):
                    receipt = await producer.enqueue(
                        value,
                        key,
                        partition,
                        extras.headers,
                        deliver_at_ms=deliver_at_ms,
                        expires_at_ms=expires_at_ms,
                        priority=extras.priority,
                    )
                    self.enqueued += 1
                    if self.enqueued % RUN_RECORDS == 0:
                        producer.rotate_partition()
                    receipt.add_done_callback(self._on_receipt)
                self.raise_failure()
                progress.update(task, completed=self.acknowledged)
            await producer.flush()

    async def send_records(self, producer: Producer, sources: list[Path], partition: int | None) -> None:
        """Send whole records, each to its own partition unless `partition` is given."""
        async for record in read_records(sources):
            receipt = await producer.enqueue(
                record.value,
                record.key,
                record.partition if partition is None else partition,
                record.headers,
                record.timestamp_ms,
                deliver_at_ms=record.deliver_at_ms,
                expires_at_ms=record.expires_at_ms,
                priority=record.priority,
            )
            self.enqueued += 1
            receipt.add_done_callback(self._on_receipt)
            self.raise_failure()
        await producer.flush()

    async def send_with_message_id(
        self, client: Client, sources: list[Path], given: Input, partitions: Partitions, message_id: str
    ) -> None:
        """Send the records of all sources together, under `message_id`."""
        records: list[NewRecord] = []
        async for chunk in line_reader.read_rows(sources, given.reading, given.parse):
            records += [self._record_attributes.record(value, key, client.time_ms()) for key, value in chunk]
            if len(records) > ONCE_MAX:
                raise CommandError(f"--message-id supports at most {ONCE_MAX:,} records", code=ExitCode.USAGE)
        for partition in partitions:
            self.enqueued += len(records)
            for receipt in await client.send_once(
                self._topic, records, message_id=message_id, partition=partition, acks=self.acks
            ):
                self.acknowledged += receipt.count
                self._counts_by_partition[receipt.partition] += receipt.count
                self._duplicate_count += receipt.count if receipt.duplicate else 0
                self._note_offsets(receipt.partition, receipt.base_offset, receipt.count)

    @property
    def unsettled_count(self) -> int:
        """The number of records that were passed to the producer, but are not yet acknowledged or dropped."""
        return self.enqueued - self.acknowledged - self._dropped_count

    def describe_unsent(self, end: BaseException) -> str:
        """Describe how many records were acknowledged before the command failed or was interrupted with the error
        `end`.
        """
        if isinstance(end, asyncio.CancelledError):
            others = f"; {self.unsettled_count:,} were not, but may have been stored" if self.unsettled_count else ""
            return f"interrupted: {self.acknowledged:,} records were acknowledged{others}"
        scheduled = (
            f" ({self.describe_distribution()})" if self.acknowledged and self._record_attributes.deliver_at else ""
        )
        return f"{self.acknowledged:,} records were acknowledged before{scheduled}:"

    def raise_failure(self) -> None:
        """Raise the error of the first record that failed, if any did."""
        if self._failure is not None:
            raise self._failure

    def report(self, as_json: bool) -> None:
        partitions = {str(partition): count for partition, count in sorted(self._counts_by_partition.items())}
        document = {"acknowledged": self.acknowledged, "acks": self.acks.name, "partitions": partitions}
        if as_json:
            offsets = {str(partition): bounds for partition, bounds in sorted(self._offset_bounds_by_partition.items())}
            more = {"duplicates": self._duplicate_count, "dropped": self._dropped_count}
            scheduled = {"scheduled": self._scheduled_offsets.to_json()} if self._record_attributes.deliver_at else {}
            counts = {name: count for name, count in more.items() if count}
            output.show_json(document | {"offsets": offsets} | scheduled | counts)
        else:
            spread = self.describe_distribution()
            duplicates = f"; {self._duplicate_count:,} of them were duplicates" if self._duplicate_count else ""
            output.print_notice(
                f"{output.format_count(self.acknowledged, 'record')} "
                f"acknowledged{': ' if spread else ''}{spread}{duplicates}"
            )
            if self._dropped_count:
                output.print_notice(
                    f"{self._dropped_count:,} were dropped: a partition is full, and the overflow policy drops records"
                )

    def describe_distribution(self) -> str:
        """Describe how many records went to each partition. For delayed delivery, also list their offsets."""
        return ", ".join(
            f"{count:,} in partition {partition}{self._scheduled_offsets.describe(self._topic, partition)}"
            for partition, count in sorted(self._counts_by_partition.items())
        )

    def _note_offsets(self, partition: int, first: int | None, count: int) -> None:
        if first is not None:
            low, high = self._offset_bounds_by_partition.get(partition, (first, first))
            self._offset_bounds_by_partition[partition] = min(low, first), max(high, first + count - 1)
        if self._record_attributes.deliver_at:
            self._scheduled_offsets.add(self._topic, partition, first, count)

    def _on_receipt(self, receipt: asyncio.Future[RecordReceipt]) -> None:
        if receipt.cancelled():
            return
        error = receipt.exception()
        if error is None:
            result = receipt.result()
            self.acknowledged += 1
            self._counts_by_partition[result.partition] += 1
            self._note_offsets(result.partition, result.offset, 1)
        elif isinstance(error, OverflowDropped):
            self._dropped_count += 1  # the topic is configured to drop records, so continue
        elif self._failure is None:
            assert isinstance(error, RaftmqError)
            self._failure = error
