"""``raftmq rabbitmq`` imports definitions and moves messages from RabbitMQ."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, RetryNotifier, Target, Work, YesOption, client_command
from raftmq.cli.commands.rabbitmq import amqp_consumer, definitions, vhost_selection
from raftmq.cli.commands.rabbitmq.import_run import KINDS, ImportResult, ImportRun
from raftmq.cli.commands.rabbitmq.message_transfer import QueueTransfer
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input.options import build_read_options
from raftmq.cli.removal_prompts import confirm_if_counted
from raftmq.client import Client
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost
from raftmq.errors import UnknownTopic
from raftmq.protocols.amqp.declarations import parse_stored_declaration
from raftmq.server.definitions.rabbitmq.access_plan import AccessPlan, access_plan_of
from raftmq.server.definitions.rabbitmq.export_schema import Definitions
from raftmq.server.definitions.rabbitmq.import_plan import Plan, Remarks, plan_vhost_imports, skipped_global_definitions

app = typer.Typer(help="Migrate from RabbitMQ: import definitions and move messages.", no_args_is_help=True)

SOURCE_VARIABLE = "RAFTMQ_MOVE_FROM"
NAMES_SHOWN = 20
PROGRESS_INTERVAL_S = 10.0
"""The interval between progress lines when the output is not a terminal."""

IntoOption = Annotated[
    str | None,
    typer.Option(metavar="VHOST", help="The destination virtual host in raftmq. Default: the one of the same name."),
]


@app.command("import")
@client_command
async def import_definitions(
    target: Target,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="The definitions file from 'rabbitmqctl export_definitions' or the management UI. Use '-' for "
            "standard input.",
        ),
    ],
    vhost: Annotated[str | None, typer.Option(metavar="NAME", help="The virtual host to import. Default: all.")] = None,
    into: IntoOption = None,
    skip_users: Annotated[bool, typer.Option("--skip-users", help="Do not import users and permissions.")] = False,
    encoding: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="The file's character encoding. By default, UTF-8, UTF-16 or UTF-32 is detected."
        ),
    ] = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be imported without changing anything.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Create the virtual hosts, policies, durable queues, exchanges, bindings and users that RabbitMQ exported.

    Everything that is skipped is listed. The import is safe to repeat, and never removes anything. If an object already
    exists with different settings, the rest is created and the exit code is 4.
    """
    # These load parts of the node, which 'move' does not need.
    from raftmq.cli.commands.rabbitmq.access_import import import_access
    from raftmq.cli.commands.rabbitmq.topology_import import import_topology

    exported = definitions.read(file, build_read_options(encoding).encoding)
    vhosts = vhost_selection.select_vhosts(exported, vhost, into)
    async with target.client() as client:
        with output.notices.status("importing"):
            vhosts = await vhost_selection.destinations_of_import(client, exported, vhosts, vhost, into)
            plans = plan_vhost_imports(exported, vhosts)
            access = AccessPlan() if skip_users else access_plan_of(exported, vhosts, all_users=vhost is None)
            run = ImportRun(client, dry_run)
            await import_topology(run, plans)
            await import_access(run, access)
    outcome = run.result
    _show_import_result(
        *_collect_skipped_and_changed(exported, vhosts, plans, access), outcome, dry_run=dry_run, as_json=as_json
    )
    if outcome.missing_vhosts:
        raise CommandError(
            f"the queues and exchanges of {output.format_count(outcome.missing_vhosts, 'virtual host')} were not "
            f"imported",
            hint="remove the cause that is listed above, or import one into / with --vhost NAME --into /",
            code=ExitCode.REFUSED,
        )
    if any(what != "bindings" for what, _ in outcome.conflicts):
        raise CommandError(
            "some queues or exchanges already exist with settings that differ from the file",
            hint="remove them with 'raftmq topic delete' or 'raftmq exchange delete', then import again",
            code=ExitCode.REFUSED,
        )
    if outcome.conflicts:
        raise CommandError("some bindings in the file could not be created", code=ExitCode.REFUSED)


