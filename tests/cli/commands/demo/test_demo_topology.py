"""The ports, hosts and directory of the demo's cluster."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from raftmq import config
from raftmq.cli.commands.demo import command
from raftmq.cli.exit_codes import CommandError
from raftmq.config import ClusterConfig


def pattern(nodes: int) -> ClusterConfig:
    ports = iter(command.free_ports(3 * nodes))
    lines = [
        f"- {{id: {i}, host: 10.0.0.{i}, client_port: {next(ports)}, peer_port: {next(ports)}, "
        f"http_port: {next(ports)}, data: /var/lib/raftmq, rack: r{i}}}"
        for i in range(1, nodes + 1)
    ]
    text = "\n".join(["cluster: real", "insecure: true", "timeouts: {session_timeout_ms: 5000}", "nodes:", *lines])
    return config.parse(text)


def test_demo_config_copies_ports_racks_and_timeouts_but_not_hosts_or_data_directories(tmp_path: Path) -> None:
    real = pattern(3)
    demo = command.demo_config(real, tmp_path)
    assert [(n.id, n.client_port, n.peer_port, n.http_port, n.rack) for n in demo.nodes] == [
        (n.id, n.client_port, n.peer_port, n.http_port, n.rack) for n in real.nodes
    ]
    assert {n.host for n in demo.nodes} == {"127.0.0.1"}
    assert [n.data for n in demo.nodes] == [tmp_path / f"n{i}" for i in (1, 2, 3)]
    assert demo.timeouts.session_timeout_ms == 5000
    assert (demo.cluster, demo.insecure) == ("demo", False)


def test_demo_picks_new_ports_if_one_is_in_use(tmp_path: Path) -> None:
    real = pattern(3)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", real.nodes[1].peer_port))
        taken.listen()
        demo = command.demo_config(real, tmp_path)
    ports = {(n.client_port, n.peer_port, n.http_port) for n in demo.nodes}
    assert not ports & {(n.client_port, n.peer_port, n.http_port) for n in real.nodes}


@pytest.mark.parametrize("of", [None, 1])
def test_demo_uses_three_nodes_if_the_config_has_fewer(of: int | None, tmp_path: Path) -> None:
    demo = command.demo_config(pattern(of) if of else None, tmp_path)
    assert [n.id for n in demo.nodes] == [1, 2, 3]


def test_demo_clears_the_directory_of_an_earlier_demo(tmp_path: Path) -> None:
    (tmp_path / "cluster.yml").write_text(config.dump(command.demo_config(None, tmp_path)))
    (tmp_path / "n1").mkdir()
    command.clear(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_demo_refuses_to_clear_a_directory_with_other_files(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("years")
    with pytest.raises(CommandError, match="is not from an earlier demo"):
        command.clear(tmp_path)
    assert (tmp_path / "thesis.txt").read_text() == "years"
