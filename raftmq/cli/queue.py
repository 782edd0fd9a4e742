"""``raftmq queue``: the commands for queue groups, their messages and their dead letters."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from raftmq.amqp.declarations import GROUP, Declared, from_label
from raftmq.cli import output
from raftmq.cli.amqp_queues import declaration_field, declared_as, in_words, topic_of
from raftmq.cli.apply import offer
from raftmq.cli.exits import CommandError, ExitCode
from raftmq.cli.positions import check_reached, now_of, start_of
from raftmq.cli.queue_messages import PartitionOption, ack, extend, park, peek, pipe, processed, receive, release, retry
from raftmq.cli.runtime import (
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
from raftmq.cli.settings import SettingsArgument, changes_of, show_settings
from raftmq.cli.times import moment, time_option
from raftmq.client.queue_admin import QueueCounts, QueueGroupDescription, QueueSettings
from raftmq.client.temporary_queues import TemporaryQueue
from raftmq.errors import RaftmqError
from raftmq.settings import QUEUE_GROUP_SETTINGS

app = typer.Typer(help="Topics as queues: receive, look at, redrive, settings.", no_args_is_help=True)

for command in (receive, ack, release, retry, park, extend, peek, pipe, processed):
    app.command()(command)


# -- groups ------------------------------------------------------------------------------------------------------------


@app.command("set")
@client_command
async def set_group(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    settings: SettingsArgument = None,
    if_version: Annotated[int, typer.Option(min=0, help="Only if the group is of this version; 0: whatever.")] = 0,
    dry_run: Annotated[bool, typer.Option(help="Only tell whether it could be done.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Make a group, or alter it. What is not named stays as it is; a new group gets the defaults."""
    changes: dict[str, Any] = changes_of(QUEUE_GROUP_SETTINGS, settings or ())
    async with target.client() as client:
        known = [found for found in await client.queues.list_groups(name) if found.group == group]
        present = known[0].settings if known else QueueSettings()
        version = if_version or (known[0].version if known else 0)
        altered = await client.queues.set_group(
            name, group, replace(present, **changes), expected_version=version, validate_only=dry_run
        )
        if dry_run:
            change = {"topic": name, "group": group, "settings": QUEUE_GROUP_SETTINGS.words(changes)}
            await offer(client, **{"alter_queue_group" if known else "create_queue_group": change})
    verb = "would be" if dry_run else "is"
    said = f"group {group} of topic {name} {verb} of version {altered.version}"
    output.show_result(asdict(altered), said, as_json=as_json)
    if changes.get("retention") == "delete_on_ack":
        output.notice(
            f"unless {name} is compacted, messages are removed once all its queue groups have acknowledged them, even "
            "if consumer groups have not read them; retention=all_groups waits for those, too"
        )


@app.command("settings")
@client_command
async def show_group_settings(
    target: Target,
    name: Annotated[str, typer.Argument(metavar="TOPIC", help="With what a group of it has.", show_default=False)] = "",
    group: Annotated[str, typer.Argument(metavar="GROUP", help="The group.", show_default=False)] = "",
    as_json: JsonOption = False,
) -> None:
    """List the settings of queue groups: their defaults, and what each may be and means."""
    if name and not group:
        raise typer.BadParameter("name a group of the topic, too")
    present = None
    if name:
        async with target.look_up() as client:
            present = (await client.queues.describe_group(name, group))[0].settings
    show_settings(QUEUE_GROUP_SETTINGS, present, as_json=as_json)


@app.command("list")
@client_command
async def list_groups(
    target: Target,
    name: Annotated[str, typer.Argument(metavar="TOPIC", help="Of this topic only.", show_default=False)] = "",
    as_json: JsonOption = False,
) -> None:
    """List queue groups; of those that RabbitMQ's clients have declared also the name and the arguments."""
    async with target.look_up() as client:
        groups = await client.queues.list_groups(name)
        topics = await client.admin.list_topics() if any(found.group == GROUP for found in groups) else ()
    labels = {(topic.name, GROUP): topic.amqp_settings for topic in topics}

    def declared(found: QueueGroupDescription) -> Declared | None:
        return from_label(labels.get((found.topic, found.group), ""))

    def row(found: QueueGroupDescription) -> tuple[object, ...]:
        cells = found.topic, found.group, found.version, "yes" if found.settings.paused else "no"
        return (*cells, "" if (known := declared(found)) is None else in_words(known))[: len(columns)]

    columns = ["topic", "group", "#version", "paused", *["declared as"] * any(map(declared, groups))]
    output.show_list(
        groups, columns, row, as_json=as_json, nothing="no queue groups",
        document=lambda found: asdict(found) | declaration_field(declared(found)),
    )  # fmt: skip


