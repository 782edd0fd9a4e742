"""Measures a full restore point and incremental ones: ``python -m tools.measure.restore_point``.

Three local nodes are backed up to a local SeaweedFS, behind a proxy that delays each request by 50 ms.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

from raftmq.cli.commands.bench import resource_usage
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import NewRecord, connect
from raftmq.testing import seaweedfs
from raftmq.testing.cluster_launcher import HOST, configuration, free_ports, running_cluster, wait_in_sync
from tools.measure.tiering import proxy

PARTITIONS = 1_000
CHANGED_PARTITIONS = 10
INCREMENTAL_POINTS = 3


async def take_restore_point(nodes: LocalCluster) -> str:
    def cpu_seconds() -> float:
        return sum(resource_usage.read(pid).cpu_seconds for node in nodes.nodes if (pid := nodes.pid(node)))

    command = "-m", "raftmq", "backup", f"s3://{seaweedfs.BUCKET}/backups", "--bootstrap", nodes.bootstrap, "--json"
    before = cpu_seconds()
    began = time.monotonic()
    process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert process.returncode == 0, "the backup failed"
    kind = "full" if json.loads(output)["full"] else "incremental"
    return f"{kind}: {time.monotonic() - began:.1f} s, {cpu_seconds() - before:.1f} s of the nodes' CPU time"


async def measure(folder: Path, store: seaweedfs.SeaweedFs) -> None:
    (port,) = free_ports(1)
    endpoint = f"http://{HOST}:{port}"
    os.environ.update(store.environment, AWS_ENDPOINT_URL=endpoint, AWS_ENDPOINT_URL_S3=endpoint)
    nodes = LocalCluster(configuration("restore-point", folder))
    batch = [NewRecord(os.urandom(100)) for _ in range(1_000)]
    with closing(await proxy(port, int(store.endpoint.rpartition(":")[2]))):
        async with running_cluster(nodes), connect(nodes.bootstrap) as client:
            await client.admin.create_topic("load", partitions=PARTITIONS, timeout_ms=180_000)
            await wait_in_sync(client, "load")
            async with client.producer("load") as producer:
                await asyncio.gather(*(producer.send_batch(batch[:1], partition=p) for p in range(PARTITIONS)))
                print(await take_restore_point(nodes))
                for _ in range(INCREMENTAL_POINTS):
                    await asyncio.gather(*(producer.send_batch(batch, partition=p) for p in range(CHANGED_PARTITIONS)))
                    print(await take_restore_point(nodes))


def main(folder: Path) -> None:
    weed = seaweedfs.find_weed() or sys.exit(seaweedfs.NOT_INSTALLED)
    with seaweedfs.running_seaweedfs(weed, folder / "store", free_ports(seaweedfs.PORT_COUNT)) as store:
        asyncio.run(measure(folder, store))


if __name__ == "__main__":
    with TemporaryDirectory() as name:
        main(Path(name))
