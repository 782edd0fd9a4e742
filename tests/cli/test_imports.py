"""Imports cost time at each start, and a node's memory for as long as it runs."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.cli.run_node import parse_simple_arguments
from raftmq.config import ClusterConfig
from raftmq.testing import cluster_launcher
from tests.integration.clusters import free_ports
from tests.server.observe.asking import ask, get

pytestmark = pytest.mark.extended

OF_NOBODY = {"raftmq.testing", "cramjam", "cryptography", "jwt", "urllib.request"}
"""But of those who use them."""
OF_THE_HTTP_PORT = {"aiohttp", "prometheus_client", "raftmq.server.console"}
NOT_OF_NODES = {
    "typer",
    "rich",
    "pygments",
    "tenacity",
    "raftmq.client",
    "raftmq.protocols.kafka",
    "raftmq.protocols.amqp",
    "raftmq.protocols.sqs.handler",
}
NOT_OF_COMMANDS = {
    "pydantic", "yaml", "structlog", "rocksdict", "tenacity", "raftmq.client.blocking", "raftmq.node.broker",
}  # fmt: skip


def among(modules: Iterable[str], packages: set[str]) -> set[str]:
    return {package for module in modules for package in packages if f"{module}.".startswith(f"{package}.")}


def test_client_commands_import_no_server_modules() -> None:
    """Newer versions of typer import pydantic by themselves, once they read a value."""
    verbs = ["topic", "produce", "consume", "queue", "group", "exchange", "publish"]
    script = f"import sys; from raftmq.cli.main import build; build({verbs}); print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert among(loaded, OF_NOBODY | OF_THE_HTTP_PORT | NOT_OF_COMMANDS) == set()


@pytest.mark.integration
async def test_node_imports_its_http_modules_only_on_the_first_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def loaded() -> list[str]:
        lines = cluster.log_file(node).read_text().splitlines()
        return [line.split("'")[1] for line in lines if line.startswith("import '")]

    monkeypatch.setenv("PYTHONVERBOSE", "1")
    monkeypatch.setattr("raftmq.cli.local_cluster.WHY_AFTER_SECONDS", float("inf"))
    client, peer, http, sqs = free_ports(4)
    entry = cluster_launcher.entry(1, tmp_path, (client, peer, http), sqs_port=sqs)
    cluster = LocalCluster(ClusterConfig(cluster="c", nodes=(entry,)))
    (node,) = cluster.nodes
    async with cluster_launcher.running_cluster(cluster):
        assert "raftmq.server.main" in loaded()
        assert among(loaded(), OF_NOBODY | OF_THE_HTTP_PORT | NOT_OF_NODES) == set()
        answers = await asyncio.gather(*(ask(http, get(path)) for path in ("/healthz", "/metrics", "/")))
        assert [answer.split()[1] for answer in answers] == [b"200"] * 3
        assert b"MissingAction" in await ask(sqs, get("/"))


def test_lightweight_serve_argument_parser_handles_only_valid_node_and_config_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTMQ_CONFIG", raising=False)
    for name in ("cluster.yml", "a.yml", "b.yml"):
        Path(name).touch()
    assert parse_simple_arguments(["--node", "2"]) == (2, Path("cluster.yml"))
    monkeypatch.setenv("RAFTMQ_CONFIG", "b.yml")
    assert parse_simple_arguments(["--node", "2"]) == (2, Path("b.yml"))
    assert parse_simple_arguments(["--config", "a.yml", "--node", "3"]) == (3, Path("a.yml"))
    assert parse_simple_arguments([]) == (None, Path("b.yml"))
    others = (
        "--dev", "--node", "--node 0", "--node -1", "--node x", "--node=1", "--node 1 --help", "--node 1 --node 2",
        "--node 1 --nodes 2", "--set a=b", "--node 1 --config none.yml", "--node " + "9" * 5000,
    )  # fmt: skip
    assert [line for line in others if parse_simple_arguments(line.split()) is not None] == []
