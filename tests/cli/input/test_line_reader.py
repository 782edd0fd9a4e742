"""Files and standard input, read by a thread ahead of the event loop."""

from __future__ import annotations

import asyncio
import gzip
import io
import os
import random
import threading
from pathlib import Path

import pytest

from raftmq.cli.exit_codes import CommandError
from raftmq.cli.input.line_reader import CHUNK_BYTES, read_chunks, read_lines, read_rows
from raftmq.cli.input.line_splitter import ReadOptions
from raftmq.cli.input.record_parser import Input

pytestmark = pytest.mark.extended


async def lines(file: Path, reading: ReadOptions | None = None) -> list[bytes]:
    return [line async for some in read_lines([file], reading) for line in some]


async def test_gzip_input_is_decompressed_unless_it_is_read_as_raw_bytes(tmp_path: Path) -> None:
    plain = b"one\ntwo\n"
    packed = gzip.compress(plain[:3]) + gzip.compress(plain[3:])  # as it is after `cat a.gz b.gz`
    for name in ("a.gz", "b"):
        (tmp_path / name).write_bytes(packed)
    assert await lines(tmp_path / "a.gz") == [b"one", b"two"]
    assert await lines(tmp_path / "b", ReadOptions(is_text=True)) == [b"one", b"two"]
    for kept in (await lines(tmp_path / "b"), await lines(tmp_path / "a.gz", ReadOptions(exact=True))):
        assert b"\n".join(kept) == packed.removesuffix(b"\n")
    (tmp_path / "a.gz").write_bytes(packed[:-4])
    with pytest.raises(CommandError, match=r"a\.gz cannot be read: Compressed file ended"):
        await lines(tmp_path / "a.gz")


def test_gzip_input_may_arrive_byte_by_byte() -> None:
    packed = io.BytesIO(gzip.compress(b"a\n") + gzip.compress(b"b\n"))
    assert b"".join(read_chunks(lambda _: packed.read(1), unpacks=True)) == b"a\nb\n"


def test_gzip_bomb_input_is_decompressed_in_bounded_chunks() -> None:
    packed = io.BytesIO(gzip.compress(bytes(50 * CHUNK_BYTES), 9))
    sizes = [len(chunk) for chunk in read_chunks(packed.read, unpacks=True)]
    assert sum(sizes) == 50 * CHUNK_BYTES
    assert max(sizes) <= CHUNK_BYTES


async def test_wrong_file_encoding_is_detected_before_the_first_line_is_returned(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    file.write_bytes(b"id,name\n" + b"1,x\n" * 50_000 + b"2,K\xf6ln\n")
    reading = read_lines([file], ReadOptions(is_text=True))
    with pytest.raises(CommandError, match=r"a\.csv, line 50002: not valid UTF-8\. With --encoding cp1252"):
        await anext(reading)
    assert (await lines(file, ReadOptions("cp1252", is_text=True)))[-1] == "2,Köln".encode()


async def test_parsed_rows_of_a_pipe_arrive_while_it_is_open_and_before_its_error(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    given = Input("csv", "id", reading=ReadOptions(is_text=True))
    keys = (key async for batch in read_rows([pipe], given.reading, given.parse) for key, _ in batch)
    with pipe.open("r+b", buffering=0) as writer:
        writer.write(b"id;name\n1;a\n")
        assert await anext(keys) == b"1"
        writer.write(b"2;b\n3\n")
        assert await anext(keys) == b"2"
        with pytest.raises(CommandError, match="pipe, line 4: the row has 1 field"):
            await anext(keys)


def test_abandoned_line_reader_thread_exits_without_a_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds however the event loop ends, and however much of the file is left."""
    raised: list[object] = []
    monkeypatch.setattr(threading, "excepthook", raised.append)
    file = tmp_path / "long"
    file.write_bytes(random.Random(1).randbytes(100) * 50_000)

    async def take_one() -> None:
        async for _ in read_lines([file]):
            break
        await asyncio.sleep(0)

    for _ in range(5):
        asyncio.run(take_one())
    for thread in threading.enumerate():
        if thread.name == f"read {file}":
            thread.join()
    assert raised == []
