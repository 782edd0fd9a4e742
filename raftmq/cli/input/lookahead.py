"""Looks ahead in input that can be read only once, such as a pipe, without waiting for more than is needed."""

from __future__ import annotations

import io
from collections import deque
from collections.abc import Buffer, Iterable, Iterator
from itertools import count


class Lookahead[Item](Iterator[Item]):
    """An iterator whose next items can be inspected before they are consumed."""

    def __init__(self, items: Iterable[Item]) -> None:
        self._items = iter(items)
        self._ahead: deque[Item] = deque()

    def __next__(self) -> Item:
        return self._ahead.popleft() if self._ahead else next(self._items)

    def peek(self) -> Iterator[Item]:
        """Yield the next items without consuming them. The result is valid until an item is consumed."""
        for position in count():
            if position == len(self._ahead):
                try:
                    self._ahead.append(next(self._items))
                except StopIteration:
                    return
            yield self._ahead[position]


def peek_signature(chunks: Lookahead[bytes]) -> bytes:
    """Return the first four bytes, which identify a file's format. A shorter first line does not wait for more."""
    head = b""
    for chunk in chunks.peek():
        head += chunk[:4]
        if len(head) >= 4 or b"\n" in head:
            break
    return head[:4]


class ChunkStream(io.RawIOBase):
    """A file that reads from non-empty chunks. Like a pipe, it returns the bytes that are available."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self._chunk = io.BytesIO()

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1, /) -> bytes:
        """Wait for the second byte of a read of two, because ``gzip`` rejects half of its magic number."""
        data = super().read(size)
        return data + super().read(1) if (size, len(data)) == (2, 1) else data

    def readinto(self, buffer: Buffer, /) -> int:
        if size := self._chunk.readinto(buffer):
            return size
        self._chunk = io.BytesIO(next(self._chunks, b""))
        return self._chunk.readinto(buffer)