def _collect_skipped_and_changed(
    exported: Definitions, vhosts: Collection[str], plans: Sequence[Plan], access: AccessPlan
) -> tuple[Remarks, Remarks]:
    """Collect the objects that a RabbitMQ import skipped, and those that it changed, with the reasons.

    Names outside of "/" are followed by their virtual host.
    """
    left_out = Remarks()
    changed = Remarks()
    parts: list[Plan | AccessPlan] = [*plans, access]
    for part in parts:
        suffix = f" (in {part.vhost.name})" if isinstance(part, Plan) and part.vhost != DEFAULT_VHOST else ""
        for collected, remarks in ((left_out, part.left_out), (changed, part.changed)):
            for (what, why), names in remarks.items():
                collected.add(what, why, *(name + suffix for name in names))
    for (what, why), names in skipped_global_definitions(exported).items():
        left_out.add(what, why, *names)
    left_out.add(
        "virtual hosts", "they were not selected", *(name for name in exported.vhost_names if name not in vhosts)
    )
    return left_out, changed


def _show_import_result(
    left_out: Remarks, changed: Remarks, outcome: ImportResult, *, dry_run: bool, as_json: bool
) -> None:
    counts = {"made": outcome.made, "altered": outcome.altered, "present": outcome.present}
    remarks = {"left_out": left_out, "changed": changed, "conflicts": outcome.conflicts}
    if as_json:
        numbers = {name: {kind: counted[kind] for kind in KINDS} for name, counted in counts.items()}
        output.show_json(
            {"dry_run": dry_run, **numbers, **{name: _remarks_to_json(section) for name, section in remarks.items()}}
        )
        return
    columns = ("", *(("#to create", "#to alter") if dry_run else ("#created", "#altered")), "#existing")
    output.show(output.table("", columns, ([kind, *(counted[kind] for counted in counts.values())] for kind in KINDS)))
    for title, section in zip(
        ("skipped", "imported with changes", "already exists with different settings"), remarks.values(), strict=True
    ):
        if section:
            output.print_text(f"\n{title}:")
        for (what, why), names in section.items():
            more = f", and {len(names) - NAMES_SHOWN:,} more (--json lists all)" if len(names) > NAMES_SHOWN else ""
            for line in (f"  {what}: {', '.join([*names][:NAMES_SHOWN])}{more}", f"    {why}"):
                output.print_text(output.make_printable(line))


def _remarks_to_json(remarks: Remarks) -> list[dict[str, object]]:
    return [{"what": what, "why": why, "names": [*names]} for (what, why), names in remarks.items()]


