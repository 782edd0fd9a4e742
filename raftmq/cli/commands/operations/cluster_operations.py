"""Implements the ``raftmq cluster`` commands that change nodes and replicas, recover a cluster, or upgrade it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from typing import Annotated, Literal

import typer

from raftmq.cli import output, plan_formatting
from raftmq.cli.command_runner import JsonOption, Target, TopicArgument, Work, YesOption, client_command, confirm, run
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client import Client
from raftmq.client.admin.cluster import Cluster, GroupRecovery, RecoveryPlan
from raftmq.client.types import ClusterVersion, OperationDescription, VersionHold
from raftmq.common.durations import format_duration
from raftmq.config import Address
from raftmq.errors import DeadlineExceeded, InvalidArgument

CANCEL_WAIT_MS = 15_000
WAIT_MS = 24 * 3600 * 1000
"""The longest time that a command waits for its operation. Ctrl-C stops the wait, but not the operation."""

NodeArgument = Annotated[int, typer.Argument(metavar="NODE", min=1, help="The node's id.", show_default=False)]
PartitionArgument = Annotated[
    int, typer.Argument(metavar="PARTITION", min=0, help="The partition's number.", show_default=False)
]
FirstLostOption = Annotated[
    int, typer.Option(min=0, metavar="OFFSET", help="The first lost offset.", show_default=False)
]
LastLostOption = Annotated[int, typer.Option(min=0, metavar="OFFSET", help="The last lost offset.", show_default=False)]
Begin = Callable[[Cluster], Awaitable[OperationDescription]]


@dataclass(frozen=True)
class ExecutionOptions:
    """These options choose whether a cluster change, such as a node drain, is only validated, started, or awaited."""

    check: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Check whether the change is possible and show which replicas would move, without changing anything.",
        ),
    ] = False
    no_wait: Annotated[
        bool,
        typer.Option(
            "--no-wait", help="Return as soon as the change has started, and let it finish in the background."
        ),
    ] = False


@client_command
async def add_node(
    target: Target,
    node: NodeArgument,
    peer: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="The address at which other nodes reach the new node (its peer_port). Omit it to return a drained "
            "node to service.",
        ),
    ] = "",
    *,
    mode: ExecutionOptions,
    as_json: JsonOption = False,
) -> None:
    """Add a running node ('raftmq serve') to the cluster, or return a drained node to service."""
    try:
        address = Address.parse(peer) if peer else Address("", 0)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--peer") from None

    async def begin(cluster: Cluster) -> OperationDescription:
        try:
            return await cluster.add_node(node, address.host, address.port, validate_only=mode.check)
        except InvalidArgument as error:
            if peer or error.field != "peer_host":
                raise
            missing = (
                f"node {node} is not a drained node, so --peer must give the address at which other nodes reach it"
            )
            raise CommandError(missing, code=ExitCode.USAGE) from error

    await run_operation(target, mode, as_json, begin)


@client_command
async def drain(target: Target, node: NodeArgument, mode: ExecutionOptions, as_json: JsonOption = False) -> None:
    """Move all replicas off a node, and remove it from the controller quorum. This also works if the node is down.

    A node's id covers all processes of its host. The id of an additional process drains only that process.
    """
    await run_operation(target, mode, as_json, lambda cluster: cluster.drain_node(node, validate_only=mode.check))


@client_command
async def remove_node(
    target: Target,
    node: NodeArgument,
    mode: ExecutionOptions,
    _yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Has no effect, because this command does not ask for confirmation.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Permanently remove a drained node and all its processes. The node cannot rejoin with its old data directory."""
    await run_operation(target, mode, as_json, lambda cluster: cluster.remove_node(node, validate_only=mode.check))


