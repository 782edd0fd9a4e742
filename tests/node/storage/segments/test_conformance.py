"""A store behaves as any other if its entries reach segment files directly, or after each or every other write."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle

import pytest

from tests.node.storage.conformance import StoreConformance
from tests.node.storage.segments.stores import TINY, Disk

pytestmark = pytest.mark.extended


class _Harness(Disk):
    def __init__(self, path, moves, sizes):
        self._moves = cycle(moves)
        super().__init__(path, sizes=sizes)

    def _open(self):
        store = super()._open()
        write = store.write

        def write_and_move(ops):
            write(ops)
            if next(self._moves):
                self.checkpoint()

        store.write = write_and_move
        return store


class TestSegmentedStore(StoreConformance):
    @pytest.fixture(params=["real", "simulated", "simulated with a tail", "real direct", "simulated direct"])
    def harness(self, request, tmp_path):
        path = tmp_path / "data" if "real" in request.param else None
        if "direct" in request.param:
            harness = _Harness(path, [False], replace(TINY, direct_bytes_min=1, move_bytes_max=1 << 20))
        else:
            harness = _Harness(path, [True, False] if "tail" in request.param else [True], TINY)
        yield harness
        harness.store.close()
