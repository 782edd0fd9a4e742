"""Checks that a cluster is the one whose restore points a chain has.

The cluster id does not prove that. A cluster that was started from copies of another's disks has the same id, and so
has one that has lost entries in a recovery. But their logs then have other running checksums.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftmq.common.ids import CONTROLLER_GROUP
from raftmq.errors import RaftmqError
from raftmq.node.backup.bucket.chain import Chain
from raftmq.node.backup.bucket.encoding import decode_block
from raftmq.node.backup.job import AT_ONCE, END_WITHIN_S, BackupSource, decode_entries, for_each_limited
from raftmq.node.io_interfaces import SnapshotEntries, SnapshotHead


async def continues_chain(source: BackupSource, chain: Chain) -> bool:
    """Return False if a log of the cluster lacks the last entry that `chain` has of it. Raises RaftmqError.

    A log that cannot be read now, or that has removed this entry, proves nothing.
    """
    stored = {group: _last_index_and_chain_hash(group, frames) for group, frames in chain.states.items()}
    ends: dict[int, tuple[int, bytes]] = {CONTROLLER_GROUP: (await source.log_end(CONTROLLER_GROUP), b"")}
    with suppress(RaftmqError):  # A log that cannot be read proves nothing.
        ends |= await source.log_ends([group for group in stored if group != CONTROLLER_GROUP])

    async def has_entry(group: int) -> bool:
        index, checksum = stored[group]
        if ends[group][0] < index:
            return False
        if ends[group][0] == index and ends[group][1]:
            return ends[group][1] == checksum
        with suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(END_WITHIN_S):
                data, start = await source.read_log(group, index, index)
            return start > index or decode_entries(data, group, index)[0].chain == checksum
        return True

    return all(await for_each_limited(sorted(ends.keys() & stored.keys()), has_entry, AT_ONCE // 2))


def _last_index_and_chain_hash(group: int, state: list[bytes]) -> tuple[int, bytes]:
    """Return the index and the running checksum at which a stored state ends. That of the metadata includes its log."""
    part = decode_block(state[-1 if group == CONTROLLER_GROUP else 0])
    if isinstance(part, SnapshotHead):
        return part.meta.index, part.chain
    assert isinstance(part, SnapshotEntries)
    return part.entries[-1].index, part.entries[-1].chain
