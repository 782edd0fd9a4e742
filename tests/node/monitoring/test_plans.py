"""A plan needs the permissions of its change and belongs to its creator. The number of plans is limited."""

from __future__ import annotations

from typing import Any

import pytest

from raftmq.common.auth.acl_rules import Operation, Rule
from raftmq.common.auth.principals import Caller
from raftmq.core.metadata.acls import RulesSet
from raftmq.errors import NotFound, PermissionDenied, UnknownPlan
from raftmq.node.monitoring.plans.service import MAKERS, PLANS_MAX
from raftmq.v1 import plans_pb2
from tests.node.broker.cluster import Node
from tests.support.broker.authorizer import ADMIN, BILLING, EXCHANGE, allow, called, guarded, refused

__all__ = ["guarded"]

QUEUE = {"topic": "orders", "group": "packing"}
BINDING = {"exchange": "events", "binding": {"topic": "orders"}}
CHANGES: dict[str, Any] = {
    "create_topic": {"name": "new"}, "alter_topic": {"name": "orders", "partitions": 9}, "delete_topic": "orders",
    "create_queue_group": QUEUE, "alter_queue_group": QUEUE, "delete_queue_group": QUEUE, "close_breaker": QUEUE,
    "redrive": QUEUE, "drop": QUEUE, "reset_offsets": {"group": "g", "topic": {"topic": "orders"}, "latest": True},
    "delete_consumer_group": {"group": "g"}, "declare_exchange": {"name": "events"},
    "delete_exchange": {"name": "events"}, "bind": BINDING, "unbind": BINDING, "drain_node": {"node_id": 1},
    "add_node": {"node_id": 1}, "move_replica": {"topic": "orders"}, "transfer_leader": {"topic": "orders"},
    "purge": QUEUE, "balance": {}, "cancel_operation": {"operation_id": 1}, "abort_transaction": {"id": "t"},
    "move_back": QUEUE, "change_replication_factor": {"topic": "orders", "replication_factor": 1},
    "set_policy": {"policy": {"name": "p", "pattern": "^orders", "definition": '{"max-length": 1}'}},
    "delete_policy": {"name": "p"}, "delete_queue": {"topic": "orders", "group": "amqp"},
}  # fmt: skip


async def make_plan(node: Node, caller: Caller) -> plans_pb2.ApplyPlanRequest:
    answer = await called(node, "Plans.MakePlan", plans_pb2.MakePlanRequest(unbind=BINDING), caller)
    return plans_pb2.ApplyPlanRequest(
        plan_id=plans_pb2.MakePlanResponse.FromString(answer).plan.plan_id, validate_only=True
    )


async def test_preview_of_an_admin_change_is_denied_without_the_permission_for_that_change(guarded: Node) -> None:
    assert CHANGES.keys() == MAKERS.keys() == set(plans_pb2.MakePlanRequest.DESCRIPTOR.fields_by_name)
    for kind, change in CHANGES.items():
        error = await refused(guarded, "Plans.MakePlan", plans_pb2.MakePlanRequest(**{kind: change}), BILLING)
        assert isinstance(error, PermissionDenied | NotFound), kind
        assert "billing may" in error.message, kind


async def test_previewed_admin_change_can_be_applied_only_by_its_creator_while_still_permitted(guarded: Node) -> None:
    rule = Rule("billing", EXCHANGE, "events", int(Operation.ALTER))
    allow(guarded, rule)
    apply = await make_plan(guarded, BILLING)
    await called(guarded, "Plans.ApplyPlan", apply, BILLING)
    assert isinstance(await refused(guarded, "Plans.ApplyPlan", apply, ADMIN), UnknownPlan)
    guarded.cluster.image = guarded.cluster.image.replay(RulesSet((Rule("billing", EXCHANGE, "events", 0),)))
    apply.validate_only = False
    assert "billing may not " in (await refused(guarded, "Plans.ApplyPlan", apply, BILLING)).message


async def test_user_over_the_limit_of_pending_admin_change_previews_evicts_only_their_own_oldest(guarded: Node) -> None:
    allow(guarded, Rule("billing", EXCHANGE, "events", int(Operation.ALTER)))
    others = await make_plan(guarded, ADMIN)
    first = await make_plan(guarded, BILLING)
    for _ in range(PLANS_MAX):
        await make_plan(guarded, BILLING)
    await called(guarded, "Plans.ApplyPlan", others, ADMIN)
    with pytest.raises(UnknownPlan):
        await called(guarded, "Plans.ApplyPlan", first, BILLING)
