"""A simulated cluster with an object store, which a test drives step by step."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from raftmq.config.models import TieredStorage
from raftmq.node.replica.replica import Replica
from raftmq.node.tiering import layout
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster

VALUES = [b"%0200d" % number for number in range(30)]
DELAY_S = 8
SWEEP_S = 1
CONFIG = TieredStorage(
    url="s3://sim", segment_bytes=1_000, delete_delay_ms=DELAY_S * 1000, sweep_interval_ms=SWEEP_S * 1000
)


def new_cluster(nodes: int = 3, config: TieredStorage | None = CONFIG, processes: int = 1) -> SimCluster:
    plan = Plan(1, nodes, min(nodes, 3), 100, 1_000)
    plan.tail_bytes = 0
    plan.bucket = config
    plan.processes = processes
    return SimCluster(plan)


class TieredCluster:
    """Its topic has one partition, and keeps 500 bytes on the disks."""

    def __init__(self, cluster: SimCluster, topic: str = "t") -> None:
        self.cluster = cluster
        self.store = cluster.bucket
        self.topic = topic
        cluster.start()
        self.process, self.client = cluster.client()
        self.wait(4)
        self.do(self.client.__aenter__())

    def do[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self.cluster.finish(self.process, work, limit_s=900)

    def wait(self, seconds: float) -> None:
        self.cluster.run(int(seconds * 1_000_000))

    def until(self, holds: Callable[[], object], seconds: int = 60) -> None:
        self.cluster.expect(seconds * 1_000_000, lambda: bool(holds()), "the condition never held")

    def create(self, **settings: Any) -> None:
        settings = {"partitions": 1, "tiered": True, "local_retention_bytes": 500} | settings
        self.do(self.client.admin.create_topic(self.topic, **settings))

    def write(self, values: Sequence[bytes] = VALUES, options: Callable[[int], dict[str, Any]] = lambda _: {}) -> None:
        async def write() -> None:
            async with self.client.producer(self.topic) as producer:
                for number, value in enumerate(values):
                    await producer.send(value, **options(number))

        self.do(write())

    def read(self) -> list[bytes | None]:
        return self.do(self.reading())

    async def reading(self) -> list[bytes | None]:
        async with self.client.consumer(self.topic, start="earliest", until="high_watermark") as consumer:
            return [record.value async for record in consumer]

    def delete_records(self, before: int) -> None:
        self.cluster.checker.histories.deleted_below[self.group] = before
        self.do(self.client.admin.delete_records(self.topic, {0: before}))

    def until_evicted(self, below: int = len(VALUES) - 8) -> None:
        self.until(lambda: self.replicas and all(replica.evicted_below >= below for replica in self.replicas), 200)

    def restart(self) -> None:
        """Restart all nodes, which empties their caches."""
        for node in self.cluster.nodes.values():
            node.kill()
            node.store.kill()
            node.boot()
        self.wait(4)

    @property
    def group(self) -> int:
        return self.cluster.checker.histories.metadata().topics[self.topic].partitions[0].group

    @property
    def replicas(self) -> list[Replica]:
        group = self.group
        return [replica for core in self.cluster.node_cores if (replica := core.replicas.group(group)) is not None]

    @property
    def leader(self) -> Replica:
        return next(replica for replica in self.replicas if replica.is_leader)

    @property
    def segments(self) -> set[str]:
        """The names of this cluster's segments in the store."""
        own = [key for key in self.store.objects if key.startswith(self.client.cluster_id)]
        return {name for folder in layout.parse_partition_folders(own).values() for _, name in folder.segments}

    @property
    def listed(self) -> set[str]:
        return {segment.name for segment in self.leader.machine.manifest.from_index(0)}
