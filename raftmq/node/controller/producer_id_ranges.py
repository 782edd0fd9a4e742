"""Gives each cluster its own range of producer ids.

A partition recognizes a retry by its producer id and sequence number. If all clusters counted from the same id, a
producer whose address has moved to another cluster would pass for one of that cluster's own, and its records would be
acknowledged as duplicates without being stored.

The metadata still counts from 1, and a node adds an offset that it derives from the cluster id. Nothing is stored, and
nodes of earlier releases can go on handing out the plain numbers, which are below every offset.
"""

from __future__ import annotations

import hashlib
from functools import lru_cache

from raftmq.common.auth.producer_id_ownership import MARK_BITS, NUMBER_BITS

OFFSET_MIN = 2**32
OFFSET_MAX = 2**35
LAG_MAX = 2**24
"""The number of ids that may have been allocated since a node last heard from the controller."""


@lru_cache(maxsize=16)
def id_offset(cluster_id: str) -> int:
    """Return what the nodes of a cluster add to the producer ids that its controller allocates."""
    digest = hashlib.blake2b(cluster_id.encode(), digest_size=8).digest()
    return OFFSET_MIN + int.from_bytes(digest, "big") % (OFFSET_MAX - OFFSET_MIN)


def is_from_other_cluster(producer_id: int, cluster_id: str, next_producer_id: int) -> bool:
    """Return whether another cluster must have issued `producer_id`. `next_producer_id` is that of the metadata."""
    number = producer_id % 2**NUMBER_BITS
    allocated = next_producer_id + LAG_MAX
    if producer_id >> (MARK_BITS + NUMBER_BITS) or number < max(OFFSET_MIN, allocated):
        return False  # the application chose it, or an earlier release issued it
    return not 0 <= number - id_offset(cluster_id) < allocated
