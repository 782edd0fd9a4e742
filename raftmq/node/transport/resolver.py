"""Resolves the host names of other nodes, so that a slow or failed name server only delays a connection.

The C library caches nothing, and waits 5 s for a name server before it asks the next one (resolv.conf(5)). That is
longer than a node waits for a connection. A lookup therefore outlives the dial that started it, and its result is kept
for the next dial.
"""

from __future__ import annotations

import asyncio
import socket
import time
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address
from threading import Thread
from typing import Any

REFRESH_WAIT_S = 0.1
"""How long a dial waits for a new lookup before it uses the last known addresses."""
FIRST_WAIT_S = 0.9
"""How long a dial waits when no address is known. This is less than any dial's timeout, so the error names DNS."""

AddressInfo = tuple[Any, ...]
"""One result of ``socket.getaddrinfo``."""


@dataclass(slots=True)
class _HostLookup:
    """What is known about one host and port. The lookup's thread sets both results before it completes ``lookup``."""

    addresses: tuple[AddressInfo, ...] = ()
    error: str = ""
    lookup: Future[None] | None = None
    started_at: float = 0.0


class Resolver:
    """Resolves a host name again for every connection attempt, with at most one lookup in flight per host and port.

    A stale address is safe to dial, because the hello and the certificate identify the node that responds.
    """

    def __init__(self) -> None:
        self._lookups_by_address: dict[tuple[str, int], _HostLookup] = {}

    async def resolve(self, host: str, port: int) -> tuple[AddressInfo, ...]:
        """Return the current TCP addresses of `host`, or the last known ones while name servers are slow or failing.

        Raises socket.gaierror if the name does not exist, or if no lookup has succeeded yet.
        """
        with suppress(ValueError):
            ip_address(host)
            return tuple(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST))
        name = self._lookups_by_address.setdefault((host, port), _HostLookup())
        if name.lookup is None or name.lookup.done():
            name.lookup, name.started_at = Future(), time.monotonic()
            name.lookup.set_running_or_notify_cancel()  # From here on, a caller that gives up cannot cancel it.
            # A daemon thread of its own: a lookup that hangs must not occupy a shared pool or delay the node's exit.
            Thread(target=_look_up, args=(host, port, name, name.lookup), name="DNS lookup", daemon=True).start()
        wait_s = name.started_at + REFRESH_WAIT_S - time.monotonic() if name.addresses else FIRST_WAIT_S
        if wait_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await asyncio.wrap_future(name.lookup)
        if addresses := name.addresses:
            return addresses
        raise socket.gaierror(f"cannot resolve {host}: {name.error or 'the name server has not answered yet'}")


def _look_up(host: str, port: int, name: _HostLookup, lookup: Future[None]) -> None:
    try:
        name.addresses = tuple(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        name.error = ""
    except OSError as error:
        name.error = error.strerror or str(error)
        if error.errno == socket.EAI_NONAME:  # Unlike a timeout or a server failure, this is an answer.
            name.addresses = ()
    except UnicodeError:
        name.error = "it is not a valid host name"
    finally:
        lookup.set_result(None)


resolve = Resolver().resolve
"""The resolver of this process. Streams, calls and probes share what it has learned."""
