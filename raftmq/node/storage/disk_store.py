"""A node's store on a real disk: a RocksDB database, and the segment files beside it."""

from __future__ import annotations

import sys
from pathlib import Path

from raftmq.common.ids import NodeId
from raftmq.node.storage.data_directory import DATABASE, SEGMENTS
from raftmq.node.storage.rocksdb_options import Tuning
from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.segments.files import DirectoryFiles
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.node.storage.segments.store import SegmentedStore


class DiskStore(SegmentedStore):
    """Implements ``io_interfaces.Store`` on a data directory. Entries reach segment files only once a
    ``Checkpointer`` runs."""

    database: RocksStore

    def __init__(
        self,
        path: str | Path,
        *,
        node: NodeId,
        tuning: Tuning | None = None,
        sizes: SegmentSizes | None = None,
        memory_bytes: int = sys.maxsize,
    ) -> None:
        """Open or create the directory. Raises the errors of ``RocksStore``."""
        database = RocksStore(path, node=node, tuning=tuning, memory_bytes=memory_bytes)
        super().__init__(database, DirectoryFiles(database.directory / DATABASE / SEGMENTS), sizes)
