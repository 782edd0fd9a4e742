"""Formats the preview of a cluster operation, such as a node drain: the replicas that move, their size, the duration,
and how to undo it.
"""

from __future__ import annotations

from rich.console import RenderableType

from raftmq.cli import output
from raftmq.client.types import OperationDescription, OperationPlan
from raftmq.common.durations import describe_duration

MOVES_SHOWN = 20


def summary(plan: OperationPlan) -> str:
    """Summarize how many replicas and how much data a cluster operation would move."""
    size = sum(move.bytes for move in plan.moves)
    if plan.moves:
        first = plan.moves[0]
        if not first.from_node_id:
            verb = "add"
        elif first.to_node_id:
            verb = "move"
        else:
            verb = "remove"
        return (
            f"{output.format_count(len(plan.moves), 'replica')} to {verb}, {output.size(size)}, "
            f"about {describe_duration(max(1000, plan.duration_ms))}"
        )
    leaders = sum(max(0, share.leaders_after - share.leaders) for share in plan.shares)
    return "no replica to move" + (f", {output.format_count(leaders, 'leader')} to change" if leaders else "")


def tables(plan: OperationPlan) -> RenderableType:
    """Render the planned replica moves, and what each node stores before and after them."""
    moves = [
        (f"{move.topic}/{move.partition}", move.from_node_id or "-", move.to_node_id or "-", output.size(move.bytes))
        for move in plan.moves[:MOVES_SHOWN]
    ]
    shares = [
        (
            share.node_id,
            _format_before_after(str(share.replicas), str(share.replicas_after)),
            _format_before_after(str(share.leaders), str(share.leaders_after)),
            _format_before_after(output.size(share.bytes), output.size(share.bytes_after)),
        )
        for share in plan.shares
    ]
    tables = [output.table("", ("#node", "#replicas", "#leads", "#data"), shares)]
    if moves:
        tables.insert(0, output.table("", ("replica of", "#from node", "#to node", "#size"), moves))
    if more := len(plan.moves) - len(moves):
        tables.insert(1, f"and {more:,} more, which --dry-run --json lists")
    return output.stack_vertically(*tables)


def next_steps_hint(operation: OperationDescription) -> str:
    """Return a hint with the commands that undo a cluster operation or, for a new node, rebalance onto it, or ""."""
    plan = operation.plan
    node = operation.node_id
    if operation.kind == "add_node":
        return f"afterwards 'raftmq cluster balance' gives node {node} its share of the replicas"
    if plan is None or not plan.moves or operation.kind == "repair_node":
        return ""
    if operation.kind == "drain_node":
        return f"to undo it: 'raftmq cluster add-node {node}', then 'raftmq cluster balance'"
    if operation.kind == "change_replication_factor":
        return "to undo it, set the previous replication factor"
    move = plan.moves[0]
    where = f"{move.topic} {move.partition} --from {move.to_node_id} --to {move.from_node_id}"
    suffix = "" if len(plan.moves) == 1 else ", and so on for each of them"
    return f"to undo it: 'raftmq cluster move-replica {where}'{suffix}"


def _format_before_after(before: str, after: str) -> str:
    return before if before == after else f"{before} -> {after}"