@client_command
async def move_replica(
    target: Target,
    topic: TopicArgument,
    partition: PartitionArgument,
    source: Annotated[
        int,
        typer.Option("--from", min=1, metavar="NODE", help="The node that has the replica now.", show_default=False),
    ],
    to: Annotated[
        int, typer.Option("--to", min=1, metavar="NODE", help="The node to move the replica to.", show_default=False)
    ],
    mode: ExecutionOptions,
    as_json: JsonOption = False,
) -> None:
    """Move one replica of a partition to another node."""

    def begin(cluster: Cluster) -> Awaitable[OperationDescription]:
        return cluster.move_replica(topic, partition, source, to, validate_only=mode.check)

    await run_operation(target, mode, as_json, begin)


@client_command
async def repair_node(target: Target, node: NodeArgument, mode: ExecutionOptions, as_json: JsonOption = False) -> None:
    """Rebuild a node's replicas after it lost its disk and was restarted with an empty one."""
    await run_operation(target, mode, as_json, lambda cluster: cluster.repair_node(node, validate_only=mode.check))


@client_command
async def give_up_lost(
    target: Target,
    topic: TopicArgument,
    partition: PartitionArgument,
    first: FirstLostOption,
    last: LastLostOption,
    yes: YesOption = False,
    as_json: JsonOption = False,
) -> None:
    """Let readers continue past records that damage has destroyed on every replica.

    'raftmq cluster status' names such offsets. Consumers then skip them, and a queue parks each as a dead letter.
    Records that any replica still has are kept.
    """
    if not yes:
        confirm(f"Permanently give up the lost records {first} to {last} of {topic}/{partition}?")
    async with target.client_during_outage() as client:
        given_up = await client.cluster.give_up_lost_records(topic, partition, first, last)
    if as_json:
        output.show_json({"offsets": given_up})
    else:
        output.print_text(f"gave up {output.format_count(given_up, 'record')} of {topic}/{partition}")


@client_command
async def balance(target: Target, mode: ExecutionOptions, as_json: JsonOption = False) -> None:
    """Balance replicas and leaders across nodes by free disk space and load, keeping replicas in different racks.

    The planned moves are shown first. Run this to give a new or returning node its share.
    """
    async with target.client() as client:
        planned = await client.cluster.balance(validate_only=True)
    if mode.check or planned.is_over:
        _show_operation(planned, as_json)
        return
    if planned.plan is not None and not as_json:
        output.print_text(plan_formatting.summary(planned.plan))
        _show_plan(planned)
    await run_operation(target, mode, as_json, lambda cluster: cluster.balance())


@client_command
async def operations(
    target: Target,
    action: Annotated[
        Literal["cancel"] | None,
        typer.Argument(
            metavar="[cancel]",
            help="Give the word 'cancel' and an ID to stop a running cluster operation, such as a node drain or a "
            "replica move. Omit both to list the operations.",
            show_default=False,
        ),
    ] = None,
    operation_id: Annotated[
        int,
        typer.Argument(
            metavar="[ID]",
            min=0,
            help="The id of the cluster operation to cancel, as shown in the list.",
            show_default=False,
        ),
    ] = 0,
    as_json: JsonOption = False,
) -> None:
    """List cluster operations, such as node drains and replica moves, with their progress, or cancel a running one."""
    if action is not None and not operation_id:
        raise typer.BadParameter(
            "specify the id of the operation to cancel; 'raftmq cluster operations' lists the ids", param_hint="ID"
        )
    async with target.client() as client:
        if action is not None:
            _show_operation(await _cancel(client, operation_id), as_json)
            return
        records = await client.cluster.operations()
    columns = ("#id", "what", "state", "#moves left", "waiting for, or reason")
    output.show_list(records, columns, _operation_row, as_json=as_json, nothing="no operations yet")


