"""Settings of a topic change while it is in use, on real processes that are not restarted."""

from __future__ import annotations

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.errors import InvalidArgument, MessageTooLarge, NotEnoughReplicas, UnexpectedVersion
from tests.integration.workload import until

pytestmark = pytest.mark.integration

TOPIC = "altered"


async def _send_once(client: raftmq.Client, value: bytes) -> raftmq.BatchReceipt:
    [receipt] = await client.send_once(TOPIC, [raftmq.NewRecord(value)], message_id=value[:20].decode(), partition=0)
    return receipt


async def test_altered_min_isr_batch_size_deduplication_and_retention_apply_without_a_restart(
    cluster: LocalCluster,
) -> None:
    async with raftmq.connect(cluster.bootstrap) as client:
        topic = await client.admin.create_topic(TOPIC, partitions=1, replication_factor=3)
        assert (topic.version, topic.min_in_sync_replicas) == (1, 2)
        await _send_once(client, b"first")
        assert (await _send_once(client, b"first")).duplicate

        await _check_min_in_sync_replicas(cluster, client)
        await _check_rejected_changes(client)

        async def taken(wanted: bool) -> bool:
            """Any node is asked, and one may hear of it a moment later than the one that altered it."""
            try:
                await _send_once(client, b"large" * 1000)
            except MessageTooLarge:
                return not wanted
            return wanted

        await client.admin.alter_topic(TOPIC, max_batch_bytes=2048)
        await until(lambda: taken(False))
        await client.admin.alter_topic(TOPIC, max_batch_bytes=0)
        await until(lambda: taken(True))

        # The leader brings the window into the log, and then "first" is too old for it.
        await client.admin.alter_topic(TOPIC, message_id_window_ms=1_000)

        async def forgotten() -> bool:
            return not (await _send_once(client, b"first")).duplicate

        await until(forgotten)

        await client.admin.alter_topic(TOPIC, retention_ms=1)

        async def empty() -> bool:
            [bounds] = await client.list_offsets(TOPIC)
            return bounds.log_start_offset == bounds.high_watermark

        await until(empty)


async def _check_min_in_sync_replicas(cluster: LocalCluster, client: raftmq.Client) -> None:
    """Kill a follower, and check that altering `min_in_sync_replicas` decides whether writes are accepted."""
    altered = await client.admin.alter_topic(TOPIC, min_in_sync_replicas=3, expected_version=1)
    assert (altered.version, altered.min_in_sync_replicas) == (2, 3)
    leader = altered.partitions[0].leader
    victim = next(node for node in cluster.nodes if node != leader)
    await cluster.kill(victim)

    async def refused() -> bool:
        try:
            await client.send_once(TOPIC, [raftmq.NewRecord(b"x")], message_id="x", partition=0, timeout_ms=2_000)
        except raftmq.RaftmqError as error:
            return isinstance(error, NotEnoughReplicas)
        return False

    await until(refused)
    await client.admin.alter_topic(TOPIC, min_in_sync_replicas=2)
    assert (await _send_once(client, b"two are enough")).base_offset is not None
    await cluster.start(NodeId(victim))
    await cluster.wait_ready()


async def _check_rejected_changes(client: raftmq.Client) -> None:
    with pytest.raises(InvalidArgument) as refused:
        await client.admin.alter_topic(TOPIC, partitions=0)
    assert refused.value.field == "partitions"
    with pytest.raises(InvalidArgument) as refused:
        await client.admin.alter_topic(TOPIC, replication_factor=1, retention_ms=1)
    assert refused.value.field == "replication_factor"
    with pytest.raises(UnexpectedVersion) as late:
        await client.admin.alter_topic(TOPIC, retention_ms=1, expected_version=1)
    assert late.value.metadata["version"] == "3"
    described = await client.admin.describe_topic(TOPIC)
    assert (described.version, described.retention_ms) == (3, 0)
