"""``raftmq queue`` manages work queues (queue groups), their messages and their dead letters."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from shlex import quote
from typing import Annotated, Any

import typer

from raftmq.cli import output
from raftmq.cli.amqp_formatting import amqp_declaration, declaration_json_field, format_declaration, queue_topic_name
from raftmq.cli.command_runner import (
    GroupArgument,
    JsonOption,
    PartitionsOption,
    Target,
    TopicArgument,
    Work,
    YesOption,
    client_command,
    confirm,
)
from raftmq.cli.commands.resources.apply import save_plan
from raftmq.cli.commands.resources.queue_messages import (
    PartitionOption,
    ack,
    extend,
    park,
    peek,
    pipe,
    processed,
    receive,
    release,
    retry,
)
from raftmq.cli.commands.resources.queue_move_back import move_back
from raftmq.cli.commands.resources.queue_push import push
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.offset_options import check_offset_not_past_end, cluster_time, parse_start_position, resolve_offsets
from raftmq.cli.queue_backlogs import QueueBacklog, fetch_queue_backlogs
from raftmq.cli.removal_prompts import confirm_deletion, confirm_if_removes, look_up
from raftmq.cli.setting_options import SettingsArgument, parse_changes, show_settings
from raftmq.cli.time_options import format_timestamp, parse_time_option
from raftmq.client import Client
from raftmq.client.admin.plans import Plan
from raftmq.client.admin.queues import QueueCounts, QueueGroupDescription, QueueSettings
from raftmq.client.admin.temporary_queues import TemporaryQueue
from raftmq.common.virtual_hosts import stored_name
from raftmq.errors import AlreadyExists, RaftmqError, UnknownQueueGroup, UnknownTopic
from raftmq.protocols.amqp.declarations import GROUP, Declaration, parse_stored_declaration
from raftmq.settings import QUEUE_GROUP_SETTINGS

_UNPROCESSED = ("dropped", "overflowed", "skipped", "expired", "purged")
"""The counts of finished messages that 'describe' shows unless they are 0."""

app = typer.Typer(
    help="Use topics as queues: receive messages, and manage work queues (queue groups) and dead letters.",
    no_args_is_help=True,
)

for command in (receive, ack, release, retry, park, extend, peek, pipe, push, processed, move_back):
    app.command()(command)


# -- groups ------------------------------------------------------------------------------------------------------------


@app.command()
@client_command
def create(
    target: Target,
    written: Annotated[str, typer.Argument(metavar="TOPIC", help="The topic's name.", show_default=False)],
    group: GroupArgument,
    settings: SettingsArgument = None,
    exist_ok: Annotated[
        bool, typer.Option("--exist-ok", help="Succeed without changing anything if the queue group exists.")
    ] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Create a work queue (queue group) on a topic. A missing topic is created with the cluster's defaults.

    The consumers of one group share the topic's messages, and each group receives every message.
    """
    name = stored_name(written)  # A new topic needs a name that is valid as written.
    changes: dict[str, Any] = parse_changes(QUEUE_GROUP_SETTINGS, settings or ())

    async def make_plan(client: Client) -> Plan | None:
        with suppress(UnknownTopic, AlreadyExists):
            return await client.plans.make(create_queue_group=_group_change(name, group, changes))
        return None

    if "retention" in changes and not yes:  # otherwise a new group deletes no record
        confirm_if_removes(target, make_plan)

    async def work() -> None:
        async with target.client() as client:
            try:
                existing_groups = [
                    candidate for candidate in await client.queues.list_groups(name) if candidate.group == group
                ]
                await client.admin.describe_topic(name)
            except UnknownTopic:
                existing_groups = []
                # A topic that is created with its queue gets the defaults that suit a queue.
                await client.admin.create_topic(written, queue_groups={group: QueueSettings(**changes)}, exist_ok=True)
                output.print_notice(f"created topic {name}")
            if existing_groups and not exist_ok:
                raise CommandError(
                    f"queue group {group} of topic {name} already exists",
                    hint="use 'raftmq queue set' to change its settings, or --exist-ok to ignore this",
                    code=ExitCode.REFUSED,
                )
            queue = (
                existing_groups[0]
                if existing_groups
                else await client.queues.set_group(name, group, QueueSettings(**changes))
            )
        message = (
            f"group {group} of topic {name} already exists"
            if existing_groups
            else f"created group {group} of topic {name}"
        )
        output.show_result(asdict(queue), message, as_json=as_json)
        _warn_of_retention(name, {} if existing_groups else changes)

    return work()


