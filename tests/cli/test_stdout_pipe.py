"""A group member's output to a pipe counts as written only once the reader has taken it."""

from __future__ import annotations

import asyncio
import os
import select
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftmq.cli import stdout_pipe
from raftmq.cli.stdout_pipe import AT_ONCE_BYTES, write_and_wait_for_reader

LINES = b"a line\n" * 50_000
"""Far more than a pipe holds."""


@pytest.fixture
def reading(monkeypatch: pytest.MonkeyPatch) -> Iterator[int]:
    """The end from which standard output is read."""
    reading, writing = os.pipe()
    out = SimpleNamespace(buffer=SimpleNamespace(flush=lambda: None), fileno=lambda: writing)
    monkeypatch.setattr(stdout_pipe, "sys", SimpleNamespace(stdout=out, byteorder=sys.byteorder))
    yield reading
    os.close(writing)


async def test_writing_to_a_full_pipe_does_not_block_the_event_loop(reading: int) -> None:
    writing = asyncio.ensure_future(write_and_wait_for_reader(LINES))
    found = b""
    while len(found) < len(LINES) - AT_ONCE_BYTES:
        await asyncio.sleep(0)  # which would never come back from a write that blocks
        if select.select([reading], [], [], 0)[0]:
            found += os.read(reading, 100_000)
    await writing
    while len(found) < len(LINES):
        found += os.read(reading, 100_000)
    assert found == LINES
    os.close(reading)


@pytest.mark.parametrize("lines", [LINES, b"x" * 2 * AT_ONCE_BYTES])
async def test_pipe_write_stays_pending_until_read_and_fails_if_the_reader_exits(reading: int, lines: bytes) -> None:
    writing = asyncio.ensure_future(write_and_wait_for_reader(lines))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not writing.done()
    os.close(reading)
    with pytest.raises(BrokenPipeError):
        await writing
