"""``raftmq group`` manages consumer groups and their offsets."""

from __future__ import annotations

import re
from collections import Counter
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Annotated

import typer
from rich.console import RenderableType

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, PartitionsOption, Target, Work, YesOption, client_command
from raftmq.cli.commands.resources.apply import save_plan
from raftmq.cli.offset_options import check_offset_not_past_end, cluster_time, parse_start_position
from raftmq.cli.removal_prompts import confirm_if_counted
from raftmq.cli.time_options import format_timestamp
from raftmq.client import Client
from raftmq.client.admin.groups import GroupDescription, GroupSummary
from raftmq.common.virtual_hosts import stored_name
from raftmq.errors import InvalidArgument, UnknownGroup, UnknownTopic

app = typer.Typer(help="Manage consumer groups and their offsets.", no_args_is_help=True)

METADATA_SHOWN = 40
"""The number of characters of a commit's metadata that the table shows. --json prints all of them."""
_POSITION = re.compile(r"(.+)/(\d+)=(\d+)")

GroupArgument = Annotated[str, typer.Argument(metavar="GROUP", help="The consumer group's name.", show_default=False)]


@app.command("list")
@client_command
async def list_groups(target: Target, as_json: JsonOption = False) -> None:
    """List the consumer groups that have members or committed offsets."""
    async with target.lookup_client() as client:
        groups = await client.groups.list()
        has_shares = not as_json and any(group.settings.is_share for group in await client.queues.list_groups())

    def row(summary: GroupSummary) -> tuple[object, ...]:
        return summary.group, summary.members, ", ".join(summary.topics)

    output.show_list(groups, ("group", "#members", "topics"), row, as_json=as_json, nothing="no groups")
    if has_shares:
        output.print_notice("Kafka's share groups are not listed here: 'raftmq queue list' shows them")


@app.command()
@client_command
async def describe(target: Target, group: GroupArgument, as_json: JsonOption = False) -> None:
    """Show a consumer group's members, assignments, committed offsets, and lag in records and in time."""
    async with target.lookup_client() as client:
        described = await client.groups.describe(group)
    output.show_result(asdict(described), _description_tables(described), as_json=as_json)


def _description_tables(described: GroupDescription) -> RenderableType:
    members = [
        (
            entry.member_id,
            entry.instance_id or "-",
            entry.client_id,
            entry.rack or "-",
            len(entry.assigned),
            len(entry.revoking),
            f"{entry.last_heard_ms / 1000:.1f} s",
        )
        for entry in described.members
    ]
    partitions = [
        (
            f"{entry.topic}/{entry.partition}",
            _or_dash(entry.committed),
            _or_dash(entry.high_watermark),
            _or_dash(entry.lag),
            "?" if entry.lag_ms is None else f"{entry.lag_ms / 1000:.1f} s",
            entry.member_id or "-",
            "-" if entry.committed_at_ms is None else format_timestamp(entry.committed_at_ms),
            entry.metadata if len(entry.metadata) <= METADATA_SHOWN else f"{entry.metadata[:METADATA_SHOWN]}...",
        )
        for entry in described.partitions
    ]
    coordinator = "?" if described.coordinator is None else described.coordinator
    behind = f"{sum(entry.lag or 0 for entry in described.partitions):,} records behind"
    if unknown := sum(entry.lag is None for entry in described.partitions):
        behind += f", not counting {unknown} partition{'' if unknown == 1 else 's'} whose leader does not answer"
    of_members = ("member", "instance", "client", "rack", "#partitions", "#giving up", "#heard")
    columns = ("partition", "#committed", "#end", "#lag", "#lag time", "member", "committed at", "metadata")
    return output.stack_vertically(
        f"{behind}; epoch {described.epoch}, assignor {described.assignor}, coordinated by node {coordinator}",
        output.table("", of_members, members) if members else "no members",
        output.table("", columns, partitions),
    )


def _or_dash(value: int | None) -> str:
    return "-" if value is None else str(value)


@app.command()
@client_command
async def commit(
    target: Target,
    group: GroupArgument,
    positions: Annotated[
        list[str],
        typer.Argument(
            metavar="TOPIC/PARTITION=OFFSET",
            help="The next offset that the group should read in each partition.",
            show_default=False,
        ),
    ],
    metadata: Annotated[
        str, typer.Option(metavar="TEXT", help="Text to store with the offsets, up to 4,096 bytes.")
    ] = "",
) -> None:
    """Commit offsets on behalf of an application that is not a member of the consumer group, or has exited.

    Offsets can only move forward; use 'reset' to go back. Active members keep reading from their own positions.
    """
    offsets = dict(_parse_position(text) for text in positions)
    async with target.client() as client:
        for (topic, partition), offset in offsets.items():
            (bounds,) = await client.list_offsets(topic, [partition])
            if offset > bounds.high_watermark:
                raise InvalidArgument(
                    f"{topic}/{partition} ends at offset {bounds.high_watermark}, so offset {offset} cannot be "
                    "committed"
                )
        await client.groups.commit_offsets(group, offsets, metadata=metadata, beside_members=True)
    output.print_notice(f"group {group} resumes at {', '.join(positions)}")


