"""``raftmq rabbitmq``: the commands that import definitions, and move messages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated

import typer
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn

from raftmq.cli import output
from raftmq.cli.commands.rabbitmq import definitions, source
from raftmq.cli.commands.rabbitmq.importing import KINDS, Imported, carry_out
from raftmq.cli.commands.rabbitmq.moving import Move
from raftmq.cli.commands.rabbitmq.plan import Plan, Remarks, plan_of
from raftmq.cli.exits import CommandError, ExitCode
from raftmq.cli.input.options import reading_of
from raftmq.cli.runtime import JsonOption, Target, Waits, client_command
from raftmq.errors import UnknownTopic
from raftmq.protocols.amqp.declarations import from_label, own_name

app = typer.Typer(help="From RabbitMQ: import its definitions, move the messages of a queue.", no_args_is_help=True)

SOURCE_VARIABLE = "RAFTMQ_MOVE_FROM"
NAMES_SHOWN = 20
TOLD_EVERY_S = 10.0
"""Of progress, where no terminal shows it."""


@app.command("import")
@client_command
async def import_definitions(
    target: Target,
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="From 'rabbitmqctl export_definitions' or the UI; '-': standard input."),
    ],
    vhost: Annotated[
        str | None, typer.Option(metavar="NAME", help="Which virtual host. Unset: the only one that is used, or /.")
    ] = None,
    encoding: Annotated[
        str | None, typer.Option(metavar="NAME", help="Of the file. Unset: UTF-8, -16 or -32, as it shows.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only tell what would be done.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Make the durable queues, exchanges and bindings that RabbitMQ has exported, with the settings of their policies.

    Names all that is left out. May be repeated: nothing is removed. Exit code 4 where something of the same name is
    there and differs; the rest is made.
    """
    found = definitions.read(file, reading_of(encoding).encoding)
    plan = plan_of(found, _chosen(found, vhost))
    async with target.client() as client:
        with output.notices.status("importing"):
            outcome = await carry_out(client, plan, dry_run=dry_run)
    _show(plan, outcome, dry_run=dry_run, as_json=as_json)
    if outcome.conflicts:
        raise CommandError(
            "some are here already, and differ from the file",
            hint="'raftmq topic delete' and 'raftmq exchange delete' make way; then import again",
            code=ExitCode.REFUSED,
        )


def _chosen(found: definitions.Definitions, vhost: str | None) -> str:
    used = found.used_vhosts
    chosen = vhost if vhost is not None else used[0] if len(used) == 1 else "/"
    if used and chosen not in used:
        raise CommandError(
            f"the file has no queues or exchanges in virtual host {chosen}",
            hint=f"--vhost chooses one of: {', '.join(used)}",
            code=ExitCode.USAGE,
        )
    return chosen


def _show(plan: Plan, outcome: Imported, *, dry_run: bool, as_json: bool) -> None:
    counts = {"made": outcome.made, "altered": outcome.altered, "present": outcome.present}
    remarks = {"left_out": plan.left_out, "changed": plan.changed, "conflicts": outcome.conflicts}
    if as_json:
        numbers = {name: {kind: counted[kind] for kind in KINDS} for name, counted in counts.items()}
        output.show_json({"dry_run": dry_run, **numbers, **{name: _listed(said) for name, said in remarks.items()}})
        return
    columns = ("", *(("#to make", "#to alter") if dry_run else ("#made", "#altered")), "#there already")
    output.show(output.table("", columns, ([kind, *(counted[kind] for counted in counts.values())] for kind in KINDS)))
    for title, said in zip(
        ("left out", "taken otherwise", "here already, and different"), remarks.values(), strict=True
    ):
        if said:
            output.say(f"\n{title}:")
        for (what, why), names in said.items():
            more = f", and {len(names) - NAMES_SHOWN:,} more (--json names all)" if len(names) > NAMES_SHOWN else ""
            for line in (f"  {what}: {', '.join([*names][:NAMES_SHOWN])}{more}", f"    {why}"):
                output.say(output.printable(line))


def _listed(remarks: Remarks) -> list[dict[str, object]]:
    return [{"what": what, "why": why, "names": [*names]} for (what, why), names in remarks.items()]


@app.command()
@client_command
async def move(
    target: Target,
    queue: Annotated[str, typer.Argument(metavar="QUEUE", help="Its name at the source.", show_default=False)],
    url: Annotated[
        str, typer.Option("--from", envvar=SOURCE_VARIABLE, metavar="URL", help=f"{source.FORM}.", show_default=False)
    ],
    to: Annotated[str, typer.Option(metavar="QUEUE", help="Its name here, if that is another.")] = "",
    follow: Annotated[bool, typer.Option("--follow", help="Also move all that come, until Ctrl-C.")] = False,
    ca: Annotated[
        Path | None,
        typer.Option(metavar="FILE", exists=True, dir_okay=False, help="With amqps: who has signed for the source."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Move the messages that a queue has at RabbitMQ to the queue here, in their order, with all their properties.

    Each is acknowledged there once it is safe here. Run it again to go on after any end. Ctrl-C leaves no message in
    both places; a crash may.
    """
    try:
        address = source.Address.parse(url)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--from") from None
    if ca is not None and not address.is_tls:
        raise typer.BadParameter("is for amqps://; amqp:// would send all in plain text", param_hint="--ca")
    name = own_name(to or queue)
    async with target.client(Waits(name)) as client:
        try:
            topic = await client.admin.describe_topic(name)
        except UnknownTopic:
            hint = "'raftmq rabbitmq import' makes it, or a program that declares it; --to names another"
            raise CommandError(f"there is no queue {to or queue} here", hint=hint, code=ExitCode.REFUSED) from None
        async with client.producer(name) as producer, source.opened(address, queue, ca) as opened:
            ready, consumers = await opened.count()
            if consumers:
                output.notice(f"{queue} has {output.plural(consumers, 'consumer')} there: what they get is not moved")
            with _progress(None if follow else ready) as progress:
                moving = Move(opened, producer, from_label(topic.amqp_settings), client.time_ms, progress)
                await _to_its_end(moving, None if follow else ready, as_json=as_json)


async def _to_its_end(moving: Move, wanted: int | None, *, as_json: bool) -> None:
    """The first Ctrl-C lets what is under way arrive."""
    running, left = asyncio.create_task(moving.run(wanted)), None
    try:
        try:
            await asyncio.shield(running)
        except asyncio.CancelledError:
            moving.is_ending = True
            output.notice("ending when those under way are moved")
            await running
        left, _ = await moving.source.count()
        await moving.source.close()
    except CommandError:
        with suppress(CommandError):
            await moving.source.close()
        raise
    finally:
        said = f"moved {output.plural(moving.moved, 'message')}" + (f"; {left:,} more are there now" if left else "")
        output.show_result({"moved": moving.moved, "left": left}, said, as_json=as_json)
    if moving.is_ending:
        raise asyncio.CancelledError


@contextmanager
def _progress(total: int | None) -> Iterator[Callable[[int], None]]:
    columns = TextColumn("{task.completed:,.0f} moved"), BarColumn(), TimeRemainingColumn()
    is_shown, told_s = output.notices.is_terminal, time.monotonic()
    with Progress(*columns, console=output.notices, disable=not is_shown, transient=True) as bar:
        task = bar.add_task("move", total=total)

        def progress(moved: int) -> None:
            nonlocal told_s
            bar.update(task, completed=moved)
            if not is_shown and time.monotonic() >= told_s + TOLD_EVERY_S:
                told_s = time.monotonic()
                output.notice(f"{moved:,} moved{'' if total is None else f' of {total:,}'}")

        yield progress
