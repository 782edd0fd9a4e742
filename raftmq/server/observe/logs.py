"""Non-blocking logging: lines go into a bounded queue, and one thread writes them.

The reader of a node's stderr may stop (a terminal on Ctrl-S, a pipe whose reader is stuck, a full disk behind it). A
write to stderr then blocks, and the event loop must not wait for it. So lines are queued. When the queue is full, new
lines are dropped and counted; once the sink takes lines again, a log line says how many were dropped.

Everything that this process prints from Python goes through the queue: structlog, the standard library's logging, and
``sys.stderr`` itself, each line as key=value pairs. Only native code writes to the descriptor directly: its last output
before a crash must not be lost. gRPC's native code is needlessly verbose, so it is silenced (``cli.run_node``).

A line that names a Raft group also names its topic and partition, and a line about a failure says what the failure
means (``log_advice``).
"""

from __future__ import annotations

import io
import logging
import os
import sys
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import structlog
from structlog.typing import EventDict

from raftmq.common.ids import CONTROLLER_GROUP, CONTROLLER_TOPIC, GroupId, NodeId, PartitionId
from raftmq.server.observe.log_advice import ADVICE

QUEUE_BYTES_MAX = 4 * 1024 * 1024
"""The queue holds at most this much while the reader is blocked, which is on the order of ten thousand lines."""
LINE_BYTES_MAX = 64 * 1024
"""Longer lines are truncated."""
PLACES_MAX = 10_000
"""The names of at most this many partitions are cached, for lines that are logged after their topic was deleted."""
Place = tuple[str, PartitionId]
"""A topic and its partition."""
PartitionOf = Callable[[GroupId], Place | None]
END_TIMEOUT_S = 1.0
"""How long the process waits on exit for the last lines to be written."""


