"""Deletes the chains that no time within the retention period needs."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.objects import pipelined, retried
from raftmq.node.object_store.interface import ObjectStore


def expired_chains(keys: Sequence[str], since_ms: int) -> set[str]:
    """Return the chains among one cluster's `keys` that a restore to `since_ms` or later would not choose.

    They ended before the newest complete restore point at that time, so the last complete one never expires. Chains
    whose first run was interrupted have only packs, and expire in the same way.
    """
    points = layout.points_in(keys)
    horizon_ms = max((one.began_ms for one in points if one.is_complete and one.ended_ms <= since_ms), default=0)
    latest_ms = {chain: layout.time_of(chain) for chain in set(map(layout.chain_of_pack, keys)) if chain}
    latest_ms |= {point.chain: point.began_ms for point in points}
    return {chain for chain, began_ms in latest_ms.items() if began_ms < horizon_ms}


def deletion_order(keys: Sequence[str], chains: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the manifests of `chains`, children before their parents, and then their packs."""
    manifests = [point.key for point in reversed(layout.points_in(keys)) if point.chain in chains]
    return manifests, [key for key in keys if layout.chain_of_pack(key) in chains]


async def expire(store: ObjectStore, cluster_id: str, since_ms: int, in_use: Collection[str] = ()) -> int:
    """Delete a cluster's expired chains, except for those `in_use`, and return their number."""
    keys = [info.key for info in await retried(lambda: store.list(layout.cluster_folder(cluster_id)))]
    chains = expired_chains(keys, since_ms).difference(in_use)
    manifests, packs = deletion_order(keys, chains)
    for key in manifests:
        await retried(partial(store.delete, key))
    async for _ in pipelined(packs, lambda key: retried(partial(store.delete, key))):
        pass
    return len(chains)
