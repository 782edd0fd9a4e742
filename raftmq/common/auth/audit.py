"""The audit log: a JSON line for each change of the cluster by a user, and for each refusal.

    {"time": "2026-12-21T10:22:51.123Z", "node": 1, "caller": "billing", "address": "ipv4:10.0.0.7:53120",
     "method": "Broker.Produce", "resources": ["topic orders"], "outcome": "PERMISSION_DENIED"}

The node that the client talks to writes it, in a thread of its own: no call waits for the disk. JSON escapes line ends,
so that no name from a request can forge a line. A caller gets at most `DENIALS_PER_S` lines a second for refusals; the
next line says how many were left out. Files of `FILE_BYTES` are replaced in turn.
"""

from __future__ import annotations

import json
import logging
import queue
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from datetime import UTC, datetime
from logging.handlers import QueueListener, RotatingFileHandler
from pathlib import Path

from raftmq.common.auth.callers import ANONYMOUS, Caller
from raftmq.common.frozen import frozen

FILE = "audit.jsonl"
FILE_BYTES = 16 * 1024 * 1024
FILES = 10
"""The newest is `FILE`, older ones are FILE.1 to FILE.9."""


def files() -> list[str]:
    """The names of all files that there may be."""
    return [FILE, *(f"{FILE}.{number}" for number in range(1, FILES))]


DENIALS_PER_S = 10
"""For each caller; all callers without a name are one."""
CALLERS_MAX = 1_000
"""Refused in the same second; further ones count as one."""
LINES_MAX = 10_000
"""That wait for the disk; more are dropped, and counted."""
NAMES_SHOWN = 10
NAME_CHARACTERS = 256

client_address: ContextVar[str] = ContextVar("client_address", default="")
"""Where the client of the present call connects from. The listener sets it; tasks of the call inherit it."""


@frozen
class AuditEvent:
    caller: Caller
    method: str
    """``Service.Method``."""
    resources: Sequence[str]
    """As "topic orders"."""
    outcome: str
    """"OK", or the reason of the error."""
    address: str = ""
    """Where the client connects from; empty: as ``client_address`` says."""


class AuditLog:
    """Writes `FILE` in a directory. Lives on one event loop."""

    def __init__(
        self,
        directory: Path,
        node: int,
        may_write: Callable[[], bool] = lambda: True,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        """``may_write``: False while the node may be put back to a release that refuses a directory with such files."""
        self.dropped = 0
        """Lines lost because the disk did not take them."""
        self._node = node
        self._may_write = may_write
        self._now = now
        self._second = 0
        self._denials: dict[str, int] = {}
        """In this second, by caller."""
        self._left_out = 0
        self._lines: queue.Queue[logging.LogRecord] = queue.Queue(LINES_MAX)
        self._file = _File(directory / FILE, maxBytes=FILE_BYTES, backupCount=FILES - 1, encoding="ascii", delay=True)
        self._listener = QueueListener(self._lines, self._file)
        self._listener.start()

    def changed(self, event: AuditEvent) -> None:
        """Note a change of the cluster, or that it failed."""
        self._write(event)

    def refused(self, event: AuditEvent) -> None:
        """Note a refusal, unless this caller had too many in this second."""
        second = int(self._now().timestamp())
        if second != self._second:
            self._second = second
            self._denials.clear()
        name = str(event.caller) if len(self._denials) < CALLERS_MAX else ""
        self._denials[name] = count = self._denials.get(name, 0) + 1
        if count > DENIALS_PER_S:
            self._left_out += 1
        else:
            self._write(event)

    def login_failed(self, name: str, address: str) -> None:
        """Note a wrong password for the user `name`, who need not exist; or a wrong signature, without a name if its
        access key is unknown."""
        resources = (f"user {name}",) if name else ()
        self.refused(AuditEvent(ANONYMOUS, "Access.Login", resources, "UNAUTHENTICATED", address))

    def close(self) -> None:
        """Write what is waiting. Blocks."""
        self._listener.stop()
        self._file.close()

    def _write(self, event: AuditEvent) -> None:
        if not self._may_write():
            return
        line = {
            "time": self._now().isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "node": self._node,
            "caller": str(event.caller),
            "address": event.address or client_address.get(),
            "method": event.method,
            "resources": [name[:NAME_CHARACTERS] for name in event.resources[:NAMES_SHOWN]],
            "outcome": event.outcome,
        }
        if self._left_out:
            line["refusals_left_out"], self._left_out = self._left_out, 0
        record = logging.LogRecord("raftmq.audit", logging.INFO, "", 0, json.dumps(line), None, None)
        try:
            self._lines.put_nowait(record)
        except queue.Full:
            self.dropped += 1


class _File(RotatingFileHandler):
    """A file that fails quietly: a full disk must not fill the node's own log, too."""

    def handleError(self, record: logging.LogRecord) -> None:
        pass
