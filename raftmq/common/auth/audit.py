"""The audit log: one JSON line for each change that a user makes to the cluster, single sign-on and denied request.

    {"time": "2026-12-21T10:22:51.123Z", "node": 1, "caller": "billing", "address": "ipv4:10.0.0.7:53120",
     "method": "Broker.Produce", "resources": ["topic orders"], "outcome": "PERMISSION_DENIED"}

The node that the client is connected to writes the line, in a separate thread, so no request waits for the disk. JSON
escapes newlines, so a name in a request cannot forge a line. At most `DENIALS_PER_S` denials per second are logged for
each caller, and the next line says how many were left out. Files are rotated at `FILE_BYTES`.
"""

from __future__ import annotations

import json
import logging
import queue
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from logging.handlers import QueueListener, RotatingFileHandler
from pathlib import Path

from raftmq.common.auth.principals import ANONYMOUS, Caller
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import RaftmqError

FILE = "audit.jsonl"
FILE_BYTES = 16 * 1024 * 1024
FILES = 10
"""The number of audit log files. The newest is `FILE`, and older ones are FILE.1 to FILE.9."""


def files() -> list[str]:
    """Return the names of all possible audit log files."""
    return [FILE, *(f"{FILE}.{number}" for number in range(1, FILES))]


DENIALS_PER_S = 10
"""The limit per caller. All callers without a name share one limit."""
CALLERS_MAX = 1_000
"""The number of denied callers that are tracked per second. Further ones share one limit."""
LINES_MAX = 10_000
"""The maximum number of lines that wait for the disk. Further lines are dropped and counted."""
NAMES_SHOWN = 10
NAME_CHARACTERS = 256
REASON_CHARACTERS = 512
LOGIN = "Access.Login"

client_address: ContextVar[str] = ContextVar("client_address", default="")
"""The client address of the current call. The listener sets it, and the call's tasks inherit it."""


@frozen
class AuditEvent:
    caller: Caller
    method: str
    """The method that was called, as ``Service.Method``."""
    resources: Sequence[str]
    """The affected resources, such as "topic orders"."""
    outcome: str
    """"OK", or the reason of the error."""
    address: str = ""
    """The client's address. If it is empty, ``client_address`` is used."""
    reason: str = ""
    """Why a login failed, or why its user may lack roles."""


class AuditLog:
    """Writes the audit log to `FILE` in a directory. Use it from one event loop only."""

    def __init__(
        self,
        directory: Path,
        node: int,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.dropped = 0
        """The number of lines that were dropped because the disk did not keep up."""
        self._node = node
        self._now = now
        self._current_second = 0
        self._denials_by_caller: dict[str, int] = {}
        """The number of denials in the current second, by caller."""
        self._suppressed_denials = 0
        self._lines: queue.Queue[logging.LogRecord] = queue.Queue(LINES_MAX)
        self._file = _AuditFileHandler(
            directory / FILE, maxBytes=FILE_BYTES, backupCount=FILES - 1, encoding="ascii", delay=True
        )
        self._queue_listener = QueueListener(self._lines, self._file)
        self._queue_listener.start()

    def log_change(self, event: AuditEvent) -> None:
        """Log a change to the cluster, or a failed attempt at one."""
        self._write(event)

    def log_denial(self, event: AuditEvent) -> None:
        """Log a denied request, unless this caller has exceeded its per-second limit of logged denials."""
        second = int(self._now().timestamp())
        if second != self._current_second:
            self._current_second = second
            self._denials_by_caller.clear()
        name = str(event.caller) if len(self._denials_by_caller) < CALLERS_MAX else ""
        self._denials_by_caller[name] = count = self._denials_by_caller.get(name, 0) + 1
        if count > DENIALS_PER_S:
            self._suppressed_denials += 1
        else:
            self._write(event)

    def log_failed_login(self, name: str, address: str) -> None:
        """Log a failed login: a wrong password for the user `name`, who need not exist, or a wrong request signature.
        The name is empty if the access key is unknown.
        """
        resources = (f"user {name}",) if name else ()
        self.log_denial(AuditEvent(ANONYMOUS, LOGIN, resources, "UNAUTHENTICATED", address))

    def log_rejected_token(self, error: RaftmqError, address: str, issuer: str = "") -> None:
        """Log a failed single sign-on or a rejected JSON Web Token, with the user that its issuer named, if known."""
        named = {"user": error.metadata.get("user"), "issuer": issuer}
        resources = [f"{kind} {name}" for kind, name in named.items() if name]
        self.log_denial(AuditEvent(ANONYMOUS, LOGIN, resources, error.reason, address, error.message))

    def reopen(self) -> None:
        """Open the file again for the next line, in case it has been moved away."""
        self._file.must_reopen = True

    def close(self) -> None:
        """Write the queued lines, and close the log. This call blocks."""
        self._queue_listener.stop()
        self._file.close()

    def _write(self, event: AuditEvent) -> None:
        line = {
            "time": self._now().isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "node": self._node,
            "caller": str(event.caller),
            "address": event.address or client_address.get(),
            "method": event.method,
            "resources": [name[:NAME_CHARACTERS] for name in event.resources[:NAMES_SHOWN]],
            "outcome": event.outcome,
        }
        if event.reason:
            line["reason"] = event.reason[:REASON_CHARACTERS]
        if self._suppressed_denials:
            line["refusals_left_out"], self._suppressed_denials = self._suppressed_denials, 0
        record = logging.LogRecord("raftmq.audit", logging.INFO, "", 0, json.dumps(line), None, None)
        try:
            self._lines.put_nowait(record)
        except queue.Full:
            self.dropped += 1


class _AuditFileHandler(RotatingFileHandler):
    """The audit log file. It ignores write errors, so that a full disk does not also flood the node's own log."""

    must_reopen = False

    def emit(self, record: logging.LogRecord) -> None:
        if self.must_reopen:
            self.must_reopen = False
            with suppress(OSError):
                self.close()  # a handler in append mode opens its file on demand
        super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:
        pass
