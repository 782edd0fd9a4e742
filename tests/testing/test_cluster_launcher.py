"""Ports and configurations of clusters on this machine."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from raftmq.config import ClusterConfig, Limits, NodeEntry, Timeouts
from raftmq.testing.cluster_launcher import HOST, configuration, free_ports


def test_free_ports_are_different_and_are_not_given_twice() -> None:
    first = free_ports(20)
    second = free_ports(20)
    assert len({*first, *second}) == 40


def test_a_port_with_a_listener_is_not_free() -> None:
    with socket.socket() as taken:
        taken.bind((HOST, 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(OSError, match="cannot find 1 free ports"):
            free_ports(1, range(port, port + 1))


def test_local_cluster_config_copies_timeouts_and_limits_from_a_template(tmp_path: Path) -> None:
    pattern = ClusterConfig(
        cluster="real",
        nodes=(NodeEntry(id=7, client_port=1, peer_port=2, http_port=3, data=tmp_path),),
        timeouts=Timeouts(session_timeout_ms=5_000),
        limits=Limits(max_batch_bytes=2_048),
    )
    found = configuration("bench", tmp_path, 3, pattern=pattern)
    assert [(node.id, node.data, node.rack) for node in found.nodes] == [
        (number, tmp_path / f"n{number}", f"rack-{number}") for number in (1, 2, 3)
    ]
    assert (found.cluster, found.timeouts, found.limits) == ("bench", pattern.timeouts, pattern.limits)
