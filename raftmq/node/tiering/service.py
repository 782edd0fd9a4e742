"""The tiered storage of one process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftmq.config.models import TieredStorage
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.records.manifest import NONCE_BYTES
from raftmq.node.io_interfaces import Clock, StoreIdentity
from raftmq.node.object_store.interface import ObjectStore
from raftmq.node.partition.local_partitions import LocalPartitions
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.tiering.auditor import Auditor
from raftmq.node.tiering.bucket import Bucket, OffLoopRunner
from raftmq.node.tiering.layout import OwnershipClaim
from raftmq.node.tiering.ownership import BucketOwnership
from raftmq.node.tiering.sweeper import Sweeper
from raftmq.node.tiering.uploader import Uploader

GRACE_SWEEPS = 2
"""The number of sweep intervals for which a process deletes nothing after it has started."""


class TieringService:
    def __init__(
        self,
        config: TieredStorage,
        store: ObjectStore,
        bucket: Bucket,
        disk: StoreIdentity,
        replicas: LocalReplicas,
        partitions: LocalPartitions,
        image: Callable[[], MetadataImage],
        clock: Clock,
        compute: OffLoopRunner,
        entropy: Callable[[int], bytes],
    ) -> None:
        self.bucket = bucket
        cluster_id = bucket.cluster_id
        claim = OwnershipClaim(disk.store_id, disk.boot_count, entropy(NONCE_BYTES).hex())
        self.ownership = BucketOwnership(store, cluster_id, claim, GRACE_SWEEPS * config.sweep_interval_ms / 1000)
        self.uploader = Uploader(
            config,
            self.bucket,
            self.ownership,
            replicas,
            partitions.reader,
            partitions.maintenance,
            image,
            clock,
            compute,
            entropy,
        )
        auditor = Auditor(self.bucket, replicas, entropy)
        self.sweeper = Sweeper(config, store, cluster_id, self.ownership, replicas, image, clock, compute, auditor)

    async def run(self) -> None:
        """Run until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.uploader.run())
                tasks.create_task(self.sweeper.run())
        finally:
            self.bucket.close()
