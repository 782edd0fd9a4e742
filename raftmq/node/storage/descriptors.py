"""How many files this process may have open, and who gets how many of them.

A store that cannot open a file any more stops the node. So RocksDB is given a number of files and closes the ones that
it used longest ago, and clients are refused connections before those files are gone::

    |-- itself: http, logs --|-- other nodes --|-- the store --|----------- clients ------------|
    0                                                                                         limit
"""

from __future__ import annotations

import resource
from contextlib import suppress

LIMIT_MAX = 1 << 20
"""More than this is not asked for."""
ITSELF = 64
"""A node without clients or a store has 25 open, and its http port takes 32 connections."""
EACH_PEER = 16
"""Connections with one other node, in both directions, also while old ones are still being closed."""
STORE_STEP, STORE_MAX = 64, 1024
"""RocksDB counts in 64 separate parts. More than this would not be faster: an open table file takes memory for its
index, and to open one again takes a fraction of a millisecond."""
BESIDE = 32
"""What the store has open besides: directories, logs, and files that are being written."""
CLIENTS_MIN = 16


def raise_limit() -> None:
    """Have as many as the system allows. What a shell gives, usually 1,024, is meant for programs with ``select``."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = LIMIT_MAX if hard == resource.RLIM_INFINITY else min(hard, LIMIT_MAX)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with suppress(ValueError, OSError):  # macOS has another limit, below the one that it tells
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit() -> int:
    """How many this process may have open now."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return LIMIT_MAX if soft == resource.RLIM_INFINITY else soft


def for_store(limit: int) -> int:
    """Table and blob files that RocksDB keeps open at most."""
    return min(max(limit // 8 // STORE_STEP, 1) * STORE_STEP, STORE_MAX)


def for_clients(limit: int, peers: int) -> int:
    """Connections of clients, in a cluster with so many other nodes."""
    return max(limit - for_store(limit) - BESIDE - ITSELF - for_peers(peers), CLIENTS_MIN)


def for_peers(peers: int) -> int:
    """Connections with so many other nodes, and with one that is about to join."""
    return (peers + 1) * EACH_PEER
