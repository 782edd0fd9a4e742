"""Describes the listener through which a client connected, for authentication, keepalive and advertised addresses."""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import field
from typing import Any

from raftmq.common.auth.principals import AlternativeNameKind, Caller, caller_from_certificate
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.tls.certificate_watch import CertificateWatch

KEEPALIVE_MS = 30_000


@frozen
class ListenerProfile:
    name: str = ""
    """The listener's name in the configuration. It is empty for the node's own ports."""
    allows_plain_text_passwords: bool = False
    user_name_from: AlternativeNameKind | None = None
    """The kind of subject alternative name that identifies a client whose certificate has no common name."""
    keepalive_ms: int = KEEPALIVE_MS
    """The silence after which a connection is probed."""
    certificate_watch: CertificateWatch = field(default_factory=CertificateWatch, compare=False)

    def caller_of(self, certificate: Mapping[str, Any] | None) -> Caller:
        """Return the caller for a peer `certificate` from Python's ``ssl``, and note when it expires."""
        caller = caller_from_certificate(certificate, self.user_name_from)
        if certificate and "notAfter" in certificate:
            names = (str(name) for _, name in certificate.get("subjectAltName", ()))
            validity = (ssl.cert_time_to_seconds(certificate[key]) for key in ("notBefore", "notAfter"))
            self.certificate_watch.note_certificate(caller.name, names, *validity)
        return caller

    def accepts_passwords(self, *, is_encrypted: bool) -> bool:
        """Return whether a client may send its password over a connection of this listener."""
        return is_encrypted or self.allows_plain_text_passwords


DEFAULT_PROFILE = ListenerProfile()
current_listener: ContextVar[ListenerProfile] = ContextVar("current_listener", default=DEFAULT_PROFILE)
"""The listener of the current connection or call.

Each port sets it when it accepts a connection, and the tasks that serve the connection inherit it. Code that runs
outside a connection gets the default, which is the strictest profile.
"""
