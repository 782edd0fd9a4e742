"""Finds a command's processes and connections in ``/proc``.

Each command runs in a session of its own, whose id is the command's process id. A process group would not do, because
wrappers such as ``timeout`` start new ones. psutil lists connections only by reading every descriptor of the machine,
which is too slow for each traced call.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

_TABLES = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))
"""gRPC connects to an IPv4 address through an IPv6 socket."""
GROUPS_MAX = 1_000
"""This ends the search in a session that keeps starting process groups."""


@dataclass
class ClientSocket:
    """A client's socket, identified by its own port and the port that it dialed."""

    source_port: int
    dialed_port: int
    _link: str = ""
    _descriptor: Path | None = None
    _session: int = 0

    def session(self) -> int:
        """Return the session of the socket's owner, or 0 if it is unknown.

        A closed socket keeps its last owner until another socket takes its port.
        """
        if not self._is_still_held() and (inode := _find_socket_inode(self.source_port, self.dialed_port)):
            self._link = f"socket:[{inode}]"
            self._descriptor, self._session = next(_socket_holders(self._link), (None, 0))
        return self._session

    def _is_still_held(self) -> bool:
        with suppress(OSError):
            return self._descriptor is not None and str(self._descriptor.readlink()) == self._link
        return False


def _find_socket_inode(source_port: int, dialed_port: int) -> int:
    """Return the inode of an open socket, or 0 if there is none."""
    source = f":{source_port:04X}"
    dialed = f":{dialed_port:04X}"
    for table in _TABLES:
        with suppress(FileNotFoundError), table.open() as rows:  # IPv6 may be turned off
            for row in rows:
                _, local, remote, *rest = row.split()
                if local.endswith(source) and remote.endswith(dialed) and (inode := int(rest[6])):
                    return inode
    return 0


def _socket_holders(link: str) -> Iterator[tuple[Path, int]]:
    """Yield each descriptor of a socket with its session. The newest processes are the likeliest owners."""
    for pid in sorted(psutil.pids(), reverse=True):
        with suppress(OSError):  # the process has ended, or belongs to another user
            for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if str(descriptor.readlink()) == link:
                        yield descriptor, os.getsid(pid)


def signal_session(session: int, number: signal.Signals) -> None:
    """Send a signal to every process group of a session."""
    signalled: set[int] = set()
    groups = {session}  # first, so that the command is hit at once and starts no further groups during the search
    while groups:
        for group in groups:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(group, number)
        signalled |= groups
        groups = set(_process_groups_of(session)) - signalled if len(signalled) < GROUPS_MAX else set()


def _process_groups_of(session: int) -> Iterator[int]:
    for pid in psutil.pids():
        with suppress(ProcessLookupError):
            if os.getsid(pid) == session:
                yield os.getpgid(pid)
