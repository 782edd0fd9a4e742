"""Stores with tiny segment files, on a simulated and on a real disk."""

from __future__ import annotations

from collections import deque
from dataclasses import replace

from raftmq.common.ids import StoreId
from raftmq.node.storage.disk_store import DiskStore
from raftmq.node.storage.segments.mover import TailMover
from raftmq.node.storage.segments.sizes import SegmentSizes
from raftmq.node.storage.segments.store import SegmentedStore
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.node.storage.build import NODE
from tests.support.storage.rocks_store import abandon

TINY = SegmentSizes(
    page_bytes=16, block_bytes=250, move_bytes_min=1, move_bytes_max=400, segment_bytes_min=900, segment_bytes_max=2_000
)
DIRECT = replace(TINY, direct_bytes_min=300, move_bytes_max=2_000)
"""With these sizes, about half of the tests' appends go straight to their files."""


def run(steps):
    deque(steps, maxlen=0)


class Disk:
    """One disk, and the store and mover of the process that has it open. With a path, the disk is real."""

    def __init__(self, path=None, *, seed=1, sizes=TINY):
        self.path = path
        self.sizes = sizes
        self.memory = None if path else MemoryStore(node=NODE, store_id=StoreId(seed))
        self._open()

    def _open(self):
        if self.memory is None:
            self.store = DiskStore(self.path, node=NODE, sizes=self.sizes)
        else:
            self.store = SegmentedStore(self.memory, self.memory.disk.files, self.sizes)
        self.mover = TailMover(self.store)
        self.mover.enable()
        self.mover.examine_all()
        return self.store

    def reopen(self):
        if self.memory is not None:
            self.memory = self.memory.reopen()
        return self._open()

    def restart(self):
        self.store.close()
        return self.reopen()

    def kill(self):
        if self.memory is None:
            abandon(self.store.database)
        else:
            self.memory.kill()
        return self.reopen()

    def checkpoint(self):
        run(self.mover.move_tails())
        run(self.mover.remove_garbage())

    @property
    def files(self):
        return sorted(self.store.files.names())
