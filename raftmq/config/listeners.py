"""Defines named listeners, which are additional sets of client ports with their own advertised address and security."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated

from pydantic import AfterValidator

from raftmq.config.field_types import Host, Model, OptionalPath, Port, ReachableHost

ADVERTISED_PORTS = ("client_port", "kafka_port")
"""The ports of the protocols whose clients learn the addresses of other nodes from the cluster."""


def _check_listener_name(name: str) -> str:
    if not re.fullmatch(r"[a-z][a-z0-9]{0,30}", name):
        raise ValueError(f"'{name}' is not a valid name: use 1 to 31 of a-z and 0-9, starting with a letter")
    return name


ListenerName = Annotated[str, AfterValidator(_check_listener_name)]
"""Names have no separators, so that they are unambiguous in environment variables."""


class ListenerEntry(Model):
    bind: Host | None = None
    """The listening address, by default that of the node."""
    client_port: Port | None = None
    """The port for gRPC clients."""
    http_port: Port | None = None
    """The port for the console, metrics and health checks."""
    kafka_port: Port | None = None
    """The port for Kafka clients."""
    amqp_port: Port | None = None
    """The port for RabbitMQ clients."""
    sqs_port: Port | None = None
    """The port for SQS and SNS clients."""
    advertised_host: ReachableHost | None = None
    """The address that is advertised to the clients of this listener, by default the node's `host`."""
    advertised_client_port: Port | None = None
    """The port that is advertised to gRPC clients, by default `client_port`."""
    advertised_kafka_port: Port | None = None
    """The port that is advertised to Kafka clients, by default `kafka_port`."""
    tls: bool | None = None
    """Whether connections use TLS. By default, they do if the cluster has a `tls` section."""
    certificate: OptionalPath = None
    """A server certificate to present instead of the node's, such as one from a public authority."""
    key: OptionalPath = None
    """The private key of `certificate`."""
    client_certificates: bool | None = None
    """Whether clients need a certificate to connect, on all ports but `http_port`. By default, each port requires the
    same as the node's own."""
    allow_plain_text_passwords: bool = False
    """With `tls: false`, also accepts logins that send the password itself: AMQP, Kafka's PLAIN and the console."""

    @property
    def ports(self) -> dict[str, int]:
        """The ports on which the listener accepts connections, by key."""
        return self._ports()

    def problems(self, *, has_tls: bool, has_permissions: bool, is_closed: bool) -> Iterator[tuple[str, str]]:
        """Yield a (key, message) pair for each listener setting that conflicts with the cluster's security settings."""
        if not self.ports:
            yield "", "a listener needs at least one port, such as 'kafka_port'"
        for key in ADVERTISED_PORTS:
            if getattr(self, f"advertised_{key}") and key not in self.ports:
                yield f"advertised_{key}", f"this listener has no '{key}'"
        if (self.certificate is None) != (self.key is None):
            yield "certificate" if self.certificate else "key", "'certificate' and 'key' must be set together"
        for key in ("tls", "certificate", "client_certificates"):
            if getattr(self, key) and not has_tls:
                yield key, "this requires the cluster's 'tls' section"
            elif getattr(self, key) and self.tls is False:
                yield key, "this contradicts 'tls: false'"
        if self.tls is False and is_closed and not has_permissions:
            yield "tls", "clients without TLS cannot present a certificate: add 'permissions', so that they can log in"
        if self.allow_plain_text_passwords and not has_permissions:
            yield "allow_plain_text_passwords", "passwords are checked only with the sections 'permissions' and 'tls'"
        elif self.allow_plain_text_passwords and self.tls is not False:
            yield "allow_plain_text_passwords", "this requires 'tls: false' in the same listener"
