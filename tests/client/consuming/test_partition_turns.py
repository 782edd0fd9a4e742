"""A backlog in one partition does not keep a group member from its others."""

from __future__ import annotations

import pytest

from raftmq.client import Client, NewRecord
from raftmq.client.consuming.group_consumer import TURN_S
from tests.clock import LoopClock, pass_time
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended


async def test_member_turns_to_another_topic_within_a_large_batch(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    for topic in ("a", "b"):
        cluster.create(topic)
        async with client.producer(topic) as producer:
            await producer.send_batch([NewRecord(b"v")] * 1_000)
    async with client.consumer(["a", "b"], group="g", session_timeout_ms=3_600_000) as consumer:
        first = await anext(consumer)
        for _ in range(999):
            await pass_time(clock, TURN_S)
            if (await anext(consumer)).topic != first.topic:
                return
    pytest.fail("the other topic waited for the whole batch")
