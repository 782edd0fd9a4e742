"""Reads and writes the objects of a chain. Every read is verified, and requests are retried.

A write is confirmed by reading its end. Its other bytes are read back before an older chain expires.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from itertools import islice

from tenacity import AsyncRetrying, retry_if_exception_type, stop_after_attempt, wait_exponential

from raftmq.internal.v1.restore_point_pb2 import RestorePoint, StoredBlock
from raftmq.node.backup.bucket import layout
from raftmq.node.backup.bucket.encoding import ChainCodec, Key, digest_of
from raftmq.node.backup.file_format import DamagedBackup
from raftmq.node.object_store.interface import ObjectMissing, ObjectStore, StoreUnavailable, check_key

ATTEMPTS = 4
FIRST_PAUSE_S = 0.1
READ_BACK_BYTES = 64
RANGE_BYTES_MAX = 8 * 1024 * 1024
GAP_BYTES_MAX = 256 * 1024
"""Blocks that are at most this far apart are read with one request."""
REQUESTS_AT_ONCE = 8


async def with_retries[T](request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request while the store is unavailable or returns damaged bytes, up to `ATTEMPTS` times."""

    async def attempt() -> T:
        return await request()

    retrying = AsyncRetrying(
        retry=retry_if_exception_type((StoreUnavailable, DamagedBackup)),
        stop=stop_after_attempt(ATTEMPTS),
        wait=wait_exponential(FIRST_PAUSE_S),
        reraise=True,
    )
    return await retrying(attempt)


async def list_points(store: ObjectStore, folder: str = layout.CHAINS) -> list[layout.Point]:
    """Return the restore points of all clusters, or those in one folder, oldest first."""
    return layout.points_in(info.key for info in await with_retries(lambda: store.list(folder)))


async def map_pipelined[T, R](items: Iterable[T], request: Callable[[T], Awaitable[R]]) -> AsyncGenerator[R]:
    """Yield the result of `request` for each item, in order, with up to `REQUESTS_AT_ONCE` calls in flight."""
    tasks = (asyncio.ensure_future(request(item)) for item in items)
    running = deque(islice(tasks, REQUESTS_AT_ONCE))
    try:
        while running:
            yield await running[0]
            running.popleft()
            running.extend(islice(tasks, 1))
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)


class ChainObjects:
    """The objects in the folder `chain`. Methods raise ObjectStoreError, and DamagedBackup with the object's name."""

    def __init__(self, store: ObjectStore, chain: str, key: Key | None) -> None:
        self.store = store
        self.chain = chain
        self.codec = ChainCodec(chain, key)

    async def put(self, key: str, data: bytes) -> None:
        async def attempt() -> None:
            await self.store.put(key, data)
            start = max(0, len(data) - READ_BACK_BYTES)
            try:
                is_stored = await self.store.get(key, start) == data[start:]
            except ObjectMissing:
                is_stored = False
            if not is_stored:
                raise StoreUnavailable(f"{self.store.url}/{key} was acknowledged, but cannot be read back", key)

        await with_retries(attempt)

    async def mark_damaged(self) -> None:
        """Keep backups from extending the chain, and from deleting older chains in its favour."""
        await self.put(layout.damage_marker_key(self.chain), b"damaged")

    async def manifest(self, key: str) -> tuple[RestorePoint, int]:
        """Return a manifest and its stored size. Also raises NoBackup."""
        return await self._read(key, 0, None, lambda data: (self.codec.decode_manifest(data, key), len(data)))

    async def frames(self, blocks: Sequence[StoredBlock]) -> AsyncGenerator[tuple[int, bytes]]:
        """Yield each block's position in `blocks` and its compressed frame, in the order in which they were written."""

        async def read(run: list[int]) -> list[tuple[int, bytes]]:
            pack = blocks[run[0]].pack
            start = blocks[run[0]].offset
            length = max(blocks[at].offset + blocks[at].length for at in run) - start
            return await self._read(
                layout.pack_key(self.chain, pack),
                start,
                length,
                lambda data: [(at, self._extract_frame(blocks[at], data, start)) for at in run],
            )

        async with aclosing(map_pipelined(_group_into_ranges(blocks), read)) as runs:
            async for frames in runs:
                for frame in frames:
                    yield frame

    def _extract_frame(self, block: StoredBlock, data: bytes, start: int) -> bytes:
        frame = self.codec.decrypt(data[block.offset - start : block.offset - start + block.length], block.pack)
        if digest_of(frame) != block.digest:
            raise DamagedBackup(f"the block at byte {block.offset} fails its checksum")
        return frame

    async def _read[T](self, key: str, start: int, length: int | None, decode: Callable[[bytes], T]) -> T:
        async def attempt() -> T:
            return decode(await self.store.get(key, start, length))

        try:
            check_key(key)
        except ValueError as error:
            raise DamagedBackup(f"a manifest in {self.store.url}/{self.chain} is invalid: {error}") from error
        try:
            return await with_retries(attempt)
        except ObjectMissing as error:
            raise DamagedBackup(f"{self.store.url}/{key} is missing") from error
        except DamagedBackup as error:
            raise DamagedBackup(f"{self.store.url}/{key}: {error}") from error


def _group_into_ranges(blocks: Sequence[StoredBlock]) -> Iterator[list[int]]:
    """Group the positions of blocks that one ranged request can read."""
    run: list[int] = []
    for at in sorted(range(len(blocks)), key=lambda at: (blocks[at].pack, blocks[at].offset)):
        if run:
            first = blocks[run[0]]
            last = blocks[run[-1]]
            block = blocks[at]
            is_near = block.offset - last.offset - last.length <= GAP_BYTES_MAX
            if block.pack != last.pack or not is_near or block.offset - first.offset >= RANGE_BYTES_MAX:
                yield run
                run = []
        run.append(at)
    if run:
        yield run
