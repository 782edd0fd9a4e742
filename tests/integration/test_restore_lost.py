"""Real nodes get records that all of them have lost back from a backup, with the command that their status advises."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import dump, load
from tests.integration.clusters import configuration, end
from tests.integration.workload import until
from tests.support.integration.logins import Home

pytestmark = pytest.mark.integration

VALUES = [f"{number:04} {number * 7919:020}".ljust(4_000, "x") for number in range(400)]


async def test_command_suggested_by_cluster_status_restores_a_lost_segment_from_a_backup(tmp_path: Path) -> None:
    file = tmp_path / "cluster.yml"
    config = configuration(tmp_path)
    limits = config.limits.model_copy(update={"checkpoint_bytes": 2**20})
    file.write_text(dump(config.model_copy(update={"limits": limits})))
    home = Home(tmp_path, load(file))
    cluster = LocalCluster(home.config, config_file=file)

    def segment_files(node: int) -> list[Path]:
        return sorted(home.config.node(node).data_directory.glob("db/segments/*.seg"))

    def all_have_files(count: int) -> bool:
        return all(len(segment_files(node)) >= count for node in cluster.nodes)

    def advice() -> re.Match[str] | None:
        home.run("consume", "orders", "--from", "earliest", "--max", "1")
        return re.search(
            r"'raftmq (cluster restore-lost [^']+)'", " ".join(home.run("cluster", "status").stdout.split())
        )

    try:
        await cluster.start_all()
        await cluster.wait_ready()
        home.done("topic", "create", "orders", "--partitions", "1")
        produced = []
        while not await asyncio.to_thread(all_have_files, 2):
            assert len(produced) < 20 * len(VALUES), "a segment file has at most 16 MiB"
            home.done("produce", "orders", text="\n".join(VALUES))
            produced += VALUES
        home.done("backup", "kept")
        for node in cluster.nodes:
            assert await cluster.stop(node)
        for node in cluster.nodes:
            segment_files(node)[0].unlink()
        await cluster.start_all()
        await until(lambda: asyncio.to_thread(advice))
        command = advice()[1].replace("BACKUP", "kept").split()
        home.done(*command)
        assert home.run(*command).returncode == 1, "nothing is lost any more"
        read = home.done("consume", "orders", "--from", "earliest", "--max", str(len(produced)))
        assert re.findall(r"\d{4} \d{20}x+", read) == produced
    finally:
        await end(cluster)
