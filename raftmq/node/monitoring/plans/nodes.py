"""Builds plans (previews that can then be applied) for cluster changes that move replicas or leadership, such as
draining a node.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from typing import Any

from google.protobuf.message import Message

from raftmq.common import rpc_methods
from raftmq.common.durations import describe_duration
from raftmq.common.rpc import Method
from raftmq.errors import InvalidArgument, PreconditionFailed
from raftmq.health.assessment import count
from raftmq.node.monitoring.plans.plan_builder import Draft, PlanContext, command, unchanged_check
from raftmq.v1 import cluster_pb2


async def drain_node(planning: PlanContext, request: cluster_pb2.DrainNodeRequest) -> Draft:
    summary = f"Node {request.node_id} will be drained, and gets no new replicas until it is returned to service."
    return await _preview_operation(
        planning, rpc_methods.DRAIN_NODE, request, summary, command("cluster drain", request.node_id)
    )


async def add_node(planning: PlanContext, request: cluster_pb2.AddNodeRequest) -> Draft:
    peer = f"{request.peer_host}:{request.peer_port}" if request.peer_host else ""
    summary = f"Node {request.node_id} will be able to hold replicas and lead partitions."
    line = command("cluster add-node", request.node_id, peer=peer)
    return await _preview_operation(planning, rpc_methods.ADD_NODE, request, summary, line)


async def move_replica(planning: PlanContext, request: cluster_pb2.MoveReplicaRequest) -> Draft:
    if request.node_ids:
        raise InvalidArgument("a plan moves one replica: use from_node_id and to_node_id", field="node_ids")
    summary = (
        f"Node {request.to_node_id} will replace node {request.from_node_id} as a replica of "
        f"{request.topic}/{request.partition}. The partition stays available."
    )
    line = command(
        "cluster move-replica", request.topic, request.partition, from_=request.from_node_id, to=request.to_node_id
    )
    return await _preview_operation(planning, rpc_methods.MOVE_REPLICA, request, summary, line)


async def change_replication_factor(
    planning: PlanContext, request: cluster_pb2.ChangeReplicationFactorRequest
) -> Draft:
    factor = request.replication_factor
    summary = f"Each partition of {request.topic} will have {count(factor, 'replica')}. The topic stays available."
    if factor == 1:
        summary += " Afterwards, each record has a single copy, and is lost if that disk fails or is damaged."
    elif factor < 3:
        summary += " Afterwards, the failure of one node stops it."
    line = command("topic alter", request.topic, f"replication_factor={factor}")
    return await _preview_operation(planning, rpc_methods.CHANGE_REPLICATION_FACTOR, request, summary, line)


async def balance(planning: PlanContext, request: cluster_pb2.BalanceRequest) -> Draft:
    summary = "Replicas and leaderships will be spread evenly over the nodes."
    return await _preview_operation(planning, rpc_methods.BALANCE, request, summary, command("cluster balance"))


async def _preview_operation[RequestT: Message](
    planning: PlanContext, method: Method[RequestT, Any], request: RequestT, summary: str, line: str
) -> Draft:
    def planned_moves(plan: cluster_pb2.OperationPlan) -> list[tuple[str, int, int]]:
        """Return the planned replica moves without their target nodes, which are chosen only when each move starts."""
        return sorted((move.topic, move.partition, move.from_node_id) for move in plan.moves)

    async def look(planning: PlanContext) -> list[tuple[str, int, int]]:
        return planned_moves((await planning.validate(method, deepcopy(request))).operation.plan)

    plan = (await planning.validate(method, request)).operation.plan
    size = sum(move.bytes for move in plan.moves)
    time_ms = plan.duration.ToMilliseconds()
    cost = f"{size / 1e6:,.1f} MB, in about {describe_duration(max(1000, time_ms))}"
    verb = "moved" if any(move.from_node_id and move.to_node_id for move in plan.moves) else "added or removed"
    lines = [f"{count(len(plan.moves), 'replica')} will be {verb}: {cost}."]
    lines = lines if plan.moves else ["No replicas will be moved."]
    lines += [
        f"node {share.node_id}: {share.replicas} → {count(share.replicas_after, 'replica')}, "
        f"leads {share.leaders} → {share.leaders_after}"
        for share in plan.shares
        if (share.replicas, share.leaders) != (share.replicas_after, share.leaders_after)
    ]
    guard = unchanged_check(look, planned_moves(plan), "different replicas would be moved now")
    return Draft(summary, method, [request], _operation_started_text, line, lines, guard=guard)


def _operation_started_text(answers: Sequence[Any]) -> str:
    number = answers[0].operation.operation_id
    return f"Operation {number} has started." if number else "There was nothing to do."


async def transfer_leader(planning: PlanContext, request: cluster_pb2.TransferLeaderRequest) -> Draft:
    await planning.authorize(rpc_methods.TRANSFER_LEADER, request)
    what = f"{request.topic}/{request.partition}" if request.topic else "the controller"
    who = f"Node {request.to_node_id}" if request.to_node_id else "Another node"
    return Draft(
        f"{who} will become the leader of {what}.",
        rpc_methods.TRANSFER_LEADER,
        [request],
        "The leadership is being transferred.",
        command(
            "cluster transfer-leader",
            *filter(None, [request.topic]),
            partition=request.partition if request.topic else None,
            to=request.to_node_id or None,
        ),
        ["Clients pause briefly. A partition's leadership returns to its preferred replica when that is healthy."],
    )


async def cancel_operation(planning: PlanContext, request: cluster_pb2.CancelOperationRequest) -> Draft:
    await planning.authorize(rpc_methods.CANCEL_OPERATION, request)
    number = request.operation_id
    asked = cluster_pb2.GetOperationRequest(operation_id=number)

    async def runs(planning: PlanContext) -> bool:
        answer = await planning.read_as_node(rpc_methods.GET_OPERATION, asked)
        return bool(answer.operation.state == cluster_pb2.OPERATION_STATE_RUNNING)

    if not await runs(planning):
        raise PreconditionFailed(
            f"cluster operation {number} is not running, so it cannot be cancelled", field="operation_id"
        )
    return Draft(
        f"Operation {number} will stop, and the moves in progress will be reverted where possible.",
        rpc_methods.CANCEL_OPERATION,
        [request],
        f"Operation {number} is being cancelled.",
        command("cluster operations cancel", number),
        ["Completed moves are not reverted."],
        guard=unchanged_check(runs, True, "the operation has ended, or is being cancelled"),
    )
