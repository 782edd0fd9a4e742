"""Implements the ``raftmq queue`` commands that receive, acknowledge, reject and inspect individual messages."""

from __future__ import annotations

import asyncio
import base64
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from subprocess import PIPE
from typing import Annotated, Literal

import typer

from raftmq.cli import output
from raftmq.cli.amqp_formatting import envelope_json_field, parse_envelope, queue_topic_name
from raftmq.cli.command_runner import (
    LOOK_UP_S,
    GroupArgument,
    JsonOption,
    RetryNotifier,
    Target,
    TopicArgument,
    client_command,
)
from raftmq.cli.commands.messages.consume import bytes_field, json_line
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input.line_splitter import argument_bytes
from raftmq.cli.time_options import format_timestamp
from raftmq.client import Client
from raftmq.client.admin.queues import PeekedMessage, ProcessedKey, SettledTokens, State
from raftmq.client.handling.requests import REPLY_TO, header
from raftmq.client.queues.message import LEASE_MS_MAX, LEASE_MS_MIN, QueueMessage
from raftmq.client.queues.worker import QueueWorker
from raftmq.client.types import NewRecord

ErrorOption = Annotated[
    str,
    typer.Option(
        help="A description of why processing failed. It is stored with the message, and shown if the message is "
        "dead-lettered."
    ),
]
PartitionOption = Annotated[
    int | None, typer.Option("--partition", "-p", min=0, help="Limit the command to this partition.")
]
Settlement = Literal["ack", "release", "retry", "park"]
Then = Literal[Settlement, "hold"]


@client_command
async def receive(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    maximum: Annotated[int, typer.Option("--max", min=1, metavar="N", help="Stop after this many messages.")] = 1,
    wait_ms: Annotated[int, duration_option("--wait", "How long to wait for each message.")] = 1_000,
    then: Annotated[
        Then,
        typer.Option(
            help="What to do with each message after printing it: ack (acknowledge), release (requeue), retry "
            "(redeliver after a delay), park (dead-letter) or hold. hold leaves it unacknowledged, and prints a token "
            "before the value. Until the lease (visibility timeout) expires, you can pass the token to 'queue ack', "
            "'release', 'retry', 'park' or 'extend'."
        ),
    ] = "ack",
    lease_ms: Annotated[
        int | None,
        duration_option(
            "--lease",
            "How long each message is hidden from other consumers. Default: the queue group's lease setting.",
            low=LEASE_MS_MIN,
            high=LEASE_MS_MAX,
        ),
    ] = None,
    partition: Annotated[
        int | None, typer.Option("--partition", "-p", min=0, help="Receive only from this partition.")
    ] = None,
    worker: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="A name for this consumer. 'raftmq queue peek --state leased' shows it next to the consumer's "
            "unacknowledged messages.",
        ),
    ] = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object per line, with all fields.")] = False,
) -> None:
    """Receive messages, print one value per line, and acknowledge them unless --then selects another action."""
    partitions = None if partition is None else [partition]
    taken = 0
    async with (
        target.client(RetryNotifier(name, reads=True)) as client,
        client.queue(name, group, prefetch=1, lease_ms=lease_ms, partitions=partitions, worker=worker) as queue,
    ):
        while taken < maximum and (message := await next_message(queue, wait_ms)) is not None:
            sys.stdout.buffer.write(_format_message(message, as_json, with_token=then == "hold"))
            sys.stdout.buffer.flush()
            taken += 1
            await _settle(message, then)
    if not taken:
        async with target.lookup_client() as client:
            output.print_notice(await explain_empty_receive(client, name, group))


async def next_message(queue: QueueWorker, wait_ms: int) -> QueueMessage | None:
    """Return an available message or the next one that arrives within `wait_ms`, or None if there is none.

    The wait begins when all partitions have answered the first poll, for which they have `LOOK_UP_S` seconds.
    """
    await queue.polled(LOOK_UP_S * 1000)
    return await queue.get(wait_ms)


async def _settle(message: QueueMessage, then: Then) -> None:
    match then:
        case "ack":
            await message.ack()
        case "release":
            await message.release()
        case "retry":
            await message.retry(error="queue receive")
        case "park":
            await message.park("queue receive")
        case "hold":
            message.settled()


