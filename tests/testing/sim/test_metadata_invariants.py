"""The simulator detects injected bugs in responses about topics, in leader reports and in process identities."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from raftmq.common.ids import BootCount
from raftmq.errors import Outcome, UnknownTopic
from raftmq.node.controller.controller import Controller
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.testing.sim.scenarios.scenario_generator import ScheduledFault
from raftmq.testing.sim.simulation import Result, run_plan
from raftmq.testing.sim.world import memory_store
from tests.testing.sim import expect_clean
from tests.testing.sim.exhaustive_scenarios import small_plan

pytestmark = pytest.mark.extended

Patch = pytest.MonkeyPatch


def run(seed: int) -> Result:
    """Run a plan that creates and deletes topics, while nodes restart and leaders change."""
    steps = [ScheduledFault(300_000 + 900_000 * number, "kill", 200_000, (number, 0, 0)) for number in range(3)]
    return run_plan(replace(small_plan(seed), churn=True, safety=3_000_000, steps=steps))


def delete_nothing(patch: Patch) -> None:
    """Every topic deletion is reported as successful."""

    async def deleting(self: Controller, name: str, timeout_ms: int, protocol: str = "") -> None:
        if name not in self.image.topics:
            raise UnknownTopic("there is none", field="name")

    patch.setattr(Controller, "delete_topic", deleting)


def deny_a_deletion(patch: Patch) -> None:
    """A topic is deleted, but the deletion is reported as certainly failed."""
    delete = Controller.delete_topic

    async def deleting(self: Controller, name: str, timeout_ms: int, protocol: str = "") -> None:
        await delete(self, name, timeout_ms, protocol)
        raise UnknownTopic("there is none", field="name", outcome=Outcome.NOT_APPLIED)

    patch.setattr(Controller, "delete_topic", deleting)


def report_older_terms(patch: Patch) -> None:
    """A node sometimes reports a previous leader."""
    leader_of = LocalReplicas.leader_of
    older: dict[Any, Any] = {}

    def telling(self: LocalReplicas, group_id: Any) -> Any:
        leader = leader_of(self, group_id)
        if leader is None:
            return older.get((id(self), group_id))
        older.setdefault((id(self), group_id), leader)
        return leader

    patch.setattr(LocalReplicas, "leader_of", telling)


def freeze_boot_count(patch: Patch) -> None:
    """A node's boot count stays at 1 after a restart."""
    patch.setattr(memory_store, "next_boot_count", lambda mark, boot: BootCount(1))


BUGS: list[tuple[Callable[[Patch], None], str]] = [
    (delete_nothing, "C2"),
    (deny_a_deletion, "C2"),
    (report_older_terms, "C4"),
    (freeze_boot_count, "C6"),
]


def test_simulation_that_creates_and_deletes_topics_reports_no_violation() -> None:
    results = [run(seed) for seed in range(2)]
    expect_clean(results)
    assert all(result.states["topics deleted"] for result in results)


@pytest.mark.parametrize(("bug", "caught_by"), BUGS, ids=[bug.__name__ for bug, _ in BUGS])
def test_simulator_catches_injected_metadata_bugs(
    bug: Callable[[Patch], None], caught_by: str, monkeypatch: Patch
) -> None:
    bug(monkeypatch)
    assert any(caught_by in run(seed).error for seed in range(3))
