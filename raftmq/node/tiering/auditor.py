"""Looks for lost objects before a reader needs them, while the bucket's versions or a backup may still have them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from itertools import islice

from raftmq.common.ids import GroupId
from raftmq.core.records.manifest import RemoteSegment
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.scheduling.scheduler import pause
from raftmq.node.tiering import layout
from raftmq.node.tiering.bucket import Bucket
from raftmq.node.tiering.losses import DAMAGED, MISSING

STEP = 256
"""The number of rows of a manifest that are decoded before other tasks get a turn."""
SAMPLE_EVERY_S = 3_600.0


class Auditor:
    """Checks the evicted segments of the partitions that this node leads. Methods raise ObjectStoreError."""

    def __init__(self, bucket: Bucket, replicas: ReplicaManager, entropy: Callable[[int], bytes]) -> None:
        self._bucket = bucket
        self._replicas = replicas
        self._random_bytes = entropy
        self._sampled_at: float | None = None

    async def compare(self, sizes: Mapping[str, int]) -> None:
        """Compare the manifests with a listing. It may be out of date, so only a read proves that an object is lost.

        A listing does not show changed bytes. So once an hour, one random segment is read whole.
        """
        bucket = self._bucket
        count = 0
        sample = None
        async for group, segment in self._evicted_segments():
            size = sizes.get(layout.segment_key(bucket.cluster_id, group, segment.name))
            loss_cause = bucket.losses.cause(group, segment)
            is_as_known = size is None if loss_cause == MISSING else size == segment.object_bytes and not loss_cause
            if not is_as_known:
                await self._check_segment(group, segment, whole=loss_cause == DAMAGED)
            count += 1
            if self._is_sample_due() and int.from_bytes(self._random_bytes(8)) % count == 0:
                sample = group, segment
        if sample is not None:
            self._sampled_at = None
            await self._check_segment(*sample, whole=True)

    def _is_sample_due(self) -> bool:
        now = asyncio.get_running_loop().time()
        self._sampled_at = now if self._sampled_at is None else self._sampled_at
        return now >= self._sampled_at + SAMPLE_EVERY_S

    async def _check_segment(self, group: GroupId, segment: RemoteSegment, *, whole: bool) -> None:
        self._bucket.losses.record_check_result(
            group, segment, await self._bucket.diagnose_segment(group, segment, whole=whole)
        )

    async def _evicted_segments(self) -> AsyncIterator[tuple[GroupId, RemoteSegment]]:
        for group in sorted(self._replicas.led_replicas):
            index = 0
            while (
                (replica := self._replicas.led_replicas.get(group))
                and replica.manifest
                and index < replica.row.raft_start
            ):
                if replica.manifest.cluster_id != self._bucket.cluster_id:
                    break  # A restore has not reset the manifest yet.
                if not (segments := list(islice(replica.manifest.from_index(index), STEP))):
                    break
                for segment in segments:
                    if (
                        segment.first_index < replica.row.raft_start
                        and segment.next_offset > replica.machine.log_start_offset
                    ):
                        yield group, segment
                index = segments[-1].last_index + 1
                await pause()
