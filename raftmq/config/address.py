"""TCP addresses on which nodes listen, and to which nodes and clients connect."""

from __future__ import annotations

import ipaddress
from typing import Self

from raftmq.common.frozen_dataclass import frozen


@frozen
class Address:
    """A TCP address. Prints as ``host:port``, with brackets around an IPv6 host."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``host:port`` or ``[ipv6]:port``. Raises ValueError, whose text is meant for users."""
        if "://" in text:
            raise ValueError(_url_as_address_message(text))
        host, separator, port = text.strip().rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host and ip_of(host):
            raise ValueError(f"'{text}' has an IPv6 host without brackets; write [{host}]:{port}")
        elif ":" in host:  # for example several addresses that are not separated by commas
            host = ""
        if not separator or not host or not port.isdecimal() or not 1 <= int(port) <= 65535:
            raise ValueError(f"'{text}' is not HOST:PORT")
        return cls(host, int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def _url_as_address_message(text: str) -> str:
    """Return the error text for a URL that was given as an address. It names the address to write instead."""
    scheme, _, rest = text.strip().partition("://")
    address = rest.split("/")[0].rpartition("@")[2]
    try:
        meant = str(Address.parse(address))
    except ValueError:
        meant = "HOST:PORT"
    return f"'{text}' is a URL; write {meant}, without {scheme}://"


def ip_of(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None


def is_wildcard(host: str) -> bool:
    """Whether the host is a wildcard address such as 0.0.0.0, which a node can listen on but nothing can connect to."""
    address = ip_of(host)
    return host == "*" if address is None else address.is_unspecified


def is_loopback(host: str) -> bool:
    address = ip_of(host)
    return host == "localhost" if address is None else address.is_loopback
