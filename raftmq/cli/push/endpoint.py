"""Sends POST requests to one URL.

No text in a result quotes the response or the URL, because either may contain secrets.
"""

from __future__ import annotations

import asyncio
import os
import re
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Self
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies_environment, proxy_bypass_environment  # type: ignore[attr-defined]

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from raftmq.cli.push import status_line
from raftmq.cli.push.tls import TlsFiles
from raftmq.common.durations import format_duration

RESPONSE_BYTES_MAX = 4_096
RESPONSE_BODY_S = 1.0
"""How long to wait for a response's body, which is read only so that the connection can be reused."""
RETRY_AFTER_S_MAX = 3_600


@dataclass(frozen=True, slots=True)
class PushResult:
    """The result of one request. `status` is 0 if no response arrived."""

    status: int
    description: str
    retry_after_ms: int = 0

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300


def origin_of(url: str) -> str:
    """Return the scheme, host and port of `url`, which are safe to log. Raises ValueError if it is not an HTTP URL."""
    with suppress(ValueError):
        parts = urlsplit(url)
        unquote(parts.netloc).encode("latin-1")  # as basic authentication does
        is_text = re.fullmatch("[!-~]+", url)
        if is_text and parts.scheme in ("http", "https") and (parts.hostname or "").encode("idna") and parts.port != 0:
            return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}"
    raise ValueError("must be an http:// or https:// URL in ASCII, with a valid host and port")


def proxy_for(url: str) -> str:
    """Return the proxy that HTTP_PROXY, HTTPS_PROXY and NO_PROXY select for a valid `url`, or "" for none.

    aiohttp's own lookup would also send credentials from ``~/.netrc``.
    """
    scheme, _, address = origin_of(url).partition("://")
    proxies = getproxies_environment()
    proxy = "" if proxy_bypass_environment(address, proxies) else proxies.get(scheme, "")
    return proxy if "://" in proxy or not proxy else f"http://{proxy}"


class Endpoint:
    """A pool of connections to `url`, through `proxy` unless that is empty. Use it in an ``async with`` block."""

    def __init__(self, url: str, timeout_ms: int, tls: TlsFiles, proxy: str = "") -> None:
        self._proxy = proxy or None
        self._url = URL(url, encoded=True)  # normalizing the escapes would break a signed query
        self._timeout_ms = timeout_ms
        self._tls = tls

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=status_line.HeadCapturingConnector(),
            response_class=status_line.Response,
            proxy=self._proxy,
            timeout=aiohttp.ClientTimeout(),
            headers={"user-agent": "raftmq", "accept-encoding": "identity"},
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=False,
            read_bufsize=RESPONSE_BYTES_MAX,
        )
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def post(self, body: bytes, headers: Mapping[str, str]) -> PushResult:
        """Send one request, without following a redirect. The timeout includes name resolution and TLS."""
        status_line.forget()
        tls = self._tls.current()  # the pool reuses only connections that were made with the same context
        try:
            async with asyncio.timeout(self._timeout_ms / 1000):
                response = await self._session.post(
                    self._url, data=body, headers=headers, allow_redirects=False, ssl=tls
                )
        except (aiohttp.ClientError, OSError) as error:
            if status := status_line.last_response_status():
                return PushResult(status, f"HTTP {status}")
            if isinstance(error, TimeoutError):
                return PushResult(0, f"no response within {format_duration(self._timeout_ms)}")
            return PushResult(0, _classify_error(error))
        async with response:
            with suppress(aiohttp.ClientError, HttpProcessingError, OSError, EOFError):  # the status has decided
                async with asyncio.timeout(RESPONSE_BODY_S):
                    await response.content.readexactly(RESPONSE_BYTES_MAX)
        wait_ms = retry_after_ms(response.headers.get("retry-after", ""), time.time())
        return PushResult(response.status, f"HTTP {response.status}", wait_ms)


def _classify_error(error: Exception) -> str:
    match error:
        case aiohttp.ClientConnectorCertificateError(certificate_error=ssl.SSLCertVerificationError() as cause):
            return f"the certificate is not trusted: {cause.verify_message}"
        case aiohttp.ClientHttpProxyError(status=status):
            return f"the proxy responded with HTTP {status}"
        case aiohttp.ClientProxyConnectionError():
            return "the proxy cannot be reached"
        case aiohttp.ClientSSLError():
            return "the TLS handshake failed"
        case aiohttp.ClientConnectorDNSError():
            return "the host name cannot be resolved"
        case OSError(errno=int(number)):
            return f"the connection failed: {os.strerror(number)}"
    return f"no valid response: {type(error).__name__}"


def retry_after_ms(header: str, now_s: float) -> int:
    """Parse a Retry-After header, which holds seconds or a date (RFC 9110, section 10.2.3). An invalid one gives 0."""
    if re.fullmatch("[0-9]+", header.strip()):
        wait_s = float(header)
    else:
        try:
            date = parsedate_to_datetime(header)
            wait_s = date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s
        except ValueError, OverflowError:
            return 0
    return round(1000 * min(max(wait_s, 0), RETRY_AFTER_S_MAX))
