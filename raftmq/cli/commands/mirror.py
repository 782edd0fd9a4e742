"""``raftmq mirror``: copy topics from Kafka or from another raftmq cluster, and promote the copies to make them
writable.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Annotated

import typer
from rich.console import RenderableType
from rich.live import Live

import raftmq
from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command, confirm, run
from raftmq.cli.exit_codes import CommandError, ExitCode, explain
from raftmq.client.client import Client
from raftmq.errors import RaftmqError, Unauthenticated
from raftmq.mirror.destination import Destination
from raftmq.mirror.promotion import TopicStatus, describe_topics, wait_until_complete
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import MirrorError, Source, Warn

app = typer.Typer(
    help="Copy topics with their offsets from Kafka or another raftmq cluster, and promote the copies to make them "
    "writable.",
    no_args_is_help=True,
)

PROGRESS_S = 1.0
LOG_PROGRESS_S = 10.0
"""How often the progress is printed if the output is not a terminal."""
REPEAT_WARNING_S = 300.0
ROWS_SHOWN = 20
CREDENTIAL_VARIABLES = ("RAFTMQ_USER", "RAFTMQ_TOKEN", "RAFTMQ_TOKEN_FILE")

TopicsArgument = Annotated[
    list[str], typer.Argument(metavar="TOPIC", help="Topic names, or patterns such as 'orders.*' or '*'.")
]


@dataclass(frozen=True)
class SourceOptions:
    """The cluster to copy from, and how to authenticate to it."""

    from_kafka: Annotated[
        str | None, typer.Option(metavar="HOST:PORT[,...]", help="Copy from the Kafka cluster with these brokers.")
    ] = None
    kafka_config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="A file of librdkafka properties (NAME=VALUE), such as those for SASL and TLS."
        ),
    ] = None
    from_raftmq: Annotated[
        str | None, typer.Option(metavar="HOST:PORT[,...]", help="Copy from the raftmq cluster with these nodes.")
    ] = None
    source_tls: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="The client certificate for TLS connections to the source raftmq cluster. If the source does not "
            "require client certificates, give its CA certificate (ca.pem).",
        ),
    ] = None
    source_user: Annotated[
        str | None, typer.Option(metavar="NAME", help="The user name for logging in to the source raftmq cluster.")
    ] = None
    source_password_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A file with the password of --source-user.")
    ] = None

    def check(self) -> None:
        raftmq_options = self.source_tls or self.source_user or self.source_password_file
        if bool(self.from_kafka) == bool(self.from_raftmq):
            problem = "exactly one of --from-kafka and --from-raftmq must be given"
        elif self.from_kafka and raftmq_options:
            problem = "--source-tls and --source-user need --from-raftmq; for Kafka, use --kafka-config"
        elif self.from_raftmq and self.kafka_config:
            problem = "--kafka-config needs --from-kafka"
        elif bool(self.source_user) != bool(self.source_password_file):
            problem = "--source-user and --source-password-file must be given together"
        elif self.source_tls and not self.source_user and any(map(os.environ.get, CREDENTIAL_VARIABLES)):
            problem = "--source-user must be given, because the credentials in the environment are for this cluster"
        else:
            return
        raise CommandError(problem, code=ExitCode.USAGE)

    @asynccontextmanager
    async def connect(self, warn: Warn) -> AsyncIterator[Source]:
        if self.from_raftmq:
            password = _read(self.source_password_file).rstrip("\r\n") if self.source_password_file else None
            client = raftmq.connect(self.from_raftmq, tls=self.source_tls, user=self.source_user, password=password)
            async with AsyncExitStack() as stack:
                try:
                    await stack.enter_async_context(client)
                except RaftmqError as error:
                    raise _source_error(error, self.from_raftmq) from None
                yield RaftmqSource(client)
            return
        config = _properties(self.kafka_config) if self.kafka_config else {}
        try:
            from raftmq.mirror.kafka_source import connect_kafka
        except ModuleNotFoundError as error:
            hint = "install it with: pip install 'raftmq[kafka]'"
            raise CommandError(f"--from-kafka needs the package {error.name}", hint=hint) from None
        async with connect_kafka(self.from_kafka or "", config, warn) as source:
            yield source


def _source_error(error: RaftmqError, addresses: str) -> CommandError:
    """Build the error for a failed connection to the source raftmq cluster, with a hint that names the source's
    options. The usual hints would name the destination's options.
    """
    if isinstance(error, Unauthenticated):
        action, hint = "log in to", "check --source-user, --source-password-file and --source-tls"
    else:
        action, hint = "connect to", "check --from-raftmq, and --source-tls if the source uses TLS"
    return CommandError(
        f"cannot {action} the source cluster at {addresses}: {error}", hint=hint, code=explain(error).code
    )


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeError) as error:
        raise CommandError(f"{path} cannot be read: {error}", code=ExitCode.USAGE) from None


def _properties(path: Path) -> dict[str, str]:
    """Parse a file of NAME=VALUE lines. Errors never quote a line, because it may hold a password."""
    properties = {}
    for number, line in enumerate(_read(path).splitlines(), 1):
        if line.strip() and not line.lstrip().startswith("#"):
            name, separator, value = line.partition("=")
            if not separator:
                raise CommandError(f"line {number} of {path} must have the form NAME=VALUE", code=ExitCode.USAGE)
            properties[name.strip()] = value.strip()
    return properties


class Warnings:
    """Prints the mirror's warnings, and repeats each at most every few minutes."""

    def __init__(self) -> None:
        self._printed: set[str] = set()
        self._until = 0.0

    def __call__(self, text: str) -> None:
        if time.monotonic() > self._until:
            self._printed, self._until = set(), time.monotonic() + REPEAT_WARNING_S
        if text not in self._printed:
            self._printed.add(text)
            output.notice(output.printable(text))


