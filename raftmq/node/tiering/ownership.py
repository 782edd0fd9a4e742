"""Checks who else uses the cluster's folder in the bucket.

A restored cluster and a standby have ids of their own. But a cluster that was started from copies of another's disks
has the same id, and each would delete objects that the other needs.

So every process stores a *claim* with the id of its disk, its boot count and a random number. A claim for the same disk
that is not from an earlier boot proves that the disk runs twice. Of two such processes, the one with the lower boot
count finds the other's claim, and both do if the counts are equal. The finder stores a conflict marker, which stops all
deletion in both clusters. A new claim permits deletion only after the others have had time to see it.

A recovery from a lost quorum stores the marker too. If the lost majority is in fact running, the two sides have the
same id but no disk in common, so their claims would not reveal it.

Claims also show that other replicas reach the same bucket. A directory that each host has for itself would otherwise
hold the only copy of the evicted records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import suppress

import structlog

from raftmq.node.object_store.interface import ObjectMissing, ObjectStore, StoreMisconfigured
from raftmq.node.tiering import layout
from raftmq.node.tiering.layout import OwnershipClaim

_log = structlog.get_logger(__name__)


class BucketOwnership:
    """`grace_s` must exceed the time between two checks of any process. All methods raise ObjectStoreError."""

    def __init__(self, store: ObjectStore, cluster_id: str, claim: OwnershipClaim, grace_s: float) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._own_claim = claim
        self._deletion_grace_s = grace_s
        self._claimed_at: float | None = None
        self._disks_with_claims: set[int] = set()
        """The disks whose claims were ever seen."""
        self._check_lock = asyncio.Lock()
        self.has_conflict = self.owes_marker = False

    def declare_conflict(self) -> None:
        """Forbid deletion in this process at once. The next successful `check` stores the marker for the others."""
        self.has_conflict = self.owes_marker = True

    async def check(self) -> bool:
        """Store this process's claim if it is missing, and return whether objects may be deleted now."""
        async with self._check_lock:
            return await self._claim_and_detect_conflict()

    async def _claim_and_detect_conflict(self) -> bool:
        store = self._store
        own_claim = self._own_claim
        now = asyncio.get_running_loop().time
        keys, claims = await self._list_claims()
        if own_claim not in claims or self._claimed_at is None:
            self._claimed_at = None
            await store.put(layout.claim_key(self._cluster_id, own_claim), b"")
            self._claimed_at = now()
        others = [claim for claim in claims if claim.store_id == own_claim.store_id and claim != own_claim]
        conflict = layout.conflict_key(self._cluster_id)
        if self.owes_marker:
            await store.put(conflict, b"")
            await store.get(conflict)  # an acknowledged write may be lost
            self.owes_marker = False
            keys.append(conflict)
        elif self.has_conflict and conflict not in keys:
            with suppress(ObjectMissing):  # A listing may omit the marker. Only a read shows that it was removed.
                await store.get(conflict)
                keys.append(conflict)
        self.has_conflict = conflict in keys or any(claim.boot_count >= own_claim.boot_count for claim in others)
        if self.has_conflict:
            _log.error("another cluster uses the same objects", folder=layout.owners_folder(self._cluster_id))
            if conflict not in keys:
                await store.put(conflict, b"")
            return False
        for claim in others:
            await store.delete(layout.claim_key(self._cluster_id, claim))
        return now() >= self._claimed_at + self._deletion_grace_s

    async def require_shared_bucket(self, disks: Collection[int]) -> None:
        """Raise StoreMisconfigured unless one of a partition's other `disks`, if it has any, has used this bucket."""
        if disks and self._disks_with_claims.isdisjoint(disks):
            await self._list_claims()
            if self._disks_with_claims.isdisjoint(disks):
                raise StoreMisconfigured(
                    f"no other replica has reached {self._store.url} yet: all nodes need the same bucket or directory"
                )

    async def _list_claims(self) -> tuple[list[str], list[OwnershipClaim]]:
        keys = [info.key for info in await self._store.list(layout.owners_folder(self._cluster_id))]
        claims = layout.parse_claims(keys)
        self._disks_with_claims.update(claim.store_id for claim in claims)
        return keys, claims
