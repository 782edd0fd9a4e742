"""Checks the Host header of HTTP requests, to protect a cluster without authentication from DNS rebinding.

In that attack, a web site points its own name at a node, and its page then reads the node's responses in the browser.
"""

from __future__ import annotations

import ipaddress
import socket
from urllib.parse import urlsplit

from raftmq.server.observe.node_components import NodeParts

_PRIVATE_SUFFIXES = (".svc", ".local", ".internal")


class HostNames:
    """The names by which clients may address this node."""

    def __init__(self, parts: NodeParts) -> None:
        config = parts.config
        self._names = {"localhost", socket.gethostname().lower(), config.client_address.host.lower()}
        self._names |= {node.host.lower() for node in config.cluster.nodes}
        self._names |= {
            (listener.advertised_host or "localhost").lower() for listener in config.entry.named_listeners.values()
        }

    def is_own(self, host: str) -> bool:
        """Return whether the Host header `host` has an IP address, localhost, or a name from the configuration."""
        name = _name(host)
        if name in self._names or name.endswith(".localhost"):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True


def is_private(host: str) -> bool:
    """Return whether the Host header `host` has a name that cannot be registered in public DNS, such as the name of a
    Docker or Kubernetes service."""
    name = _name(host)
    return bool(name) and ("." not in name or name.endswith(_PRIVATE_SUFFIXES))


def _name(host: str) -> str:
    try:
        return (urlsplit(f"//{host}").hostname or "").removesuffix(".")
    except ValueError:
        return ""
