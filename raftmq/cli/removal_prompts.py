"""Counts what a command is about to delete, and asks for confirmation. The count comes from the change's plan.

The functions run their own event loop and prompt outside it, so a command calls them before it returns its work.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

from raftmq.cli import output
from raftmq.cli.command_runner import Target, confirm, run
from raftmq.client import Client
from raftmq.client.admin.plans import Plan
from raftmq.errors import RaftmqError


def look_up[T](target: Target, question: Callable[[Client], Awaitable[T]]) -> T:
    """Return the cluster's answer to `question`. An error ends the command."""
    answers: list[T] = []

    async def ask() -> None:
        async with target.client() as client:
            answers.append(await question(client))

    run(ask)
    return answers[0]


def confirm_deletion(target: Target, question: str, **change: Any) -> None:
    """Show what a change whose purpose is to delete will remove, and ask. `change` is as for ``Plans.make``."""

    async def describe(client: Client) -> list[str]:
        try:
            plan = await client.plans.make(**change)
        except RaftmqError as error:
            return [f"nothing could be counted: {error.message}"]
        return [plan.summary, *plan.details]

    _ask(look_up(target, describe), question)


def confirm_if_counted(
    target: Target, count: Callable[[Client], Awaitable[int]], question: str, *, always: bool = False
) -> None:
    """Show how many messages the command would delete, and ask. If `count` finds none, ask only if `always` is set."""

    async def describe(client: Client) -> list[str]:
        try:
            number = await count(client)
        except RaftmqError as error:
            return [f"The messages cannot be counted: {error.message}."]
        return [f"This deletes up to {output.format_count(number, 'message')}."] if number else []

    if (lines := look_up(target, describe)) or always:
        _ask(lines, output.make_printable(question))


def confirm_if_removes(target: Target, make_plan: Callable[[Client], Awaitable[Plan | None]]) -> None:
    """Ask if a change of settings deletes existing records."""

    async def describe(client: Client) -> list[str]:
        plan = await make_plan(client)
        return list(plan.details) if plan is not None and plan.loses_data and plan.removed_records != 0 else []

    if lines := look_up(target, describe):
        _ask(lines, "Make this change, and delete them?")


def _ask(lines: Iterable[str], question: str) -> None:
    for line in lines:
        output.print_notice(output.make_printable(line))
    confirm(question)