async def _cancel(client: Client, operation_id: int) -> OperationDescription:
    """Cancel a cluster operation, such as a node drain, and wait briefly for it to stop, because only then is the
    number of moved replicas final.
    """
    cancelled = await client.cluster.cancel_operation(operation_id)
    try:
        return await client.cluster.wait(operation_id, timeout_ms=CANCEL_WAIT_MS, told=_ProgressPrinter().update)
    except DeadlineExceeded:
        output.print_notice("moves in progress are still being rolled back or completed: 'raftmq cluster operations'")
        return cancelled


async def run_operation(target: Target, mode: ExecutionOptions, as_json: bool, begin: Begin) -> None:
    """Start a cluster operation and, depending on `mode`, wait for it. Exits with code 1 if it is cancelled."""
    async with target.client() as client:
        operation = await begin(client.cluster)
        if not (mode.no_wait or mode.check or operation.is_over):
            cancel = f"'raftmq cluster operations cancel {operation.operation_id}'"
            output.print_notice(
                f"{_format_operation(operation)}; press Ctrl-C to stop waiting, or run {cancel} to cancel the operation"
            )
            operation = await client.cluster.wait(
                operation.operation_id, timeout_ms=WAIT_MS, told=_ProgressPrinter().update
            )
    _show_operation(operation, as_json)
    if operation.state == "cancelled":
        raise CommandError(f"operation {operation.operation_id} was cancelled", code=ExitCode.FAILED)


def _show_operation(operation: OperationDescription, as_json: bool) -> None:
    if as_json:
        output.show_json(asdict(operation))
    elif operation.is_over and not operation.operation_id:
        output.print_text(f"nothing to move: {operation.reason}")
    elif not operation.operation_id:
        moves = "" if operation.plan is None else f"; {plan_formatting.summary(operation.plan)}"
        output.print_text(f"{_describe_operation(operation)}: the operation is possible{moves}")
        _show_plan(operation)
    else:
        why = f"; {operation.reason}" if operation.is_over and operation.reason else ""
        output.print_text(f"{_format_operation(operation)}{why}")


def _show_plan(operation: OperationDescription) -> None:
    if operation.plan is not None and (operation.plan.moves or operation.kind == "balance"):
        output.show(plan_formatting.tables(operation.plan))
    if more := plan_formatting.next_steps_hint(operation):
        output.print_text(more)


class _ProgressPrinter:
    """Prints what a cluster operation is waiting for, whenever that or the number of replicas left to move changes."""

    def __init__(self) -> None:
        self._last_printed: tuple[int, str] | None = None

    def update(self, operation: OperationDescription) -> None:
        state = operation.moves_left, operation.reason
        if state != self._last_printed and operation.reason and not operation.is_over:
            done = operation.moves - operation.moves_left
            moved = f"{done} of {operation.moves} replicas moved; " if operation.moves else ""
            output.print_notice(f"{moved}{operation.reason}")
        self._last_printed = state


def _describe_operation(operation: OperationDescription) -> str:
    if operation.kind == "change_replication_factor":
        return f"{operation.kind} of {operation.topic or 'a deleted topic'} to {operation.replication_factor}"
    if operation.kind == "move_replica":
        where = f"{operation.topic}/{operation.partition}" if operation.topic else "a deleted topic"
        nodes = f" from {operation.node_id} to {operation.to_node_id}" if operation.node_id else ""
        return f"move_replica {where}{nodes}"
    return "balance" if operation.kind == "balance" else f"{operation.kind} {operation.node_id}"


def _format_operation(operation: OperationDescription) -> str:
    return f"operation {operation.operation_id}: {_describe_operation(operation)}: {operation.state}"


def _operation_row(operation: OperationDescription) -> tuple[object, ...]:
    # A cancelled operation has no moves left; its reason says how many were done.
    is_counted = operation.moves and operation.state != "cancelled"
    left = f"{operation.moves_left} of {operation.moves}" if is_counted else "-"
    return operation.operation_id, _describe_operation(operation), operation.state, left, operation.reason or "-"


