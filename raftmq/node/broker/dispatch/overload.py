"""Decides which calls go first on a busy node, and which are rejected when their client has overloaded it."""

from __future__ import annotations

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyRpc
from raftmq.errors import Overloaded
from raftmq.node.net.rejection_limit import RejectionLimit
from raftmq.node.scheduling.scheduler import OVERLOADED_S, WorkClass, collect_wait_s

THROTTLED_PER_S = 10
"""The requests that a listener rejects for their wait. With 100, a flooded node serves about a third less."""
RETRY_AFTER_MAX_MS = 5_000
_RELEASING: frozenset[AnyRpc] = frozenset(
    {
        rpc_methods.ACK,
        rpc_methods.RELEASE,
        rpc_methods.RETRY,
        rpc_methods.PARK,
        rpc_methods.EXTEND,
        rpc_methods.WORK,
        rpc_methods.HEARTBEAT,
        rpc_methods.COMMIT_OFFSETS,
        rpc_methods.END_TRANSACTION,
    }
)


def work_class_of(method: AnyRpc) -> WorkClass:
    return WorkClass.RELEASING if method.free or method in _RELEASING else WorkClass.NEW


def reject_if_overloaded(limit: RejectionLimit) -> None:
    """Raise Overloaded if the current request has waited long for its first turn. Call this before it has any effect.

    Turns are fair, so only the clients that have asked for more than their share wait that long.
    """
    if (waited_s := collect_wait_s()) >= OVERLOADED_S and limit.may_reject():
        raise Overloaded(
            f"this node is saturated, and this client has asked for more than its share: the request has waited for "
            f"{waited_s:.1f} s",
            retry_after_ms=min(int(1000 * waited_s), RETRY_AFTER_MAX_MS),
        )
