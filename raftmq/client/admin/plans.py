"""Provides ``client.plans``, which previews a change as a plan, and then applies exactly that plan or nothing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import AdminApiBase
from raftmq.common import rpc_methods
from raftmq.v1 import plans_pb2

TIMEOUT_MS = 60_000


@dataclass(frozen=True, slots=True)
class Plan:
    """A previewed change, which `Plans.apply` can apply until the plan expires."""

    id: str
    summary: str
    details: tuple[str, ...]
    loses_data: bool
    expires_in_ms: int
    removed_records: int | None = None
    """The most existing records that a change of settings or policies deletes. None if they were not counted."""


class Plans(AdminApiBase):
    """Previews changes as plans and applies them, as ``client.plans``."""

    async def make(self, /, **change: Any) -> Plan:
        """Preview one change, such as altering a topic, and return it as a plan that `apply` can run. Nothing is
        changed.

        The keyword names the change as in the API's ``MakePlanRequest``, for example ``make(drop={"topic": "orders",
        "group": "mailer", "filter": {"reason": "TEMPLATE"}})``. Raises the error that the change itself would fail
        with.
        """
        request = validating_constructor(plans_pb2.MakePlanRequest)(**change)
        response: plans_pb2.MakePlanResponse = await self._read(rpc_methods.MAKE_PLAN, request, TIMEOUT_MS)
        plan = response.plan
        removed = plan.removed_records if plan.HasField("removed_records") else None
        expires_in_ms = plan.expires_in.ToMilliseconds()
        return Plan(plan.plan_id, plan.summary, tuple(plan.details), plan.loses_data, expires_in_ms, removed)

    async def apply(self, plan_id: str) -> str:
        """Apply a previewed change (a plan), and return a sentence that describes the result. The call is safe to
        repeat.

        Raises PlanOutdated if the state has changed since the plan was made, and UnknownPlan.
        """
        request = validating_constructor(plans_pb2.ApplyPlanRequest)(plan_id=plan_id)
        response: plans_pb2.ApplyPlanResponse = await self._write(rpc_methods.APPLY_PLAN, request, TIMEOUT_MS)
        return response.outcome