@client_command
def upgrade(target: Target, yes: YesOption = False) -> Work:
    """Finalize a rolling upgrade by raising the cluster version, which enables the new release's features.

    The command shows what the version is waiting for and what the next one adds, then asks for confirmation. Until the
    version is raised, every node can be rolled back by one release. Afterwards, none can.
    """
    seen: list[ClusterVersion] = []

    async def look() -> None:
        async with target.lookup_client() as client:
            seen.append((await client.cluster.describe()).version)

    async def finish(version: int) -> None:
        async with target.client() as client:
            await client.cluster.raise_version(version)
        output.print_text(f"the cluster uses version {version}")

    run(look)
    (standing,) = seen
    hold = standing.hold
    if hold is None:
        output.print_text(_version_status_message(standing))
        raise typer.Exit(ExitCode.FAILED if standing.behind or standing.unheard else ExitCode.OK)
    output.print_text("\n".join(new_features(standing.version, hold.version)))
    if hold.away:
        output.print_notice(
            f"{format_nodes(hold.away)} is down: if it was rolled back to the previous release, it cannot rejoin"
        )
    if not yes:
        confirm("This cannot be undone. Raise the cluster version?")
    return finish(hold.version)


def upgrade_hold_message(hold: VersionHold) -> str:
    """Explain why a rolling upgrade is not finalized yet although all nodes are upgraded, and when it will be."""
    causes = []
    if hold.held_by:
        causes.append(f"{format_nodes(hold.held_by)} (timeouts.downgrade_window_ms is 0 there)")
    if hold.away:
        causes.append(f"{format_nodes(hold.away)} being down")
    if hold.rises_in_ms is not None:
        causes.append(f"timeouts.downgrade_window_ms for {_format_rough_duration(hold.rises_in_ms)} more")
    return (
        f"version {hold.version} is held back by {' and by '.join(causes)}: until it is enabled, nodes can be rolled "
        "back by one release; 'raftmq cluster upgrade' enables it now"
    )


def new_features(present: int, version: int) -> list[str]:
    """List the features that each cluster version after `present` adds, up to `version`."""
    # Import lazily, because this loads the whole metadata package, which no other command needs.
    from raftmq.core.metadata.feature_gates import VERSION_FEATURES

    gains = [
        f"  {number}: {VERSION_FEATURES.get(number, 'unknown to this release of raftmq: see the changelog')}"
        for number in range(present + 1, version + 1)
    ]
    return [f"the cluster uses version {present}, and all nodes support {version}, which adds:", *gains]


def format_nodes(numbers: Sequence[int]) -> str:
    return f"node {', '.join(map(str, numbers))}"