@app.command("set")
@client_command
def set_group(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    settings: SettingsArgument = None,
    if_version: Annotated[
        int,
        typer.Option(
            min=0,
            help="Apply the change only if the queue group's settings still have this version number, which guards "
            "against concurrent changes. 0 accepts any version.",
        ),
    ] = 0,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Validate the change without applying it.")] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Create or alter a queue group. Omitted settings stay unchanged, or get their defaults in a new group.

    If the change deletes existing messages, the command counts them and asks, unless --yes is given.
    """
    changes: dict[str, Any] = parse_changes(QUEUE_GROUP_SETTINGS, settings or ())
    change = _group_change(name, group, changes)

    async def make_plan(client: Client) -> Plan:
        try:
            return await client.plans.make(alter_queue_group=change)
        except UnknownQueueGroup:
            return await client.plans.make(create_queue_group=change)

    if changes and not (yes or dry_run):
        confirm_if_removes(target, make_plan)

    async def work() -> None:
        async with target.client() as client:
            existing_groups = [
                candidate for candidate in await client.queues.list_groups(name) if candidate.group == group
            ]
            present = existing_groups[0].settings if existing_groups else QueueSettings()
            version = if_version or (existing_groups[0].version if existing_groups else 0)
            altered = await client.queues.set_group(
                name, group, replace(present, **changes), expected_version=version, validate_only=dry_run
            )
            if dry_run:
                await save_plan(client, **{"alter_queue_group" if existing_groups else "create_queue_group": change})
        verb = "would be" if dry_run else "is now"
        message = f"group {group} of topic {name} {verb} at version {altered.version}"
        output.show_result(asdict(altered), message, as_json=as_json)
        _warn_of_retention(name, changes)

    return work()


def _group_change(topic: str, group: str, changes: dict[str, Any]) -> dict[str, Any]:
    """Return a change of settings in the form that a plan takes."""
    return {"topic": topic, "group": group, "settings": QUEUE_GROUP_SETTINGS.format_assignments(changes)}


def _warn_of_retention(name: str, changes: dict[str, Any]) -> None:
    if changes.get("retention") == "delete_on_ack":
        output.print_notice(
            f"unless {name} is compacted, messages are removed once all its queue groups have acknowledged them and "
            "running consumer groups have read them; retention=all_groups also waits for groups without members"
        )


@app.command("settings")
@client_command
async def show_group_settings(
    target: Target,
    name: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC",
            help="The queue group's topic. Give it with GROUP to also show that queue group's current settings.",
            callback=stored_name,
            show_default=False,
        ),
    ] = "",
    group: Annotated[
        str,
        typer.Argument(metavar="GROUP", help="Also show the current settings of this queue group.", show_default=False),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """List the queue group settings, with their defaults, allowed values and meanings."""
    if name and not group:
        raise typer.BadParameter("specify a queue group as well as the topic")
    present = None
    if name:
        async with target.lookup_client() as client:
            present = (await client.queues.describe_group(name, group))[0].settings
    show_settings(QUEUE_GROUP_SETTINGS, present, as_json=as_json)


@app.command("list")
@client_command
async def list_groups(
    target: Target,
    name: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC", help="List only the queue groups of this topic.", show_default=False, callback=stored_name
        ),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """List queue groups and count their messages.

    \b
    backlog   unseen, ready, or waiting behind an earlier message with the same key
    leased    delivered, but not yet acknowledged
    delayed   scheduled, or waiting for a retry
    parked    dead letters

    A dash means that no leader has reported the counts. For queues that AMQP clients declared, the list also shows the
    declared name and arguments.
    """
    async with target.lookup_client() as client:
        groups = await client.queues.list_groups(name)
        topics = await client.admin.list_topics() if any(candidate.group == GROUP for candidate in groups) else ()
        backlogs = await fetch_queue_backlogs(client, name) if groups else {}
    labels = {(topic.name, GROUP): topic.amqp_settings for topic in topics}

    def declaration_of(group: QueueGroupDescription) -> Declaration | None:
        return parse_stored_declaration(labels.get((group.topic, group.group), ""))

    def row(group: QueueGroupDescription) -> tuple[object, ...]:
        counts = backlogs.get((group.topic, group.group), ["-"] * len(QueueBacklog._fields))
        cells = group.topic, group.group, *counts, group.version, "yes" if group.settings.paused else "no"
        return (*cells, "" if (declaration := declaration_of(group)) is None else format_declaration(declaration))[
            : len(columns)
        ]

    def document(group: QueueGroupDescription) -> dict[str, Any]:
        counts = backlogs.get((group.topic, group.group))
        return asdict(group) | declaration_json_field(declaration_of(group)) | {"counts": counts and counts._asdict()}

    columns = ["topic", "group", *(f"#{count}" for count in QueueBacklog._fields), "#version", "paused"]
    columns += ["declared as"] * any(map(declaration_of, groups))
    output.show_list(groups, columns, row, as_json=as_json, nothing="no queue groups", document=document)


@app.command()
@client_command
async def temporary(
    target: Target,
    text: Annotated[
        str,
        typer.Argument(metavar="TEXT", help="List only the queues whose names contain this text.", show_default=False),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """List the temporary AMQP queues in the nodes' memory, starting with the longest."""
    async with target.lookup_client() as client:
        listing = await client.queues.list_temporary(text)

    def row(queue: TemporaryQueue) -> tuple[object, ...]:
        if queue.exclusive:
            ends_with = "its connection"
        elif queue.auto_delete:
            ends_with = "its last consumer"
        else:
            ends_with = "its node"
        name = queue.name if queue.vhost in ("", "/") else f"{queue.name} (in {queue.vhost})"
        return output.make_printable(name), queue.node_id, queue.ready, queue.ready_bytes, queue.consumers, ends_with

    columns = ["queue", "#node", "#ready", "#bytes", "#consumers", "ends with"]
    output.show_list(listing.queues, columns, row, as_json=as_json, nothing="no temporary queues")
    if listing.total > len(listing.queues):
        output.print_notice(f"{listing.total - len(listing.queues):,} more are not shown")
    if listing.silent_nodes:
        output.print_notice(f"no answer from node {', '.join(map(str, listing.silent_nodes))}")


@app.command()
@client_command
async def describe(target: Target, name: TopicArgument, group: GroupArgument, as_json: JsonOption = False) -> None:
    """Show a queue group's message counts, its changed settings, and the state of its circuit breaker.

    \b
    unseen    not yet read from the topic by this group
    ready     can be delivered now
    waiting   queued behind an earlier message with the same key
    leased    delivered, but not yet acknowledged
    delayed   scheduled, or waiting for a retry
    parked    dead letters
    done      acknowledged or otherwise finished
    dropped   done, because they were rejected or failed too often
    skipped   done, because they were deleted from the topic first
    expired   not delivered in time
    purged    done, because the queue was purged
    """
    name = queue_topic_name(name, group)
    async with target.lookup_client() as client:
        declared = await amqp_declaration(client, name, group)
        if declared is not None and declared.is_stream:
            raise CommandError(
                f"{name} is a stream, which has no queue group: each consumer keeps its own position",
                hint=f"'raftmq topic describe {name}' shows its offsets, and 'raftmq consume {name}' reads it",
                code=ExitCode.REFUSED,
            )
        described, counts = await client.queues.describe_group(name, group)
    if as_json:
        partitions = [asdict(partition) for partition in counts]
        output.show_json({**asdict(described), **declaration_json_field(declared), "partitions": partitions})
        return
    columns = ["partition", "unseen", "ready", "waiting", "leased", "delayed", "parked", "done"]
    columns += [part for part in _UNPROCESSED if any(getattr(partition, part) for partition in counts)]
    rows = [[getattr(partition, column) for column in columns] for partition in counts]
    rows.append(["all", *(sum(int(row[at]) for row in rows) for at in range(1, len(columns)))])
    headings = [f"#{column}" for column in columns]
    if described.settings.breaker_failures:
        headings.append("breaker")
        for row, partition in zip(rows, counts, strict=False):
            row.append(_format_circuit_breaker(partition))
        rows[-1].append("")
    output.show(output.table(f"{name} for {group}", headings, rows))
    defaults = asdict(QueueSettings())
    changed = {key: value for key, value in asdict(described.settings).items() if value != defaults[key]}
    assignments = output.make_printable(" ".join(QUEUE_GROUP_SETTINGS.format_assignments(changed)))
    output.print_text(f"settings: {assignments or 'all have their defaults'}")
    if described.settings.paused:
        output.print_text(
            f"paused: no messages are delivered until you run 'raftmq queue resume {name} {quote(group)}'"
        )
    if declared is not None:
        output.print_text(f"declared as {format_declaration(declared)}")
    if policies := " and ".join(filter(None, (described.policy, described.operator_policy))):
        own_settings = asdict(described.settings)
        effective = asdict(described.effective_settings or described.settings)
        changes = QUEUE_GROUP_SETTINGS.format_assignments(
            {key: value for key, value in effective.items() if value != own_settings[key]}
        )
        output.print_text(f"policy {policies} applies{': ' if changes else ''}{' '.join(changes)}")


@app.command()
@client_command
def delete(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    entire: Annotated[
        bool,
        typer.Option(
            "--entire",
            help="With the group amqp or sqs, delete the queue as its own clients would, with its messages and "
            "bindings.",
        ),
    ] = False,
    yes: YesOption = False,
) -> Work:
    """Delete a queue group and its state, but keep the records. Asks for confirmation unless --yes is given."""
    if entire:
        return _delete_entire_queue(target, {"topic": queue_topic_name(name, group), "group": group}, yes=yes)
    if not yes:
        question = f"Delete group '{group}' of topic '{name}', and the state of all its messages?"
        confirm_deletion(target, question, delete_queue_group={"topic": name, "group": group})

    async def work() -> None:
        async with target.client() as client:
            await client.queues.delete_group(name, group)
        output.print_text(f"deleted group {group} of topic {name}")

    return work()


def _delete_entire_queue(target: Target, queue: dict[str, str], *, yes: bool) -> Work:
    if not yes:
        confirm_deletion(target, "Delete this queue, with its messages and bindings?", delete_queue=queue)

    async def work() -> None:
        async with target.client() as client:
            plan = await client.plans.make(delete_queue=queue)
            output.print_text(await client.plans.apply(plan.id))

    return work()


# -- messages ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class DeadLetterFilter:
    """These options select dead letters."""

    partition: PartitionOption = None
    offset: Annotated[
        list[int] | None,
        typer.Option(min=0, help="Select only the dead letter at this offset. Requires --partition. Can be repeated."),
    ] = None
    reason: Annotated[
        str, typer.Option(help="Select only messages that were dead-lettered (parked) for this reason.")
    ] = ""
    error_contains: Annotated[
        str, typer.Option(help="Select only dead letters whose last error contains this text.")
    ] = ""

    def check(self) -> None:
        if self.offset and self.partition is None:
            raise typer.BadParameter("requires --partition, because offsets are per partition", param_hint="--offset")

    def change(self, topic: str, group: str, maximum: int, **times: datetime | None) -> dict[str, Any]:
        """Return the dead-letter filter options as the arguments of a dry-run request."""
        chosen = {"offsets": self.offset, "reason": self.reason or None, "error_contains": self.error_contains, **times}
        return {"topic": topic, "group": group, "partition": self.partition, "filter": chosen, "max_messages": maximum}


MaximumOption = Annotated[
    int, typer.Option("--max", min=1, max=100_000, help="Maximum number of dead letters to select per partition.")
]


@app.command()
@client_command
async def redrive(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    dead_letters: DeadLetterFilter,
    parked_after: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Select only messages dead-lettered since this time: 2026-01-31T08:00, or an age such as 15m, 2h or "
            "7d.",
        ),
    ] = None,
    parked_before: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Select only messages dead-lettered before this time, in the same format as --parked-after.",
        ),
    ] = None,
    maximum: MaximumOption = 1_000,
    rate_per_s: Annotated[
        int,
        typer.Option(
            min=0, help="Maximum number of messages to redrive per second and partition. 0 redrives all at once."
        ),
    ] = 0,
    timeout_ms: Annotated[
        int,
        duration_option(
            "--timeout", "Stop redriving after this long, and report how many dead letters remain.", low=1, high=300_000
        ),
    ] = 30_000,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Count the matching dead letters without redriving them.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Return dead letters to the queue, so that they are delivered again."""
    dead_letters.check()
    for text, option in ((parked_after, "--parked-after"), (parked_before, "--parked-before")):
        parse_time_option(text, option)  # validate the time before contacting the cluster
    async with target.client() as client:
        now = cluster_time(client)
        after = parse_time_option(parked_after, "", now=now)
        before = parse_time_option(parked_before, "", now=now)
        results = await client.queues.redrive(
            name,
            group,
            partition=dead_letters.partition,
            offsets=dead_letters.offset or [],
            reason=dead_letters.reason,
            error_contains=dead_letters.error_contains,
            parked_after=after,
            parked_before=before,
            max_messages=maximum,
            rate_per_s=rate_per_s,
            dry_run=dry_run,
            timeout_ms=timeout_ms,
        )
        if dry_run and not rate_per_s:  # a plan has no rate limit
            await save_plan(
                client, redrive=dead_letters.change(name, group, maximum, parked_after=after, parked_before=before)
            )
    columns = ("partition", "matched", "redriven", "looping", "remaining")
    rows = [[getattr(result, column) for column in columns] for result in results]
    _show_counts(columns, rows, as_json=as_json)
    _raise_first_error(result.error for result in results)


@app.command()
@client_command
def drop(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    dead_letters: DeadLetterFilter,
    maximum: MaximumOption = 1_000,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Count the matching dead letters without dropping them.")
    ] = False,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Discard dead letters from a queue group. The records stay in the topic.

    Asks for confirmation unless --yes is given.
    """
    dead_letters.check()
    if not (yes or dry_run):
        question = f"Drop the matching dead letters of group '{group}' of topic '{name}'?"
        confirm_deletion(target, question, drop=dead_letters.change(name, group, maximum))

    async def work() -> None:
        async with target.client() as client:
            results = await client.queues.drop_parked(
                name,
                group,
                partition=dead_letters.partition,
                offsets=dead_letters.offset or [],
                reason=dead_letters.reason,
                error_contains=dead_letters.error_contains,
                max_messages=maximum,
                dry_run=dry_run,
            )
            if dry_run:
                await save_plan(client, drop=dead_letters.change(name, group, maximum))
        rows = [(result.partition, result.matched, result.dropped) for result in results]
        _show_counts(("partition", "matched", "dropped"), rows, as_json=as_json)
        _raise_first_error(result.error for result in results)

    return work()


