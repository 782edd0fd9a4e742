"""With one node of three down, every operation of every protocol works, and the node catches up when it returns."""

from __future__ import annotations

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.protocols.sqs import operations as sqs
from raftmq.protocols.sqs.sns import operations as sns
from raftmq.testing.cluster_launcher import running_cluster
from tests.integration.clusters import configuration, show_logs
from tests.integration.node_down import amqp_walk, grpc_walk, kafka_walk, sqs_walk
from tests.protocols.amqp.client import until

pytestmark = pytest.mark.integration


async def test_all_client_apis_work_with_one_of_three_nodes_down_and_the_node_catches_up(tmp_path, request):
    cluster = LocalCluster(configuration(tmp_path))
    request.addfinalizer(lambda: show_logs(cluster))
    async with running_cluster(cluster), raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("existing", partitions=3)
        down = NodeId((await client.cluster.describe()).controller)
        await cluster.kill(down)
        up = [node for node in cluster.config.nodes if node.id != down]

        # The first steps run before the node is fenced, and most of the others afterwards.
        assert await grpc_walk.walk(f"127.0.0.1:{up[0].client_port}", "existing", down) == set(grpc_walk.METHODS)

        async def is_fenced():
            return any(node.info.fenced for node in (await client.cluster.describe()).nodes)

        await until(is_fenced)
        await client.admin.create_topic("meanwhile", partitions=3)
        async with client.producer("meanwhile") as producer:
            for partition in range(3):
                await producer.send(b"%d" % partition, partition=partition)
        assert await kafka_walk.walk([node.kafka_port for node in up]) == set(APIS)
        assert await amqp_walk.walk(cluster, up[0].id) == amqp_walk.CLIENT_METHODS
        operations = {("sqs", name) for name in sqs.OPERATIONS} | {("sns", name) for name in sns.OPERATIONS}
        assert await sqs_walk.walk(up[1].sqs_port) == operations

        async def has_caught_up():
            partitions = (await client.admin.describe_topic("meanwhile")).partitions
            return all(len(partition.in_sync) == 3 for partition in partitions)

        await cluster.start(down)
        await until(has_caught_up)
        await cluster.kill(up[0].id)  # now no majority is without the replicas that were missing
        async with client.producer("meanwhile") as producer:
            await producer.send(b"3", partition=0)
        async with client.consumer("meanwhile", start="earliest", until="high_watermark") as consumer:
            assert sorted([record.value async for record in consumer]) == [b"0", b"1", b"2", b"3"]
