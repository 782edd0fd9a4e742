"""``raftmq produce`` sends the lines of files, or of standard input, as records."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from enum import Enum
from pathlib import Path
from typing import Annotated, Literal

import typer
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from raftmq.cli import output
from raftmq.cli.exits import CommandError, ExitCode
from raftmq.cli.input import lines, options
from raftmq.cli.input.line_splitter import RowError
from raftmq.cli.input.rows import Input, InputFormat, Row, separator_of
from raftmq.cli.positions import Places
from raftmq.cli.runtime import JsonOption, Target, TopicArgument, Waits, client_command
from raftmq.client import Acks, Client, NewRecord, Producer, RecordReceipt
from raftmq.errors import OverflowDropped, RaftmqError

ONCE_MAX = 10_000
"""Most records that can be sent under one message id."""
PATIENCE_S = 5
"""How long an interrupted command waits for records that are not acknowledged yet."""


class AcksName(Enum):
    ALL = "all"
    QUORUM = "quorum"
    LEADER = "leader"
    NONE = "none"


AcksOption = Annotated[
    AcksName,
    typer.Option(help="When a record counts as sent: on all in-sync replicas, a quorum, the leader, or at once."),
]


@client_command
async def produce(
    target: Target,
    name: TopicArgument,
    files: options.FilesArgument = None,
    form: Annotated[
        InputFormat,
        typer.Option("--format", help="Of the files: lines of text, JSON objects a line, or CSV with a header."),
    ] = "text",
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="NAME", help="With json and csv: the field or column that is the key."),
    ] = None,
    key_separator: options.KeySeparatorOption = "",
    delimiter: options.DelimiterOption = None,
    encoding: options.EncodingOption = None,
    exact: options.ExactOption = False,
    acks: AcksOption = AcksName.ALL,
    partition: Annotated[int | None, typer.Option("--partition", "-p", min=0, help="Instead of the key's.")] = None,
    compression: Annotated[
        Literal["none", "zstd", "lz4"],
        typer.Option(help="Of each batch, undone by consumers: zstd is smaller, lz4 faster."),
    ] = "none",
    message_id: Annotated[
        str | None,
        typer.Option(
            metavar="ID",
            help="Send everything under this id: run again with the same input and ID, nothing is appended twice. At "
            "most 10,000 records.",
        ),
    ] = None,
    deletions: Annotated[
        bool,
        typer.Option(
            "--deletions", help="Each line is a key: delete it from a topic that keeps the newest of each key."
        ),
    ] = False,
    *,
    extras: options.ExtrasOptions,
    as_json: JsonOption = False,
) -> None:
    """Send each line as a record, and end when all are acknowledged.

    With --key-separator, a line without the separator is a record without a key. A JSON object is sent as it stands in
    its line; a CSV row is sent as a JSON object with the header's names. Where --deliver-at is given, the end tells
    the offset of each record as well, for 'queue cancel'; in a partition they stand in the order of the lines.

    Files are read as Windows, spreadsheets and gzip leave them; what was taken for what is told on standard error.
    """
    sources = files or [lines.STDIN]
    _check_format(form, key, key_separator, delimiter, deletions)
    sending = _Sending(name, Acks[acks.name], extras.parsed())
    reading = options.reading_of(encoding, exact=exact, is_text=form != "text")
    given = Input(form, key, separator_of(key_separator), options.delimiter_of(delimiter), reading, deletions)
    if message_id is not None and compression != "none":
        raise typer.BadParameter("not with --message-id: the node makes the batch", param_hint="--compression")
    try:
        async with target.client(Waits(name)) as client:
            if message_id is not None:
                await sending.send_once(client, sources, given, partition, message_id)
            else:
                async with client.producer(name, acks=sending.acks, compression=compression) as producer:
                    await sending.send_all(producer, sources, given, partition, client.time_ms)
                sending.raise_failure()
    except (asyncio.CancelledError, RaftmqError, CommandError) as end:
        output.notice(sending.describe_unsent(end))
        raise
    sending.report(as_json)


def _check_format(
    form: InputFormat, key: str | None, key_separator: str, delimiter: str | None, deletions: bool
) -> None:
    if deletions and (form != "text" or key_separator):
        raise typer.BadParameter("each line is a key, and nothing else", param_hint="--deletions")
    if form == "text" and key is not None:
        raise typer.BadParameter("it names a field of --format json or csv", param_hint="--key")
    if form != "text" and key_separator:
        raise typer.BadParameter("it is for --format text; use --key", param_hint="--key-separator")
    if form != "csv" and delimiter is not None:
        raise typer.BadParameter("it is for --format csv", param_hint="--delimiter")


class _Sending:
    """Sends records, and counts those that were acknowledged, dropped or duplicates."""

    def __init__(self, topic: str, acks: Acks, extras: options.Extras) -> None:
        self.acks = acks
        self._topic = topic
        self._extras = extras
        self.handed_in = 0
        self.acknowledged = 0
        self._per_partition: Counter[int] = Counter()
        self._offsets: dict[int, tuple[int, int]] = {}
        """Lowest and highest acknowledged offset, by partition."""
        self._scheduled = Places()
        self._duplicates = 0
        self._dropped = 0
        self._failure: RaftmqError | None = None

    async def send_all(
        self, producer: Producer, sources: list[Path], given: Input, partition: int | None, now_ms: Callable[[], int]
    ) -> None:
        """Send the records of all sources. A cancelled task waits up to 5 s for outstanding acknowledgements."""
        try:
            await self._send_all(producer, sources, given, partition, now_ms)
        except asyncio.CancelledError:
            if self.unsettled:
                # The event loop prints this, not this task: the next Ctrl-C would be raised into the task, which would
                # then wait for all records.
                message = f"waiting for {self.unsettled:,} records to be acknowledged; Ctrl-C again gives up"
                asyncio.get_running_loop().call_soon(output.notice, message)
            with suppress(TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    await producer.close()
            raise

    async def _send_all(
        self, producer: Producer, sources: list[Path], given: Input, partition: int | None, now_ms: Callable[[], int]
    ) -> None:
        extras = self._extras
        quiet = lines.is_interactive(sources) or not output.notices.is_terminal
        columns = (SpinnerColumn(), TextColumn("{task.completed:,.0f} records acknowledged"), TimeElapsedColumn())
        with Progress(*columns, console=output.notices, disable=quiet, transient=True) as progress:
            task = progress.add_task("produce", total=None)
            async for chunk in _rows(sources, given):
                deliver_at_ms, expires_at_ms = extras.times(now_ms())
                for key, value in chunk:
                    receipt = await producer.enqueue(
                        value, key, partition, extras.headers, deliver_at_ms=deliver_at_ms,
                        expires_at_ms=expires_at_ms, priority=extras.priority,
                    )  # fmt: skip
                    self.handed_in += 1
                    receipt.add_done_callback(self._settled)
                self.raise_failure()
                progress.update(task, completed=self.acknowledged)
            await producer.flush()

    async def send_once(
        self, client: Client, sources: list[Path], given: Input, partition: int | None, message_id: str
    ) -> None:
        """Send the records of all sources together, under `message_id`."""
        records: list[NewRecord] = []
        async for chunk in _rows(sources, given):
            records += [self._extras.record(value, key, client.time_ms()) for key, value in chunk]
            if len(records) > ONCE_MAX:
                raise CommandError(f"--message-id is for at most {ONCE_MAX:,} records", code=ExitCode.USAGE)
        self.handed_in = len(records)
        for receipt in await client.send_once(
            self._topic, records, message_id=message_id, partition=partition, acks=self.acks
        ):
            self.acknowledged += receipt.count
            self._per_partition[receipt.partition] += receipt.count
            self._duplicates += receipt.count if receipt.duplicate else 0
            self._is_at(receipt.partition, receipt.base_offset, receipt.count)

    @property
    def unsettled(self) -> int:
        """Number of records that the producer took, and that are neither acknowledged nor dropped."""
        return self.handed_in - self.acknowledged - self._dropped

    def describe_unsent(self, end: BaseException) -> str:
        """Say how many records were acknowledged, in words that stand before the error `end`."""
        if isinstance(end, asyncio.CancelledError):
            others = f"; {self.unsettled:,} were not, and may be there all the same" if self.unsettled else ""
            return f"interrupted: {self.acknowledged:,} records were acknowledged{others}"
        scheduled = f" ({self.spread()})" if self.acknowledged and self._extras.deliver_at else ""
        return f"{self.acknowledged:,} records were acknowledged before{scheduled}:"

    def raise_failure(self) -> None:
        """Raise the error of the first record that failed, if any did."""
        if self._failure is not None:
            raise self._failure

    def report(self, as_json: bool) -> None:
        partitions = {str(partition): count for partition, count in sorted(self._per_partition.items())}
        document = {"acknowledged": self.acknowledged, "acks": self.acks.name, "partitions": partitions}
        if as_json:
            offsets = {str(partition): bounds for partition, bounds in sorted(self._offsets.items())}
            more = {"duplicates": self._duplicates, "dropped": self._dropped}
            scheduled = {"scheduled": self._scheduled.document()} if self._extras.deliver_at else {}
            counts = {name: count for name, count in more.items() if count}
            output.show_json(document | {"offsets": offsets} | scheduled | counts)
        else:
            spread = self.spread()
            known = f"; {self._duplicates:,} of them had been there before" if self._duplicates else ""
            output.notice(
                f"{output.plural(self.acknowledged, 'record')} acknowledged{': ' if spread else ''}{spread}{known}"
            )
            if self._dropped:
                output.notice(f"{self._dropped:,} were dropped: a partition is full, and the topic wants it so")

    def spread(self) -> str:
        """Say how many records each partition took, and at which offsets if the records are scheduled."""
        return ", ".join(
            f"{count:,} in partition {partition}{self._scheduled.describe(self._topic, partition)}"
            for partition, count in sorted(self._per_partition.items())
        )

    def _is_at(self, partition: int, first: int | None, count: int) -> None:
        if first is not None:
            low, high = self._offsets.get(partition, (first, first))
            self._offsets[partition] = min(low, first), max(high, first + count - 1)
        if self._extras.deliver_at:
            self._scheduled.add(self._topic, partition, first, count)

    def _settled(self, receipt: asyncio.Future[RecordReceipt]) -> None:
        if receipt.cancelled():
            return
        error = receipt.exception()
        if error is None:
            result = receipt.result()
            self.acknowledged += 1
            self._per_partition[result.partition] += 1
            self._is_at(result.partition, result.offset, 1)
        elif isinstance(error, OverflowDropped):
            self._dropped += 1  # the topic is set to drop records: the command goes on
        elif self._failure is None:
            assert isinstance(error, RaftmqError)
            self._failure = error


async def _rows(sources: list[Path], given: Input) -> AsyncIterator[list[Row]]:
    """Yield the records of files in chunks. Raises CommandError for a wrong line, after all rows before it."""
    for source in sources:
        parser = given.parser(lines.noting(source))
        number = 0
        async for chunk in lines.read_lines([source], given.reading):
            found: list[Row] = []
            try:
                for line in chunk:
                    number += 1
                    found += parser.take(line)
            except RowError as error:
                yield found
                raise lines.faulty(source, error, number) from None
            yield found
        try:
            yield parser.end()
        except RowError as error:
            raise lines.faulty(source, error) from None