@app.command()
@client_command
async def temporary(
    target: Target,
    text: Annotated[str, typer.Argument(metavar="TEXT", help="Those whose names have it.", show_default=False)] = "",
    as_json: JsonOption = False,
) -> None:
    """List the queues that RabbitMQ's clients keep in the memory of nodes, the fullest first."""
    async with target.look_up() as client:
        found = await client.queues.list_temporary(text)

    def row(queue: TemporaryQueue) -> tuple[object, ...]:
        ends_with = "its connection" if queue.exclusive else "its last consumer" if queue.auto_delete else "its node"
        return output.printable(queue.name), queue.node_id, queue.ready, queue.ready_bytes, queue.consumers, ends_with

    columns = ["queue", "#node", "#ready", "#bytes", "#consumers", "ends with"]
    output.show_list(found.queues, columns, row, as_json=as_json, nothing="no queues in memory")
    if found.total > len(found.queues):
        output.notice(f"{found.total - len(found.queues):,} more are left out")
    if found.silent_nodes:
        output.notice(f"no answer from node {', '.join(map(str, found.silent_nodes))}")


@app.command()
@client_command
async def describe(target: Target, name: TopicArgument, group: GroupArgument, as_json: JsonOption = False) -> None:
    """Show how many of a group's messages are in which state, by partition; and its circuit breaker, if it has one."""
    name = topic_of(name, group)
    async with target.look_up() as client:
        described, counts = await client.queues.describe_group(name, group)
        declared = await declared_as(client, name, group)
    if as_json:
        partitions = [asdict(partition) for partition in counts]
        output.show_json({**asdict(described), **declaration_field(declared), "partitions": partitions})
        return
    columns = ["partition", "unseen", "ready", "waiting", "leased", "delayed", "parked", "done"]
    if any(partition.overflowed for partition in counts):
        columns.append("overflowed")
    rows = [[getattr(partition, column) for column in columns] for partition in counts]
    rows.append(["all", *(sum(int(row[at]) for row in rows) for at in range(1, len(columns)))])
    headings = [f"#{column}" for column in columns]
    if described.settings.breaker_failures:
        headings.append("breaker")
        for row, partition in zip(rows, counts, strict=False):
            row.append(_breaker(partition))
        rows[-1].append("")
    output.show(output.table(f"{name} for {group}", headings, rows))
    if declared is not None:
        output.say(f"declared as {in_words(declared)}")


@app.command()
@client_command
def delete(target: Target, name: TopicArgument, group: GroupArgument, yes: YesOption = False) -> Work:
    """Delete a group and its state; the records stay. Asks first, unless --yes."""
    if not yes:
        confirm(f"Delete group '{group}' of topic '{name}', and what it knows of every message?")

    async def work() -> None:
        async with target.client() as client:
            await client.queues.delete_group(name, group)
        output.say(f"deleted group {group} of topic {name}")

    return work()


# -- messages ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class DeadLetters:
    """The options that choose dead letters."""

    partition: PartitionOption = None
    offset: Annotated[list[int] | None, typer.Option(min=0, help="Only this one; needs --partition.")] = None
    reason: Annotated[str, typer.Option(help="Only those parked for this reason.")] = ""
    error_contains: Annotated[str, typer.Option(help="Only those whose last error has this in it.")] = ""

    def check(self) -> None:
        if self.offset and self.partition is None:
            raise typer.BadParameter("needs --partition: each has offsets of its own", param_hint="--offset")

    def change(self, topic: str, group: str, maximum: int, **times: datetime | None) -> dict[str, Any]:
        """As plans take them."""
        chosen = {"offsets": self.offset, "reason": self.reason or None, "error_contains": self.error_contains, **times}
        return {"topic": topic, "group": group, "partition": self.partition, "filter": chosen, "max_messages": maximum}


MaximumOption = Annotated[int, typer.Option("--max", min=1, max=100_000, help="Of each partition.")]


