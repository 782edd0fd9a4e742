"""Divides the process's file descriptor limit between RocksDB, peers and clients.

A store that cannot open a file any more stops the node. So RocksDB gets a fixed number of files and closes the least
recently used ones, and client connections are rejected before they can take the store's share::

    |-- itself: http, logs --|-- other nodes --|-- the store --|----------- clients ------------|
    0                                                                                         limit
"""

from __future__ import annotations

import resource
from contextlib import suppress

LIMIT_MAX = 1 << 20
"""The highest limit that the process requests."""
ITSELF = 64
"""Reserved for the process itself. A node without clients or a store has 25 open, and its HTTP port takes 32
connections."""
EACH_PEER = 16
"""Connections with one other node, in both directions, also while old ones are still being closed."""
STORE_STEP, STORE_MAX = 64, 1024
"""RocksDB's table cache has 64 shards. More than the maximum would not be faster: an open table file takes memory for
its index, and reopening one takes a fraction of a millisecond."""
SEGMENTS_FROM, SEGMENTS_MAX = 256, 64
"""With a limit above the first, segment files stay open between reads. The second is the most that do, however many
partitions there are."""
BESIDE = 32
"""The store's other descriptors: directories, logs, and files that are being written."""
CLIENTS_MIN = 16


def raise_limit() -> None:
    """Raise the soft limit as far as the system allows. A shell's default, usually 1,024, is meant for programs that
    use ``select``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, LIMIT_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS has a second limit, below the one that it reports
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit() -> int:
    """Return the current limit on open files."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return LIMIT_MAX if soft == resource.RLIM_INFINITY else soft


def rocksdb_file_limit(limit: int) -> int:
    """Return the maximum number of table and blob files that RocksDB keeps open."""
    return min(max(limit // 8 // STORE_STEP, 1) * STORE_STEP, STORE_MAX)


def segment_limit(limit: int) -> int:
    """Return the maximum number of segment files that stay open for reading."""
    return min(max(limit - SEGMENTS_FROM, 0) // STORE_STEP, SEGMENTS_MAX)


def tunnel_limit(limit: int) -> int:
    """Return the maximum number of connections that are relayed for other nodes. Each takes two descriptors."""
    return limit // 64


def client_limit(limit: int, peers: int, tunnels: int = 0) -> int:
    """Return the maximum number of client connections in a cluster with `peers` other nodes."""
    for_nodes = peer_limit(peers) + 2 * tunnels
    return max(limit - rocksdb_file_limit(limit) - segment_limit(limit) - BESIDE - ITSELF - for_nodes, CLIENTS_MIN)


def peer_limit(peers: int) -> int:
    """Return the maximum number of connections with `peers` other nodes and one that is about to join."""
    return (peers + 1) * EACH_PEER
