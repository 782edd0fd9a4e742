"""The liveness and readiness that a node reports in each state, and the reasons that it gives."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.node.io_interfaces import DiskSpaceLevel
from raftmq.server.observe.health import SYNC_TIMEOUT_S, NodeState, live, ready

WELL = NodeState(disk_open=True, formed=True, replicas_open=True, controller=2, serving=True)


def reasons(state: NodeState) -> list[str]:
    return [f"{name}: {text}" for name, well, text in ready(state).findings if not well]


def test_healthy_node_passes_liveness_and_readiness_and_lists_each_check_as_ok() -> None:
    assert live(WELL).is_healthy
    assert ready(WELL).is_healthy
    assert str(ready(WELL)) == (
        "[+] process: runs\n[+] disk: open\n[+] cluster: formed\n[+] replicas: open\n[+] controller: led by node 2\n"
        "[+] writes: completing normally\n[+] room: enough free disk space\n[+] clients: served\nok\n"
    )


def test_starting_node_lists_every_reason_that_it_is_not_ready() -> None:
    assert live(NodeState()).is_healthy
    assert reasons(NodeState()) == [
        "disk: not open yet",
        "cluster: not in a cluster yet",
        "replicas: not open yet",
        "controller: no leader is known",
        "clients: not served yet",
    ]


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        (replace(WELL, formed=False, waiting="node 3 is down"), "cluster: not in a cluster yet: node 3 is down"),
        (
            replace(WELL, removed=True),
            "cluster: this node was removed: stop it, or empty its data directory and add it again",
        ),
        (replace(WELL, trouble="this node is refused: upgrade it"), "cluster: this node is refused: upgrade it"),
        (replace(WELL, replicas_open=False), "replicas: being loaded from the disk"),
        (replace(WELL, controller=None), "controller: no leader is known"),
        (
            replace(WELL, controller=None, missing="node 2 is down"),
            "controller: no leader is known: node 2 is down",
        ),
        (replace(WELL, serving=False), "clients: not served yet"),
        (replace(WELL, stopping=True), "clients: the node is stopping"),
        (replace(WELL, busy_s=SYNC_TIMEOUT_S + 2), "writes: the disk has not responded for 12 s"),
        (
            replace(WELL, busy_s=SYNC_TIMEOUT_S + 2, stalled="there is no room left"),
            "writes: are held back: there is no room left, for 12 s",
        ),
    ],
)
def test_node_that_is_starting_stopping_leaderless_or_stalled_is_live_but_not_ready(
    state: NodeState, reason: str
) -> None:
    assert reasons(state) == [reason]
    assert not ready(state).is_healthy
    assert live(state).is_healthy
    assert str(ready(state)).endswith("\nnot ok\n")


def test_readiness_lists_halted_replicas_with_advice() -> None:
    halted = tuple((f"orders/{number}", "field 9 is not known to this version") for number in range(5))
    assert reasons(replace(WELL, halted=halted)) == [
        "replicas: halted: orders/0, orders/1, orders/2 and 2 more (field 9 is not known to this version). If data is "
        "damaged, 'raftmq cluster status' shows what its repair waits for. If an entry cannot be applied, start this "
        "node with the version that wrote it"
    ]


def test_node_stays_ready_while_a_slow_disk_sync_is_within_the_sync_timeout() -> None:
    assert ready(replace(WELL, busy_s=SYNC_TIMEOUT_S)).is_healthy


def test_node_with_a_failed_disk_is_neither_live_nor_ready() -> None:
    failed = replace(WELL, failure="a sync failed: Input/output error")
    assert not live(failed).is_healthy
    assert reasons(failed) == ["process: a sync failed: Input/output error"]


def test_full_disk_is_reported_but_keeps_the_node_ready() -> None:
    for level in (DiskSpaceLevel.LOW, DiskSpaceLevel.FULL):
        verdict = ready(replace(WELL, disk=level))
        assert verdict.is_healthy
        assert "[+] room: enough" not in str(verdict)
