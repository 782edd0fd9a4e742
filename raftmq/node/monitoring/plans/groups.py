"""Builds plans (previews that can then be applied) for changes to consumer groups and for aborting transactions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.durations import describe_duration
from raftmq.common.virtual_hosts import written_name
from raftmq.errors import GroupNotEmpty, PreconditionFailed
from raftmq.health.assessment import count
from raftmq.node.monitoring.plans.plan_builder import Draft, PlanContext, command, unchanged_check
from raftmq.v1 import broker_pb2, groups_pb2, transactions_pb2

PARTITIONS_SHOWN = 8


async def reset_offsets(planning: PlanContext, request: groups_pb2.ResetOffsetsRequest) -> Draft:
    request.dry_run = False
    tried = deepcopy(request)
    to = request.WhichOneof("to")
    tried.dry_run = True

    async def moves(planning: PlanContext) -> Sequence[groups_pb2.ResetOffset]:
        offsets: Sequence[groups_pb2.ResetOffset] = (await planning.read(rpc_methods.RESET_OFFSETS, tried)).offsets
        return offsets

    def facts(offsets: Sequence[groups_pb2.ResetOffset]) -> list[object]:
        """Return the offsets shown in the preview of an offset reset. The reset is applied only if they are still the
        same.

        For "latest" the target keeps moving, so it is not compared: the requests use the previewed offset instead.
        """
        return [
            (reset.partition, reset.HasField("before"), reset.before, to == "latest" or reset.after)
            for reset in offsets
        ]

    async def look(planning: PlanContext) -> list[object]:
        return facts(await moves(planning))

    offsets = await moves(planning)
    asked = broker_pb2.ListOffsetsRequest(topic=request.topic.topic, partitions=[reset.partition for reset in offsets])
    bounds = {
        part.partition: part for part in (await planning.read_as_node(rpc_methods.LIST_OFFSETS, asked)).partitions
    }
    # As for the lag, a group reads from the start of the log if it has no committed offset, or an earlier one.
    shifts = [reset.after - max(reset.before, bounds[reset.partition].log_start_offset) for reset in offsets]
    again = sum(max(0, -shift) for shift in shifts)
    skipped = sum(max(0, shift) for shift in shifts)
    effects = [f"{count(again, 'record')} will be read again"] * (again > 0) + [
        f"{count(skipped, 'record')} will be skipped"
    ] * (skipped > 0)
    lines = [
        f"partition {reset.partition}: {f'{reset.before:,}' if reset.HasField('before') else 'none'} → {reset.after:,}"
        for reset in offsets[:PARTITIONS_SHOWN]
    ]
    if len(offsets) > len(lines):
        lines.append(f"and {count(len(offsets) - len(lines), 'other partition')}")
    return Draft(
        f"The offsets of {request.group} in {written_name(request.topic.topic)} will be reset"
        + (f": {', '.join(effects)}." if effects else "."),
        rpc_methods.RESET_OFFSETS,
        _reset_requests_by_offset(request, offsets) if to == "latest" else [request],
        "Reset the offsets.",
        _reset_cli_command(request),
        lines,
        skipped > 0,
        unchanged_check(look, facts(offsets), "the group's offsets or the topic's records have changed"),
    )


def _reset_requests_by_offset(
    request: groups_pb2.ResetOffsetsRequest, offsets: Sequence[groups_pb2.ResetOffset]
) -> list[groups_pb2.ResetOffsetsRequest]:
    """Build one reset request for each distinct target offset, listing the partitions that are reset to that offset."""
    partitions: defaultdict[int, list[int]] = defaultdict(list)
    for reset in offsets:
        partitions[reset.after].append(reset.partition)
    requests = []
    for offset, numbers in partitions.items():
        part = deepcopy(request)
        part.offset = offset
        part.topic.partitions[:] = numbers
        requests.append(part)
    return requests


def _reset_cli_command(request: groups_pb2.ResetOffsetsRequest) -> str:
    place: dict[str, Any]
    match request.WhichOneof("to"):
        case "shift":
            place = {"shift": request.shift}
        case "offset":
            place = {"to": request.offset}
        case "appended_at":
            place = {"to": request.appended_at.ToJsonString()}
        case word:
            place = {"to": word}
    return command(
        "group reset",
        request.group,
        topic=request.topic.topic,
        partition=list(request.topic.partitions),
        metadata=request.metadata,
        **place,
    )


async def delete_consumer_group(planning: PlanContext, request: groups_pb2.DeleteConsumerGroupRequest) -> Draft:
    await planning.authorize(rpc_methods.DELETE_CONSUMER_GROUP, request)
    asked = groups_pb2.DescribeConsumerGroupRequest(group=request.group, without_lag=True)

    async def look(planning: PlanContext) -> list[tuple[str, int, int]]:
        group = await planning.read_as_node(rpc_methods.DESCRIBE_CONSUMER_GROUP, asked)
        if group.members:
            raise GroupNotEmpty(f"consumer group {request.group} has members: stop them first", field="group")
        return [(part.topic, part.partition, part.committed_offset) for part in group.partitions]

    return Draft(
        f"Group {request.group} will be deleted, with its committed offsets.",
        rpc_methods.DELETE_CONSUMER_GROUP,
        [request],
        f"Deleted group {request.group}.",
        command("group delete", request.group),
        ["The records are kept. A consumer that joins the group again starts without offsets."],
        loses_data=True,
        guard=unchanged_check(look, await look(planning), "the group has committed new offsets"),
    )


async def abort_transaction(planning: PlanContext, request: transactions_pb2.AbortTransactionRequest) -> Draft:
    await planning.authorize(rpc_methods.ABORT_TRANSACTION, request)
    asked = transactions_pb2.DescribeTransactionRequest(id=request.id)

    def which(answer: transactions_pb2.DescribeTransactionResponse) -> tuple[int, ...]:
        transaction = answer.transaction
        return (
            transaction.producer_id,
            transaction.producer_epoch,
            transaction.state,
            answer.started_at.ToMilliseconds(),
        )

    async def look(planning: PlanContext) -> tuple[int, ...]:
        return which(await planning.read_as_node(rpc_methods.DESCRIBE_TRANSACTION, asked))

    described = await planning.read_as_node(rpc_methods.DESCRIBE_TRANSACTION, asked)
    if described.transaction.state != transactions_pb2.TRANSACTION_STATE_OPEN:
        raise PreconditionFailed(f"transaction {request.id} is not open", field="id")
    return Draft(
        f"Transaction {request.id} will be aborted after "
        f"{describe_duration(described.transaction.open_for.ToMilliseconds())}.",
        rpc_methods.ABORT_TRANSACTION,
        [request],
        lambda answers: "Aborted the transaction." if answers[0].was_open else "The transaction had already ended.",
        command("transaction abort", request.id),
        ["Its writes will be discarded, blocked consumers will continue, and its application will get an error."],
        loses_data=True,
        guard=unchanged_check(look, which(described), "that transaction has ended"),
    )
