"""``raftmq init``, and what ``up`` does where there is no cluster.yml."""

from __future__ import annotations

import os
import pty
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from raftmq import config
from raftmq.config.template import KAFKA_PORTS_FROM, Layout, render
from tests.cli.conftest import ENVIRONMENT, ROOT, Command

pytestmark = pytest.mark.extended


def test_repository_cluster_yml_matches_the_init_template() -> None:
    """If this fails, change raftmq/config/template.py, and run 'raftmq init --force' in the repository's root."""
    assert (ROOT / "cluster.yml").read_text() == render(Layout("local", ["127.0.0.1"] * 3))


async def test_init_writes_cluster_yml_and_overwrites_only_with_force(raftmq_command: Command, tmp_path: Path) -> None:
    first = await raftmq_command("init", "--nodes", "2", "--first-port", "7001", "--data", "here", "--cluster", "007")
    assert first.code == 0, first.err
    assert "raftmq up" in first.err
    written = config.load(tmp_path / "cluster.yml")
    assert written.cluster == "007"
    assert [(n.client_port, n.peer_port, n.http_port) for n in written.nodes] == [
        (7001, 7101, 7201),
        (7002, 7102, 7202),
    ]
    assert [node.data for node in written.nodes] == [tmp_path / "here/n1", tmp_path / "here/n2"]

    again = await raftmq_command("init")
    assert (again.code, "already exists and was not changed" in again.err, "--force" in again.err) == (2, True, True)
    assert config.load(tmp_path / "cluster.yml") == written
    assert (await raftmq_command("init", "--force")).code == 0
    assert len(config.load(tmp_path / "cluster.yml").nodes) == 3


async def test_init_creates_one_node_per_listed_host(raftmq_command: Command, tmp_path: Path) -> None:
    made = await raftmq_command("init", "new place", "--hosts", "192.0.2.1, broker-2,192.0.2.1", "--cluster", "shop")
    assert made.code == 0, made.err
    written = config.load(tmp_path / "new place" / "cluster.yml")
    assert [(n.host, n.client_port, str(n.data)) for n in written.nodes] == [
        ("192.0.2.1", 9401, "/var/lib/raftmq/n1"),
        ("broker-2", 9401, "/var/lib/raftmq"),
        ("192.0.2.1", 9402, "/var/lib/raftmq/n3"),
    ]
    assert "  broker-2: raftmq serve --node 2 --config 'new place/cluster.yml'" in made.err
    assert "Nothing is encrypted" in made.err


@pytest.mark.parametrize("distance", [0, KAFKA_PORTS_FROM])
async def test_init_warns_about_a_port_in_use(raftmq_command: Command, distance: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        made = await raftmq_command("init", "--nodes", "1", "--first-port", str(port - distance))
    assert (made.code, f"127.0.0.1:{port} is already in use: stop the process" in made.err) == (0, True), made.err


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("--hosts", "a b"), "nodes[0].host: 'a b' is not a host name"),
        (("--hosts", "a,"), "nodes[1].host: '' is not a host name"),
        (("--hosts", "a,b", "--nodes", "3"), "conflicts with --hosts"),
        (("--cluster", "my cluster"), "cluster: 'my cluster' is not a valid name"),
        (("--first-port", "65400"), "--first-port"),
    ],
)
async def test_init_with_invalid_options_writes_no_file(
    raftmq_command: Command, tmp_path: Path, arguments: tuple[str, ...], expected_text: str
) -> None:
    refused = await raftmq_command("init", *arguments)
    assert (refused.code, expected_text in refused.err) == (2, True), refused.err
    assert not (tmp_path / "cluster.yml").exists()


@pytest.mark.parametrize("nodes", [1, 2, 3, 7, 100])
def test_init_template_is_valid_for_any_number_of_nodes(nodes: int) -> None:
    for host in ("127.0.0.1", "192.0.2.1"):
        assert len(config.parse(render(Layout("x", [host] * nodes))).nodes) == nodes


@pytest.mark.parametrize("text", ["12", "null", "a: b", "a #b", "'", "~", 'é\t"', "1:30"])
def test_init_template_quotes_unusual_data_directories(text: str) -> None:
    read = config.parse(render(Layout("x", ["127.0.0.1"], data=text)), base=Path("/base"))
    assert read.nodes[0].data == "/base" / Path(text, "n1").expanduser()


# -- without a cluster.yml ---------------------------------------------------------------------------------------


async def test_commands_without_a_cluster_yml_fail_and_suggest_raftmq_init_or_the_bootstrap_option(
    raftmq_command: Command, tmp_path: Path
) -> None:
    for arguments, code in ((("up",), 2), (("up", "--detach"), 2), (("down",), 2), (("serve", "--node", "1"), 78)):
        ended = await raftmq_command(*arguments)
        assert (ended.code, "raftmq init" in ended.err) == (code, True), ended.err
    topics = await raftmq_command("topic", "list")
    assert (topics.code, "connect with --bootstrap HOST:PORT instead" in topics.err) == (2, True)
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(("answer", "code"), [(b"\n", 0), (b"n\n", 2)])
def test_up_offers_to_create_cluster_yml_at_a_terminal(tmp_path: Path, answer: bytes, code: int) -> None:
    """The test stops before the nodes start, because their ports may be in use."""
    script = (
        "from pathlib import Path; from raftmq.cli import exit_codes; from raftmq.cli.commands.nodes import init\n"
        "try: init.offer_to_create_config(Path('cluster.yml'))\n"
        "except exit_codes.CommandError as rejection: raise SystemExit(rejection.code)\n"
    )
    terminal, end = pty.openpty()
    try:
        os.write(terminal, answer)
        asked = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=ENVIRONMENT, stdin=end, stderr=end)
        output = os.read(terminal, 10_000).decode()
    finally:
        os.close(terminal)
        os.close(end)
    assert asked.returncode == code, output
    assert "start its 3 nodes on this machine? [Y/n]" in " ".join(output.split())
    assert (tmp_path / "cluster.yml").exists() == (code == 0)
    if code == 0:
        assert len(config.load(tmp_path / "cluster.yml").nodes) == 3
