"""A simulator plan that the tests of queues share."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raftmq.client.admin.queues import QueueSettings
from raftmq.testing.sim.scenarios.scenario_generator import Plan, ScheduledFault
from raftmq.testing.sim.workloads.queue_workload import TENDING, QueuePlan
from tests.testing.sim.exhaustive_scenarios import small_plan

SETTINGS = QueueSettings(
    ordered_by_key=True, lease_ms=100, attempts_max=2, backoff_first_ms=20, backoff_max_ms=60, retention="delete_on_ack"
)


def dense(seed: int, **settings: Any) -> Plan:
    """Return a plan with three workers in one ordered group, operators that seek, redrive and pause, and leader
    changes."""
    queue = QueuePlan(
        topic="t0", group="q0", settings=replace(SETTINGS, **settings), workers=3, prefetch=4, hands=2, work_ms=20.0,
        session_ms=400, timeout_ms=300, tending=TENDING, keys=4, special=0.2,
    )  # fmt: skip
    plan = small_plan(seed)
    steps = [
        ScheduledFault(300_000 + number * 350_000, kind, 200_000, (seed * 7 + number, 1, number))
        for number, kind in enumerate(("kill", "transfer", "isolate", "transfer", "lossy_calls"))
    ]
    retention = replace(plan.retention, trim_ms=60)
    return replace(plan, safety=2_200_000, queues=[queue], steps=steps, retention=retention)