@app.command()
@client_command
def move(
    target: Target,
    queue: Annotated[
        str, typer.Argument(metavar="QUEUE", help="The name of the queue in RabbitMQ.", show_default=False)
    ],
    url: Annotated[
        str,
        typer.Option(
            "--from",
            envvar=SOURCE_VARIABLE,
            metavar="URL",
            help=f"The URL of the source broker: {amqp_consumer.FORM}.",
            show_default=False,
        ),
    ],
    to: Annotated[
        str, typer.Option(metavar="QUEUE", help="The name of the destination queue in raftmq. Default: the same name.")
    ] = "",
    into: IntoOption = None,
    follow: Annotated[bool, typer.Option("--follow", help="Keep moving new messages until Ctrl-C.")] = False,
    ca: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            exists=True,
            dir_okay=False,
            help="The CA certificate that verifies the source broker, for amqps:// URLs.",
        ),
    ] = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Move a queue's messages from RabbitMQ to raftmq, preserving their order and properties.

    Each message is acknowledged in RabbitMQ only after raftmq has stored it. Run the command again to resume after any
    interruption. Ctrl-C leaves no message in both brokers, but a crash may.

    If the destination's length limit may drop messages, the command counts them and asks, unless --yes is given.
    """
    try:
        address = amqp_consumer.AmqpUrl.parse(url)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--from") from None
    if ca is not None and not address.is_tls:
        raise typer.BadParameter("requires an amqps:// URL, because amqp:// is not encrypted", param_hint="--ca")

    async def destination(client: Client) -> VirtualHost:
        return VirtualHost(into) if into else await vhost_selection.destination_of_move(client, address.vhost)

    async def count_waiting() -> int:
        async with amqp_consumer.open_source(address, queue, ca) as opened:
            ready, _ = await opened.count()
            await opened.close()
        return ready

    async def count_dropped(client: Client) -> int:
        return await _count_overflow(client, (await destination(client)).broker_name(to or queue), count_waiting)

    if not yes:
        confirm_if_counted(target, count_dropped, f"Move the queue, and exceed the length limit of {to or queue}?")

    async def work() -> None:
        async with target.client(RetryNotifier(to or queue)) as client:
            vhost = await destination(client)
            name = vhost.broker_name(to or queue)
            try:
                topic = await client.admin.describe_topic(name)
            except UnknownTopic:
                hint = "import it, declare it in an application, or choose another with --to and --into"
                where = "raftmq" if vhost == DEFAULT_VHOST else f"the virtual host {vhost.name} of raftmq"
                raise CommandError(
                    f"queue {to or queue} does not exist in {where}", hint=hint, code=ExitCode.REFUSED
                ) from None
            async with client.producer(name) as producer, amqp_consumer.open_source(address, queue, ca) as opened:
                ready, consumers = await opened.count()
                if consumers:
                    output.print_notice(
                        f"{queue} has {output.format_count(consumers, 'consumer')} in RabbitMQ: the messages that they "
                        f"receive are not moved"
                    )
                with _progress_bar(None if follow else ready) as progress:
                    moving = QueueTransfer(
                        opened, producer, parse_stored_declaration(topic.amqp_settings), client.time_ms, progress
                    )
                    await _run_move(moving, None if follow else ready, as_json=as_json)

    return work()


async def _count_overflow(client: Client, topic: str, count_new: Callable[[], Awaitable[int]]) -> int:
    """Return the most messages that a queue of `topic` drops at its length limit when the new ones arrive."""
    try:
        groups = await client.queues.list_groups(topic)
    except UnknownTopic:
        return 0
    dropped = 0
    for group in groups:
        settings = group.effective_settings or group.settings
        limit = settings.depth
        if settings.at_overflow != "drop" or limit.holds_back or not (limit.max_records or limit.max_bytes):
            continue
        if new := await count_new():
            _, partitions = await client.queues.describe_group(topic, group.group)
            room = 0 if limit.max_bytes else limit.max_records  # AMQP does not report the size of a queue
            dropped = max(dropped, sum(counts.backlog for counts in partitions) + new - room)
    return dropped


async def _run_move(moving: QueueTransfer, wanted: int | None, *, as_json: bool) -> None:
    """Move a queue's messages from RabbitMQ, and print the result. After the first Ctrl-C, the messages in flight are
    finished.
    """
    running = asyncio.create_task(moving.run(wanted))
    left = None
    try:
        try:
            await asyncio.shield(running)
        except asyncio.CancelledError:
            moving.is_ending = True
            output.print_notice("stopping once the messages in flight are moved")
            await running
        left, _ = await moving.source.count()
        await moving.source.close()
    except CommandError:
        with suppress(CommandError):
            await moving.source.close()
        raise
    finally:
        summary = f"moved {output.format_count(moving.moved, 'message')}" + (
            f"; {left:,} remain in the source queue" if left else ""
        )
        output.show_result({"moved": moving.moved, "left": left}, summary, as_json=as_json)
    if moving.is_ending:
        raise asyncio.CancelledError


@contextmanager
def _progress_bar(total: int | None) -> Iterator[Callable[[int], None]]:
    columns = TextColumn("{task.completed:,.0f} moved"), BarColumn(), TimeRemainingColumn()
    is_shown = output.notices.is_terminal
    reported_s = time.monotonic()
    with Progress(*columns, console=output.notices, disable=not is_shown, transient=True) as bar:
        task = bar.add_task("move", total=total)

        def progress(moved: int) -> None:
            nonlocal reported_s
            bar.update(task, completed=moved)
            if not is_shown and time.monotonic() >= reported_s + PROGRESS_INTERVAL_S:
                reported_s = time.monotonic()
                output.print_notice(f"{moved:,} moved{'' if total is None else f' of {total:,}'}")

        yield progress
