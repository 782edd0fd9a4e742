"""Deletes the chains that no time within the retention period needs."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial

from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.chain import read_contents
from raftmq.node.backup.bucket.encoding import Key, WrongKey
from raftmq.node.backup.bucket.layout import Point
from raftmq.node.backup.bucket.objects import ChainObjects, map_pipelined, with_retries
from raftmq.node.backup.file_format import DamagedBackup, LostRecords, Manifest
from raftmq.node.object_store.interface import ObjectMissing, ObjectStore


def expired_chains(keys: Sequence[str], since_ms: int) -> set[str]:
    """Return the chains among one history's `keys` that a restore to `since_ms` or later would not choose.

    They ended before the newest complete restore point at that time, so the last complete one never expires. Chains
    whose first run was interrupted have only packs, and expire in the same way.
    """
    points = layout.points_in(keys)
    successor = _newest_usable_point(keys, since_ms)
    horizon_ms = 0 if successor is None else successor.began_ms
    latest_ms = {chain: layout.timestamp_in_name(chain) for chain in set(map(layout.chain_of_pack, keys)) if chain}
    latest_ms |= {point.chain: point.began_ms for point in points}
    return {chain for chain, began_ms in latest_ms.items() if began_ms < horizon_ms}


def _newest_usable_point(keys: Sequence[str], since_ms: int) -> Point | None:
    """Return the newest complete restore point that had ended by `since_ms`, and is not known to be damaged."""
    key_set = set(keys)
    usable = (
        point
        for point in layout.points_in(keys)
        if point.is_complete and layout.damage_marker_key(point.chain) not in key_set
    )
    return max((point for point in usable if point.ended_ms <= since_ms), key=lambda point: point.id, default=None)


def deletion_order(keys: Sequence[str], chains: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the manifests of `chains`, children before their parents, and then their packs."""
    manifests = [point.key for point in reversed(layout.points_in(keys)) if point.chain in chains]
    marks = set(map(layout.damage_marker_key, chains))
    return manifests, [key for key in keys if layout.chain_of_pack(key) in chains or key in marks]


def _changed_chains(chains: Collection[str], changed_keys: Collection[str]) -> set[str]:
    return {chain for chain in chains if any(key.startswith(f"{chain}/") for key in changed_keys)}


class ChainExpiry:
    """Deletes a chain only after the restore point that replaces it has been read back whole."""

    def __init__(self, store: ObjectStore, key: Key | None, on_problem: Callable[[str], None]) -> None:
        self._store = store
        self._encryption_key = key
        self._on_problem = on_problem
        self._verified_chain = ""
        """The chain that was read back for deletions that have not succeeded yet."""
        self._reported_chains: set[str] = set()
        self.has_found_damage = False
        """Whether a chain has been kept because it, or the one that replaces it, is damaged."""

    async def expire(self, history: str, since_ms: int, in_use: Collection[str] = ()) -> list[str]:
        """Delete the expired chains of a history, and return them. Those `in_use` or with another key are kept.

        A listing may omit objects, and a chain without its manifests looks like an interrupted one. So a chain is
        deleted only if two listings agree about it.
        """
        store = self._store
        keys = await self._list_history_keys(history)
        chains = expired_chains(keys, since_ms).difference(in_use)
        points = layout.points_in(keys)
        chains -= {chain for chain in sorted(chains) if await self._may_have_other_key(chain, points)}
        newest = {point.chain: point for point in points if point.chain in chains}
        if newest and (successor := _newest_usable_point(keys, since_ms)) is not None:
            if (lost := await self._verify_restore_point(successor)) is None:
                return []
            chains -= {
                chain for chain, point in newest.items() if lost and await self._may_hold_lost_records(point, lost)
            }
        if chains:
            chains -= _changed_chains(chains, set(keys).symmetric_difference(await self._list_history_keys(history)))
        manifests, packs = deletion_order(keys, chains)
        for key in manifests:
            await with_retries(partial(store.delete, key))
        async for _ in map_pipelined(packs, lambda key: with_retries(partial(store.delete, key))):
            pass
        self._verified_chain = self._verified_chain if newest.keys() - chains else ""
        return sorted(chains)

    async def _list_history_keys(self, history: str) -> list[str]:
        return [info.key for info in await with_retries(lambda: self._store.list(layout.history_folder(history)))]

    async def _verify_restore_point(self, successor: Point) -> tuple[LostRecords, ...] | None:
        """Read a restore point back, and return the records that it lacks, or None if it is unusable."""
        objects = ChainObjects(self._store, successor.chain, self._encryption_key)
        try:
            contents = await read_contents(objects, successor)
            if self._verified_chain != successor.chain:
                await contents.verify_blocks()
        except WrongKey:
            return None  # A later restore point with the current key will be the successor.
        except DamagedBackup as error:
            self._on_problem(f"old chains are kept, because restore point {successor.id} is damaged: {error}")
            self.has_found_damage = True
            await objects.mark_damaged()
            return None
        self._verified_chain = successor.chain
        return Manifest.decode(contents.manifest.summary).lost

    async def _may_hold_lost_records(self, point: Point, lost: Sequence[LostRecords]) -> bool:
        """Return whether an expired restore point may have the last copy of some lost records."""
        try:
            contents = await read_contents(ChainObjects(self._store, point.chain, self._encryption_key), point)
        except (DamagedBackup, WrongKey) as error:
            self._report_kept_chain(
                point.chain, f"it may have the last copy of lost records, but cannot be read: {error}"
            )
            self.has_found_damage |= not isinstance(error, WrongKey)
            return True
        return any(map(contents.holds, lost))

    async def _may_have_other_key(self, chain: str, points: Sequence[Point]) -> bool:
        """Return whether the first intact manifest of a chain needs another key. It may be another cluster's.

        A manifest that was listed but is missing leaves that open. If it is gone for good, the next listing omits it.
        """
        objects = ChainObjects(self._store, chain, self._encryption_key)
        for point in (point for point in points if point.chain == chain):
            try:
                await objects.manifest(point.key)
            except DamagedBackup as error:
                if isinstance(error.__cause__, ObjectMissing):
                    return True
            except WrongKey as error:
                self._report_kept_chain(
                    chain, f"it has another key, so delete it yourself once it is not needed: {error}"
                )
                return True
            else:
                break
        return False

    def _report_kept_chain(self, chain: str, reason: str) -> None:
        if chain not in self._reported_chains:
            self._reported_chains.add(chain)
            self._on_problem(f"the expired chain {self._store.url}/{chain} is kept, because {reason}")
