"""``raftmq topic`` manages topics, and inspects their records and producers."""

from __future__ import annotations

import asyncio
import os
import sys
from contextlib import suppress
from dataclasses import asdict
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from raftmq.cli import output, status_formatting
from raftmq.cli.command_runner import (
    JsonOption,
    PartitionsOption,
    Target,
    TopicArgument,
    Work,
    YesOption,
    client_command,
    confirm,
)
from raftmq.cli.commands.messages.consume import json_line
from raftmq.cli.commands.operations.cluster import take_snapshot
from raftmq.cli.commands.operations.cluster_operations import ExecutionOptions, run_operation
from raftmq.cli.commands.resources.apply import save_plan
from raftmq.cli.offset_options import check_offset_not_past_end, cluster_time, parse_start_position, resolve_offsets
from raftmq.cli.removal_prompts import confirm_deletion, confirm_if_removes, look_up
from raftmq.cli.setting_options import show_settings, with_topic_settings
from raftmq.cli.time_options import parse_time_option
from raftmq.client import Client
from raftmq.client.admin.monitoring import TopicSize
from raftmq.client.admin.topics import NewTopic
from raftmq.client.types import PartitionOffsets, ProducerDescription, TopicDescription
from raftmq.common.virtual_hosts import stored_name
from raftmq.errors import RaftmqError
from raftmq.health.assessment import format_replica_count
from raftmq.settings import TOPIC_SETTINGS, QueueSettings

UNTIERED_SIZE_WITHIN_S = 2.0

app = typer.Typer(help="Manage topics, search their records, and list their producers.", no_args_is_help=True)
OfPartitionsOption = Annotated[
    list[int] | None,
    typer.Option("--partition", "-p", min=0, help="Limit the command to this partition. Can be repeated."),
]


@app.command()
@client_command
async def search(
    target: Target,
    name: TopicArgument,
    text: Annotated[
        str, typer.Argument(metavar="TEXT", help="The text to find in keys, values and header values. Case matters.")
    ] = "",
    key: Annotated[
        str | None,
        typer.Option(help="Match only records with exactly this key."),
    ] = None,
    partition: PartitionsOption = None,
    newest: Annotated[
        int, typer.Option(min=1, max=100_000, help="Number of recent records to search per partition.")
    ] = 10_000,
    limit: Annotated[
        int, typer.Option("--max", min=1, max=1_000, help="Maximum number of matching records to show.")
    ] = 100,
    since: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Search only records appended at or after this time: 2026-01-31T08:00, or an age such as 2h.",
        ),
    ] = None,
    until: Annotated[
        str | None, typer.Option(metavar="TIME", help="Search only records appended before this time.")
    ] = None,
    oldest_first: Annotated[
        bool, typer.Option("--oldest-first", help="Search and print the oldest records first.")
    ] = False,
) -> None:
    """Search recent records for a text, and print the matches, newest first.

    Each match is one JSON object per line, as in 'consume --json'. The search runs on the nodes, which send only
    the matches.
    """
    first, end = parse_time_option(since, "--since"), parse_time_option(until, "--until")
    if first is not None and end is not None and end <= first:
        raise typer.BadParameter("must be later than --since", param_hint="--until")
    async with target.lookup_client() as client:
        result = await client.monitoring.search_records(
            name,
            text,
            key=None if key is None else os.fsencode(key),
            partitions=partition or (),
            newest=newest,
            limit=limit,
            since=first,
            until=end,
            oldest_first=oldest_first,
        )
    for record in result.records:
        sys.stdout.buffer.write(json_line(record))
    sys.stdout.flush()
    more = ", and there may be more" if result.is_partial else ""
    output.print_notice(f"{output.format_count(len(result.records), 'record')} of {result.searched:,} searched{more}")