async def explain_empty_receive(client: Client, topic: str, group: str) -> str:
    """Explain why no message was delivered, for example because the queue group is paused."""
    described, counts = await client.queues.describe_group(topic, group)
    if described.settings.paused:
        return f"the group is paused; resume it with 'raftmq queue resume {topic} {group}'"
    if any(partition.breaker_open_until_ms is not None for partition in counts):
        return f"the circuit breaker is open; see 'raftmq queue describe {topic} {group}'"
    held = [
        (sum(getattr(partition, state) for partition in counts), state)
        for state in ("leased", "delayed", "waiting", "parked")
    ]
    states = ", ".join(f"{count:,} are {state}" for count, state in held if count)
    return f"no messages available{f' ({states})' if states else ''}; use --wait to wait longer"


# -- by token ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class LeaseTokenOptions:
    """These arguments identify received, unacknowledged messages by their tokens (receipt handles)."""

    name: TopicArgument
    group: GroupArgument
    tokens: Annotated[
        list[str],
        typer.Argument(
            metavar="TOKEN",
            help="The tokens (receipt handles) of the messages, as printed by 'raftmq queue receive --then hold'.",
        ),
    ]

    def decode_tokens(self) -> list[bytes]:
        try:
            return [base64.b64decode(token, validate=True) for token in self.tokens]
        except ValueError:  # the token is not valid base64 or ASCII
            raise typer.BadParameter(
                "is not a token that 'queue receive --then hold' printed", param_hint="TOKEN"
            ) from None

    async def settle(
        self,
        target: Target,
        settlement: Settlement,
        *,
        delay_ms: int | None = None,
        reason: str = "",
        error: str = "",
        keys: Sequence[str] = (),
    ) -> None:
        """Acknowledge, release, retry or dead-letter the messages, and report any duplicates among the deduplication
        `keys`.
        """
        tokens = self.decode_tokens()
        processed = [argument_bytes(key) for key in keys]
        async with target.client() as client:
            settled = await client.queues.settle(
                self.name,
                self.group,
                tokens,
                settlement,
                delay_ms=delay_ms,
                reason=reason,
                error=error,
                processed_keys=processed,
            )
        if settled.at_end:
            output.print_notice(f"{len(settled.at_end)} reached the delivery limit, and are dead-lettered or dropped")
        if settled.already_processed:
            before = ", ".join(keys[position] for position in settled.already_processed)
            output.print_notice(f"already processed as duplicates: {before}")
        self.check(settled)

    def check(self, settled: SettledTokens) -> None:
        """Print the messages that the broker refused to acknowledge, reject or extend, and raise CommandError if there
        are any.
        """
        for position, error in sorted(settled.refused.items()):
            output.print_error(f"{self.tokens[position]}: {error.reason}: {error}")
        if settled.refused:
            raise CommandError(
                f"the request failed for {len(settled.refused)} of {len(self.tokens)} messages", code=ExitCode.FAILED
            )


@client_command
async def ack(
    target: Target,
    held: LeaseTokenOptions,
    processed_key: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY",
            help="An idempotency key to record atomically with the acknowledgement, so that 'raftmq queue processed' "
            "can tell later whether the work was done. Give one per message token, in the same order, and '' for none.",
        ),
    ] = None,
) -> None:
    """Acknowledge leased messages. Exits with code 1 if any lease has expired."""
    keys = processed_key or []
    if keys and len(keys) != len(held.tokens):
        raise typer.BadParameter(
            f"give one key per token (keys: {len(keys)}, tokens: {len(held.tokens)})",
            param_hint="--processed-key",
        )
    await held.settle(target, "ack", keys=keys)


@client_command
async def release(target: Target, held: LeaseTokenOptions) -> None:
    """Release leased messages for immediate redelivery, without counting a failure."""
    await held.settle(target, "release")


@client_command
async def retry(
    target: Target,
    held: LeaseTokenOptions,
    delay_ms: Annotated[
        int | None, duration_option("--delay", "Delay before redelivery. Default: the queue group's retry back-off.")
    ] = None,
    error: ErrorOption = "",
) -> None:
    """Reject leased messages as failed. They are redelivered after a delay, and dead-lettered or dropped after the last
    attempt.
    """
    await held.settle(target, "retry", delay_ms=delay_ms, error=error)


