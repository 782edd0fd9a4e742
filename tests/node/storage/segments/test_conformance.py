"""A store behaves as any other when its entries move to segment files after every write, or every other one."""

from __future__ import annotations

from itertools import cycle

import pytest

from tests.node.storage.conformance import StoreConformance
from tests.node.storage.segments.stores import Disk

pytestmark = pytest.mark.extended


class _Harness(Disk):
    def __init__(self, path, moves):
        self._moves = cycle(moves)
        super().__init__(path)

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
    @pytest.fixture(params=["real", "simulated", "simulated with a tail"])
    def harness(self, request, tmp_path):
        path = tmp_path / "data" if request.param == "real" else None
        harness = _Harness(path, [True, False] if "tail" in request.param else [True])
        yield harness
        harness.store.close()
