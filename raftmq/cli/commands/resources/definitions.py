"""``raftmq definitions`` applies a file of topics, queues, exchanges, users and ACLs."""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, client_command
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client.admin.rpc_caller import RpcCaller
from raftmq.definitions.apply import ResourceState, apply_resources
from raftmq.server.definitions.resource_loader import load_resources

app = typer.Typer(help="Create the topics, queues, exchanges, users and ACLs that a file lists.", no_args_is_help=True)


@app.callback()
def _keep_as_command_group() -> None:
    """Make Typer treat 'apply' as a subcommand, even though it is the only one."""


@app.command()
@client_command
async def apply(
    target: Target,
    file: Annotated[
        Path,
        typer.Argument(
            metavar="FILE",
            help="The file that lists the topics, queues, exchanges, users and ACLs to create.",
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
    as_json: JsonOption = False,
) -> None:
    """Create everything in the file that the cluster does not have yet.

    The command is safe to repeat, and never changes or deletes anything. If something exists with other settings or
    cannot be created, the rest is still created and the exit code is 4.
    """
    resources = load_resources(file)
    async with target.client() as client:
        results = await apply_resources(RpcCaller(client._router).call, resources, dry_run=dry_run)
    counts = Counter(result.state for result in results)
    rows = [
        {"resource": result.resource.title, "state": result.state.value, "detail": result.detail} for result in results
    ]
    if as_json:
        output.show_json(rows)
    else:
        for row in rows:
            if row["state"] != ResourceState.UNCHANGED.value:
                output.print_text(f"{row['state']:<9} {row['resource']}{row['detail'] and ': '}{row['detail']}")
        output.print_notice(
            ", ".join(f"{count} {state.value}" for state, count in counts.items()) or "the file is empty"
        )
    if counts[ResourceState.DIFFERENT] or counts[ResourceState.FAILED]:
        hint = (
            "'raftmq topic alter' and 'raftmq queue set' change existing settings"
            if counts[ResourceState.DIFFERENT]
            else ""
        )
        raise CommandError(
            "some definitions in the file differ from the cluster's, or could not be created",
            hint=hint,
            code=ExitCode.REFUSED,
        )
