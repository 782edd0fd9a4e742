"""Prevents a delivery token from acknowledging a message in another queue group or cluster, by prefixing the lease
secret in the token with a hash of both ids.

While a lease exists, its secret proves that a token belongs to it. A group with ``late_acks`` also accepts an
acknowledgement after the lease and its secret are forgotten, and lease numbers and offsets alone do not identify a
message: they repeat in other groups, in a topic or group that is created again, and in a restored cluster. A secret
therefore starts with its scope::

    scope (8 bytes: a hash of the cluster id and the group id)   random (8 bytes)

If the call has an attempt id, a hash of that takes the last six bytes (``inherited_leases``). That gives nothing away:
whoever knows the id can get the tokens by repeating the call.

Group ids are never reused within a cluster, and a restored cluster has a new id. Tokens and log entries keep their
format, so nodes of older releases accept these secrets, and replicas need no new rule. The secrets that those nodes
issue have no scope. They work for as long as their lease exists, but not for a late acknowledgement: the message is
delivered again, which is safe.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from raftmq.common.ids import LeaseId, QueueId
from raftmq.core.partition.queues.commands import SECRET_BYTES
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.node.queues.request_types import Leases

SCOPE_BYTES = 8
TAG_BYTES = 6
NO_LEASE = 0
"""No lease has this number, so every replica rejects an acknowledgement that names it with LEASE_EXPIRED."""


class LeaseScope:
    """Creates lease secrets, which prove that a delivery token is genuine, and recognises those of its own queue group
    and cluster.
    """

    def __init__(self, cluster_id: str, queue: QueueId) -> None:
        self._prefix, self._grace_prefix = (
            blake2b(f"{cluster_id}/{queue}{suffix}".encode(), digest_size=SCOPE_BYTES).digest()
            for suffix in ("", "/grace")
        )

    def new_secret(self, entropy: Callable[[int], bytes], *, has_grace: bool = False, attempt_id: str = "") -> bytes:
        secret = (self._grace_prefix if has_grace else self._prefix) + entropy(SECRET_BYTES - SCOPE_BYTES)
        return secret[:-TAG_BYTES] + attempt_tag(attempt_id) if attempt_id else secret

    def has_grace(self, secret: bytes) -> bool:
        """Return whether the lease with this secret is longer than was requested (``lease_grace``)."""
        return secret.startswith(self._grace_prefix)

    def invalidate_foreign_leases(self, leases: Leases, state: QueueGroup | None) -> Leases:
        """Return the `leases` of an acknowledge or reject request, with the invalid id NO_LEASE in place of each that
        may belong to another queue group, so that it is rejected.

        The request still goes through the log, so a deposed leader cannot answer it from outdated state.
        """
        checked: Leases = {}
        for (lease, secret), positions in leases.items():
            is_own = secret.startswith((self._prefix, self._grace_prefix))
            is_own = is_own or (state is not None and _has_matching_lease(state, LeaseId(lease), secret))
            checked.setdefault((lease if is_own else NO_LEASE, secret), []).extend(positions)
        return checked


def attempt_tag(attempt_id: str) -> bytes:
    return blake2b(attempt_id.encode(), digest_size=TAG_BYTES).digest()


def _has_matching_lease(state: QueueGroup, lease_id: LeaseId, secret: bytes) -> bool:
    """Return whether the queue group has a lease with this id and secret. If messages were moved from that lease to
    another one, check the other lease instead."""
    moved = state.leases.moved.get(lease_id, {})
    lease = state.leases.get(next(iter(moved.values()), lease_id))
    return lease is not None and lease.secret == secret
