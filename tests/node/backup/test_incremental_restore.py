"""Incremental restore points of a simulated cluster, combined with its other features."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftmq.client import Client
from raftmq.common.ids import GroupId, Offset
from raftmq.errors import PreconditionFailed
from raftmq.mirror import state_catalog
from raftmq.mirror.batch_builder import pack
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.destination import Destination
from raftmq.mirror.source import SourceTopic
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.bucket.layout import AmbiguousPoint, Point, choose_restore_point
from raftmq.node.backup.file_format import read_parts
from raftmq.node.backup.job import BackupJob
from raftmq.node.io_interfaces import SnapshotEntries, SnapshotState
from raftmq.settings import QueueSettings
from raftmq.sim import Cluster
from raftmq.testing.sim.pairs.restore import restored_cluster
from tests.support.backup.bucket import Bucket
from tests.support.mirrors import TOPIC, read, records_at, write

pytestmark = pytest.mark.extended


def call[T](cluster: Cluster, work: Callable[[Client], Awaitable[T]]) -> T:
    async def connected(client: Client) -> T:
        async with client:
            return await work(client)

    return cluster.run(connected(cluster.client()), limit_s=300)


async def take(bucket: Bucket, client: Client) -> Point:
    return await bucket.take(bucket.process(client.backups, client.cluster_id))


@contextmanager
def restored(original: Cluster, bucket: Bucket, point: Point) -> Iterator[Cluster]:
    cluster = Cluster(nodes=1)
    cluster._cluster.close()
    cluster._cluster = restored_cluster(original._cluster, original.run(bucket.download(point)), 1)
    cluster._client_process = cluster._cluster.client_process("user")
    with cluster:
        yield cluster


async def definitions(client: Client) -> dict[str, Any]:
    kinds = state_catalog.copied_definitions(state_catalog.OPTIONS)
    return {one.kind: await one.export(MirrorConnection(client)) for one in kinds}


def contents(directory: Path) -> dict[str, tuple[list[Any], list[Any]]]:
    """Return the rows of each partition's state, whatever their kinds, and its log entries."""
    found = {}
    for held in open_backup(directory).partitions:
        parts = list(read_parts(directory, held.file))
        found[held.name] = (
            [row for part in parts if isinstance(part, SnapshotState) for row in part.rows],
            [entry for part in parts if isinstance(part, SnapshotEntries) for entry in part.entries],
        )
    return found


def test_incremental_restore_point_has_the_same_state_as_a_full_backup(bucket: Bucket, tmp_path: Path) -> None:
    topic = "live~orders"

    async def change(client: Client) -> tuple[Point, dict[str, Any]]:
        await client.admin.create_virtual_host("live")
        await client.admin.create_topic(topic, partitions=1, queue_groups={"work": QueueSettings()})
        await write(client, b"acknowledged", b"dead", topic=topic)
        await take(bucket, client)
        async with client.queue(topic, "work") as worker:
            await (await anext(worker)).ack()
            await (await anext(worker)).park("broken")
        await client.exchanges.declare("live~shop", "fanout")
        await client.exchanges.bind("live~shop", topic=topic)
        await client.policies.set("limit", ".*", {"max-length": 10}, vhost="live")
        await client.admin.set_quota("reports", fetch_bytes_per_s=1_000)
        await client.groups.commit_offsets("billing", {(topic, 0): 1})
        async with client.transaction("till") as transaction:
            await transaction.send(topic, b"waiting")
        await asyncio.sleep(5)  # Virtual time, in which the transaction's markers are written.
        point = await take(bucket, client)
        await BackupJob(client.backups, tmp_path / "full", lambda: bucket.now_ms).run("old", client.cluster_id)
        return point, await definitions(client)

    async def check(client: Client) -> None:
        assert await definitions(client) == expected
        _, [counts] = await client.queues.describe_group(topic, "work")
        assert counts.parked == 1
        async with client.queue(topic, "work") as worker:
            assert (await anext(worker)).value == b"waiting"
            assert await worker.get(1_000) is None

    with Cluster(nodes=1) as cluster:
        point, expected = call(cluster, change)
        assert not point.is_full
        assert contents(cluster.run(bucket.download(point))) == contents(tmp_path / "full")
        with restored(cluster, bucket, point) as new:
            call(new, check)


def test_restore_returns_deleted_records_only_from_a_backup_taken_before_the_deletion(bucket: Bucket) -> None:
    async def remove(client: Client) -> list[Point]:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"old")
        before = await take(bucket, client)
        await write(client, b"never backed up", b"new")
        await client.admin.delete_records(TOPIC, {0: 2})
        await asyncio.sleep(60)  # Virtual time, in which the log is trimmed.
        return [before, await take(bucket, client)]

    with Cluster(nodes=1) as cluster:
        cluster._cluster.checker.histories.deleted_below[GroupId(1)] = Offset(2)
        for point, expected in zip(call(cluster, remove), [(0, b"old"), (2, b"new")], strict=True):
            with restored(cluster, bucket, point) as new:
                assert call(new, lambda client: read(client, TOPIC)) == [expected]


def test_a_mirrored_topic_is_restored_read_only_with_its_offsets(bucket: Bucket) -> None:
    async def mirror(client: Client) -> Point:
        destination = Destination(client)
        await destination.create(SourceTopic(TOPIC, "a source", 1, {}), 0)
        await take(bucket, client)
        topic = await client.admin.describe_topic(TOPIC)
        for append in pack(records_at(1, 4), 0):
            await destination.append(topic, 0, append, 5)
        return await take(bucket, client)

    async def promote(client: Client) -> list[tuple[int, bytes | None]]:
        with pytest.raises(PreconditionFailed):
            await write(client, b"refused")
        await Destination(client).promote(TOPIC)
        await write(client, b"new")
        return await read(client, TOPIC)

    with Cluster(nodes=1) as cluster, restored(cluster, bucket, call(cluster, mirror)) as new:
        assert call(new, promote) == [(1, b"1"), (4, b"4"), (5, b"new")]


@pytest.mark.parametrize("down", [1, 2, 3])
def test_restore_point_is_complete_and_incremental_with_a_node_down(bucket: Bucket, down: int) -> None:
    with Cluster() as cluster:
        cluster.create_topic(TOPIC)
        call(cluster, lambda client: write(client, b"before"))
        call(cluster, lambda client: take(bucket, client))
        cluster.kill(down)
        call(cluster, lambda client: write(client, b"after"))
        point = call(cluster, lambda client: take(bucket, client))
        assert (point.is_complete, point.is_full) == (True, False)
        with restored(cluster, bucket, point) as new:
            assert call(new, lambda client: read(client, TOPIC)) == [(0, b"before"), (1, b"after")]


def test_restored_cluster_starts_its_own_backup_chain_beside_the_original(bucket: Bucket) -> None:
    with Cluster(nodes=1) as cluster:
        cluster.create_topic(TOPIC)
        original = call(cluster, lambda client: take(bucket, client))
        with restored(cluster, bucket, original) as new:
            point = call(new, lambda client: take(bucket, client))
        with pytest.raises(AmbiguousPoint) as caught:
            choose_restore_point(cluster.run(bucket.points()))
    assert (point.is_full, caught.value.choices) == (True, (original, point))