@app.command()
@client_command
@with_topic_settings
async def create(
    target: Target,
    name: Annotated[
        str,
        typer.Argument(metavar="NAME", help="The topic's name, or several comma-separated names.", show_default=False),
    ],
    partitions: Annotated[int, typer.Option(min=0, help="Number of partitions. 0 uses the cluster's default.")] = 0,
    replicas: Annotated[
        int, typer.Option(min=0, help="Number of replicas per partition. 0 uses the cluster's default.")
    ] = 0,
    exist_ok: Annotated[
        bool, typer.Option("--exist-ok", help="Succeed if the topic already exists, and leave it unchanged.")
    ] = False,
    queue: Annotated[
        list[str] | None,
        typer.Option(
            metavar="GROUP", help="Also create a work queue (queue group) with this name on the topic. Can be repeated."
        ),
    ] = None,
    *,
    changes: dict[str, Any],
    as_json: JsonOption = False,
) -> None:
    """Create a topic, and wait until each of its partitions has a leader."""
    groups = dict.fromkeys(queue or (), QueueSettings())
    done = "there is" if exist_ok else "created"
    async with target.client() as client:
        if "," in name:
            wanted = [NewTopic(topic_name, partitions, replicas, changes, groups) for topic_name in name.split(",")]
            topics = await client.admin.create_topics(wanted, exist_ok=exist_ok)
            message = "\n".join(f"{done} {_format_topic(topic)}" for topic in topics)
            output.show_result([asdict(topic) for topic in topics], message, as_json=as_json)
            return
        topic = await client.admin.create_topic(
            name, partitions=partitions, replication_factor=replicas, queue_groups=groups, exist_ok=exist_ok, **changes
        )
    output.show_result(asdict(topic), f"{done} {_format_topic(topic)}", as_json=as_json)


@app.command()
@client_command
@with_topic_settings
def alter(
    target: Target,
    name: TopicArgument,
    partitions: Annotated[
        int | None,
        typer.Option(min=1, help="Increase the number of partitions to this value. Same as 'partitions=NUMBER'."),
    ] = None,
    replicas: Annotated[
        int | None,
        typer.Option(min=1, help="Change the replication factor to this value. Same as 'replication_factor=NUMBER'."),
    ] = None,
    if_version: Annotated[
        int,
        typer.Option(
            min=0,
            help="Apply the change only if the topic still has this version number, which guards against concurrent "
            "changes. 'topic describe --json' shows the version.",
        ),
    ] = 0,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Validate the change without applying it.")] = False,
    no_wait: Annotated[
        bool, typer.Option("--no-wait", help="Return as soon as a change of the replication factor has started.")
    ] = False,
    yes: YesOption = False,
    *,
    changes: dict[str, Any],
    as_json: JsonOption = False,
) -> Work:
    """Change a topic's settings or replication factor, or add partitions, while it is in use.

    Existing records stay in their partitions. After partitions are added, keys are spread over all of them, so a key's
    new records may go to a different partition than its old ones.

    If the change deletes existing records, the command counts them and asks, unless --yes is given.

    A change of the replication factor is a cluster operation, which 'raftmq cluster operations' lists and cancels.
    In a terminal, the command asks before it removes replicas of an internal topic.
    """
    if replicas is not None:
        if changes or partitions is not None or if_version:
            raise typer.BadParameter("change the replication factor in a command of its own", param_hint="--replicas")
        if replicas == 1:
            output.print_notice(
                f"warning: with one replica, the records of {name} are lost if that disk fails or is damaged"
            )
        if not (yes or dry_run) and sys.stdin.isatty():
            _confirm_fewer_replicas(target, name, replicas)
        return run_operation(
            target,
            ExecutionOptions(dry_run, no_wait),
            as_json,
            lambda cluster: cluster.change_replication_factor(name, replicas, validate_only=dry_run),
        )
    if not changes and partitions is None:
        raise typer.BadParameter("name at least one setting, or partitions=NUMBER; 'raftmq topic settings' lists them")
    change = {"name": name, "partitions": partitions, "settings": TOPIC_SETTINGS.format_assignments(changes)}
    if changes and not (yes or dry_run):
        confirm_if_removes(target, lambda client: client.plans.make(alter_topic=change))

    async def work() -> None:
        async with target.client() as client:
            before = await client.admin.describe_topic(name)
            topic = await client.admin.alter_topic(
                name, partitions=partitions, expected_version=if_version, validate_only=dry_run, **changes
            )
            if dry_run:
                await save_plan(client, alter_topic=change)
        done = "would be" if dry_run else "altered"
        output.show_result(asdict(topic), f"{done} {_format_topic(topic)}", as_json=as_json)
        if len(topic.partitions) > len(before.partitions) and not as_json:
            output.print_notice(
                f"keys {'would be' if dry_run else 'are'} spread over {len(topic.partitions)} partitions from then on, "
                f"not {len(before.partitions)}: a key's new records may go to another partition than its earlier ones"
            )

    return work()