@client_command
async def park(
    target: Target,
    held: LeaseTokenOptions,
    reason: Annotated[
        str,
        typer.Option(
            help="A short reason for dead-lettering (parking) the messages, by which you can filter dead letters later."
        ),
    ] = "",
    error: ErrorOption = "",
) -> None:
    """Dead-letter leased messages. 'queue peek' shows dead letters, and 'queue redrive' redelivers them."""
    await held.settle(target, "park", reason=reason, error=error)


@client_command
async def extend(
    target: Target,
    held: LeaseTokenOptions,
    lease_ms: Annotated[
        int | None,
        duration_option(
            "--lease",
            "How long the messages stay hidden from other consumers, counted from now. Default: the queue "
            "group's lease setting.",
            high=LEASE_MS_MAX,
        ),
    ] = None,
    alone: Annotated[
        bool,
        typer.Option(
            "--alone",
            help="Change the lease (visibility timeout) of only these messages. By default, messages that were "
            "received together share one lease. With this option, --lease can also shorten the lease, down to 0.",
        ),
    ] = False,
) -> None:
    """Extend the leases (visibility timeouts) of received messages."""
    if lease_ms is not None and lease_ms < LEASE_MS_MIN and not alone:
        raise typer.BadParameter(f"must be at least {LEASE_MS_MIN}ms without --alone", param_hint="--lease")
    tokens = held.decode_tokens()
    async with target.client() as client:
        held.check(await client.queues.extend(held.name, held.group, tokens, lease_ms, alone=alone))


def _format_message(message: QueueMessage, as_json: bool, *, with_token: bool) -> bytes:
    token = {"token": base64.b64encode(message.token).decode()} if with_token else {}
    if not as_json:
        return "".join(f"{text} " for text in token.values()).encode() + (message.value or b"") + b"\n"
    counts = {"attempt": message.attempt, "failures": message.failures}
    return json_line(
        message, append_time_ms=message.append_time_ms, **counts, **token, **envelope_json_field(message.headers)
    )


PEEKED_AT_ONCE = 1_000


@client_command
async def peek(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    state: Annotated[
        State,
        typer.Option(
            help="Show the messages that are in this state. leased messages are in flight, and parked messages are "
            "dead letters."
        ),
    ] = "parked",
    partition: PartitionOption = None,
    maximum: Annotated[
        int, typer.Option("--max", min=1, max=100_000, help="Maximum number of messages to show per partition.")
    ] = 100,
    offset: Annotated[int, typer.Option(min=0, help="Show messages starting at this offset.")] = 0,
    as_json: JsonOption = False,
) -> None:
    """Show a queue's messages in one delivery state without changing them. By default, dead letters are shown."""
    name = queue_topic_name(name, group)
    peeked: list[PeekedMessage] = []
    more: list[str] = []
    async with target.client() as client:
        topic = await client.admin.describe_topic(name)
        wanted = [item.partition for item in topic.partitions] if partition is None else [partition]
        for number in wanted:
            messages, next_offset = await _peek(client, (name, group, number), state, offset, maximum)
            peeked += messages
            more += [] if next_offset is None else [f"--partition {number} --offset {next_offset}"]
    if more:
        output.print_notice(f"there are more: {', '.join(more)}")
    columns = [*_COLUMNS, *_COLUMNS_OF[state]]
    if any(parse_envelope(item.headers) for item in peeked):
        at = columns.index("key")
        columns[at : at + 1] = ["key"] * any(item.key is not None for item in peeked) + ["exchange", "routing key"]
    output.show_list(
        peeked,
        columns,
        lambda item: [_format_table_cell(item, column) for column in columns],
        as_json=as_json,
        nothing=f"no messages are {state}",
        document=_peeked_to_json,
    )


async def _peek(
    client: Client, where: tuple[str, str, int], state: State, offset: int, most: int
) -> tuple[list[PeekedMessage], int | None]:
    """Return up to `most` messages of a partition, and the offset to continue from, or None at the end."""
    peeked: list[PeekedMessage] = []
    next_offset: int | None = offset
    while next_offset is not None and len(peeked) < most:
        wanted = min(PEEKED_AT_ONCE, most - len(peeked))
        messages, next_offset = await client.queues.peek(*where, state, offset=next_offset, max_messages=wanted)
        peeked += messages
    return peeked, next_offset


def _peeked_to_json(message: PeekedMessage) -> dict[str, object]:
    document = asdict(message)
    headers = [{"name": name, **bytes_field("value", value)} for name, value in message.headers]
    del document["key"], document["value"]
    document |= envelope_json_field(message.headers)
    return {**document, **bytes_field("key", message.key), **bytes_field("value", message.value), "headers": headers}


