"""``raftmq apply`` carries out the plan that a command with ``--dry-run`` has made."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftmq.cli import output
from raftmq.cli.runtime import Target, client_command
from raftmq.client import Client
from raftmq.errors import RaftmqError, Unimplemented


@client_command
async def apply(
    target: Target, plan: Annotated[str, typer.Argument(metavar="PLAN", help="Its id, as --dry-run has told it.")]
) -> None:
    """Carry out just what a command with --dry-run has said, or nothing if things have changed since."""
    async with target.client() as client:
        output.say(await client.plans.apply(plan))


async def offer(client: Client, **change: Any) -> None:
    """After a dry run: make a plan of `change` (see ``Plans.make``), and say how it is carried out."""
    try:
        plan = await client.plans.make(**change)
    except Unimplemented:
        return  # nodes of an earlier release
    except RaftmqError as error:
        output.notice(f"no plan was made: {error.message}")
        return
    for line in (f"plan {plan.id}: {plan.summary}", *(f"  {detail}" for detail in plan.details)):
        output.notice(output.printable(line))
    output.notice(f"'raftmq apply {plan.id}' does just that, within {plan.expires_in_ms // 60_000} minutes")