@app.command("run")
@client_command
async def run_mirror(
    target: Target,
    topics: TopicsArgument,
    source: SourceOptions,
    exclude: Annotated[
        list[str] | None,
        typer.Option(metavar="TOPIC", help="A topic name or pattern to exclude from mirroring. Can be repeated."),
    ] = None,
    replicas: Annotated[
        int, typer.Option(min=0, help="The number of replicas of new topics. 0 uses the cluster's default.")
    ] = 0,
    interval: Annotated[
        float,
        typer.Option(
            min=0.1,
            max=10,
            help="How often to copy topic settings and consumer group offsets from the source, in seconds.",
        ),
    ] = MirrorOptions.interval_s,
    skip_deleted: Annotated[
        bool,
        typer.Option(
            "--skip-deleted", help="Skip records that the source deletes before they are copied, and keep mirroring."
        ),
    ] = False,
) -> None:
    """Continuously copy topics into this cluster, until 'raftmq mirror promote' makes the copies writable.

    Every record keeps its offset, timestamp, key and headers. Topic settings, added partitions and the positions of
    consumer groups and queue groups are copied too. The copies are read-only until 'raftmq mirror promote'.

    The command can be stopped at any moment, and resumes without loss or duplicates.
    """
    source.check()
    options, warn = MirrorOptions(topics, exclude or (), replicas, interval, skip_deleted), Warnings()
    try:
        async with target.client() as client, source.connect(warn) as connected:
            mirror = Mirror(connected, client, options, warn)
            progress = asyncio.create_task(_show_progress(mirror))
            try:
                await mirror.run()
            finally:
                progress.cancel()
                await asyncio.wait([progress])
    except MirrorError as error:
        raise CommandError(str(error), hint=error.hint) from None
    output.say("the mirror has finished, because all of its topics were promoted")


async def _show_progress(mirror: Mirror) -> None:
    """Show a live table in a terminal, and otherwise print a line now and then."""
    pause_s = PROGRESS_S if output.console.is_terminal else LOG_PROGRESS_S
    before, before_s = 0, time.monotonic()
    with _live() as live:
        while True:
            await asyncio.sleep(pause_s)
            rows = [
                (name, len(one.copiers), sum(c.copied_records for c in one.copiers), sum(c.lag for c in one.copiers))
                for name, one in mirror.topics.items()
            ]
            copied, lag, now_s = sum(row[2] for row in rows), sum(row[3] for row in rows), time.monotonic()
            rate = max(0, copied - before) / (now_s - before_s)
            before, before_s = copied, now_s
            summary = f"{output.plural(len(rows), 'topic')}: {copied:,} records copied, {rate:,.0f}/s, lag {lag:,}"
            if live is None:
                output.say(summary)
                continue
            worst = sorted(rows, key=lambda row: (-row[3], row[0]))[:ROWS_SHOWN]
            cells = [(name, *(f"{number:,}" for number in numbers)) for name, *numbers in worst]
            table = output.table("", ("topic", "#partitions", "#records copied", "#lag"), cells)
            live.update(output.stack(table, summary), refresh=True)


@contextmanager
def _live() -> Iterator[Live | None]:
    if not output.console.is_terminal:
        yield None
        return
    with Live(console=output.console, auto_refresh=False) as live:
        yield live