def _confirm_fewer_replicas(target: Target, name: str, replicas: int) -> None:
    """Ask for confirmation if the change removes replicas of an internal topic, on which all applications depend."""
    # Import lazily, because this loads the whole metadata package.
    from raftmq.core.metadata.topics import INTERNAL_TOPICS

    if name not in INTERNAL_TOPICS.values():
        return
    plan = look_up(
        target, lambda client: client.cluster.change_replication_factor(name, replicas, validate_only=True)
    ).plan
    if plan is not None and any(not move.to_node_id for move in plan.moves):
        confirm(
            f"{name} is an internal topic, and all applications that use it will tolerate fewer failures. Lower its "
            f"replication factor to {replicas}?"
        )


@app.command()
@client_command
async def settings(
    target: Target,
    name: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC",
            help="Also show the current settings of this topic.",
            show_default=False,
            callback=stored_name,
        ),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """List the topic settings, with their defaults, allowed values and meanings."""
    present = None
    if name:
        async with target.lookup_client() as client:
            present = await client.admin.describe_topic(name)
    show_settings(TOPIC_SETTINGS, present, as_json=as_json)


@app.command("list")
@client_command
async def list_topics(target: Target, as_json: JsonOption = False) -> None:
    """List all topics."""
    async with target.lookup_client() as client:
        topics = await client.admin.list_topics()

    def row(topic: TopicDescription) -> tuple[object, ...]:
        leaderless = sum(partition.leader is None for partition in topic.partitions)
        return topic.name, len(topic.partitions), topic.replication_factor, topic.min_in_sync_replicas, leaderless

    columns = ("topic", "#partitions", "#replicas", "#min in sync", "#leaderless")
    nothing = "no topics yet; 'raftmq topic create NAME' creates one"
    output.show_list(topics, columns, row, as_json=as_json, nothing=nothing)


