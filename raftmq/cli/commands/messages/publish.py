"""``raftmq publish`` sends records through an exchange; ``raftmq request`` sends a request and prints the reply."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, RetryNotifier, Target, client_command
from raftmq.cli.commands.messages.produce import AcksName, AcksOption
from raftmq.cli.commands.resources.exchange import ExchangeArgument, RoutingKeyOption
from raftmq.cli.duration_options import duration_option
from raftmq.cli.input import line_reader, options
from raftmq.cli.input.line_splitter import ReadOptions, argument_bytes
from raftmq.cli.input.record_parser import parse_separator, split
from raftmq.cli.offset_options import OffsetRanges
from raftmq.client import Acks, Client, NewRecord, Published
from raftmq.common.virtual_hosts import stored_name

GROUP_LINES_MAX = 500
GROUP_BYTES_MAX = 256 * 1024


@client_command
async def publish(
    target: Target,
    name: ExchangeArgument,
    files: options.FilesArgument = None,
    routing_key: RoutingKeyOption = "",
    *,
    extras: options.RecordAttributeOptions,
    key_separator: options.KeySeparatorOption = "",
    encoding: options.EncodingOption = None,
    exact: options.ExactOption = False,
    allow_unroutable: Annotated[
        bool,
        typer.Option(
            "--allow-unroutable/--mandatory", help="Discard records that are not routed to any topic, or fail."
        ),
    ] = False,
    acks: AcksOption = AcksName.ALL,
    message_id: Annotated[
        str,
        typer.Option(
            metavar="ID",
            help="An idempotency key for the whole input: running the command again with the same input and id writes "
            "no duplicates within a topic's deduplication window, by default ten minutes. Each batch of up to 500 "
            "lines gets its own message id: ID/1, ID/2 and so on.",
        ),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """Publish each input line to an exchange, which routes it to topics.

    All lines use the same routing key. Each topic accepts or rejects them independently, and the summary reports on
    each. The command stops at the first rejection. With --deliver-at, the summary lists each record's offset for 'queue
    cancel'.
    """
    sender = _Sender(name, routing_key, extras.parse(), not allow_unroutable, Acks[acks.name], message_id)
    reading = options.build_read_options(encoding, exact=exact)
    try:
        async with target.client(RetryNotifier(f"a topic bound to {name}")) as client:
            await sender.send_all(client, files or [line_reader.STDIN], reading, parse_separator(key_separator))
    finally:
        sender.report(as_json)


@dataclass
class _Sender:
    """Publishes lines to an exchange, and counts the records that each topic accepted or rejected."""

    exchange: str
    routing_key: str
    extras: options.RecordAttributes
    mandatory: bool
    acks: Acks
    message_id: str
    sent: int = 0
    unroutable: int = 0
    appended: Counter[str] = field(default_factory=Counter)
    refused_by: set[str] = field(default_factory=set)
    scheduled: OffsetRanges = field(default_factory=OffsetRanges)

    async def send_all(self, client: Client, sources: list[Path], reading: ReadOptions, separator: bytes) -> None:
        """Publish all lines in batches. If a topic rejects a batch, raise its error before the next batch is sent."""
        number = 0
        async for group in _batch_lines(sources, reading, steady=bool(self.message_id)):
            number += 1
            await self._publish_batch(
                client, [self._line_to_record(line, separator, client.time_ms()) for line in group], number
            )

    def _line_to_record(self, line: bytes, separator: bytes, now_ms: int) -> NewRecord:
        key, value = split(line, separator)
        return self.extras.record(value, key, now_ms)

    async def _publish_batch(self, client: Client, records: list[NewRecord], number: int) -> None:
        published = await client.publish_batch(
            self.exchange,
            records,
            routing_key=self.routing_key,
            headers=self.extras.headers,
            mandatory=self.mandatory,
            acks=self.acks,
            message_id=f"{self.message_id}/{number}" if self.message_id else "",
            raise_errors=False,
        )
        self.sent += len(records)
        self._count(published, len(records))
        for failed in published.failed:
            assert failed.error is not None
            failed.error.message = f"topic {failed.topic}: {failed.error.message}"
            raise failed.error

    def _count(self, published: Published, records: int) -> None:
        self.unroutable += 0 if published.routed else records
        for topic in published.topics:
            self.appended[topic.topic] += sum(receipt.count for receipt in topic.receipts)
            if topic.error is not None:
                self.refused_by.add(topic.topic)
            for receipt in topic.receipts if self.extras.deliver_at else ():
                self.scheduled.add(topic.topic, receipt.partition, receipt.base_offset, receipt.count)

    def report(self, as_json: bool) -> None:
        topics = dict(sorted(self.appended.items()))
        if as_json:
            document = {"sent": self.sent, "unroutable": self.unroutable, "topics": topics}
            document["refused_by"] = sorted(self.refused_by)
            scheduled = {"scheduled": self.scheduled.to_json()} if self.extras.deliver_at else {}
            output.show_json(document | scheduled)
            return
        for topic, count in topics.items():
            offsets = ", ".join(
                f"partition {partition}{self.scheduled.describe(topic, partition)}"
                for partition in self.scheduled.partitions(topic)
            )
            output.print_notice(
                f"{output.format_count(count, 'record')} acknowledged by topic "
                f"{topic}{': ' if offsets else ''}{offsets}"
            )
        if self.unroutable:
            output.print_notice(f"{output.format_count(self.unroutable, 'record')} reached no topic")


async def _batch_lines(sources: list[Path], reading: ReadOptions, *, steady: bool) -> AsyncIterator[list[bytes]]:
    """Yield batches of at most 500 lines and 256 KiB. A longer line gets a batch of its own.

    With `steady`, the batches depend only on the lines, because a second run with the same message id must form the
    same batches. Otherwise, a batch does not wait for lines that the user has yet to type.
    """
    group: list[bytes] = []
    size = 0
    async for chunk in line_reader.read_lines(sources, reading):
        for line in chunk:
            if group and (len(group) == GROUP_LINES_MAX or size + len(line) > GROUP_BYTES_MAX):
                yield group
                group = []
                size = 0
            group.append(line)
            size += len(line)
        if group and not steady:
            yield group
            group = []
            size = 0
    if group:
        yield group


@client_command
async def request(
    target: Target,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="The topic to send the request to, or the exchange with --exchange.",
            callback=stored_name,
            show_default=False,
        ),
    ],
    value: Annotated[str, typer.Argument(metavar="VALUE", help="The body of the request.", show_default=False)],
    reply_to: Annotated[
        str,
        typer.Option(
            "--reply-to",
            metavar="TOPIC",
            callback=stored_name,
            help="The topic on which to wait for the reply.",
            show_default=False,
        ),
    ],
    by_exchange: Annotated[
        bool, typer.Option("--exchange", help="Treat NAME as an exchange instead of a topic.")
    ] = False,
    routing_key: RoutingKeyOption = "",
    key: Annotated[str, typer.Option(metavar="KEY", help="The record key of the request.")] = "",
    timeout_ms: Annotated[int, duration_option("--timeout", "How long to wait for the reply.", low=1)] = 30_000,
) -> None:
    """Send a request, and print the first reply to it.

    Both are ordinary records. The request has the headers raftmq-reply-to and raftmq-correlation-id. The reply is the
    record in TOPIC with the same raftmq-correlation-id. For queue workers, the request expires with --timeout.
    """
    if name == reply_to and not by_exchange:
        raise typer.BadParameter(
            "must differ from the request topic, or each request would be read as its own reply",
            param_hint="--reply-to",
        )
    async with target.client() as client, client.requester(reply_to) as requester:
        reply = await requester.request(
            argument_bytes(value),
            topic="" if by_exchange else name,
            exchange=name if by_exchange else "",
            routing_key=routing_key,
            key=argument_bytes(key) or None,
            timeout_ms=timeout_ms,
        )
    sys.stdout.buffer.write((reply.value or b"") + b"\n")
