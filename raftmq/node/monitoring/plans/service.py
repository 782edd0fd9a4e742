"""The Plans service, which previews administrative changes, keeps the previews in memory and applies them on
request.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any

from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.errors import (
    InvalidArgument,
    NotFound,
    Outcome,
    RaftmqError,
    UnexpectedVersion,
    UnknownPlan,
)
from raftmq.node.broker.cluster_service import OtherNodes
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, NodeTarget, unary
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.monitoring.plans import deletions, exchanges, groups, nodes, policies, queues, topics
from raftmq.node.monitoring.plans.plan_builder import Draft, PlanContext, outdated_error
from raftmq.v1 import plans_pb2

KEPT_S = 15 * 60
PLANS_MAX = 200
"""Maximum number of plans stored on a node. The largest, with 100,000 dead letters, takes a megabyte."""
REQUEST_BYTES_MAX = 128 * 1024
APPLY_MS = 120_000
"""Time limit for applying a plan. Once started, it continues even if the caller stops waiting."""
_ID = re.compile(r"([0-9]{1,9})-[0-9a-f]{12}")

MAKERS: Mapping[str, Callable[[PlanContext, Any], Awaitable[Draft]]] = {
    maker.__name__: maker
    for maker in (
        topics.create_topic, topics.alter_topic,
        deletions.delete_topic, deletions.delete_queue_group, deletions.delete_queue,
        queues.create_queue_group, queues.alter_queue_group, queues.close_breaker,
        queues.purge, queues.redrive, queues.drop, queues.move_back,
        groups.reset_offsets, groups.delete_consumer_group, groups.abort_transaction,
        policies.set_policy, policies.delete_policy,
        exchanges.declare_exchange, exchanges.delete_exchange, exchanges.bind, exchanges.unbind,
        nodes.drain_node, nodes.add_node, nodes.move_replica, nodes.transfer_leader, nodes.balance,
        nodes.change_replication_factor, nodes.cancel_operation,
    )
}  # fmt: skip
"""The plan makers, by field name of ``MakePlanRequest.change``."""


@dataclass(slots=True)
class _StoredPlan:
    draft: Draft
    owner: str
    expires: float
    applied: asyncio.Task[str | RaftmqError] | None = None


class PlanService:
    def __init__(self, view: MetadataView, nodes: OtherNodes, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._nodes = nodes
        self._dispatcher = dispatcher
        self._plans: dict[str, _StoredPlan] = {}
        """The stored plans by id, oldest first."""

    def entries(self) -> list[MethodHandler]:
        return [
            unary(rpc_methods.MAKE_PLAN, self.make),
            unary(rpc_methods.APPLY_PLAN, self.apply, target=self._node_of_plan),
        ]

    def _plan_owner_name(self, context: CallContext) -> str:
        """Return the owner name under which the caller's previewed changes (plans) are stored. Without ACLs, all
        callers share one owner.
        """
        return "" if self._dispatcher.authorizer is None else context.caller.name

    async def make(self, request: plans_pb2.MakePlanRequest, context: CallContext) -> plans_pb2.MakePlanResponse:
        kind = request.WhichOneof("change")
        if kind is None:
            raise InvalidArgument("is required", field="change")
        if request.ByteSize() > REQUEST_BYTES_MAX:
            raise InvalidArgument(f"the requested change must have at most {REQUEST_BYTES_MAX} bytes", field="change")
        try:
            draft = await MAKERS[kind](PlanContext(self._view, self._dispatcher, context), getattr(request, kind))
        except RaftmqError as error:
            error.outcome = Outcome.NOT_APPLIED
            raise
        plan = plans_pb2.Plan(
            plan_id=self._store_plan(draft, self._plan_owner_name(context)),
            summary=draft.summary,
            details=draft.details,
            loses_data=draft.loses_data,
            removed_records=draft.removed_records,
            command=draft.command,
            expires_in=duration_from_ms(1000 * KEPT_S),
        )
        return plans_pb2.MakePlanResponse(header=self._view.controller_header(), plan=plan)

    def _store_plan(self, draft: Draft, owner: str) -> str:
        """Store a previewed change (plan) and return its id. At the limit, evict the oldest plan of the owner who has
        the most.
        """
        now = asyncio.get_running_loop().time()
        self._plans = {name: kept for name, kept in self._plans.items() if kept.expires > now}
        if len(self._plans) >= PLANS_MAX:
            ((most, _),) = Counter(kept.owner for kept in self._plans.values()).most_common(1)
            del self._plans[next(name for name, kept in self._plans.items() if kept.owner == most)]
        name = f"{self._view.controller.node_id}-{secrets.token_hex(6)}"
        self._plans[name] = _StoredPlan(draft, owner, now + KEPT_S)
        return name

    def _node_of_plan(self, request: plans_pb2.ApplyPlanRequest) -> NodeTarget | None:
        match = _ID.fullmatch(request.plan_id)
        if match is None:
            raise InvalidArgument("must be a plan id, such as 2-9f41c07be3a5", field="plan_id")
        node = NodeId(int(match[1]))
        return NodeTarget(node) if node != self._view.controller.node_id and node in self._nodes.with_me() else None

    async def apply(self, request: plans_pb2.ApplyPlanRequest, context: CallContext) -> plans_pb2.ApplyPlanResponse:
        kept = self._plans.get(request.plan_id)
        if (
            kept is None
            or kept.owner != self._plan_owner_name(context)
            or kept.expires <= asyncio.get_running_loop().time()
        ):
            raise UnknownPlan(
                f"there is no plan {request.plan_id}: plans (previewed changes) are kept for {KEPT_S // 60} minutes, "
                "only for their creator, and not across a node restart. Preview the change again",
                field="plan_id",
            )
        response = plans_pb2.ApplyPlanResponse(header=self._view.controller_header())
        if request.validate_only:
            await _authorize_and_revalidate(kept.draft, PlanContext(self._view, self._dispatcher, context))
            return response
        if kept.applied is None:
            planning = PlanContext(self._view, self._dispatcher, CallContext.for_new_call(APPLY_MS, context.caller))
            kept.applied = asyncio.create_task(_execute_plan(kept.draft, planning), name="plan")
        outcome = await asyncio.shield(kept.applied)
        if isinstance(outcome, RaftmqError):
            if outcome.outcome is Outcome.NOT_APPLIED:
                kept.applied = None  # it may be tried again
            raise outcome
        response.outcome = outcome
        return response


async def _authorize_and_revalidate(draft: Draft, planning: PlanContext) -> None:
    for request in draft.requests:
        await planning.authorize(draft.method, request)
    if draft.guard is not None:
        try:
            await draft.guard(planning)
        except (NotFound, UnexpectedVersion) as error:
            raise outdated_error(error.message) from None


async def _execute_plan(draft: Draft, planning: PlanContext) -> str | RaftmqError:
    answers: list[Any] = []
    try:
        await _authorize_and_revalidate(draft, planning)
        for request in draft.requests:
            answers.append(await planning.change(draft.method, request))  # noqa: PERF401  they count after an error
        if draft.follow_up is not None:
            await draft.follow_up(planning)
        return draft.outcome if isinstance(draft.outcome, str) else draft.outcome(answers)
    except UnexpectedVersion as error:
        return outdated_error(error.message)
    except RaftmqError as error:
        if answers:
            error.outcome = Outcome.UNKNOWN
            error.message = f"{len(answers)} of the plan's {len(draft.requests)} steps were applied: {error.message}"
        return error