def _show_counts(columns: Sequence[str], rows: Sequence[Sequence[int]], *, as_json: bool) -> None:
    document = [dict(zip(columns, row, strict=True)) for row in rows]
    output.show_result(document, output.table("", [f"#{column}" for column in columns], rows), as_json=as_json)


def _raise_first_error(errors: Iterable[RaftmqError | None]) -> None:
    for error in errors:
        if error is not None:
            raise error


@app.command()
@client_command
def purge(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    partition: PartitionsOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Discard all messages of a queue group that are neither in flight nor dead letters. The records stay in the topic.

    Asks for confirmation unless --yes is given.
    """
    if not yes:
        question = f"Purge all undelivered messages of group '{group}' of topic '{name}'?"
        confirm_deletion(target, question, purge={"topic": name, "group": group, "partitions": partition})

    async def work() -> None:
        async with target.client() as client:
            purged = await client.queues.purge(name, group, partitions=partition or [])
        output.show_result({"purged": purged}, f"purged {purged} of group {group} of topic {name}", as_json=as_json)

    return work()


@app.command()
@client_command
def seek(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    position: Annotated[
        str,
        typer.Argument(
            metavar="earliest|latest|OFFSET|TIME",
            help="The position from which to deliver messages: earliest, latest, an offset, or an append time such as "
            "2026-01-31T08:00 or 15m (ago).",
            show_default=False,
        ),
    ],
    partition: PartitionsOption = None,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> Work:
    """Make a queue group deliver from a given offset or time. This ends its leases.

    Dead letters from before the position stay.

    Asks for confirmation unless --yes is given.
    """
    # Validate the position before prompting the user.
    parse_start_position(position, datetime.now(UTC), "the position")

    async def count_skipped(client: Client) -> int:
        wanted = parse_start_position(position, cluster_time(client))
        if wanted == "earliest":
            return 0
        resolved = await resolve_offsets(client, name, wanted, partition)
        starts = {bounds.partition: offset for bounds, offset in resolved.items()}
        _, partitions = await client.queues.describe_group(name, group)
        return sum(
            min(counts.backlog, max(0, starts.get(counts.partition, 0) - counts.lowest_unfinished))
            for counts in partitions
        )

    if not yes:
        skipped = output.format_count(look_up(target, count_skipped), "unprocessed message")
        confirm(f"Reset group '{group}' of topic '{name}' to {position}, and skip up to {skipped}?")

    async def work() -> None:
        async with target.client() as client:
            wanted = parse_start_position(position, cluster_time(client))
            await check_offset_not_past_end(client, name, wanted, partition, "the position")
            sought = await client.queues.seek(name, group, wanted, partitions=partition or [])
        _show_counts(("partition", "offset"), list(sought.items()), as_json=as_json)

    return work()


@app.command()
@client_command
async def pause(target: Target, name: TopicArgument, group: GroupArgument) -> None:
    """Stop delivering messages to a queue group's consumers. Producers can still send."""
    async with target.client() as client:
        await client.queues.alter_group(name, group, paused=True)
    output.print_text(f"paused group {group} of topic {name}")


@app.command()
@client_command
async def resume(target: Target, name: TopicArgument, group: GroupArgument, partition: PartitionOption = None) -> None:
    """Resume delivery to a queue group: end its pause, and close its circuit breaker.

    A pause applies to the whole group, so --partition only closes the circuit breaker of that partition.
    """
    async with target.client() as client:
        paused = any(
            candidate.group == group and candidate.settings.paused
            for candidate in await client.queues.list_groups(name)
        )
        if paused and partition is None:
            await client.queues.alter_group(name, group, paused=False)
            output.print_text(f"resumed group {group} of topic {name}")
        await client.queues.resume(name, group, partitions=[] if partition is None else [partition])
    if not paused:
        where = "every partition" if partition is None else f"partition {partition}"
        output.print_text(f"group {group} of topic {name} is not paused, and its circuit breaker is closed in {where}")
    elif partition is not None:
        raise CommandError(
            f"queue group {group} is still paused, because partition {partition} cannot be resumed on its own",
            hint="run the command without --partition to resume the whole group",
        )


@app.command()
@client_command
async def cancel(
    target: Target,
    name: TopicArgument,
    partition: Annotated[
        int,
        typer.Argument(
            min=0, help="The partition of the record whose delayed delivery is cancelled.", show_default=False
        ),
    ],
    offset: Annotated[
        int,
        typer.Argument(min=0, help="The offset of the record whose delayed delivery is cancelled.", show_default=False),
    ],
    group: Annotated[
        str, typer.Option(help="Cancel the delivery only for this queue group. Default: all queue groups of the topic.")
    ] = "",
) -> None:
    """Cancel the delivery of a scheduled record that is not due yet."""
    async with target.client() as client:
        cancelled, too_late = await client.queues.cancel_scheduled(name, partition, offset, group=group)
    for group_name in cancelled:
        output.print_text(f"cancelled for {group_name}")
    if too_late:
        raise CommandError(
            "the record is already due or is not scheduled, so it is too late to cancel the delivery for these queue "
            f"groups: {', '.join(too_late)}",
            code=ExitCode.FAILED,
        )
    if not cancelled:
        raise CommandError(
            f"topic {name} has no queue group: nothing was cancelled",
            hint=(
                "a group that is created later and starts at the earliest record will still deliver it when it is due"
            ),
            code=ExitCode.FAILED,
        )


def _format_circuit_breaker(counts: QueueCounts) -> str:
    if counts.breaker_open_until_ms is not None:
        return f"open until {format_timestamp(counts.breaker_open_until_ms)}"
    return "half-open" if counts.breaker_trying else "closed"
