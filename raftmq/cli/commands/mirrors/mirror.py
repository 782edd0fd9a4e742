"""``raftmq mirror``: copy topics from Kafka or from another raftmq cluster, and promote the copies to make them
writable.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from typing import Annotated

import typer
from rich.live import Live

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command, confirm, run, stored_patterns
from raftmq.cli.commands.mirrors.mirror_failback import failback
from raftmq.cli.commands.mirrors.mirror_options import ExcludeOption, SourceOptions, TopicsArgument
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.mirror_verdict import ALL_KINDS, ROWS_SHOWN, Verdict, format_age
from raftmq.client.client import Client
from raftmq.errors import RaftmqError
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Kind
from raftmq.mirror.promotion import (
    MirrorWaitResult,
    TopicStatus,
    describe_topics,
    findings_of,
    has_comparison,
    wait_for_mirror,
)
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import MirrorError
from raftmq.mirror.state_catalog import OPTIONS

app = typer.Typer(
    help="Copy topics with their offsets from Kafka or another raftmq cluster, and promote the copies to make them "
    "writable.",
    no_args_is_help=True,
)

PROGRESS_S = 1.0
LOG_PROGRESS_S = 10.0
"""How often the progress is printed if the output is not a terminal."""
REPEAT_WARNING_S = 300.0


class WarningPrinter:
    """Prints the mirror's warnings, and repeats each at most every few minutes."""

    def __init__(self) -> None:
        self._printed: set[str] = set()
        self._suppress_repeats_until = 0.0

    def __call__(self, text: str) -> None:
        if time.monotonic() > self._suppress_repeats_until:
            self._printed, self._suppress_repeats_until = set(), time.monotonic() + REPEAT_WARNING_S
        if text not in self._printed:
            self._printed.add(text)
            output.print_notice(output.make_printable(text))


@app.command("run")
@client_command
async def run_mirror(
    target: Target,
    topics: TopicsArgument,
    source: SourceOptions,
    exclude: ExcludeOption = None,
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
    include: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KIND",
            help="Also copy 'users' (with their passwords and access keys), 'acls' or 'quotas' from a raftmq source. "
            "Can be repeated.",
        ),
    ] = None,
) -> None:
    """Continuously copy topics into this cluster, until 'raftmq mirror promote' makes the copies writable.

    Every record keeps its offset, timestamp, key and headers. Topic settings, added partitions and the positions of
    consumer groups and queue groups are copied too. From raftmq, so are virtual hosts, exchanges, bindings and
    policies. The copies are read-only until 'raftmq mirror promote'.

    The command can be stopped at any moment, and resumes without loss or duplicates. A topic that fails is quarantined
    and retried, and the others are still copied.
    """
    source.check()
    if include and not (source.from_raftmq and set(include) <= set(OPTIONS)):
        raise CommandError(f"--include needs --from-raftmq, and one of {', '.join(OPTIONS)}", code=ExitCode.USAGE)
    options = MirrorOptions(topics, exclude or (), replicas, interval, skip_deleted, include or ())
    warn = WarningPrinter()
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
    output.print_text("the mirror has finished, because all of its topics were promoted")


async def _show_progress(mirror: Mirror) -> None:
    """Show a live table in a terminal, and otherwise print a line now and then."""
    pause_s = PROGRESS_S if output.console.is_terminal else LOG_PROGRESS_S
    before = 0
    before_s = time.monotonic()
    with _live_display() as live:
        while True:
            await asyncio.sleep(pause_s)
            rows = [
                (
                    name,
                    len(topic.copiers),
                    sum(c.copied_records for c in topic.copiers),
                    sum(c.lag for c in topic.copiers),
                )
                for name, topic in mirror.topics.items()
            ]
            copied, lag, now_s = sum(row[2] for row in rows), sum(row[3] for row in rows), time.monotonic()
            rate = max(0, copied - before) / (now_s - before_s)
            before = copied
            before_s = now_s
            summary = (
                f"{output.format_count(len(rows), 'topic')}: {copied:,} records copied, {rate:,.0f}/s, lag {lag:,}"
            )
            if live is None:
                output.print_text(summary)
                continue
            worst = sorted(rows, key=lambda row: (-row[3], row[0]))[:ROWS_SHOWN]
            cells = [(name, *(f"{number:,}" for number in numbers)) for name, *numbers in worst]
            table = output.table("", ("topic", "#partitions", "#records copied", "#lag"), cells)
            live.update(output.stack_vertically(table, summary), refresh=True)