@app.command()
@client_command
async def status(
    target: Target,
    topics: Annotated[
        list[str] | None,
        typer.Argument(metavar="TOPIC", help="Topic names or patterns. Default: all mirrored topics."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show how far the mirrored topics are behind their sources."""
    async with target.client() as client:
        found = await describe_topics(Destination(client), await _mirrored(client, topics or ()))

    def row(topic: TopicStatus) -> tuple[object, ...]:
        lag = "unknown" if any(one.error for one in topic.partitions) else f"{topic.lag:,}"
        return topic.topic, len(topic.partitions), lag, _ago(topic.report_age_ms), topic.source

    columns = ("topic", "#partitions", "#lag", "last report", "source")
    output.show_list(found, columns, row, as_json=as_json, nothing="no mirrored topics")


async def _mirrored(client: Client, patterns: Sequence[str]) -> list[str]:
    """Return the mirrored topics that match `patterns`, or all if there are none. Each pattern must match one."""
    names = [topic.name for topic in await client.admin.list_topics() if topic.mirror_source]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise CommandError(f"no mirrored topic matches '{pattern}'", hint="'raftmq mirror status' lists them")
    return [name for name in names if not patterns or any(fnmatchcase(name, pattern) for pattern in patterns)]


def _ago(age_ms: int | None) -> str:
    return "never" if age_ms is None else f"{age_ms / 1000:,.0f} s ago"


@app.command()
@client_command
def promote(
    target: Target,
    topics: TopicsArgument,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Promote without waiting for the mirror to catch up. Records not yet copied are left behind.",
        ),
    ] = False,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait for the mirror to finish copying.")] = 60,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be promoted without changing anything.")
    ] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Stop mirroring topics and make them writable. This cannot be undone.

    Stop the source's producers and consumers first. The command waits until the running mirror confirms that everything
    is copied, shows the plan, and asks for confirmation unless --yes is given. If the source is lost, use --force.
    """
    planned: list[TopicStatus] = []

    async def plan() -> None:
        async with target.client() as client:
            destination, names = Destination(client), await _mirrored(client, topics)
            is_complete = not (force or dry_run) and await wait_until_complete(destination, names, wait)
            planned.extend(await describe_topics(destination, names))
        has_failed_groups = any(topic.failed_groups for topic in planned)
        document = {"complete": is_complete and not has_failed_groups, "topics": [asdict(topic) for topic in planned]}
        output.show_result(document, _plan(planned, is_complete), as_json=as_json)
        if not (is_complete or force or dry_run):
            raise CommandError(
                "nothing was promoted: no running mirror has confirmed that everything is copied",
                hint="stop the source's producers, end their open transactions, and keep 'raftmq mirror run' running; "
                "if the source is lost, or an earlier promotion was interrupted, use --force",
            )
        if has_failed_groups and not (force or dry_run):
            raise CommandError(
                "nothing was promoted: the committed offsets of some consumer groups could not be copied",
                hint="'raftmq mirror run' prints the groups and the reasons; --force promotes without their offsets",
            )

    async def apply() -> None:
        if dry_run:
            return
        async with target.client() as client:
            for topic in planned:
                await Destination(client).promote(topic.topic, topic.topic_id)
                (output.notice if as_json else output.say)(f"promoted {topic.topic}")

    run(plan)
    if not (yes or dry_run):
        confirm(f"Promote {output.plural(len(planned), 'topic')}?")
    return apply()


def _plan(topics: Sequence[TopicStatus], is_complete: bool) -> RenderableType:
    rows = [(topic.topic, len(topic.partitions), f"{topic.lag:,}", _ago(topic.report_age_ms)) for topic in topics]
    lines = [
        f"{topic.topic}/{one.partition}: "
        + (f"unknown ({one.error})" if one.error else f"offsets {one.end_offset} to {one.source_end_offset - 1}")
        for topic in topics
        for one in topic.partitions
        if one.error or one.lag
    ]
    if len(lines) > ROWS_SHOWN:
        lines[ROWS_SHOWN:] = [f"and {len(lines) - ROWS_SHOWN:,} more, which --json lists"]
    if lines:
        lines.insert(0, "Not copied yet:")
    failed = [topic for topic in topics if topic.failed_groups]
    lines += [
        f"{topic.topic}: the offsets of {output.plural(topic.failed_groups, 'consumer group')} could not be copied."
        for topic in failed
    ]
    if is_complete:
        lines.append("All records are copied." if failed else "Everything is copied.")
    else:
        lines.append(
            "Records that the source accepted after the last report are not counted here, and may be missing too."
        )
    lines.append("A promotion stops the mirror for these topics and makes them writable.")
    return output.stack(
        output.table("", ("topic", "#partitions", "#not copied", "last report"), rows), "\n".join(lines)
    )
