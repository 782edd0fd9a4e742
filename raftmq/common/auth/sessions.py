"""Session tokens, which state who logged in and until when, with a signature that every node can verify.

    rmq1.BASE64URL(signature, kind, version, expiry, name)
    rmq1.BASE64URL(signature, kind, version, expiry, issuer, number of groups, groups, name)    for OpenID Connect

All nodes have the signing key (``node.controller.session_keys``). So a client logs in once, at any node, and no
node keeps a session table that a restart would lose. A session ends when it expires, or when its user is deleted or
gets a new password, both of which change the user's version. A logout also ends it: the metadata lists logged-out
sessions until they would have expired. This module does no I/O.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import struct
from enum import IntEnum

from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import Unauthenticated

PREFIX = "rmq1."
BY_CERTIFICATE = "CERTIFICATE"
"""The name of the login mechanism in ``certificate_login``. The other mechanisms are in ``scram``."""
LIFETIME_S = 12 * 3600
"""The lifetime of a session, after which the password is needed again. Clients log in again automatically before
then.
"""
PROVEN_S = 120
"""For this long after login, a session proves that its holder knows the password. Later, it may have been copied."""
COOKIE_LIFETIME_S = LIFETIME_S - PROVEN_S
"""The lifetime of a browser session. It never proves knowledge of the password, as pages are left open on shared
machines."""
TOKEN_BYTES_MAX = 32 * 1024
"""The size limit of any bearer token. A JSON Web Token with 200 group ids has about 11 KiB."""
GROUPS_MAX = 200
"""The maximum number of groups in a session. With the longest name, the token then still fits in a cookie."""
_SIGNATURE_BYTES = 32
_HEAD = struct.Struct(">BQQ")
"""Kind, version and expiry."""
_PROVIDER = struct.Struct(">QB")
"""The issuer's id and the number of groups."""


def check_token_size(token: str) -> None:
    """Raise Unauthenticated if a bearer token is too large."""
    if len(token) > TOKEN_BYTES_MAX:
        raise Unauthenticated(
            f"the token has {len(token)} bytes, and the limit is {TOKEN_BYTES_MAX}: put fewer groups into it"
        )


class SessionKind(IntEnum):
    """How the caller authenticated. The numbers appear in tokens: never change or reuse one."""

    PASSWORD = 1
    CERTIFICATE = 2
    """The client authenticated with a certificate outside the TLS handshake. Its name need not be a known user."""
    OPENID = 3
    """The user logged in to the console at an OpenID provider."""


@frozen
class Session:
    kind: SessionKind
    name: str
    version: int
    """The user's version at login, or 0 unless this is a PASSWORD session."""
    expires_s: int
    """The expiry in seconds since the Unix epoch, which also identifies the session among those of its user."""
    issuer_id: int = 0
    group_ids: tuple[int, ...] = ()
    """The user's groups at login. Only an OPENID session has an issuer and groups; see ``token_groups``."""

    @property
    def proven_until_s(self) -> int:
        return 0 if self.kind is SessionKind.OPENID else self.expires_s - COOKIE_LIFETIME_S


class SessionSigner:
    def __init__(self, secret: bytes, cluster_id: str) -> None:
        """Create a session token signer whose key is derived from `secret` and the cluster's id."""
        assert secret, "a signature without a secret proves nothing"
        self._key = hmac.digest(secret, b"session " + cluster_id.encode(), "sha256")
        # With a key of their own, these sessions are rejected by releases that would misread them.
        self._openid_key = hmac.digest(self._key, b"\0openid", "sha256")

    def sign(self, session: Session) -> str:
        content = _HEAD.pack(session.kind, session.version, session.expires_s)
        if session.kind is SessionKind.OPENID:
            count = len(session.group_ids)
            content += _PROVIDER.pack(session.issuer_id, count) + struct.pack(f">{count}Q", *session.group_ids)
        content += session.name.encode()
        return PREFIX + base64.urlsafe_b64encode(self._signature(content) + content).decode().rstrip("=")

    def read(self, token: str) -> Session | None:
        """Return the session of a token, even if it has expired, or None if no node of this cluster signed the
        token.
        """
        text = token.removeprefix(PREFIX)
        try:
            data = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        except binascii.Error, ValueError:
            return None
        signature = data[:_SIGNATURE_BYTES]
        content = data[_SIGNATURE_BYTES:]
        if len(content) <= _HEAD.size or not hmac.compare_digest(signature, self._signature(content)):
            return None
        kind, version, expires_s = _HEAD.unpack_from(content)
        rest = content[_HEAD.size :]
        issuer_id = 0
        group_ids = ()
        if kind == SessionKind.OPENID:
            issuer_id, count = _PROVIDER.unpack_from(rest)
            group_ids = struct.unpack_from(f">{count}Q", rest, _PROVIDER.size)
            rest = rest[_PROVIDER.size + 8 * count :]
        return Session(SessionKind(kind), rest.decode(), version, expires_s, issuer_id, group_ids)

    def _signature(self, content: bytes) -> bytes:
        return hmac.digest(self._openid_key if content[0] == SessionKind.OPENID else self._key, content, "sha256")
