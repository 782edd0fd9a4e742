"""``raftmq apply`` applies a change that another command previewed and saved with ``--dry-run``."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import Target, client_command
from raftmq.client import Client
from raftmq.client.admin.plans import Plan
from raftmq.errors import RaftmqError


@client_command
async def apply(
    target: Target,
    plan: Annotated[str, typer.Argument(metavar="PLAN", help="Id of the plan to apply, as printed by --dry-run.")],
) -> None:
    """Apply exactly the change that --dry-run previewed as a plan. Nothing is changed if the plan is out of date."""
    async with target.client() as client:
        output.print_text(await client.plans.apply(plan))


async def save_plan(client: Client, **change: Any) -> None:
    """Save a change that was previewed with --dry-run as a plan, and print the command that applies it."""
    try:
        plan = await client.plans.make(**change)
    except RaftmqError as error:
        output.print_notice(f"no plan was made: {error.message}")
        return
    show_plan(plan)


def show_plan(plan: Plan) -> None:
    """Print a previewed change (a plan), and the command that applies it."""
    for line in (f"plan {plan.id}: {plan.summary}", *(f"  {detail}" for detail in plan.details)):
        output.print_notice(output.make_printable(line))
    output.print_notice(
        f"'raftmq apply {plan.id}' runs exactly this plan; it expires in {plan.expires_in_ms // 60_000} minutes"
    )
