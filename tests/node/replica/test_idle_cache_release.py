"""A node releases cached memory once after a load has ended, and never during one."""

from __future__ import annotations

import platform
import subprocess
import sys

import pytest

from raftmq.node.io_interfaces import StorageError
from raftmq.node.replica.idle_cache_release import KEPT_BYTES, QUIET_BYTES, QUIET_LOOKS, WORTH_BYTES, IdleMemoryReleaser

pytestmark = pytest.mark.extended


class FakeCaches:
    """The memory that a node holds in memtables and entry caches."""

    def __init__(self) -> None:
        self.tables = 0
        self.entries = 0
        self.flushes = 0
        self.has_reader = False
        self.failures: list[StorageError] = []
        self.error: StorageError | None = None
        self.idle = IdleMemoryReleaser(lambda: self.tables, self.flush, [self], self.failures.append)

    def flush(self) -> None:
        if self.error is not None:
            raise self.error
        self.flushes += 1
        self.tables = 0

    @property
    def total(self) -> int:
        return self.entries

    def is_in_use(self):
        return self.has_reader

    def shrink(self, most: int) -> None:
        self.entries = min(self.entries, most)

    def looks(self, count: int) -> list[bool]:
        return [self.idle.is_due() for _ in range(count)]


async def test_caches_are_released_once_after_the_node_becomes_idle() -> None:
    held = FakeCaches()
    held.tables, held.entries = 5 * WORTH_BYTES, 5 * WORTH_BYTES
    assert held.looks(QUIET_LOOKS + 1) == [False] * QUIET_LOOKS + [True]
    await held.idle.release()
    assert (held.tables, held.entries, held.flushes) == (0, KEPT_BYTES, 1)
    assert not any(held.looks(2 * QUIET_LOOKS))


@pytest.mark.parametrize("expires", [False, True])
async def test_cache_that_is_still_needed_is_released_later_and_does_not_hold_back_the_others(expires):
    held = FakeCaches()
    downloads = FakeCaches()
    held.entries = downloads.entries = 5 * WORTH_BYTES
    downloads.has_reader = True
    held.idle = IdleMemoryReleaser(lambda: 0, held.flush, [held, downloads], held.failures.append)
    assert held.looks(QUIET_LOOKS)[-1]
    await held.idle.release()
    assert (held.entries, downloads.entries) == (KEPT_BYTES, 5 * WORTH_BYTES)
    assert not any(held.looks(3 * QUIET_LOOKS))
    downloads.has_reader = False
    if expires:
        downloads.entries = 0
    assert held.idle.is_due()


def test_caches_are_not_released_under_load_or_when_small() -> None:
    held = FakeCaches()
    held.tables = WORTH_BYTES // 2
    assert not any(held.looks(3 * QUIET_LOOKS))
    for _ in range(4 * QUIET_LOOKS):
        held.tables += 2 * QUIET_BYTES
        assert held.looks(1) == [False]


async def test_flush_failure_during_idle_cache_release_is_reported() -> None:
    held = FakeCaches()
    held.error = StorageError("a flush failed")
    await held.idle.release()
    assert held.failures == [held.error]


THREADS = """
import threading
from raftmq.node.replica.idle_cache_release import trim_allocator, use_one_malloc_arena
from raftmq.node.scheduling.memory_watch import resident_bytes

def work():
    together.wait()
    blocks = [bytearray(b"x") * 50_000 for _ in range(100)]
    together.wait()

use_one_malloc_arena()
bytearray(8_000_000)  # a large block that is freed makes glibc keep more from then on, as in a node
together, before = threading.Barrier(4), resident_bytes()
threads = [threading.Thread(target=work) for _ in range(4)]
[thread.start() for thread in threads], [thread.join() for thread in threads]
trim_allocator()
print(resident_bytes() - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators cannot be asked")
def test_allocator_trim_releases_memory_freed_by_other_threads() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", THREADS])) < 4_000_000
