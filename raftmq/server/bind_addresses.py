"""Chooses and checks the addresses on which a node listens, before it opens any port."""

from __future__ import annotations

import errno
import socket
import time
from contextlib import suppress
from dataclasses import replace

import structlog

from raftmq.config import NodeConfig, is_wildcard
from raftmq.config.address import ip_of, is_loopback

OWN_NAME_ADDRESS = "127.0.1.1"
"""Debian and Ubuntu map the machine's own name to this address in /etc/hosts."""
BOOT_S = 300
"""For this long after the machine has booted, its network interfaces may still get their addresses."""

_log = structlog.get_logger(__name__)


class ForeignAddress(Exception):
    """The node is configured to listen on an address that its machine does not have."""

    def __init__(self, config: NodeConfig, host: str, *, may_appear: bool) -> None:
        super().__init__(
            f"this machine does not have the address {host}. If it is a public address that is forwarded here, as in "
            f"a cloud, set 'bind: 0.0.0.0' for node {config.host_id}. If it is another node's, correct --node"
        )
        self.may_appear = may_appear
        """Whether the machine's network may still be starting."""


def with_bind_address(config: NodeConfig) -> NodeConfig:
    """Return the configuration with the address to listen on. This resolves names, so it blocks.

    A node whose `host` is the machine's own name listens on all addresses if that name means loopback only here. The
    configuration already counts any name as open to the network. Raises ForeignAddress, or ``socket.gaierror``.
    """
    entry = config.entry
    if entry.bind is None and ip_of(entry.host) is None and not is_loopback(entry.host):
        addresses = _resolve(entry.host)
        if OWN_NAME_ADDRESS in addresses:
            _log.info("listening on all addresses", reason=f"{entry.host} is {OWN_NAME_ADDRESS} on this machine")
            config = replace(config, entry=entry.model_copy(update={"bind": "::"}))
        elif all(map(is_loopback, addresses)):
            _log.warning("this node's host name is a loopback address", host=entry.host, address=addresses[0])
    for host in dict.fromkeys(address.host for address in config.bind_addresses if not is_wildcard(address.host)):
        addresses = _resolve(host)
        if not any(map(_is_local_address, addresses)):
            raise ForeignAddress(config, host, may_appear=_uptime_s() < BOOT_S or not any(map(_has_route, addresses)))
    return config


def _resolve(host: str) -> list[str]:
    try:
        return [str(address_info[4][0]) for address_info in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]
    except socket.gaierror as error:
        raise socket.gaierror(error.errno, f"the host name {host} cannot be resolved: {error.strerror}") from None


def _is_local_address(address: str) -> bool:
    """Return False only if the address is not this machine's. Opening the ports reports any other problem."""
    try:
        with _open_udp_socket(address) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def _has_route(address: str) -> bool:
    """Look up a route to the address. Connecting a UDP socket sends nothing."""
    with suppress(OSError), _open_udp_socket(address) as probe:
        probe.connect((address, 1))
        return True
    return False


def _open_udp_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


def _uptime_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)