def _format_rough_duration(milliseconds: int) -> str:
    """Format a duration, rounded up to hours, minutes or seconds."""
    unit = next((unit for unit in (3_600_000, 60_000) if milliseconds > unit), 1_000)
    return format_duration(-(-milliseconds // unit) * unit)


def _version_status_message(standing: ClusterVersion) -> str:
    if standing.behind:
        waits = (
            f"version {standing.newest} requires {output.format_nodes(standing.behind)} to be upgraded or removed first"
        )
    elif standing.unheard:
        waits = f"{format_nodes(standing.unheard)} has not registered yet: try again"
    else:
        waits = "that is the newest version that its nodes support"
    return f"the cluster uses version {standing.version}: {waits}"


COLUMNS = (
    "what",
    "recovers from",
    "other replicas on",
    "lost on",
    "certainly there",
    "becomes committed",
    "newest entry",
)

_MISSING = (
    "Data that only the lost disks had acknowledged may be missing. Nothing is missing where a surviving replica was "
    "in sync, except records that 'raftmq cluster status' reports as damaged on it. "
    "For other partitions, compare the newest entry with the time of the failure."
)
_INSTEAD = (
    "If one of these disks can still be read, start its node with it instead: then nothing is missing. If these nodes "
    "are only unreachable from here, repair the network instead: the next command would cause a split brain. A backup "
    "can be restored to a new cluster."
)
_NEVER_AGAIN = (
    "The recovered nodes reject them, but if they reach only each other, they will continue as the old cluster."
)


@client_command
async def recover(
    target: Target,
    confirm: Annotated[
        str,
        typer.Option(
            metavar="PLAN",
            help="Run the recovery plan with this id, which the command prints when run without --confirm. Data that "
            "existed only on the lost disks is permanently lost.",
        ),
    ] = "",
    as_json: JsonOption = False,
) -> None:
    """Recover from the surviving replicas after a majority of disks is permanently lost.

    Without --confirm, nothing is changed. The command shows what survives, what may be missing, and how to proceed.
    """
    async with target.client_during_outage() as client:
        plan = await client.cluster.recover(confirm)
    if as_json:
        output.show_json(asdict(plan))
    elif not plan.plan_id:
        output.print_text("every group has a majority: there is nothing to recover")
    else:
        for line in _recovery_result_lines(plan) if plan.done else _recovery_plan_lines(plan):
            output.console.print(line, markup=False, soft_wrap=True)


def _recovery_plan_lines(plan: RecoveryPlan) -> Iterable[object]:
    yield f"A majority of the replicas is lost for {_format_groups(plan)}. Nothing has been changed yet."
    yield ""
    yield output.table("", COLUMNS, (_group_recovery_row(group) for group in plan.groups))
    yield ""
    lost = output.format_nodes(disk.node_id for disk in plan.given_up)
    if plan.given_up:
        yield f"Recovering from the surviving replicas permanently abandons the disks of {lost}:"
        for disk in plan.given_up:
            yield f"  node {disk.node_id} {'is running with a new disk' if disk.replaced else 'does not answer'}"
        yield _MISSING
        yield _INSTEAD
        yield f"Make sure that {lost} never start again with these disks. {_NEVER_AGAIN}"
        yield ""
    for group in plan.groups:
        for node, end in group.damaged:
            yield f"Node {node} has a damaged copy of {_name(group)}, which will be deleted."
            if end > group.log_end_offset:
                yield (
                    f"  It has {output.format_count(end - group.log_end_offset, 'record')} that the recovery loses, up "
                    f"to offset {end - 1}. If its files can be put back, do that instead, and restart the node."
                )
    yield f"To proceed, run 'raftmq cluster recover --confirm {plan.plan_id}'"


def _recovery_result_lines(plan: RecoveryPlan) -> Iterable[object]:
    yield f"recovered from the surviving replicas: {_format_groups(plan)}"
    yield "records can be read; writes resume for each partition once it has its minimum number of in-sync replicas"
    for disk in plan.given_up:
        first = "" if disk.replaced else "start it with an empty data directory, then "
        yield f"node {disk.node_id}: {first}'raftmq cluster repair-node {disk.node_id}' brings its replicas back"


def _format_groups(plan: RecoveryPlan) -> str:
    partitions = sum(bool(group.topic) for group in plan.groups)
    parts = ["the metadata"] if partitions < len(plan.groups) else []
    return " and ".join([*parts, *([output.format_count(partitions, "partition")] if partitions else [])])


def _name(group: GroupRecovery) -> str:
    return f"{group.topic}/{group.partition}" if group.topic else "metadata"


def _group_recovery_row(group: GroupRecovery) -> tuple[str, ...]:
    newest = group.newest_entry_ms
    uncommitted = group.log_end_offset - group.high_watermark
    return (
        _name(group),
        f"node {group.leader}" if group.leader else "nothing: it restarts empty",
        ", ".join(map(str, group.left)) or "-",
        ", ".join(map(str, group.lost)) or "-",
        f"records before offset {group.high_watermark}" if group.topic and group.high_watermark else "-",
        output.format_count(uncommitted, "record") if uncommitted else "-",
        "-" if newest is None else datetime.fromtimestamp(newest / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC"),
    )
