"""``raftmq queue move-back`` returns the messages of a dead-letter queue to the queues that they came from."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.amqp_formatting import queue_topic_name
from raftmq.cli.command_runner import GroupArgument, JsonOption, Target, TopicArgument, client_command
from raftmq.cli.commands.resources.apply import show_plan


@client_command
async def move_back(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    limit: Annotated[
        int | None, typer.Option("--max", min=1, max=2**32 - 1, help="Maximum number of messages to move.")
    ] = None,
    allow_duplicates: Annotated[
        bool,
        typer.Option(
            "--allow-duplicates",
            help="Move the messages even if the original topic has other queue groups or consumer groups, which will "
            "then receive them a second time.",
        ),
    ] = False,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show what would be moved without moving anything.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Move the messages of a dead-letter queue back to the queues that they came from.

    TOPIC is the dead-letter queue, and GROUP is 'amqp' or 'sqs' for the queues of those protocols. For dead letters
    that are parked in their own queue group, use 'raftmq queue redrive'.
    """
    topic = queue_topic_name(name, group)
    async with target.client() as client:
        if dry_run:
            change = {"topic": topic, "group": group, "max_messages": limit, "allow_duplicates": allow_duplicates}
            plan = await client.plans.make(move_back=change)
            if as_json:
                output.show_json(asdict(plan))
            else:
                show_plan(plan)
            return
        result = await client.queues.move_back(topic, group, max_messages=limit or 0, allow_duplicates=allow_duplicates)
    output.show_result(asdict(result), f"moved {output.format_count(result.moved, 'message')} back", as_json=as_json)
    if result.skipped:
        output.print_notice(f"left {output.format_count(result.skipped, 'message')} whose origin is unknown")
    if not result.is_complete:
        output.print_notice("more messages remain: run the command again")
