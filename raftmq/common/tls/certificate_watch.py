"""What a node knows of certificates that are about to lock someone out, for its status and its metrics."""

from __future__ import annotations

import heapq
import time
from collections.abc import Iterable
from contextlib import suppress

from raftmq.common.tls import DOMAIN
from raftmq.common.tls.pem import CertificateError

USERS_MAX = 10_000
REPORTED_MAX = 100
SHORT_LIVED_S = 36 * 3600
"""A certificate that is valid for less is renewed by a machine, and is always about to expire."""
KEPT_S = 86_400
"""How long an expired certificate is still reported."""


class CertificateWatch:
    """The expiry of the client certificates that a node has seen since it started, and its own unusable files."""

    def __init__(self) -> None:
        self._expires_s_by_user: dict[str, int] = {}
        """The latest expiry among each user's certificates, beginning with the user who connected longest ago."""
        self.file_problems: dict[object, str] = {}
        """Why a listener cannot use its files as they are now, or "" if it can. Any thread may set a value."""

    def note_certificate(self, user: str, names: Iterable[str], not_before_s: float, not_after_s: float) -> None:
        """Note the certificate of an authenticated client. `names` are its alternative names, which reveal a node."""
        if not user or not_after_s - not_before_s < SHORT_LIVED_S or any(name.endswith(f".{DOMAIN}") for name in names):
            return
        self._expires_s_by_user[user] = max(int(not_after_s), self._expires_s_by_user.pop(user, 0))
        if len(self._expires_s_by_user) > USERS_MAX:
            del self._expires_s_by_user[next(iter(self._expires_s_by_user))]

    def note_pem(self, user: str, pem: bytes) -> None:
        from raftmq.common.tls.certificates import parse  # slow to import, and not needed in plain text

        with suppress(CertificateError):
            certificate = parse(pem, user)
            self.note_certificate(
                user, certificate.names, certificate.not_before.timestamp(), certificate.not_after.timestamp()
            )

    def clients(self) -> dict[str, int]:
        """Return the `REPORTED_MAX` users whose certificates expire first, with the time in Unix seconds.

        Distant dates are included, because they show that a user has renewed a certificate that another node has seen.
        """
        oldest_s = time.time() - KEPT_S
        current = ((expires_s, user) for user, expires_s in self._expires_s_by_user.items() if expires_s > oldest_s)
        return {user: expires_s for expires_s, user in heapq.nsmallest(REPORTED_MAX, current)}

    def problems(self) -> list[str]:
        """Return why the node could not start with its certificate files as they are now."""
        return sorted(set(filter(None, self.file_problems.values())))
