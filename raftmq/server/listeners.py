"""Resolves the client listeners of a node from its configuration: its own ports, and each named listener."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import structlog

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls import NodeTlsFiles
from raftmq.common.tls.node_credentials import PLAIN_TEXT, ListenerSecurity, Security
from raftmq.common.tls.server import ServerTls
from raftmq.config import NodeConfig
from raftmq.config.address import is_loopback
from raftmq.config.listeners import ListenerEntry
from raftmq.node.net.listener_info import ListenerProfile

_log = structlog.get_logger(__name__)


@frozen
class ClientListener:
    """A set of client ports with the same address and security."""

    profile: ListenerProfile
    host: str
    ports: Mapping[str, int]
    """The ports by their configuration key, such as ``kafka_port``."""
    security: ListenerSecurity
    grpc_needs_certificate: bool
    """gRPC cannot make a client certificate optional, so this differs from what the other ports require."""
    serves_console: bool
    serves_reflection: bool


def client_listeners(config: NodeConfig, security: Security) -> list[ClientListener]:
    """Return the node's own ports, followed by its named listeners. Raises CertificateError."""
    tls = config.cluster.tls
    entry = config.entry
    profile = ListenerProfile(
        user_name_from=None if tls is None else tls.user_name_from,
        keepalive_ms=config.cluster.timeouts.client_keepalive_ms,
        certificate_watch=security.certificate_watch,
    )
    default_listener = ClientListener(
        profile,
        entry.bind_host,
        entry.own_ports,
        security,
        grpc_needs_certificate=tls is not None and tls.client_certificates,
        serves_console=config.serves_console,
        serves_reflection=config.serves_reflection,
    )
    return [
        default_listener,
        *(
            _named_listener(config, default_listener, name, listener)
            for name, listener in entry.named_listeners.items()
        ),
    ]


def _named_listener(
    config: NodeConfig, default_listener: ClientListener, name: str, entry: ListenerEntry
) -> ClientListener:
    cluster = config.cluster
    files = config.tls_files
    required = entry.client_certificates
    security: ListenerSecurity = PLAIN_TEXT
    if files is not None and entry.tls is False:
        _log.warning("listener without TLS", listener=name, passwords=entry.allow_plain_text_passwords)
    elif files is not None:
        security = ServerTls(
            NodeTlsFiles(files.roots, entry.certificate or files.certificate, entry.key or files.key),
            accepts_both=cluster.accepts_both and not (entry.tls or required),
            knows_by_certificate=cluster.requires_client_certificates if required is None else required,
            certificate_watch=default_listener.profile.certificate_watch,
        )
    host = config.entry.bind_host_of(entry)
    return ClientListener(
        replace(default_listener.profile, name=name, allows_plain_text_passwords=entry.allow_plain_text_passwords),
        host,
        entry.ports,
        security,
        grpc_needs_certificate=default_listener.grpc_needs_certificate if required is None else required,
        serves_console=is_loopback(host) if cluster.console is None else cluster.console,
        serves_reflection=is_loopback(host) if cluster.reflection is None else cluster.reflection,
    )
