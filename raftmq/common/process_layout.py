"""Derives the node ids and data directories of the broker processes on one host, each of which is a node.

A host with ``processes: 3`` runs three nodes. The *main process* has the id, ports and data directory from cluster.yml.
Each *additional process* is an ordinary node whose *parent* is the main process:

    node 2      data/                 the main process
    node 1002   data/node-1002/       an additional process, with parent 2
    node 2002   data/node-2002/       an additional process, with parent 2

These rules determine what is stored on disk and in the cluster metadata, so they must never change.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from raftmq.common.ids import NodeId

PROCESSES_MAX = 64
ID_STEP = 1000
_DIRECTORY = re.compile(r"node-([1-9][0-9]*)")


def process_ids(host_id: int, processes: int = PROCESSES_MAX) -> range:
    """Return the node ids of the broker processes on one host, starting with `host_id`, the id of its main process."""
    return range(host_id, host_id + processes * ID_STEP, ID_STEP)


def directory_name(node: int) -> str:
    """Return the name of the data directory of an additional broker process on a host. It is a subdirectory of the main
    process's data directory.
    """
    return f"node-{node}"


def node_of_directory(name: str) -> NodeId | None:
    """Return the node id in a data directory name such as "node-1002", or None for any other name."""
    match = _DIRECTORY.fullmatch(name)
    return None if match is None else NodeId(int(match[1]))


def process_directories(parent: Path) -> dict[NodeId, Path]:
    """Return the data directories of a host's additional broker processes, which are subdirectories of `parent`, in
    order of their node ids.
    """
    try:
        names = os.listdir(parent)
    except OSError:
        return {}  # the directory is created, or its problem is reported, when the store opens it
    return dict(sorted((node, parent / name) for name in names if (node := node_of_directory(name))))
