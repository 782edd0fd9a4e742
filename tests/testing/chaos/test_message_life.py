"""Tests how a failure of the application is explained."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftmq.core.consumer_groups.types import ClassicMembers
from raftmq.internal.v1 import groups_pb2
from raftmq.node.broker import group_admin
from raftmq.testing.chaos import topology
from raftmq.testing.chaos.application import message_life
from raftmq.testing.chaos.application.message_life import Kill, Position
from raftmq.testing.chaos.application.runner import Application
from raftmq.testing.chaos.application.triggers import EventKind, MessageEvent
from raftmq.testing.chaos.experiment import ClusterPlan, ExperimentError, parse
from raftmq.testing.chaos.fault_schema import Moment
from raftmq.testing.chaos.verdict import RunOutcome, Verdict, judge
from raftmq.testing.history.jsonl_recorder import Recorder, history_from_events
from tests.support.chaos.verdict import FIRED

TEXT = """
name: x
shows: y
checks: [epoch-order]
application:
  processes: [{name: worker, command: work}]
  groups: [audit]
"""
SECOND = 1_000_000


NAMES = {10: "worker.1", 20: "auditor.1"}


def billing(time_ns: int, kind: EventKind, offset: int, text: str = "", fired: Moment | None = None) -> MessageEvent:
    return MessageEvent(time_ns, kind, "orders", 0, offset, offset + 1, text, "billing", pid=10, fired=fired)


async def test_chaos_failure_timeline_traces_the_message_that_the_failed_check_names() -> None:
    events = [
        billing(1, "delivered", 0, "order a-1"),
        billing(2, "acknowledged", 0, fired="acknowledged"),
        billing(4, "delivered", 1, "order a-2"),
        billing(5, "acknowledged", 1, fired="acknowledging"),
        billing(7, "delivered", 1, "order a-2"),
        billing(8, "acknowledged", 1),
    ]
    kills = [Kill(3, "worker.1"), Kill(6, "worker.1")]
    for complaint, times in (("order a-2 was billed twice", [4, 5, 6, 7, 8, 8]), ("order lost", [1, 2, 3, 3])):
        life = await message_life.describe(cast(Any, None), events, kills, complaint, NAMES)
        assert life is not None
        assert [time for time, _ in life.steps] == times


@pytest.mark.parametrize(
    ("complaint", "which"),
    [
        ("the order of ann is open", "that may be affected"),
        ("246 orders from 2027 are open", "that may be affected"),
        ("7 orders are open, such as a-2", "that contains 'a-2', which the check printed"),
        ("7 is wrong", "that contains '7', which the check printed"),
    ],
)
async def test_failure_timeline_takes_only_an_id_as_the_name_of_a_message(complaint: str, which: str) -> None:
    events = [
        billing(1, "delivered", 0, "order a-1 paid 2027 amount 5"),
        billing(2, "acknowledged", 0),
        billing(3, "delivered", 1, "order a-2 open 2027 amount 7"),
    ]
    life = await message_life.describe(cast(Any, None), events, [], complaint, NAMES)
    assert life is not None
    assert life.title.startswith(f"The life of a message {which} (")


async def test_chaos_failure_timeline_omits_commits_and_kills_of_another_consumer_group() -> None:
    events = [
        billing(1, "delivered", 0, "order a-1"),
        MessageEvent(2, "delivered", "orders", 0, 0, 1, pid=20),
        MessageEvent(3, "committed", "orders", 0, 0, 1, group="audit", pid=20),
    ]
    life = await message_life.describe(cast(Any, None), events, [Kill(4, "auditor.1"), Kill(5, "worker.1")], "", NAMES)
    assert life is not None
    assert life.steps == [(1, "delivered to worker.1"), (5, "worker.1 killed"), (5, "never acknowledged")]


async def test_failure_timeline_follows_the_named_message_in_the_group_that_mishandled_it():
    audit = [
        billing(1, "delivered", 0, "order a-1"),
        billing(2, "acknowledged", 0),
        billing(3, "delivered", 1, "order a-2"),
        billing(4, "acknowledged", 1, fired="acknowledging"),
    ]
    events = [
        *(event._replace(group="audit", pid=20) for event in audit),
        billing(6, "delivered", 0, "order a-1"),
        billing(7, "acknowledged", 0, fired="acknowledging"),
        billing(9, "delivered", 0, "order a-1"),
    ]
    life = await message_life.describe(None, events, [Kill(5, "auditor.1"), Kill(8, "worker.1")], "a-1 twice", NAMES)
    assert "billing" in life.title
    assert [time for time, _ in life.steps] == [6, 7, 8, 9, 9]


def test_chaos_failure_report_ranks_a_delivered_but_uncommitted_record_as_the_top_suspect() -> None:
    events = [
        MessageEvent(1, "delivered", "orders", 0, 0, 3),
        MessageEvent(2, "committed", "orders", 0, 1, 2, fired="acknowledged"),
    ]
    assert message_life.likely_affected_messages(events, []) == [Position("orders", 0, 2), Position("orders", 0, 1)]


def resuming(after_s: int, *, killed: bool, member: str = "worker.1") -> Verdict:
    """Judge a run whose consumer group, with a session of 45 s, makes no progress for `after_s` after a fault."""
    counts = {"f": "progress", "source": "group audit", "takeover_ms": 45_000}
    events = [
        {"t": 0, "f": "process", "process": "worker.1", "event": "started"},
        {"t": SECOND, "f": "fault", "type": "inject", "fault": 0, "name": "kill"},
        {"t": SECOND, "f": "process", "process": "worker.1", "event": "killed" if killed else "started"},
        {"t": 2 * SECOND, "f": "fault", "type": "heal", "fault": 0},
        {"t": 3 * SECOND, "done": 1, "backlog": 15, **counts},
        {"t": (1 + after_s) * SECOND, "done": 16, "backlog": 0, **counts},
        {"t": (1 + after_s) * SECOND, "f": "consumers", "source": "group audit", "processes": [member]},
    ]
    return judge(
        parse(TEXT.replace("epoch-order", "application-runs"), source="x"), history_from_events(events), [FIRED]
    )


@pytest.mark.parametrize(
    ("after_s", "killed", "level"),
    [(74, True, RunOutcome.PASS), (76, True, RunOutcome.FAIL), (46, False, RunOutcome.FAIL)],
)
def test_chaos_recovery_deadline_is_extended_by_the_session_timeout_only_if_a_consumer_was_killed(
    after_s: int, killed: bool, level: RunOutcome
) -> None:
    verdict = resuming(after_s, killed=killed)
    assert verdict.level is level
    assert ("45 s" in verdict.figures["application"]["group audit"]["takeover"]) is killed


def test_chaos_recovery_deadline_of_a_group_is_not_extended_by_killing_an_unrelated_process() -> None:
    assert resuming(46, killed=True, member="auditor.1").level is RunOutcome.FAIL


def test_chaos_verdict_lists_the_cluster_checks_after_the_checks_of_the_users_application() -> None:
    assert judge(parse(TEXT, source="x"), history_from_events([]), []).judged[-1].name == "epoch-order"


async def test_chaos_run_looks_up_the_applications_commands_on_the_users_path_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\necho "$RAFTMQ_CHAOS_PYTHON" > {tmp_path}/ran\n')
    python.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    plan = parse(TEXT.replace("groups: [audit]", "check: python"), source="x").application
    assert plan is not None
    built = topology.build(ClusterPlan(), tmp_path, proxied=False, for_applications=True)
    await Application(plan, built, tmp_path, cast(Any, None), Recorder(tmp_path / "history.jsonl")).finish()
    assert (tmp_path / "ran").read_text().strip() == sys.executable


@pytest.mark.parametrize("keys", ["when: received, manner: pause", "when: received, after_output: x", "topic: orders"])
def test_chaos_experiment_rejects_a_kill_trigger_with_conflicting_or_incomplete_options(keys: str) -> None:
    with pytest.raises(ExperimentError, match=r"faults\[0\].*'when'"):
        parse(f"{TEXT}faults: [{{fault: application, at: 1, {keys}}}]", source="x")


@pytest.mark.parametrize("name", ["name: x", "name: worker"])
def test_invalid_experiment_or_process_name_gets_a_readable_error(name: str) -> None:
    with pytest.raises(ExperimentError, match=r"'My Shop'.*lowercase letters"):
        parse(TEXT.replace(name, "name: My Shop"), source="x")


def test_the_broker_reports_the_session_timeout_of_a_classic_kafka_member() -> None:
    stored = groups_pb2.ClassicGroup(members=[{"member_id": "a", "session_timeout_ms": 45_000}])
    group = SimpleNamespace(classic=ClassicMembers(1, frozenset("a"), stored.SerializeToString()))
    (member,) = group_admin._classic_members(cast(Any, group))
    assert member.session_timeout.ToMilliseconds() == 45_000
