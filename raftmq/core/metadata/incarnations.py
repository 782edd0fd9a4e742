"""Tells a virtual host or an exchange from an earlier one of the same name. This module does no I/O.

Connections and transient queues refer to both by name. A node that applies a deletion and a creation together, or that
installs a snapshot, never sees the name missing. So each gets a number when it is created, its *incarnation*, and
whoever remembers the name remembers the number too.

The number is derived from the metadata version during replay, so all replicas agree on it. It is 0 for the default
virtual host, and for everything that was created before the cluster version allowed storing it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftmq.common.virtual_hosts import prefix_of

if TYPE_CHECKING:
    from raftmq.core.metadata.image import MetadataImage

INCARNATIONS = 14
"""The first cluster version with incarnations. Older entries replay without them."""


def next_incarnation(image: MetadataImage) -> int:
    """Return the incarnation of what the log entry after `image` creates. No earlier entry has used that number."""
    return image.version + 1 if image.cluster_version >= INCARNATIONS else 0


def virtual_host_incarnation(image: MetadataImage, broker_name: str) -> int | None:
    """Return the incarnation of the virtual host that has this name or prefix in it, or None if it does not exist."""
    if not (prefix := prefix_of(broker_name)):
        return 0
    record = image.virtual_hosts.get(prefix)
    return None if record is None else record.incarnation


def exchange_incarnation(image: MetadataImage, name: str) -> int | None:
    """Return the incarnation of an exchange, or None if it does not exist."""
    record = image.exchanges.get(name)
    return None if record is None else record.incarnation
