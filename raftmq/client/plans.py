"""``client.plans``: changes in two steps. A plan says what will happen, and just that is carried out, or nothing."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from raftmq.client._net.convert import checked
from raftmq.client._net.router import ClientPart
from raftmq.v1 import plans_pb2

TIMEOUT_MS = 60_000


@dataclass(frozen=True, slots=True)
class Plan:
    id: str
    summary: str
    details: tuple[str, ...]
    loses_data: bool
    expires_in_ms: int


class Plans(ClientPart):
    """Made by `Client`."""

    async def make(self, /, **change: Any) -> Plan:
        """Plan one change, named and written as in ``MakePlanRequest`` of the API:
        ``make(drop={"topic": "orders", "group": "mailer", "filter": {"reason": "TEMPLATE"}})``.

        Changes nothing. Raises what the change itself would be refused with.
        """
        request = checked(plans_pb2.MakePlanRequest)(**change)
        answer: plans_pb2.MakePlanResponse = await self._read(lambda node: node.plans.MakePlan, request, TIMEOUT_MS)
        plan = answer.plan
        return Plan(plan.plan_id, plan.summary, tuple(plan.details), plan.loses_data, plan.expires_in.ToMilliseconds())

    async def apply(self, plan_id: str) -> str:
        """Carry a plan out, and return in a sentence what has happened. Safe to repeat. Raises PlanOutdated where it
        does not hold any more, and UnknownPlan."""
        request = checked(plans_pb2.ApplyPlanRequest)(plan_id=plan_id)
        answer: plans_pb2.ApplyPlanResponse = await self._write(lambda node: node.plans.ApplyPlan, request, TIMEOUT_MS)
        return answer.outcome
