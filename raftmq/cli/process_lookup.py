"""Finds the process that listens on a port, reads a process's command line, and checks whether it has exited."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress
from pathlib import Path

from raftmq.config import Address

_LISTEN = "0A"  # the kernel's number of the TCP state, as /proc/net/tcp prints it


def bind_failure_reason(address: Address) -> str:
    """Return why an address cannot be bound, as a phrase to append to the address, or "" if it is available."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Connections of a node that has just ended do not count; a listener that shares its port (SO_REUSEPORT) does.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((address.host, address.port))
            probe.listen(1)
        except socket.gaierror:
            return "has a host name that cannot be resolved"
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                return "is not an address of this machine: start that node on its own host, with 'raftmq serve'"
            if error.errno != errno.EADDRINUSE:
                return f"cannot be listened on: {error.strerror}"
            by = describe_port_owner(address.port) or "a process of another user"
            return f"is taken by {by}. Stop that process or give the node other ports in the configuration"
    return ""


def describe_port_owner(port: int) -> str | None:
    """Describe the process that listens on a TCP port, as in ``pid 123 (python -m something)``.

    Returns None if it belongs to another user, or if there is no /proc.
    """
    sockets = {f"socket:[{inode}]" for inode in _listening_inodes(port)}
    if not sockets:
        return None
    for process in Path("/proc").iterdir():
        if not process.name.isdecimal():
            continue
        with suppress(OSError):  # the process has ended meanwhile, or is another user's
            if any(_read_link(link) in sockets for link in (process / "fd").iterdir()):
                return f"pid {process.name} ({command_line(int(process.name))})"
    return None


def _read_link(link: Path) -> str:
    try:
        return os.readlink(link)
    except FileNotFoundError:  # the process has just closed this descriptor, and may still have others
        return ""


def command_line(pid: int) -> str:
    """Return a process's command line with spaces between the arguments, or "" if it cannot be read."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace").strip()
    except OSError:
        return ""


def has_ended(pid: int) -> bool:
    """Return whether all threads of a process have exited, so that its ports are free again.

    An empty command line does not prove this, because it disappears a moment before the sockets close.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return True
    # A process is a zombie as soon as its main thread has exited, but its sockets stay open until the last one has.
    state = fields[0]
    threads = int(fields[17])
    return state in ("Z", "X") and threads <= 1


def children(pid: int) -> list[int]:
    """Return the pids of a process's children, or none if there is no /proc."""
    child_pids = []
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended meanwhile
            if int(file.read_bytes().rpartition(b")")[2].split()[1]) == pid:
                child_pids.append(int(file.parent.name))
    return sorted(child_pids)


def _listening_inodes(port: int) -> set[str]:
    inodes = set()
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError):
            for line in Path(table).read_text().splitlines()[1:]:
                fields = line.split()
                if fields[3] == _LISTEN and int(fields[1].rpartition(":")[2], 16) == port:
                    inodes.add(fields[9])
    return inodes
