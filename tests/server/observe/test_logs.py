"""Logging through a real pipe. Lines stay in order while it is read, and are dropped and counted while it is not."""

from __future__ import annotations

import fcntl
import logging
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator

import pytest

from raftmq.common.ids import NodeId
from raftmq.server.observe.log_advice import ADVICE
from raftmq.server.observe.logs import LINE_BYTES_MAX, QUEUE_BYTES_MAX, LogSink, logging_to

pytestmark = pytest.mark.extended

PIPE_BYTES = 4096
"""The least that the kernel gives."""


class Pipe:
    """A small pipe, and the sinks that write to it."""

    def __init__(self) -> None:
        self.reader, self.writer = os.pipe()
        fcntl.fcntl(self.writer, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        self._sinks: list[LogSink] = []

    def sink(self, bytes_max: int = QUEUE_BYTES_MAX) -> LogSink:
        self._sinks.append(LogSink(self.writer, bytes_max))
        return self._sinks[-1]

    def close_reader(self) -> None:
        if self.reader >= 0:
            os.close(self.reader)
            self.reader = -1

    def close(self) -> None:
        """Close the reader first, so that stuck sinks finish. Only then may the writer's descriptor be reused."""
        self.close_reader()
        for sink in self._sinks:
            assert sink.flush(60)
            sink.close()
        os.close(self.writer)


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    pipe = Pipe()
    yield pipe
    pipe.close()


def read_lines(reader: int, until: str) -> list[str]:
    """What comes out of the pipe, up to a line that begins with `until`."""
    data = b""
    while not any(line.startswith(until.encode()) for line in data.split(b"\n")[:-1]):
        data += os.read(reader, 65536)
    return data.decode().splitlines()


def test_log_lines_are_written_in_order(pipe: Pipe) -> None:
    sink = pipe.sink()
    for number in range(100):
        sink.put(f"line {number}")
    assert read_lines(pipe.reader, "line 99") == [f"line {number}" for number in range(100)]
    sink.close()
    assert sink.dropped_lines == 0


def test_stalled_log_sink_drops_lines_and_marks_the_gap(pipe: Pipe) -> None:
    sink = pipe.sink(bytes_max=10_000)
    for number in range(1_000):  # 100 bytes each: far more than pipe and queue hold
        sink.put(f"line {number:04} ".ljust(99, "."))
    dropped = sink.dropped_lines
    assert dropped > 1_000 - (10_000 + PIPE_BYTES) // 100 - 2
    read: list[str] = []
    back = threading.Thread(target=lambda: read.extend(read_lines(pipe.reader, "and on")))
    back.start()
    assert sink.flush(60)
    sink.put("and on it goes")
    back.join()
    expected = 0
    for line in read[:-1]:
        if line.startswith("line"):
            assert int(line.split()[1]) == expected
            expected += 1
        else:
            note, _, missing = line.rpartition("=")
            assert note.endswith("level='warning' event='log lines were dropped: nobody took them' lines")
            expected += int(missing)
    assert expected == 1_000
    assert sink.dropped_lines == dropped
    sink.close()


def test_dropped_log_lines_are_reported_even_if_no_line_follows(pipe: Pipe) -> None:
    sink = pipe.sink(bytes_max=300)
    for _ in range(PIPE_BYTES):
        sink.put("x" * 99)
    assert sink.dropped_lines > 0
    text = ""
    while sum(map(int, re.findall(r" lines=(\d+)\n", text))) != sink.dropped_lines:
        text += os.read(pipe.reader, 65536).decode()
    assert text.endswith("\n")
    sink.close()


def test_closed_log_pipe_only_drops_lines(pipe: Pipe) -> None:
    pipe.close_reader()
    sink = pipe.sink()
    for number in range(10):
        sink.put(f"line {number}")
    assert sink.flush(30)
    sink.close()
    assert sink.dropped_lines == 10


def test_log_sink_flush_and_close_time_out(pipe: Pipe) -> None:
    sink = pipe.sink()
    sink.put("x" * 2 * PIPE_BYTES)
    assert not sink.flush(0.01)
    sink.close(0.01)
    sink.close(0.01)
    sink.put("too late")
    assert sink.dropped_lines == 1


def test_overlong_log_line_is_truncated(pipe: Pipe) -> None:
    sink = pipe.sink()
    sink.put("x" * 10 * LINE_BYTES_MAX)
    sink.put("next")
    assert [len(line) for line in read_lines(pipe.reader, "next")] == [LINE_BYTES_MAX, 4]
    sink.close()


def test_log_lines_from_several_threads_are_not_interleaved(pipe: Pipe) -> None:
    sink = pipe.sink()

    def talk(name: str) -> None:
        for _ in range(200):
            sink.put(name * 300)

    threads = [threading.Thread(target=talk, args=name) for name in "abc"]
    for thread in threads:
        thread.start()
    lines: list[str] = []
    while len(lines) < 600:
        sink.put("mark")
        lines += [line for line in read_lines(pipe.reader, "mark") if line != "mark"]
    assert sorted(lines) == ["a" * 300] * 200 + ["b" * 300] * 200 + ["c" * 300] * 200
    for thread in threads:
        thread.join()
    sink.close()


PROGRAM = """
import logging, sys, threading, structlog
from raftmq.common.ids import NodeId
from raftmq.server.observe.logs import logging_to
topics = {5: ("orders", 1)}
with logging_to(2, NodeId(3), topics.get) as sink:
    log = structlog.get_logger("x")
    log.debug("only with RAFTMQ_DEBUG=1")
    log.info("said", term=4, group=5, other=6)
    log.warning("of another", node=7)
    topics.clear()
    log.info("of a topic that was deleted", group=5)
    log.info("of one that is not known yet", group=6)
    log.info("of the metadata", group=0)
    log.error("quorum lost", away=[1])
    logging.getLogger("asyncio").error("said by %s", "a library")
    logging.getLogger("grpc").info("chatter")
    try:
        raise ValueError("oh")
    except ValueError:
        log.exception("failed")
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
    print("half", end=" ", file=sys.stderr)
    print("a line", file=sys.stderr)
print("afterwards", file=sys.stderr)
"""


def test_all_python_output_is_logged_with_the_node_id() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    lines = done.stderr.splitlines()
    messages = [line.partition(" ")[2] for line in lines if line.startswith("timestamp=")]
    assert messages[:8] == [
        "level='info' node=3 event='said' topic='orders' partition=1 group=5 term=4 other=6",
        "level='warning' node=3 event='of another' peer=7",
        "level='info' node=3 event='of a topic that was deleted' topic='orders' partition=1 group=5",
        "level='info' node=3 event='of one that is not known yet' topic='?' partition='?' group=6",
        "level='info' node=3 event='of the metadata' topic='(controller)' group=0",
        f"level='error' node=3 event='quorum lost' away=[1] advice={ADVICE['quorum lost']!r}",
        "level='error' node=3 event='said by a library' logger='asyncio'",
        messages[7],
    ]
    assert messages[7].startswith("level='error' node=3 event='failed' exception='Traceback")
    assert "ValueError: oh" in messages[7]
    assert "level='error' node=3 event='ZeroDivisionError: division by zero' logger='stderr'" in messages
    assert messages[-1] == "level='error' node=3 event='half a line' logger='stderr'"
    assert len(messages) == len(lines) - 1, "each line can be parsed"
    assert lines[-1] == "afterwards"
    assert done.stdout == ""


def test_logging_context_restores_stderr_and_handlers(pipe: Pipe) -> None:
    before = (sys.stderr, list(logging.getLogger().handlers))
    with logging_to(pipe.writer, NodeId(1)):
        assert sys.stderr is not before[0]
    assert (sys.stderr, list(logging.getLogger().handlers)) == before