@app.command()
@client_command
async def redrive(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    letters: DeadLetters,
    parked_after: Annotated[
        str | None, typer.Option(metavar="TIME", help="Only those parked since 2026-01-31T08:00, or 15m, 2h, 7d ago.")
    ] = None,
    parked_before: Annotated[str | None, typer.Option(metavar="TIME", help="Only those parked before that.")] = None,
    maximum: MaximumOption = 1_000,
    rate_per_s: Annotated[int, typer.Option(min=0, help="Of each partition; 0: all at once.")] = 0,
    timeout_ms: Annotated[
        int, typer.Option(min=1, max=300_000, help="What is not redriven by then is told as remaining.")
    ] = 30_000,
    dry_run: Annotated[bool, typer.Option(help="Only tell how many there are.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Let dead letters be delivered again."""
    letters.check()
    for text, option in ((parked_after, "--parked-after"), (parked_before, "--parked-before")):
        time_option(text, option)  # a wrong time is an error before any request to the cluster
    async with target.client() as client:
        now = now_of(client)
        after, before = time_option(parked_after, "", now=now), time_option(parked_before, "", now=now)
        results = await client.queues.redrive(
            name, group, partition=letters.partition, offsets=letters.offset or [], reason=letters.reason,
            error_contains=letters.error_contains, parked_after=after, parked_before=before, max_messages=maximum,
            rate_per_s=rate_per_s, dry_run=dry_run, timeout_ms=timeout_ms,
        )  # fmt: skip
        if dry_run and not rate_per_s:  # a plan delivers all at once
            await offer(client, redrive=letters.change(name, group, maximum, parked_after=after, parked_before=before))
    columns = ("partition", "matched", "redriven", "looping", "remaining")
    rows = [[getattr(result, column) for column in columns] for result in results]
    document = [dict(zip(columns, row, strict=True)) for row in rows]
    output.show_result(document, output.table("", [f"#{column}" for column in columns], rows), as_json=as_json)
    _raise_first(result.error for result in results)


@app.command()
@client_command
def drop(
    target: Target,
    name: TopicArgument,
    group: GroupArgument,
    letters: DeadLetters,
    maximum: MaximumOption = 1_000,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only tell how many there are.")] = False,
    yes: YesOption = False,
) -> Work:
    """Give dead letters up: the group is done with them, and the records stay in the topic. Asks first, unless
    --yes."""
    letters.check()
    if not (yes or dry_run):
        confirm(f"Give up what group '{group}' of topic '{name}' has parked, and the filter chooses?")

    async def work() -> None:
        async with target.client() as client:
            results = await client.queues.drop_parked(
                name, group, partition=letters.partition, offsets=letters.offset or [], reason=letters.reason,
                error_contains=letters.error_contains, max_messages=maximum, dry_run=dry_run,
            )  # fmt: skip
            if dry_run:
                await offer(client, drop=letters.change(name, group, maximum))
        rows = [(result.partition, result.matched, result.dropped) for result in results]
        output.show(output.table("", ("#partition", "#matched", "#dropped"), rows))
        _raise_first(result.error for result in results)

    return work()


def _raise_first(errors: Iterable[RaftmqError | None]) -> None:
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
    """Give up all messages of a group that are neither leased nor parked; the records stay in the topic. Asks first,
    unless --yes."""
    if not yes:
        confirm(f"Give up all messages that group '{group}' of topic '{name}' has yet to get?")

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
        str, typer.Argument(metavar="earliest|latest|OFFSET|TIME", help="As in 'consume --from'.", show_default=False)
    ],
    partition: PartitionsOption = None,
    yes: YesOption = False,
) -> Work:
    """Let a group start over: its leases end, and it forgets what is parked. Asks first, unless --yes."""
    # A wrong position is an error before the command asks the user.
    start_of(position, datetime.now(UTC), "the position")
    if not yes:
        confirm(f"Start group '{group}' of topic '{name}' over at {position}?")

    async def work() -> None:
        async with target.client() as client:
            wanted = start_of(position, now_of(client))
            await check_reached(client, name, wanted, partition, "the position")
            sought = await client.queues.seek(name, group, wanted, partitions=partition or [])
        output.show(output.table("", ("#partition", "#begins at"), sought.items()))

    return work()


@app.command()
@client_command
async def resume(target: Target, name: TopicArgument, group: GroupArgument, partition: PartitionOption = None) -> None:
    """Close the circuit breaker before its pause is over. (A group that is paused: 'queue set ... paused=false'.)"""
    async with target.client() as client:
        await client.queues.resume(name, group, partitions=[] if partition is None else [partition])
    where = "every partition" if partition is None else f"partition {partition}"
    output.say(f"group {group} of topic {name} has its breaker closed in {where}")


@app.command()
@client_command
async def cancel(
    target: Target,
    name: TopicArgument,
    partition: Annotated[int, typer.Argument(min=0, help="Where the record is.", show_default=False)],
    offset: Annotated[int, typer.Argument(min=0, help="And which it is.", show_default=False)],
    group: Annotated[str, typer.Option(help="Only for this group; empty: for all.")] = "",
) -> None:
    """Do not deliver a scheduled record that is not due yet."""
    async with target.client() as client:
        cancelled, too_late = await client.queues.cancel_scheduled(name, partition, offset, group=group)
    for group_name in cancelled:
        output.say(f"cancelled for {group_name}")
    if too_late:
        raise CommandError(f"too late for {', '.join(too_late)}", code=ExitCode.FAILED)
    if not cancelled:
        raise CommandError(
            f"topic {name} has no queue group: nothing was cancelled",
            hint="a group that is made later, and begins at the earliest record, will deliver it when it is due",
            code=ExitCode.FAILED,
        )


def _breaker(one: QueueCounts) -> str:
    if one.breaker_open_until_ms is not None:
        return f"open until {moment(one.breaker_open_until_ms)}"
    return "one at a time" if one.breaker_trying else "closed"