def _parse_position(text: str) -> tuple[tuple[str, int], int]:
    match = _POSITION.fullmatch(text)
    if match is None:
        raise typer.BadParameter(
            f"'{text}' is not in the form TOPIC/PARTITION=OFFSET, such as orders/0=120",
            param_hint="TOPIC/PARTITION=OFFSET",
        )
    return (stored_name(match[1]), int(match[2])), int(match[3])


@app.command()
@client_command
def reset(
    target: Target,
    group: GroupArgument,
    topic: Annotated[
        str,
        typer.Option("--topic", "-t", metavar="TOPIC", callback=stored_name, help="The topic whose offsets are reset."),
    ],
    to: Annotated[
        str,
        typer.Option(
            metavar="earliest|latest|OFFSET|TIME",
            help="The position to reset to. A time refers to when records were appended: 2026-01-31, 2026-01-31T08:00,"
            " or an age such as 15m.",
        ),
    ] = "",
    shift: Annotated[
        int | None, typer.Option(help="Move the offsets forward by this many records, or back if negative.")
    ] = None,
    partition: PartitionsOption = None,
    metadata: Annotated[
        str,
        typer.Option(
            metavar="TEXT",
            help="Text to store with the offsets, such as who reset them and why. It replaces the existing metadata.",
        ),
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the new offsets without changing them.")] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Reset the committed offsets of a consumer group that has no members. Offsets are clamped to each partition's
    range.

    A topic with a queue of retention=all_groups deletes the records that the group skips. The command then counts them
    and asks, unless --yes is given.
    """
    if bool(to) == (shift is not None):
        raise typer.BadParameter("give either --to or --shift", param_hint="--to")
    if to:
        parse_start_position(to, datetime.now(UTC), "--to")  # validate the position before contacting the cluster

    async def count_deleted(client: Client) -> int:
        if not await _keeps_only_unread_records(client, topic):
            return 0
        position = parse_start_position(to, cluster_time(client)) if to else None
        resets = await client.groups.reset(
            group, topic, position, shift=shift, partitions=partition or (), dry_run=True
        )
        return sum(max(0, reset.after - reset.before) for reset in resets if reset.before is not None)

    if not (yes or dry_run):
        confirm_if_counted(target, count_deleted, f"Let group '{group}' skip them?")

    async def work() -> None:
        async with target.client() as client:
            position = parse_start_position(to, cluster_time(client)) if to else None
            await check_offset_not_past_end(client, topic, position, partition, "--to")
            offsets = await client.groups.reset(
                group, topic, position, shift=shift, partitions=partition or (), metadata=metadata, dry_run=dry_run
            )
            if dry_run:
                chosen = {"topic": topic, "partitions": partition}
                await save_plan(
                    client,
                    reset_offsets={
                        "group": group,
                        "topic": chosen,
                        "metadata": metadata,
                        **_reset_target_field(position, shift),
                    },
                )
        rows = [(f"{topic}/{change.partition}", _or_dash(change.before), change.after) for change in offsets]
        table = output.table("", ("partition", "#before", "#after"), rows)
        output.show_result([asdict(change) for change in offsets], table, as_json=as_json)
        if dry_run and not as_json:
            output.print_notice("nothing was changed")

    return work()


async def _keeps_only_unread_records(client: Client, topic: str) -> bool:
    """Return whether the topic deletes the records that all groups have passed. A missing topic does not."""
    with suppress(UnknownTopic):
        return any(queue.settings.retention == "all_groups" for queue in await client.queues.list_groups(topic))
    return False


def _reset_target_field(position: object, shift: int | None) -> dict[str, object]:
    """Convert the target of an offset reset (a keyword, offset, time or shift) to a field of the API request."""
    if isinstance(position, str):
        return {position: True}
    return (
        {"shift": shift} if position is None else {"offset" if isinstance(position, int) else "appended_at": position}
    )


@app.command()
@client_command
def delete(
    target: Target,
    group: GroupArgument,
    topic: Annotated[
        str,
        typer.Option(
            "--topic",
            "-t",
            metavar="TOPIC",
            callback=stored_name,
            help="Delete only the committed offsets for this topic.",
        ),
    ] = "",
    partition: Annotated[
        list[int] | None,
        typer.Option(
            "--partition", "-p", min=0, help="Delete only the offset of this partition of --topic. Can be repeated."
        ),
    ] = None,
    yes: YesOption = False,
) -> Work:
    """Delete a consumer group that has no members, with its offsets. With --topic, delete only that topic's offsets.

    Asks for confirmation unless --yes is given.
    """
    if partition and not topic:
        raise typer.BadParameter("needs --topic", param_hint="--partition")

    async def count_deleted(client: Client) -> int:
        try:
            described = await client.groups.describe(group)
        except UnknownGroup:
            return 0
        unread = Counter[str]()
        for part in described.partitions:
            if topic in ("", part.topic) and (not partition or part.partition in partition):
                unread[part.topic] += part.lag or 0
        return sum([lag for name, lag in unread.items() if await _keeps_only_unread_records(client, name)])

    if not yes:
        where = f" in topic '{topic}'" if topic else ""
        question = f"Delete the committed offsets of group '{group}'{where}?"
        confirm_if_counted(target, count_deleted, question, always=True)

    async def work() -> None:
        async with target.client() as client:
            if topic:
                await client.groups.delete_offsets(group, topic, partition or ())
                output.print_notice(f"deleted the offsets of group {group} in topic {topic}")
            else:
                await client.groups.delete(group)
                output.print_notice(f"deleted group {group}")

    return work()
