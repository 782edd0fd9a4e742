"""A tiered topic in a simulated cluster."""

from collections.abc import Iterator

import pytest

from raftmq.errors import InvalidArgument
from raftmq.testing.sim.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.object_store import StoreFaults

VALUES = [b"%0200d" % number for number in range(40)]


@pytest.fixture
def cluster() -> Iterator[SimCluster]:
    plan = Plan(1, 3, 3, 50, 500)
    plan.tail_bytes, plan.has_bucket = 0, True
    cluster = SimCluster(plan)
    cluster.start()
    cluster.run(3_000_000)
    yield cluster
    cluster.close()


@pytest.mark.parametrize("fault_rate", [0, 0.05])
def test_evicted_records_are_read_from_the_bucket_after_a_restart(cluster: SimCluster, fault_rate: float) -> None:
    cluster.bucket.faults = StoreFaults.all_at(fault_rate)
    process, client = cluster.client()

    async def write() -> None:
        await client.__aenter__()
        await client.admin.create_topic("t", partitions=1, tiered=True, local_retention_bytes=500)
        with pytest.raises(InvalidArgument):
            await client.admin.alter_topic("t", tiered=False, cleanup_policy="compact")
        async with client.producer("t") as producer:
            for value in VALUES:
                await producer.send(value)
                await producer.flush()

    async def read() -> list[bytes | None]:
        async with client.consumer("t", start="earliest", until="high_watermark") as consumer:
            return [record.value async for record in consumer]

    cluster.finish(process, write())
    cluster.run(20_000_000)
    for node in cluster.nodes.values():
        node.kill()
        node.store.kill()
        node.boot()
    cluster.run(5_000_000)
    for core in cluster.assemblies:
        replica = core.replicas.groups[core.controller.image.topics["t"].partitions[0].group]
        assert replica.row.anchor.offset > len(VALUES) // 2
        assert replica.extents[0].first_offset == 0
    assert cluster.finish(process, read()) == VALUES
    assert not any(core.elections.started_over for core in cluster.assemblies)