_COLUMNS = ("#partition", "#offset", "key", "value", "#attempts", "#failures")
_COLUMNS_OF = {
    "ready": ("waits",),
    "leased": ("worker", "#seconds left"),
    "delayed": ("#seconds left",),
    "parked": ("#redrives", "since", "reason", "error"),
}
TEXT_SHOWN = 40


def _format_table_cell(message: PeekedMessage, column: str) -> object:
    match column.removeprefix("#"):
        case "key" | "value" as field:
            data: bytes | None = getattr(message, field)
            text = "" if data is None else data[: 4 * TEXT_SHOWN + 4].decode(errors="replace")
            return text if len(text) <= TEXT_SHOWN else f"{text[: TEXT_SHOWN - 3]}..."
        case "exchange" | "routing key" as field:
            envelope = parse_envelope(message.headers)
            if envelope is None:
                return ""
            if field == "exchange":
                return envelope.exchange
            return envelope.key
        case "waits":
            return "behind its key" if message.waiting else ""
        case "since":
            return "" if message.parked_at_ms is None else format_timestamp(message.parked_at_ms)
        case "seconds left":
            return "" if message.remaining_ms is None else f"{message.remaining_ms / 1000:.1f}"
        case field:
            return getattr(message, field)


PIPED_BY = "raftmq-piped-by"
"""The header that a pipe adds to every record that it publishes, with its queue group's name as the value. A pipe of
the same group acknowledges such a record without running the command."""


@client_command
async def pipe(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    words: Annotated[
        list[str],
        typer.Argument(
            metavar="-- COMMAND", help="The command to run. It receives the message's value on standard input."
        ),
    ],
    maximum: Annotated[
        int, typer.Option("--max", min=0, metavar="N", help="Stop after this many messages. 0 means no limit.")
    ] = 0,
    wait_ms: Annotated[int, duration_option("--wait", "Stop when no message has arrived for this long.")] = 1_000,
    publish: Annotated[
        bool,
        typer.Option(
            "--publish",
            help="Append each line of the command's output to the message's topic, where all its readers get it.",
        ),
    ] = False,
    reply: Annotated[
        bool,
        typer.Option(
            "--reply",
            help="Treat each message as a request (see 'raftmq request'), and send the command's whole output to its "
            "reply topic.",
        ),
    ] = False,
    processed_key: Annotated[
        str,
        typer.Option(
            metavar="key|header:NAME",
            help="Deduplicate by the message's key or by a header. The command still runs for every message, but "
            "--publish appends only one output per key. 'raftmq queue processed' shows whether a key has been seen.",
        ),
    ] = "",
) -> None:
    """Run a command for each message, and acknowledge the message if the command succeeds.

    The command's output goes to standard output. With --publish, each line is instead appended to the message's
    partition with the message's key, atomically with the acknowledgement. With --reply, it goes only to the requester.

    If the command fails, the message is retried. The lease is extended while the command runs, and Ctrl-C and SIGTERM
    wait for it to finish.
    """
    if shutil.which(words[0]) is None:
        raise typer.BadParameter(f"the command '{words[0]}' was not found")
    if not re.fullmatch("|key|header:.+", processed_key, re.DOTALL):
        raise typer.BadParameter("must be 'key' or 'header:NAME'", param_hint="--processed-key")
    if publish and reply:
        raise typer.BadParameter("cannot be combined with --reply", param_hint="--publish")
    ended: Counter[PipeResult] = Counter()
    async with (
        target.client(RetryNotifier(name, reads=True)) as client,
        client.queue(name, group, prefetch=1) as worker,
    ):
        command_pipe = CommandPipe(words, group, processed_key, client if reply else None, publish)
        while (not maximum or ended.total() < maximum) and (message := await next_message(worker, wait_ms)) is not None:
            if (PIPED_BY, group.encode()) in message.headers:
                await message.ack()
            else:
                ended[await command_pipe.process_uninterrupted(message)] += 1
    before = ended["processed before"]
    repeated = f"; {before} of them were duplicates of messages that were already processed" if before else ""
    output.print_notice(f"{ended['done'] + before} messages done{repeated}")
    if failed := ended["failed"]:
        raise CommandError(
            f"the command failed {failed} times; those messages are retried until they reach the queue's attempt limit",
            code=ExitCode.FAILED,
        )


