"""A lost quorum is logged as an error, but not while the other nodes are still starting."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from structlog.testing import capture_logs

from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.node.controller.quorum_watch import STARTUP_CHECKS, QuorumWatch
from raftmq.node.replica.membership import SILENT_AFTER_MS
from raftmq.node.replica.status import ReplicaStatus


def leaderless_watch(silent: set[int]) -> QuorumWatch:
    voters = [SimpleNamespace(node=node) for node in (1, 2, 3)]
    group = SimpleNamespace(status=ReplicaStatus.RUNNING, node=SimpleNamespace(leader=None), voters=lambda: voters)
    replicas: Any = SimpleNamespace(
        heartbeats=SimpleNamespace(nodes=(2, 3)),
        silence_ms=lambda node: SILENT_AFTER_MS if node in silent else 0,
        groups={CONTROLLER_GROUP: group},
    )
    return QuorumWatch(replicas, lambda _: None)


def events(watch: QuorumWatch, checks: int) -> list[str]:
    with capture_logs() as lines:
        for _ in range(checks):
            watch.check_quorums()
    return [line["event"] for line in lines]


def test_lost_quorum_is_logged_only_after_a_startup_grace_period() -> None:
    watch = leaderless_watch({2, 3})
    assert events(watch, STARTUP_CHECKS) == []
    assert events(watch, 2) == ["quorum lost"]


def test_lost_quorum_is_logged_promptly_when_known_peers_go_silent() -> None:
    silent: set[int] = set()
    watch = leaderless_watch(silent)
    assert events(watch, 1) == []
    silent |= {2, 3}
    assert events(watch, 2) == ["quorum lost"]
