"""A worker holds one suspect at a time, although each partition gives it one."""

from __future__ import annotations

import pytest

from raftmq.client import Client
from raftmq.common import rpc_methods
from raftmq.settings import QueueSettings
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended


async def test_worker_releases_a_second_suspect_until_the_first_is_settled(cluster: Cluster, client: Client) -> None:
    settings = QueueSettings(attempts_max=2)
    await client.admin.create_topic("t", partitions=2, queue_groups={"g": settings})
    async with client.producer("t") as producer:
        for partition in range(2):
            await producer.send(b"v", partition=partition)
            cluster.call(rpc_methods.RECEIVE, topic="t", group="g", partition=partition, lease={"seconds": 1})
    cluster.pass_time(2)
    async with client.queue("t", "g") as worker:
        first = await anext(worker)
        second = await worker.get(500)
        assert second is None
        await first.ack()
        second = await anext(worker)
        assert (second.partition, second.attempt) == (1 - first.partition, 2)
        await second.ack()
