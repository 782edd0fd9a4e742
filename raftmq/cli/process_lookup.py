"""Finds the process that listens on a port, reads a process's command line, and checks whether it has exited."""

from __future__ import annotations

import errno
import socket
from contextlib import suppress

import psutil

from raftmq.config import Address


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

    Returns None if it belongs to another user.
    """
    with suppress(psutil.AccessDenied):  # macOS shows sockets only to root
        for found in psutil.net_connections("tcp"):
            if found.pid and found.status == psutil.CONN_LISTEN and found.laddr and found.laddr.port == port:
                return f"pid {found.pid} ({command_line(found.pid)})"
    return None


def command_line(pid: int) -> str:
    """Return a process's command line with spaces between the arguments, or "" if it cannot be read."""
    try:
        return " ".join(psutil.Process(pid).cmdline()).strip()
    except psutil.Error:
        return ""


def has_ended(pid: int) -> bool:
    """Return whether all threads of a process have exited, so that its ports are free again.

    An empty command line does not prove this, because it disappears a moment before the sockets close.
    """
    try:
        process = psutil.Process(pid)
        # A process is a zombie as soon as its main thread has exited, but its sockets stay open until the last one has.
        return process.status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) and process.num_threads() <= 1
    except psutil.NoSuchProcess:
        return True


def children(pid: int) -> list[int]:
    try:
        return sorted(child.pid for child in psutil.Process(pid).children())
    except psutil.NoSuchProcess:
        return []
