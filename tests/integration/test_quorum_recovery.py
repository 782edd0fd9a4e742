"""The commands that are advised for an outage work after every surviving node has restarted."""

from __future__ import annotations

import asyncio
import json
import shutil
from functools import partial
from pathlib import Path

import pytest

from raftmq.cli.exit_codes import ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.config import dump, load
from tests.integration.clusters import configuration, end
from tests.integration.workload import until
from tests.support.integration.logins import Home

pytestmark = pytest.mark.integration

SURVIVOR = NodeId(3)
LOST = NodeId(1), NodeId(2)
SECURITY = {
    "plain text": "",
    "mutual TLS": "tls: {}\npermissions: {administrators: [admin]}\n",
    "TLS with login": "tls: {client_certificates: false}\npermissions: {administrators: [admin]}\n",
}


async def succeeds(home: Home, *arguments: str) -> bool:
    return (await asyncio.to_thread(home.run, *arguments)).returncode == 0


@pytest.mark.parametrize("security", SECURITY)
async def test_cluster_recovers_from_one_restarted_survivor_and_repairs_the_lost_nodes(
    tmp_path: Path, security: str
) -> None:
    file = tmp_path / "cluster.yml"
    file.write_text(dump(configuration(tmp_path)) + SECURITY[security])
    home = Home(tmp_path, load(file))
    if SECURITY[security]:
        home.done("certs", "create")
    cluster = LocalCluster(home.config, config_file=file)
    try:
        await cluster.start_all()
        await cluster.wait_ready()
        home.done("topic", "create", "orders", "--partitions", "1")
        home.done("produce", "orders", text="first\n")
        await until(partial(succeeds, home, "cluster", "status"))
        for node in cluster.nodes:
            await cluster.kill(node)
        for node in LOST:
            shutil.rmtree(home.config.node(node).data_directory)
        await cluster.start(SURVIVOR)

        await until(lambda: asyncio.to_thread(lambda: "cluster recover" in home.run("cluster", "status").stdout))
        too_early = home.run("cluster", "repair-node", "1")
        assert too_early.returncode == ExitCode.UNAVAILABLE
        assert "cluster recover" in too_early.stderr
        nothing_lost = home.run("cluster", "give-up-lost", "orders", "0", "--first", "0", "--last", "0", "--yes")
        assert "node 1 may have a copy, but does not respond" in nothing_lost.stderr

        plan = json.loads(home.done("cluster", "recover", "--json"))
        home.done("cluster", "recover", "--confirm", plan["plan_id"])
        for node in LOST:
            await cluster.start(node)
            await until(partial(succeeds, home, "cluster", "repair-node", str(node)))
        home.done("produce", "orders", text="second\n")
        assert home.done("consume", "orders", "--from", "earliest", "--max", "2").split() == ["first", "second"]
    finally:
        await end(cluster)
