"""Reads the lines of files and of standard input as they arrive, without blocking the event loop."""

from __future__ import annotations

import asyncio
import gzip
import io
import os
import threading
import zlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from raftmq.cli import output
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input.line_splitter import LineSplitter, Note, ReadOptions, RowError, check_utf8

STDIN = Path("-")
CHUNK_BYTES = 64 * 1024
_CHUNKS_AHEAD = 16
_GZIP = b"\x1f\x8b\x08"

Unreadable = (OSError, EOFError, zlib.error)
"""The errors that reading a plain or compressed file can raise."""
Item = bytes | Exception | None


async def read_lines(
    files: Sequence[Path], reading: ReadOptions | None = None, *, quiet: bool = False
) -> AsyncIterator[list[bytes]]:
    """Yield the lines of `files` in chunks, without line endings.

    Raises CommandError on failure, including for a line that is too long for any topic. That limit keeps a file without
    line endings from filling the memory.
    """
    reading = reading or ReadOptions()
    for file in files:
        is_known_text = reading.is_text or reading.encoding is not None
        unpacks = not reading.exact and (is_known_text or file.suffix.lower() == ".gz")
        if is_known_text and file != STDIN and file.is_file():
            await _check_encoding(file, reading, unpacks=unpacks)
        note = notice_printer(file, quiet=quiet)
        lines = LineSplitter(reading, note, is_stream=file == STDIN)
        try:
            async for chunk in _read_chunks_ahead(file, unpacks=unpacks, note=note):
                if not (unpacks or reading.exact) and lines.is_new and chunk.startswith(_GZIP):
                    note("the input looks like gzip, but is sent unchanged; decompress it with gunzip -c")
                for batch in lines.feed(chunk):
                    yield batch
            for batch in lines.end():
                yield batch
        except RowError as error:
            raise row_error_to_command_error(file, error) from None


async def _check_encoding(file: Path, reading: ReadOptions, *, unpacks: bool) -> None:
    """Check a file's encoding before any line is sent, and raise CommandError if it is wrong.

    The first non-ASCII character may be thousands of rows down. Failing there would make the user send the earlier rows
    twice.
    """
    lines = LineSplitter(reading, lambda _: None)
    number = 0
    try:
        async for chunk in _read_chunks_ahead(file, unpacks=unpacks):
            for batch in lines.feed(chunk):
                check_utf8(batch, number)
                number += len(batch)
        for batch in lines.end():
            check_utf8(batch, number)
    except RowError as error:
        raise row_error_to_command_error(file, error) from None


def notice_printer(file: Path, *, quiet: bool = False) -> Note:
    """Return a function that prints notices about `file`, such as its detected format, unless `quiet` is set."""
    return lambda message: None if quiet else output.print_notice(f"{file}: {message}")


def row_error_to_command_error(file: Path, error: RowError, line: int | None = None) -> CommandError:
    """Convert a parse error to a CommandError with the file name and line number, which defaults to `line`."""
    at = error.line or line
    return CommandError(f"{file}{'' if at is None else f', line {at}'}: {error}", code=ExitCode.USAGE)


def is_interactive(files: Sequence[Path]) -> bool:
    """Return whether the input is typed at a terminal."""
    return STDIN in files and os.isatty(0)


def read_chunks(read: Callable[[int], bytes], *, unpacks: bool, note: Note = lambda _: None) -> Iterator[bytes]:
    """Yield chunks from `read`, decompressing gzip data if `unpacks` is set. Raises `Unreadable`."""
    head = b""
    while unpacks and len(head) < len(_GZIP) and _GZIP.startswith(head) and (more := read(CHUNK_BYTES)):
        head += more
    if head.startswith(_GZIP):
        note("decompressing it with gzip")
        with gzip.GzipFile(fileobj=_PrefixedStream(head, read)) as packed:
            while chunk := packed.read1(CHUNK_BYTES):
                yield chunk
        return
    if head:
        yield head
    while chunk := read(CHUNK_BYTES):
        yield chunk


class _PrefixedStream:
    """A stream that returns its already-read first bytes again. `read` returns available data without waiting."""

    def __init__(self, head: bytes, read: Callable[[int], bytes]) -> None:
        self._prefix = head
        self._read = read

    def read(self, size: int, /) -> bytes:
        chunk = self._prefix[:size] or self._read(size)
        self._prefix = self._prefix[size:]
        return chunk

    def seek(self, _: int, /) -> int:
        raise io.UnsupportedOperation


async def _read_chunks_ahead(file: Path, *, unpacks: bool, note: Note = lambda _: None) -> AsyncIterator[bytes]:
    """Yield the chunks of a file, which a thread reads ahead because event loops cannot wait on regular files.

    The thread is a daemon and reads the raw descriptor, so the program can exit without waiting for the user to press
    Enter.
    """
    try:
        descriptor = 0 if file == STDIN else os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise _read_error(file, error) from error
    ahead = _ReadAheadQueue()
    thread = threading.Thread(
        target=_read_into_queue, args=(descriptor, unpacks, note, ahead), name=f"read {file}", daemon=True
    )
    thread.start()
    try:
        while (item := await ahead.get()) is not None:
            if isinstance(item, Exception):
                raise _read_error(file, item) from item
            yield item
    finally:
        ahead.stop_reading()


class _ReadAheadQueue:
    """A queue from the thread that reads to the event loop, with room for 16 chunks."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._items: asyncio.Queue[Item] = asyncio.Queue()
        self._free_slots = threading.Semaphore(_CHUNKS_AHEAD)
        self._is_abandoned = False

    def put(self, item: Item) -> bool:
        """Add an item from the file-reading thread, blocking while the queue is full. Return False if reading should
        stop.
        """
        self._free_slots.acquire()
        if self._is_abandoned:
            return False
        try:
            self._loop.call_soon_threadsafe(self._items.put_nowait, item)
        except RuntimeError:  # the loop is closed
            return False
        return True

    async def get(self) -> Item:
        item = await self._items.get()
        self._free_slots.release()
        return item

    def stop_reading(self) -> None:
        """Tell the file-reading thread to stop, because no more chunks are needed."""
        self._is_abandoned = True
        self._free_slots.release()


def _read_into_queue(descriptor: int, unpacks: bool, note: Note, ahead: _ReadAheadQueue) -> None:
    try:
        for chunk in read_chunks(partial(os.read, descriptor), unpacks=unpacks, note=note):
            if not ahead.put(chunk):
                return
        ahead.put(None)
    except Unreadable as error:
        ahead.put(error)
    finally:
        if descriptor != 0:
            os.close(descriptor)


def _read_error(file: Path, error: Exception) -> CommandError:
    reason = error.strerror if isinstance(error, OSError) else None
    return CommandError(f"{file} cannot be read: {reason or error}", code=ExitCode.USAGE)
