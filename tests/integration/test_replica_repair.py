"""Corruption on one node's disk makes one replica unavailable until it is copied again, and loses no record."""

from __future__ import annotations

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError
from raftmq.node.storage.keys import Family, generation_number_key
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.verify import verify
from tests.integration.workload import Workload, until

pytestmark = [pytest.mark.integration, pytest.mark.new_nodes]

NODE = NodeId(2)


async def test_replica_with_a_corrupt_log_is_rebuilt_while_the_cluster_keeps_serving(cluster: LocalCluster) -> None:
    async with Workload(cluster) as load:
        await load.more()
        await cluster.kill(NODE)
        directory = cluster.config.node(NODE).data_directory
        store = RocksStore(directory, node=NODE)
        damaged = store.replicas()[-1]
        batch = store._database.batch()
        batch.put(Family.LOG, generation_number_key(damaged.generation, damaged.raft_start + 1), b"scratched")
        store._database.write(batch)
        store.close()
        assert not verify(directory).has_no_errors
        await cluster.start(NODE)
        await load.more()
        await load.check()

        async def is_whole() -> bool:
            try:
                replicas = await load.client.cluster.list_replicas(NODE)
            except RaftmqError:
                return False
            return len(replicas) == 4 and not any(replica.suspect for replica in replicas)

        await until(is_whole)
    assert "damaged replica is rebuilt" in cluster.log_tail(NODE, 1000)
    assert await cluster.stop(NODE)
    report = verify(directory)
    assert report.has_no_errors, report.findings
    assert damaged.generation not in [replica.generation for replica in report.replicas]
