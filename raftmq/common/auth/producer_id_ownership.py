"""Binds producer ids to users, so that one user cannot write as, or fence, another user's producers.

    id = mark of the user (17 bits), number (36 bits)

A partition trusts the producer id in a batch, so a client that writes under another producer's id can fence that
producer. With ACLs, each id therefore begins with an owner mark, which is derived from the user name and the cluster
secret. Any node can check the mark, so none has to remember who got which id, and neither clients nor the log format
change. Two users have the same mark with a probability of 1 in 131,071. An attacker cannot choose a name with a given
mark without knowing the secret.

A cluster starts counting in the lower half of the 36 bits, which leaves enough for 100 new producers per second for ten
years. All 53 bits fit exactly into a floating-point number, which is how some languages read them. An id without a mark
was issued before ACLs were enabled, and is accepted.
"""

from __future__ import annotations

import hmac
from collections.abc import Awaitable, Callable
from functools import lru_cache

from raftmq.common.auth.principals import Caller
from raftmq.errors import NotReady, PermissionDenied

NUMBER_BITS = 36
MARK_BITS = 17
TIMEOUT_MS = 10_000
MARKS_MAX = 10_000
"""The number of cached marks."""


class ProducerOwners:
    def __init__(self, secret: Callable[[], bytes], ensure_secret: Callable[[int], Awaitable[None]]) -> None:
        """Create the checker. ``secret`` returns the cluster's secret, which never changes, or b"" if it is not known
        yet.
        """
        self._secret = secret
        self._ensure_secret = ensure_secret
        self._cached_owner_tag = lru_cache(MARKS_MAX)(self._compute_owner_tag)

    async def tag_with_owner(self, caller: Caller, first: int) -> int:
        """Tag the producer id `first` in its high bits as belonging to `caller`, and return the tagged id.

        `first` is the start of a range of ids. The tag is derived from the user name and the cluster secret.

        Raises the errors of ``Controller.ensure_secret``.
        """
        if not self._secret():
            await self._ensure_secret(TIMEOUT_MS)
        return self._cached_owner_tag(caller.name) << NUMBER_BITS | first

    def check(self, caller: Caller, producer_id: int, field: str) -> None:
        """Raise PermissionDenied if the producer id belongs to another user, or NotReady if this node cannot check it
        yet.
        """
        if mark := producer_id >> NUMBER_BITS:
            if not self._secret():
                raise NotReady(
                    "this node cannot check who owns a producer id until it receives the cluster's secret from the "
                    "controller"
                )
            if mark != self._cached_owner_tag(caller.name):
                raise PermissionDenied(f"producer id {producer_id} does not belong to {caller}", field=field)

    def _compute_owner_tag(self, name: str) -> int:
        digest = hmac.digest(self._secret(), b"producer ids " + name.encode(), "sha256")
        return int.from_bytes(digest[:8], "big") % ((1 << MARK_BITS) - 1) + 1