PipeResult = Literal["done", "processed before", "failed"]
"""The outcome of processing a message. "processed before" means that the group had already recorded its deduplication
key, so the message was acknowledged and nothing was published."""


@dataclass(frozen=True)
class CommandPipe:
    """Runs the command of ``raftmq queue pipe`` for each message, and acknowledges or retries the message."""

    words: Sequence[str]
    """The command and its arguments."""
    group: str
    source: str = ""
    """The source of processed keys: ``key`` for the message's key, ``header:NAME`` for a header, or empty for none."""
    replies: Client | None = None
    """The client that sends the command's output as the reply to a request, or None for no replies."""
    publishes: bool = False
    """Whether the command's output is appended to the topic."""

    async def process_uninterrupted(self, message: QueueMessage) -> PipeResult:
        """Run the external command for a message, then acknowledge or retry the message. This finishes even after
        Ctrl-C or SIGTERM.

        The command keeps running after a cancellation. If its message were released then, another worker would do the
        same work at the same time, and the work would be done twice.
        """
        is_ending = asyncio.Event()
        step = asyncio.create_task(self._run_and_settle(message, is_ending))
        try:
            return await asyncio.shield(step)
        except asyncio.CancelledError:
            is_ending.set()
            # The event loop prints this, not this task: the next Ctrl-C would be raised into the task.
            waits = f"waiting for {self.words[0]} to exit; interrupt again to stop waiting"
            asyncio.get_running_loop().call_soon(output.print_notice, waits)
            await step
            raise

    async def _run_and_settle(self, message: QueueMessage, is_ending: asyncio.Event) -> PipeResult:
        # A thread starts the process, not the event loop: gRPC complains about each process that the event loop starts.
        stdout = PIPE if self.publishes or self.replies is not None else None
        ended = await asyncio.to_thread(
            subprocess.run, self.words, input=message.value or b"", stdout=stdout, check=False
        )
        if ended.returncode:
            if is_ending.is_set():
                await message.release()  # Ctrl-C also ended the command, so this is not a failure
            else:
                await message.retry(error=f"{self.words[0]} exited with status {ended.returncode}")
            return "failed"
        printed = (ended.stdout or b"").removesuffix(b"\n")
        if self.replies is not None and header(message, REPLY_TO):
            await self.replies.reply(message, printed)
        key = self._deduplication_key(message)
        if self.publishes and ended.stdout:
            headers = [(PIPED_BY, self.group.encode())]
            records = [NewRecord(line, message.key, headers) for line in printed.split(b"\n")]
            is_first = await message.ack_and_publish(records, processed_key=key) is not None
        else:
            is_first = await message.ack(processed_key=key)
        return "done" if is_first else "processed before"

    def _deduplication_key(self, message: QueueMessage) -> bytes:
        if not self.source:
            return b""
        return (message.key if self.source == "key" else header(message, self.source.removeprefix("header:"))) or b""


@client_command
async def processed(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    keys: Annotated[
        list[str],
        typer.Argument(
            metavar="KEY",
            help="The idempotency keys to look up, as recorded by 'queue ack' or 'queue pipe' with --processed-key.",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Look up the idempotency keys that consumers of a queue group recorded when they acknowledged messages.

    Exits with code 1 if any key is unknown or has been forgotten.
    """
    async with target.client() as client:
        entries = await client.queues.find_processed(name, group, [argument_bytes(key) for key in keys])
    processed_keys = [entry.key.decode(errors="surrogateescape") for entry in entries]
    if as_json:
        output.show_json([_processed_to_json(entry) for entry in entries])
    elif entries:
        rows = (
            (key, entry.partition, entry.offset, datetime.fromtimestamp(entry.processed_at_ms / 1000, UTC))
            for key, entry in zip(processed_keys, entries, strict=True)
        )
        output.show(output.table("", ("key", "#partition", "#offset", "processed at"), rows))
    if missing := sorted(set(keys) - set(processed_keys)):
        raise CommandError(f"these keys are not recorded as processed: {', '.join(missing)}", code=ExitCode.FAILED)


def _processed_to_json(entry: ProcessedKey) -> dict[str, object]:
    document = asdict(entry)
    del document["key"]
    return {**bytes_field("key", entry.key), **document}
