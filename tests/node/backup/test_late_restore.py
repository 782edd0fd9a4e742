"""A backup that is a year old restores all its messages, and their time limits continue from the restore."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftmq.node.backup.job import BackupJob
from raftmq.node.controller.cluster_bootstrap import stored_cluster_identity
from raftmq.settings import QueueSettings
from raftmq.testing.sim.pairs.restore import restored_cluster
from tests.support.tiering import VALUES, TieredCluster, new_cluster

pytestmark = pytest.mark.extended

YEAR_MS = 365 * 86_400_000
LIMIT_MS = 60_000
QUEUES = {
    "ttl": QueueSettings(message_ttl_ms=LIMIT_MS),
    "delay-and-ttl": QueueSettings(message_ttl_ms=LIMIT_MS, delay_ms=30_000),
    "expiry-enqueued": QueueSettings(at_expiry="park"),
    "expiry-unseen": QueueSettings(),
}
TOPICS = {
    "retention": {"retention_ms": LIMIT_MS},
    "tiered": {"retention_ms": LIMIT_MS, "tiered": True, "local_retention_ms": 1_000},
    "unused": {"unused_ms": LIMIT_MS},
    "tombstones": {"cleanup_policy": "compact", "delete_retention_ms": LIMIT_MS, "max_compaction_lag_ms": 1_000},
}


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[TieredCluster, Path]]:
    old = TieredCluster(new_cluster(1))
    directory = tmp_path_factory.mktemp("backup")
    now_ms = old.cluster.nodes[1].clock.wall_ms
    for old.topic, settings in QUEUES.items():
        old.create(tiered=False, local_retention_bytes=0, queue_groups={"q": settings})
        if old.topic.startswith("expiry"):
            old.write([b"too late"], lambda _: {"expires_at_ms": now_ms() + 500})
        old.write(VALUES[:3], lambda _: {"expires_at_ms": now_ms() + LIMIT_MS} if "expiry" in old.topic else {})
    for old.topic, settings in TOPICS.items():
        old.create(**{"tiered": False, "local_retention_bytes": 0} | settings)
        old.write([None] * 3 if old.topic == "tombstones" else VALUES[:3], lambda number: {"key": b"%d" % number})
    old.wait(5)
    old.do(BackupJob(old.client.backups, directory, now_ms).run("sim", old.client.cluster_id))
    yield old, directory
    old.cluster.close()


@pytest.mark.parametrize(("wait_s", "left"), [(10, 3), (180, 0)])
def test_ttls_and_retention_of_an_old_backup_continue_from_the_restore(
    original: tuple[TieredCluster, Path], wait_s: int, left: int
) -> None:
    old, directory = original
    new = TieredCluster(restored_cluster(old.cluster, directory, 1, YEAR_MS))
    try:
        new.wait(wait_s)
        found = {topic: len(new.do(new.client.queues.receive(topic, "q", wait_ms=1_000))) for topic in QUEUES}
        names = {topic.name for topic in new.do(new.client.admin.list_topics())}
        for new.topic in TOPICS:
            found[new.topic] = len(new.read()) if new.topic in names else 0
        assert found == dict.fromkeys([*QUEUES, *TOPICS], left)
    finally:
        new.cluster.close()


@pytest.mark.quick
@pytest.mark.parametrize("early", [[], [1]], ids=["all nodes start late", "one node waits for the others"])
def test_retention_and_ttls_of_restored_records_count_from_when_the_restored_cluster_first_runs(
    original: tuple[TieredCluster, Path], early: list[int]
) -> None:
    old, directory = original
    cluster = restored_cluster(old.cluster, directory, 3, YEAR_MS)
    try:
        for number in early:
            cluster.nodes[number].boot()
        cluster.run(2 * LIMIT_MS * 1000)
        for node in map(cluster.nodes.get, early):
            replicas = node.node_core.replicas.groups.values()
            assert all(replica.extents.restored_ms >= node.clock.wall_ms() for replica in replicas)
        cluster.start = lambda: [cluster.restart_if_stopped(node) for node in cluster.nodes.values()]
        new = TieredCluster(cluster)
        new.wait(10)
        for node in cluster.nodes.values():
            node.kill()
            node.store.kill()
            node.boot()
        new.wait(10)
        found = {topic: len(new.do(new.client.queues.receive(topic, "q", wait_ms=1_000))) for topic in QUEUES}
        assert found == dict.fromkeys(QUEUES, 3)
        new.topic = "retention"
        assert len(new.read()) == 3
        new.wait(2 * LIMIT_MS // 1000)
        assert new.read() == []
    finally:
        cluster.close()


@pytest.mark.quick
def test_restored_node_that_starts_late_records_the_same_restore_time_as_its_peers(
    original: tuple[TieredCluster, Path],
) -> None:
    old, directory = original
    cluster = restored_cluster(old.cluster, directory, 3, YEAR_MS)
    try:
        cluster.run(10_000_000)
        began_ms = cluster.nodes[1].clock.wall_ms()
        for numbers in ([1, 2], [3]):
            for number in numbers:
                cluster.nodes[number].boot()
            cluster.run(20_000_000)
        for node in cluster.nodes.values():
            assert (
                began_ms < stored_cluster_identity(node.store, cluster.config.cluster).restored_ms < began_ms + 10_000
            )
    finally:
        cluster.close()