class LogSink:
    """Writes lines to a descriptor, on a thread of its own. ``put`` never blocks and never fails, on any thread."""

    def __init__(self, descriptor: int, bytes_max: int = QUEUE_BYTES_MAX) -> None:
        self._descriptor = descriptor
        self._path = _path_of_descriptor(descriptor)
        self._must_reopen = False
        self._queued_bytes_max = bytes_max
        self._lines: deque[bytes] = deque()
        self._bytes = 0
        self._changed = threading.Condition()
        self._is_writing = False
        self._is_closed = False
        self._dropped = 0
        self._unreported_drops = 0
        self._thread = threading.Thread(target=self._write_lines, name="raftmq-log", daemon=True)
        self._thread.start()

    @property
    def dropped_lines(self) -> int:
        """The number of log lines that were dropped so far."""
        return self._dropped

    def put(self, line: str) -> None:
        """Queue one log line, given without a trailing newline. The line is dropped if the queue is full."""
        data = line.encode("utf-8", "replace")[:LINE_BYTES_MAX] + b"\n"
        with self._changed:
            if self._bytes + len(data) > self._queued_bytes_max or self._is_closed:
                self._dropped += 1
                self._unreported_drops += 1
                return
            if self._unreported_drops:
                self._append(self._dropped_lines_notice())
            self._append(data)
            self._changed.notify_all()

    def reopen(self) -> None:
        """If the descriptor is a file, open its original path again for the next line, as logrotate expects."""
        self._must_reopen = True

    def flush(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` until all queued lines are written, and return whether they were."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._lines and not self._is_writing, timeout_s)

    def close(self, timeout_s: float = END_TIMEOUT_S) -> None:
        """Write the queued lines within `timeout_s`, and take no more lines. Idempotent."""
        self.flush(timeout_s)
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _write_lines(self) -> None:
        while (data := self._next_line()) is not None:
            if self._must_reopen and self._path is not None:
                self._must_reopen = False
                with suppress(OSError), self._path.open("ab") as file:  # on failure, the old file stays in use
                    os.dup2(file.fileno(), self._descriptor)
            try:
                while data:
                    data = data[os.write(self._descriptor, data) :]
            except OSError:
                # The reader is gone for good, or the disk is full. The node goes on, and the metric counts the lost
                # lines.
                with self._changed:
                    self._dropped += 1
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()

    def _next_line(self) -> bytes | None:
        """Wait for the next log line to write, and return it. If the queue is empty but lines were dropped, return a
        line that reports this. Return None once the sink is closed and empty.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._lines or self._unreported_drops or self._is_closed)
            if not self._lines and not self._unreported_drops:
                return None
            self._is_writing = True
            if not self._lines:
                return self._dropped_lines_notice()
            data = self._lines.popleft()
            self._bytes -= len(data)
            return data

    def _append(self, data: bytes) -> None:
        self._lines.append(data)
        self._bytes += len(data)

    def _dropped_lines_notice(self) -> bytes:
        """Return a log line that reports how many lines were dropped. It is written in place of the missing lines."""
        dropped = self._unreported_drops
        self._unreported_drops = 0
        event = "log lines were dropped: nobody took them"
        return f"timestamp={_iso_timestamp()!r} level='warning' event={event!r} lines={dropped}\n".encode()


def _path_of_descriptor(descriptor: int) -> Path | None:
    """Return the path of the regular file behind a descriptor, or None for a terminal, pipe or socket."""
    with suppress(OSError):
        path = Path(f"/proc/self/fd/{descriptor}").readlink()
        if path.is_file():
            return path
    return None


def _iso_timestamp() -> str:
    return datetime.now(UTC).isoformat().replace("+00:00", "Z")


class _StderrToSink(io.TextIOBase):
    """A replacement for ``sys.stderr`` that sends thread tracebacks, warnings and ``print`` output to the log sink."""

    def __init__(self, sink: LogSink, descriptor: int, node: NodeId) -> None:
        self._sink = sink
        self._descriptor = descriptor
        self._node = node
        self._partial_line = ""
        self._lock = threading.Lock()

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        """Return the descriptor for ``faulthandler``, which writes to it when Python code no longer runs."""
        return self._descriptor

    def write(self, text: str) -> int:
        with self._lock:
            *lines, self._partial_line = (self._partial_line + text).split("\n")
        for line in lines:
            self._queue_line(line)
        return len(text)

    def _queue_line(self, line: str) -> None:
        """Queue a log line without using structlog, because structlog itself may be the cause of the failure."""
        if line.strip():
            self._sink.put(
                f"timestamp={_iso_timestamp()!r} level='error' node={self._node} event={line!r} logger='stderr'"
            )

    def flush(self) -> None:
        with self._lock:
            rest = self._partial_line
            self._partial_line = ""
        if rest:
            self._queue_line(rest)


class _SinkLogger:
    """The logger that structlog calls with each finished line."""

    def __init__(self, sink: LogSink) -> None:
        self.debug = self.info = self.warning = self.error = self.critical = self.msg = sink.put


class _StdlibLogForwarder(logging.Handler):
    """Forwards records of the standard library's logging, such as those of asyncio and gRPC, to structlog."""

    def emit(self, record: logging.LogRecord) -> None:
        log = structlog.get_logger(record.name)
        log.log(record.levelno, record.getMessage(), logger=record.name, exc_info=record.exc_info)


@contextmanager
def logging_to(descriptor: int, node: NodeId, partition_of: PartitionOf = lambda _: None) -> Iterator[LogSink]:
    """Within the ``with`` block, send all log lines of this process to `descriptor`, and add the node's id to each.

    Lines that name a Raft group also get its topic and partition, from `partition_of`. Debug lines are written only
    with RAFTMQ_DEBUG=1.
    """
    sink = LogSink(descriptor)
    level = logging.INFO if os.environ.get("RAFTMQ_DEBUG", "") in ("", "0") else logging.DEBUG
    before = (sys.stderr, structlog.get_config())
    handler = _StdlibLogForwarder(logging.WARNING)
    sys.stderr = _StderrToSink(sink, descriptor, node)
    logging.getLogger().addHandler(handler)
    structlog.configure(
        processors=_structlog_processors(node, partition_of),
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=lambda *_: _SinkLogger(sink),
        cache_logger_on_first_use=True,
    )
    try:
        yield sink
    finally:
        logging.getLogger().removeHandler(handler)
        sys.stderr.flush()
        sys.stderr = before[0]
        structlog.configure(**before[1])
        sink.close()


class _PartitionNameProcessor:
    """A log processor that adds the topic and the partition to lines that name a Raft group."""

    def __init__(self, partition_of: PartitionOf) -> None:
        self._partition_of = partition_of
        self._name_cache: OrderedDict[int, Place] = OrderedDict()

    def __call__(self, _logger: object, _method: str, event: EventDict) -> EventDict:
        group = event.get("group")
        if isinstance(group, int) and event.get("topic") is None:
            if group == CONTROLLER_GROUP:
                event["topic"] = CONTROLLER_TOPIC
            else:
                event["topic"], event["partition"] = self._topic_and_partition(GroupId(group)) or ("?", "?")
        return event

    def _topic_and_partition(self, group: GroupId) -> Place | None:
        """Return the topic and partition of a Raft group, from a cache if the topic was deleted recently."""
        partition = self._partition_of(group)
        if partition is None:
            return self._name_cache.get(group)
        self._name_cache[group] = partition
        if len(self._name_cache) > PLACES_MAX:
            self._name_cache.popitem(last=False)
        return partition


def add_operator_advice(_logger: object, method: str, event: EventDict) -> EventDict:
    """Add advice to a log line about a failure, which explains what it means and what the operator should do."""
    if method not in ("debug", "info") and event.get("event") in ADVICE:
        event["advice"] = ADVICE[event["event"]]
    return event


def _structlog_processors(node: NodeId, partition_of: PartitionOf) -> list[structlog.typing.Processor]:
    def with_node(_logger: object, _method: str, event: EventDict) -> EventDict:
        if "node" in event:
            event["peer"] = event.pop("node")  # ``node`` is the node that writes the line
        event["node"] = node
        return event

    return [
        with_node,
        _PartitionNameProcessor(partition_of),
        add_operator_advice,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
        structlog.processors.KeyValueRenderer(
            key_order=["timestamp", "level", "node", "event", "topic", "partition", "group", "term"], drop_missing=True
        ),
    ]
