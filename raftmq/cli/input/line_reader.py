"""Reads and parses files and standard input as the data arrives, without blocking the event loop."""

from __future__ import annotations

import asyncio
import gzip
import os
import queue
import threading
import zlib
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from io import FileIO
from pathlib import Path

from raftmq.cli import output
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input.line_splitter import Note, ReadOptions, RowError, split_lines
from raftmq.cli.input.lookahead import ChunkStream, Lookahead, peek_signature

STDIN = Path("-")
CHUNK_BYTES = 64 * 1024
_BATCHES_AHEAD = 4
_GZIP = b"\x1f\x8b\x08"

Unreadable = (OSError, EOFError, zlib.error)
"""The errors that reading a plain or compressed file can raise."""

type Parser[Row] = Callable[[Iterator[bytes], Note], Iterable[Row]]
"""A function that converts the lines of one file to rows, lazily. It may raise RowError."""
type _Item[Row] = list[Row] | str | Exception | None
"""What the reading thread passes to the event loop: rows, a notice, an error, or None at the end of the file."""


async def read_lines(files: Sequence[Path], reading: ReadOptions | None = None) -> AsyncIterator[list[bytes]]:
    """Check `files`, and yield their lines in batches, without line endings. Raises CommandError."""
    reading = reading or ReadOptions()
    await check_files(files, reading, lambda lines, _: lines)
    async for batch in read_rows(files, reading, lambda lines, _: lines):
        yield batch


async def check_files(files: Sequence[Path], reading: ReadOptions, parse: Parser[object]) -> None:
    """Parse text files once, so that an invalid row or a wrong encoding raises CommandError before anything is sent.

    The first non-ASCII character may be thousands of rows down. Failing there would make the user send the earlier rows
    twice. Pipes can be read only once, and are checked as they are sent.
    """
    if _is_known_text(reading):
        async for _ in read_rows(regular_files(files), reading, parse, quiet=True):
            pass


def regular_files(files: Sequence[Path]) -> list[Path]:
    """Return the files that can be read more than once."""
    return [file for file in files if file != STDIN and file.is_file()]


def is_interactive(files: Sequence[Path]) -> bool:
    """Return whether the input is typed at a terminal."""
    return STDIN in files and os.isatty(0)


async def read_rows[Row](
    files: Sequence[Path], reading: ReadOptions, parse: Parser[Row], *, quiet: bool = False
) -> AsyncIterator[list[Row]]:
    """Yield the rows of `files` in batches, and print notices about their format unless `quiet` is set.

    An unreadable file or an invalid line raises CommandError after the earlier rows.

    A thread reads each file, because event loops cannot wait on regular files. It is a daemon and reads the raw
    descriptor, so the program can exit without waiting for the user to press Enter.
    """
    for file in files:
        ahead: queue.Queue[_Item[Row]] = queue.Queue(_BATCHES_AHEAD)
        arguments = file, reading, parse, ahead
        threading.Thread(target=_parse_into_queue, args=arguments, name=f"read {file}", daemon=True).start()
        try:
            while (item := await _take(ahead)) is not None:
                if isinstance(item, list):
                    yield item
                elif isinstance(item, Exception):
                    raise _to_command_error(file, item)
                elif not quiet:
                    output.print_notice(f"{file}: {item}")
        finally:
            ahead.shutdown(immediate=True)


def read_chunks(read: Callable[[int], bytes], *, unpacks: bool, note: Note = lambda _: None) -> Iterator[bytes]:
    """Yield chunks from `read`, decompressing gzip data if `unpacks` is set. Raises `Unreadable`."""
    chunks = Lookahead(iter(partial(read, CHUNK_BYTES), b""))
    if not peek_signature(chunks).startswith(_GZIP):
        yield from chunks
    elif unpacks:
        note("decompressing it with gzip")
        with gzip.GzipFile(fileobj=ChunkStream(chunks)) as packed:
            yield from iter(partial(packed.read1, CHUNK_BYTES), b"")
    else:
        note("the input looks like gzip, but is sent unchanged; decompress it with gunzip -c")
        yield from chunks


async def _take[Item](ahead: queue.Queue[Item]) -> Item:
    """Take the next item. Waiting in another thread is slow, so that is done only if no item is ready."""
    return await asyncio.to_thread(ahead.get) if ahead.empty() else ahead.get()


def _parse_into_queue[Row](
    file: Path, reading: ReadOptions, parse: Parser[Row], ahead: queue.Queue[_Item[Row]]
) -> None:
    rows: list[Row] = []

    def read_after_passing_rows(descriptor: int) -> Iterator[bytes]:
        """Pass on the rows before each read, because a pipe or terminal may block for a long time."""
        unpacks = not reading.exact and (_is_known_text(reading) or file.suffix.lower() == ".gz")
        note = (lambda _: None) if reading.exact else ahead.put
        for chunk in read_chunks(partial(os.read, descriptor), unpacks=unpacks, note=note):
            yield chunk
            ahead.put(rows.copy())
            rows.clear()

    end = None
    try:
        with FileIO(0, closefd=False) if file == STDIN else FileIO(file) as opened:
            lines = split_lines(read_after_passing_rows(opened.fileno()), reading, ahead.put, is_stream=file == STDIN)
            for row in parse(lines, ahead.put):
                rows.append(row)  # noqa: PERF402  reading the next row may empty the list
    except Exception as error:  # noqa: BLE001  the event loop raises it
        end = error
    with suppress(queue.ShutDown):  # no more rows are needed
        ahead.put(rows)
        ahead.put(end)


def _is_known_text(reading: ReadOptions) -> bool:
    return reading.is_text or reading.encoding is not None


def _to_command_error(file: Path, error: Exception) -> Exception:
    """Convert an error in the input to a CommandError that names the file. Any other error is a bug, and is kept."""
    if isinstance(error, RowError):
        return CommandError(
            f"{file}{'' if error.line is None else f', line {error.line}'}: {error}", code=ExitCode.USAGE
        )
    if isinstance(error, Unreadable):
        reason = error.strerror if isinstance(error, OSError) else None
        return CommandError(f"{file} cannot be read: {reason or error}", code=ExitCode.USAGE)
    return error