@app.command()
@client_command
async def describe(
    target: Target,
    name: TopicArgument,
    touch: Annotated[
        bool,
        typer.Option(
            "--touch",
            help="Reset the topic's idle timer. A topic with the 'unused' setting is deleted after being idle for "
            "that long.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show a topic's partitions, with their leaders, replicas, in-sync replicas and offsets."""
    async with target.lookup_client() as client:
        topic = await client.admin.describe_topic(name, touch=touch)
        snapshot = await take_snapshot(client)
        # Only leaders know offsets.
        led = [described.partition for described in topic.partitions if described.leader is not None]
        offsets = {o.partition: o for o in await client.list_offsets(name, led)}
        size = await _tiered_size(client, topic)
    if as_json:
        document = asdict(topic) | (asdict(size) if size else {})
        for partition in document["partitions"]:
            bounds = offsets.get(partition["partition"])
            partition["offsets"] = asdict(bounds) if bounds is not None else None
        output.show_json(document)
        return
    rows = []
    for partition in topic.partitions:
        bounds = offsets.get(partition.partition)
        span = f"{bounds.log_start_offset} to {bounds.high_watermark}" if bounds is not None else "?"
        rows.append((*status_formatting.partition_row(topic, partition, snapshot)[1:], span))
    output.show(
        output.table(_format_topic(topic), (*status_formatting.PARTITION_COLUMNS[1:], "offsets"), rows, markup=True)
    )
    if size is not None:
        output.show(f"{output.size(size.local_bytes)} local, {output.size(size.remote_bytes)} in the object store")


async def _tiered_size(client: Client, topic: TopicDescription) -> TopicSize | None:
    """Return the size of a topic that is tiered, or that still has records in the object store.

    The settings do not show the latter, so every topic is asked about. That must not fail or hold up the command.
    """
    if topic.tiered:
        return await client.monitoring.topic_size(topic.name)
    with suppress(RaftmqError, TimeoutError):
        async with asyncio.timeout(UNTIERED_SIZE_WITHIN_S):
            size = await client.monitoring.topic_size(topic.name)
        return size if size is not None and size.remote_bytes else None
    return None


@app.command()
@client_command
async def producers(
    target: Target,
    name: TopicArgument,
    partition: OfPartitionsOption = None,
    producer_id: Annotated[
        int, typer.Option("--producer", min=0, help="Show only the producer with this id. 0 shows all.")
    ] = 0,
    limit: Annotated[
        int,
        typer.Option(
            "--max", min=1, help="Maximum number of entries to show. Each entry is one producer in one partition."
        ),
    ] = 1_000,
    as_json: JsonOption = False,
) -> None:
    """Show the state that each partition keeps about idempotent producers in order to detect duplicates."""
    async with target.client() as client:
        descriptions = await client.admin.describe_producers(
            name, partition or (), producer_id=producer_id, limit=limit + 1
        )
    nothing = f"no partition of {name} has any idempotent producers"
    output.show_list(descriptions[:limit], PRODUCER_COLUMNS, _producer_row, as_json=as_json, nothing=nothing)
    if len(descriptions) > limit:
        output.print_notice(f"there are more than {limit}; use --max or --partition to see the others")


@app.command()
@client_command
def delete(target: Target, name: TopicArgument, yes: YesOption = False) -> Work:
    """Delete a topic and all its records. Asks for confirmation unless --yes is given."""
    if not yes:
        confirm_deletion(target, f"Delete topic '{name}' and all its records?", delete_topic=name)

    async def work() -> None:
        async with target.client() as client:
            await client.admin.delete_topic(name)
        output.print_text(f"deleted topic {name}")

    return work()


@app.command()
@client_command
def delete_records(
    target: Target,
    name: TopicArgument,
    before: Annotated[
        str,
        typer.Option(
            metavar="OFFSET|TIME|latest",
            help="Delete the records before this position. A time refers to when records were appended: 2026-01-31, or"
            " an age such as 7d. latest deletes all records.",
        ),
    ],
    partition: OfPartitionsOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Delete the oldest records of a topic. Asks for confirmation unless --yes is given."""
    if parse_start_position(before, datetime.now(UTC), "--before") == "earliest":
        raise typer.BadParameter("there are no records before the earliest one", param_hint="--before")

    async def find_new_starts(client: Client) -> dict[PartitionOffsets, int]:
        position = parse_start_position(before, cluster_time(client), "--before")
        await check_offset_not_past_end(client, name, position, partition, "--before")
        return await resolve_offsets(client, name, position, partition)

    # What arrives while the user decides was not counted, and stays.
    wanted = look_up(target, find_new_starts)
    if not yes:
        number = sum(max(0, start - offsets.log_start_offset) for offsets, start in wanted.items())
        confirm(f"Delete {output.format_count(number, 'record')} of topic '{name}' before {before}?")

    async def work() -> None:
        async with target.client() as client:
            starts = await client.admin.delete_records(name, {offsets.partition: at for offsets, at in wanted.items()})
        rows = [(offsets.partition, offsets.log_start_offset, starts[offsets.partition]) for offsets in wanted]
        document = [dict(zip(("partition", "before", "after"), row, strict=True)) for row in rows]
        table = output.table("", ("#partition", "#began at", "#begins at"), rows)
        output.show_result(document, table, as_json=as_json)

    return work()


PRODUCER_COLUMNS = (
    "#partition", "#producer", "#epoch", "#sequences remembered", "#last offset", "last append", "#expires in",
)  # fmt: skip


def _producer_row(producer: ProducerDescription) -> tuple[object, ...]:
    appended = datetime.fromtimestamp(producer.last_append_time_ms / 1000).astimezone()
    return (
        producer.partition,
        producer.producer_id,
        producer.producer_epoch,
        f"{producer.first_sequence} to {producer.last_sequence}",
        producer.last_offset,
        appended.isoformat(" ", "seconds"),
        f"{producer.expires_in_ms // 60_000} min",
    )


def _format_topic(topic: TopicDescription) -> str:
    """Describe a topic in one line, with its non-default settings in command-line syntax.

    Settings whose default depends on the cluster are omitted.
    """
    shown_settings = [setting for setting in TOPIC_SETTINGS if setting.default or not setting.zero_is_default]
    words = [
        f"{setting.name}={setting.text(getattr(topic, setting.name))}"
        for setting in shown_settings
        if getattr(topic, setting.name) != setting.default
    ]
    is_limited = topic.deletes and (topic.retention_ms or topic.retention_bytes)
    what = "the latest record per key (compacted)" if topic.compacts else "records"
    kept = [f"{what} kept{'' if is_limited else ' forever'}"] if topic.compacts or not is_limited else []
    counts = f"{output.format_count(len(topic.partitions), 'partition')}, {format_replica_count(topic)}"
    return f"topic {topic.name}: {', '.join((counts, f'min in sync {topic.min_in_sync_replicas}', *kept, *words))}"
