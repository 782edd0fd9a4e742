"""Checks whether the process at an address is dead, right after a live stream to it has ended.

Followers start an election if the result is GONE, so a timeout alone never gives that result. A gRPC server always
sends something back to the first message of a TLS handshake: its own handshake message or, on a plain-text port, its
HTTP/2 SETTINGS. A plain-text HTTP/2 proxy may close the connection instead, so it is greeted with the HTTP/2 preface.

                                                    direct connection   through a proxy
    connection refused                              GONE                UNKNOWN: the proxy is down
    closed or reset before an answer                GONE                GONE: the proxy has no upstream
    an answer arrives                               ALIVE               ALIVE
    silence, or no route                            UNKNOWN             UNKNOWN
"""

from __future__ import annotations

import asyncio
from enum import Enum
from functools import partial

from raftmq.common.tls.diagnosis import GREETING, client_hello
from raftmq.node.transport.resolver import resolve


class ProbeResult(Enum):
    """The result of checking whether a peer's process is still alive."""

    ALIVE = "alive"
    GONE = "gone"
    UNKNOWN = "unknown"


async def probe(
    host: str, port: int, timeout_s: float, *, is_proxied: bool = False, is_plain_text: bool = False
) -> ProbeResult:
    """Connect to a gRPC server and wait for its first byte, at most `timeout_s` in all. `is_proxied` and
    `is_plain_text` describe the peer connection whose loss prompted this liveness probe.

    A name with several addresses is gone when all of them are.
    """
    greeting = GREETING if is_proxied and is_plain_text else client_hello()
    greet = _probe_through_proxy if is_proxied else _probe_address
    try:
        async with asyncio.timeout(timeout_s):
            addresses = {str(info[4][0]) for info in await resolve(host, port)}
            verdicts = set(await asyncio.gather(*(greet(address, port, greeting) for address in addresses)))
    except OSError:  # TimeoutError, no such name: says nothing about the process
        return ProbeResult.UNKNOWN
    for verdict in (ProbeResult.ALIVE, ProbeResult.UNKNOWN):
        if verdict in verdicts:
            return verdict
    return ProbeResult.GONE


async def _probe_through_proxy(address: str, port: int, greeting: bytes) -> ProbeResult:
    """Probe twice, because a proxy that is exiting may still accept the first connection and then drop it."""
    greet = partial(_probe_address, address, port, greeting, if_refused=ProbeResult.UNKNOWN)
    verdict = await greet()
    return await greet() if verdict is ProbeResult.GONE else verdict


async def _probe_address(
    address: str, port: int, greeting: bytes, if_refused: ProbeResult = ProbeResult.GONE
) -> ProbeResult:
    try:
        reader, writer = await asyncio.open_connection(address, port)
        try:
            writer.write(greeting)
            answer = await reader.read(1)
        finally:
            writer.transport.abort()
    except ConnectionRefusedError:
        return if_refused
    except ConnectionError:
        return ProbeResult.GONE
    except OSError:  # no route
        return ProbeResult.UNKNOWN
    return ProbeResult.ALIVE if answer else ProbeResult.GONE
