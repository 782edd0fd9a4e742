"""Bugs that let a node or a mirror go on after a broken invariant."""

from __future__ import annotations

import asyncio
from typing import Any

from raftmq.errors import RaftmqError
from raftmq.mirror import rpc_helpers
from raftmq.node.controller import control_loop
from raftmq.node.controller.control_loop import ControlLoop
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.node.coordinator import committed_offset_poller
from raftmq.server.main import Node
from tests.mutants.table import Patch, mutant, rewrite

AREA = "broken invariants"
TESTS = "tests/node/test_background_work.py"
CATCH = "except RaftmqError as error:"
CATCH_BUGS = f"except AssertionError:\n                pass\n            {CATCH}"


async def gather_hiding_bugs(work: Any) -> list[Any]:
    results = await asyncio.gather(*work, return_exceptions=True)
    first = next((result for result in results if isinstance(result, RaftmqError)), None)
    return [first if isinstance(result, Exception) else result for result in results]


@mutant(AREA, TESTS, "test_control_loop_survives_an_expected_error_but_not_a_bug")
def control_loop_survives_assertions(patch: Patch) -> None:
    """The control loop goes on after a failed assertion."""
    rewrite(patch, ControlLoop, "run", CATCH, CATCH_BUGS)


@mutant(AREA, TESTS, "test_driver_of_operations_survives_an_expected_error_but_not_a_bug")
def operations_survive_assertions(patch: Patch) -> None:
    """The driver of cluster operations goes on after a failed assertion."""
    rewrite(patch, Operations, "run", CATCH, CATCH_BUGS)


@mutant(AREA, TESTS, "test_failed_leader_transfer_does_not_hide_a_bug_in_another")
def failed_transfer_hides_a_bug(patch: Patch) -> None:
    """The expected error of one leader transfer hides a failed assertion in another."""
    patch.setattr(control_loop, "gather_results", gather_hiding_bugs)


@mutant(AREA, TESTS, "test_coordinator_without_a_leader_does_not_hide_a_bug_in_polling_another")
def failed_poll_hides_a_bug(patch: Patch) -> None:
    """The expected error of polling one coordinator hides a failed assertion in polling another."""
    patch.setattr(committed_offset_poller, "gather_results", gather_hiding_bugs)


@mutant(AREA, TESTS, "test_denied_request_of_a_mirror_does_not_hide_a_bug_in_another")
def denied_request_hides_a_bug(patch: Patch) -> None:
    """The expected error of one request of a mirror hides a failed assertion in another."""
    patch.setattr(rpc_helpers, "gather_results", gather_hiding_bugs)


@mutant(
    AREA,
    "tests/server/test_broken_invariants.py",
    "test_failed_assertion_in_the_control_loop_stops_the_node_and_its_writes",
)
def writes_go_on_after_failed_upkeep(patch: Patch) -> None:
    """A node goes on writing and sending between the failure of a background task and the end of its process."""
    rewrite(patch, Node, "_on_background_task_ended", "self._fail(", "self._on_failure(")
