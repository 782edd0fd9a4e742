"""``raftmq definitions`` applies a file of topics, queues, exchanges, users and ACLs."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command, confirm
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.removal_prompts import look_up
from raftmq.client import Client
from raftmq.client.admin.rpc_caller import RpcCaller
from raftmq.definitions.apply import ResourceState, Result, apply_resources
from raftmq.definitions.resources import Resource
from raftmq.server.definitions.rabbitmq_resources import load_any_format

app = typer.Typer(
    help="Create or update the topics, queues, exchanges, users and ACLs that a file lists.", no_args_is_help=True
)


@app.callback()
def _keep_as_command_group() -> None:
    """Make Typer treat 'apply' as a subcommand, even though it is the only one."""


@app.command()
@client_command
def apply(
    target: Target,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="The file that lists the topics, queues, exchanges, users and ACLs, in raftmq's or RabbitMQ's format.",
            show_default=False,
        ),
    ],
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Show which definitions the cluster lacks or has with different settings, without changing anything.",
        ),
    ] = False,
    update: Annotated[
        bool,
        typer.Option(
            "--update",
            help="Also change the settings and passwords that differ from the file, after a preview and a "
            "confirmation.",
        ),
    ] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Create everything in the file that the cluster does not have yet, and with --update change what differs.

    The command is safe to repeat, and never deletes a resource. If something cannot be created, or still differs from
    the file afterwards, the rest is applied anyway and the exit code is 4.
    """
    resources = load_any_format(file, lambda what: output.print_notice(output.make_printable(f"not as given: {what}")))

    def run(client: Client, may_delete: Callable[[Resource], bool], *, dry_run: bool) -> Awaitable[list[Result]]:
        call = RpcCaller(client._router).call
        return apply_resources(call, resources, dry_run=dry_run, update=update, may_delete_messages=may_delete)

    confirmed: set[object] = set()
    if update and not (yes or dry_run):
        preview = look_up(target, lambda client: run(client, lambda _: True, dry_run=True))
        confirmed = {result.resource.identity for result in preview if result.deletes_messages}
        if confirmed or any(result.state is ResourceState.OUTDATED for result in preview):
            for line in _lines(preview):
                output.print_notice(line)
            with redirect_stdout(sys.stderr):  # The question must not get into the JSON.
                confirm("Make these changes, which may delete messages?" if confirmed else "Make these changes?")

    def may_delete(resource: Resource) -> bool:
        return update and (yes or dry_run or resource.identity in confirmed)

    async def work() -> None:
        async with target.client() as client:
            _report(await run(client, may_delete, dry_run=dry_run), as_json=as_json, suggests_update=not update)

    return work()


def _lines(results: Sequence[Result]) -> list[str]:
    return [
        output.make_printable(f"{result.state.value:<9} {result.resource.title}{result.detail and ': '}{result.detail}")
        for result in results
        if result.state is not ResourceState.UNCHANGED
    ]


def _report(results: Sequence[Result], *, as_json: bool, suggests_update: bool) -> None:
    """Print the results. Raises CommandError if the cluster does not agree with the file."""
    counts = Counter(result.state for result in results)
    if as_json:
        output.show_json(
            [{"resource": one.resource.title, "state": one.state.value, "detail": one.detail} for one in results]
        )
    else:
        for line in _lines(results):
            output.print_text(line)
        output.print_notice(
            ", ".join(f"{count} {state.value}" for state, count in counts.items()) or "the file is empty"
        )
    if counts[ResourceState.DIFFERENT] or counts[ResourceState.FAILED]:
        may_update = any(one.state is ResourceState.DIFFERENT and not one.is_blocked for one in results)
        raise CommandError(
            "some definitions in the file differ from the cluster's, or could not be applied",
            hint="--update changes existing settings" if suggests_update and may_update else "",
            code=ExitCode.REFUSED,
        )