@contextmanager
def _live_display() -> Iterator[Live | None]:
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
        typer.Argument(
            metavar="TOPIC", callback=stored_patterns, help="Topic names or patterns. Default: all mirrored topics."
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show how far the mirrored topics are behind their sources."""
    async with target.client() as client:
        mirrored_topics = await describe_topics(
            Destination(client), await _select_mirrored_topics(client, topics or ()), last_known=True
        )

    def row(topic: TopicStatus) -> tuple[object, ...]:
        lag = "unknown" if any(partition.error for partition in topic.partitions) else f"{topic.lag:,}"
        return topic.topic, len(topic.partitions), lag, format_age(topic.report_age_ms), topic.source

    columns = ("topic", "#partitions", "#lag", "last report", "source")
    output.show_list(mirrored_topics, columns, row, as_json=as_json, nothing="no mirrored topics")
    if differences := sum(not finding.is_limit for finding in findings_of(mirrored_topics, topics or ["*"])):
        output.print_notice(
            f"the mirror has reported {output.format_count(differences, 'difference')}: see 'raftmq mirror verify'"
        )


async def _select_mirrored_topics(client: Client, patterns: Sequence[str]) -> list[str]:
    """Return the mirrored topics that match `patterns`, or all if there are none. Each pattern must match one."""
    names = [topic.name for topic in await client.admin.list_topics() if topic.mirror_source]
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise CommandError(f"no mirrored topic matches '{pattern}'", hint="'raftmq mirror status' lists them")
    return [name for name in names if not patterns or any(fnmatchcase(name, pattern) for pattern in patterns)]


AcceptOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KIND",
        help="A kind of difference to accept, as the list of differences names it, or 'all'. Can be repeated.",
    ),
]


async def _wait_for_comparison(
    client: Client,
    patterns: Sequence[str],
    accept: Sequence[str],
    wait_s: float | None,
    *,
    is_source_live: bool = False,
) -> Verdict:
    """Wait up to `wait_s` for the mirror to compare the topics that match `patterns`, or else use its last reports."""
    for kind in accept:
        if kind != ALL_KINDS and kind not in set(Kind):
            hint = f"the kinds are {', '.join(Kind)} and {ALL_KINDS}"
            raise CommandError(f"--accept does not know the kind '{kind}'", hint=hint, code=ExitCode.USAGE)
    destination = Destination(client)
    names = await _select_mirrored_topics(client, patterns)
    if not names:
        raise CommandError("this cluster has no mirrored topics", hint="'raftmq mirror run' creates them")
    if wait_s is None:
        confirmation = MirrorWaitResult(await describe_topics(destination, names, last_known=True), False, [])
    else:
        confirmation = await wait_for_mirror(destination, names, wait_s, is_source_live=is_source_live)
    findings = findings_of(confirmation.topics, patterns or ["*"])
    if not confirmation.is_confirmed:  # Only the reports of other topics say why one is quarantined.
        with suppress(RaftmqError):
            others = await describe_topics(
                destination,
                [name for name in await _select_mirrored_topics(client, ()) if name not in names],
                last_known=True,
            )
            relayed = (finding for finding in findings_of(others) if finding.topic in names)
            findings = sorted({*findings, *relayed})
    return Verdict(confirmation, findings, accept, is_source_live)


@app.command()
@client_command
async def verify(
    target: Target,
    topics: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="TOPIC", callback=stored_patterns, help="Topic names or patterns. Default: all mirrored topics."
        ),
    ] = None,
    accept: AcceptOption = None,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait for the mirror's comparison.")] = 60,
    as_json: JsonOption = False,
) -> None:
    """Compare the copies with their source, and list every difference. Applications can keep running.

    The running mirror makes the comparison. The exit code is 0 if nothing differs, 1 if something differs or the mirror
    does not catch up in time, and 3 if no mirror has compared the topics.
    """
    async with target.client() as client:
        verdict = await _wait_for_comparison(client, topics or (), accept or (), wait, is_source_live=True)
    output.show_result(verdict.to_json(), verdict.render(), as_json=as_json)
    if verdict.confirmation.silent or not has_comparison(verdict.confirmation.topics):
        raise CommandError(
            f"no running mirror has compared the topics{verdict.format_unreported_topics()}",
            hint="check that 'raftmq mirror run' is running and reaches its source, and that it and this cluster are "
            "up to date",
            code=ExitCode.UNAVAILABLE,
        )
    if verdict.unaccepted_differences:
        raise CommandError(
            verdict.format_summary(), hint=f"correct that, or ignore it with {verdict.format_accept_flags()}"
        )
    if not verdict.confirmation.is_confirmed:
        raise CommandError(
            f"the mirror has not caught up within {wait:g} s", hint="'raftmq mirror status' shows its lag"
        )


@app.command()
@client_command
def promote(
    target: Target,
    topics: TopicsArgument,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Promote without waiting for the mirror to catch up, and accept all differences. Records not yet "
            "copied are left behind.",
        ),
    ] = False,
    accept: AcceptOption = None,
    wait: Annotated[float, typer.Option(min=0, help="Seconds to wait for the mirror to finish copying.")] = 60,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be promoted without changing anything.")
    ] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Stop mirroring topics and make them writable.

    Stop the source's producers and consumers first. The command waits until the running mirror has copied all records
    and compared both sides. It lists every difference, and refuses unless you accept it. Then it asks for confirmation,
    unless --yes is given. If the source is lost, use --force, which lists what was last known to differ.
    """
    planned: list[TopicStatus] = []

    async def plan() -> None:
        async with target.client() as client:
            verdict = await _wait_for_comparison(client, topics, accept or (), None if force or dry_run else wait)
        planned.extend(verdict.confirmation.topics)
        effect = "A promotion stops the mirror for these topics and makes them writable."
        output.show_result(verdict.to_json(), verdict.render(effect), as_json=as_json)
        if force or dry_run:
            return
        if not verdict.confirmation.is_confirmed:
            raise CommandError(
                "nothing was promoted: no running mirror has confirmed that everything is copied"
                + verdict.format_unreported_topics(),
                hint="stop the source's producers, end their open transactions, and keep 'raftmq mirror run' running; "
                "if the source is lost, or an earlier promotion was interrupted, use --force",
            )
        if verdict.unaccepted_differences:
            raise CommandError(
                f"nothing was promoted: {verdict.format_summary()}",
                hint="correct the differences and try again, or promote despite them with "
                + verdict.format_accept_flags(),
            )

    async def apply() -> None:
        if dry_run:
            return
        async with target.client() as client:
            for topic in planned:
                await Destination(client).promote(topic.topic, topic.topic_id)
                (output.print_notice if as_json else output.print_text)(f"promoted {topic.topic}")

    run(plan)
    if not (yes or dry_run):
        confirm(f"Promote {output.format_count(len(planned), 'topic')}?")
    return apply()


app.command()(failback)
