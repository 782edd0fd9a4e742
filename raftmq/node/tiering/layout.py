"""The keys of a cluster's objects. A cluster writes and deletes only below its own id.

::

    <cluster id>/<Raft group>/<first index>-<nonce>        a segment
    <cluster id>/<Raft group>/deleted-<Unix time in ms>    when a sweep first saw that the topic was deleted
    <cluster id>/owners/<disk id>-<boot count>-<nonce>     a process that uses the folder
    <cluster id>/owners/conflict                           a disk was claimed twice, or a quorum was recovered

Keys of any other form are ignored, and never deleted.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from raftmq.common.ids import GroupId

_OF_PARTITION = re.compile(r"[^/]+/([1-9][0-9]{0,18})/(?:(([0-9]{20})-[0-9a-f]{16})|deleted-([1-9][0-9]{0,18}))")
_CLAIM = re.compile(r"[^/]+/owners/([0-9a-f]{1,16})-([0-9]{1,19})-([0-9a-f]{16})")


class OwnershipClaim(NamedTuple):
    """One run of a process on a disk."""

    store_id: int
    boot_count: int
    nonce: str


@dataclass(slots=True)
class PartitionFolder:
    """The objects of one partition."""

    segments: list[tuple[int, str]] = field(default_factory=list)
    """The first index and the name of each segment."""
    deleted_ms: list[int] = field(default_factory=list)


def segment_key(cluster_id: str, group: GroupId, name: str) -> str:
    return f"{cluster_id}/{group}/{name}"


def tombstone_key(cluster_id: str, group: GroupId, wall_ms: int) -> str:
    return f"{cluster_id}/{group}/deleted-{wall_ms}"


def owners_folder(cluster_id: str) -> str:
    return f"{cluster_id}/owners"


def claim_key(cluster_id: str, claim: OwnershipClaim) -> str:
    return f"{owners_folder(cluster_id)}/{claim.store_id:x}-{claim.boot_count}-{claim.nonce}"


def conflict_key(cluster_id: str) -> str:
    return f"{owners_folder(cluster_id)}/conflict"


def parse_claims(keys: Iterable[str]) -> list[OwnershipClaim]:
    return [
        OwnershipClaim(int(match[1], 16), int(match[2]), match[3]) for match in map(_CLAIM.fullmatch, keys) if match
    ]


def parse_partition_folders(keys: Iterable[str]) -> dict[GroupId, PartitionFolder]:
    folders = defaultdict[GroupId, PartitionFolder](PartitionFolder)
    for match in filter(None, map(_OF_PARTITION.fullmatch, keys)):
        folder = folders[GroupId(int(match[1]))]
        if match[2]:
            folder.segments.append((int(match[3]), match[2]))
        else:
            folder.deleted_ms.append(int(match[4]))
    return dict(folders)
