"""Real nodes truncate their metadata log, and can still be restarted, verified, backed up and restored."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import raftmq
from raftmq import config
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.metadata.exchanges import LABEL_BYTES_MAX
from raftmq.errors import PreconditionFailed
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.controller.metadata_log_truncation import LOG_BYTES_MAX
from raftmq.testing.cluster_launcher import wait_in_sync
from tests.integration.clusters import configuration, end
from tests.support.integration.backups import command

pytestmark = pytest.mark.integration

KEYS = ["z", "a", "m"]


async def truncate(client: Client) -> None:
    """Add and remove a large binding until the metadata log has lost every entry that it has now."""
    last = await client.backups.log_end(CONTROLLER_GROUP)
    label = "x" * LABEL_BYTES_MAX
    for _ in range(100 * LOG_BYTES_MAX // LABEL_BYTES_MAX):
        await client.exchanges.bind("events", topic="orders", label=label)
        await client.exchanges.unbind("events", topic="orders", label=label)
        try:
            await client.backups.read_log(CONTROLLER_GROUP, last, last)
        except PreconditionFailed:
            return
    pytest.fail("the metadata log is not truncated")


async def expect_contents(client: Client) -> None:
    (exchange,) = await client.exchanges.list()
    assert [binding.routing_key for binding in exchange.bindings] == KEYS
    async with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
        assert [record.value async for record in consumer] == [b"paid"]


async def test_truncated_metadata_log_survives_a_restart_and_online_and_offline_backups(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    down = NodeId(3)
    live = tmp_path / "live"
    offline = tmp_path / "offline"
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=1)
        await client.send_once("orders", [raftmq.NewRecord(b"paid")], message_id="1")
        await wait_in_sync(client, "orders")
        await cluster.kill(down)
        await client.exchanges.declare("events", "direct")
        for key in KEYS:
            await client.exchanges.bind("events", topic="orders", routing_key=key)
        await truncate(client)
        assert (await command("backup", str(live), "--bootstrap", cluster.bootstrap))[0] == 0
    await cluster.start(down)
    await cluster.wait_ready()
    await cluster.kill(down)
    data = str(cluster.config.node(down).data_directory)
    assert (await command("verify", data))[0] == 0
    assert (await command("backup", str(offline), "--data", data))[0] == 0
    await cluster.start(down)
    for directory in (live, offline):
        backup = open_backup(directory)
        assert backup.manifest.has_metadata_snapshot
        assert [binding.routing_key for binding in backup.metadata.image.exchanges["events"].bindings] == KEYS

    new = configuration(tmp_path)
    new = new.model_copy(update={"nodes": new.nodes[:1]})
    (tmp_path / "cluster.yml").write_text(config.dump(new))
    assert (await command("restore", str(live), "--config", str(tmp_path / "cluster.yml")))[0] == 0
    restored = LocalCluster(new)
    try:
        await restored.start_all()
        await asyncio.gather(restored.wait_ready(), cluster.wait_ready())
        async with raftmq.connect(restored.bootstrap) as client:
            await expect_contents(client)
    finally:
        await end(restored)
