"""Keeps the leases of AMQP consumers from expiring merely because the cluster is overloaded.

A node leases messages for its AMQP consumers and extends the leases itself. The extensions take the same path as
messages, so on an overloaded cluster they come too late, and the redeliveries add to the load. The leader therefore
makes each such lease `GRACE_MS` longer than requested, and ends it at the requested time unless its holder is alive and
the nodes are running late. A leader that is too busy to check leaves the lease alone.

The node requests this grace period with ``ReceiveRequest.lease_grace``. The lease's secret says that it has one, and
the worker's name says which node holds it, so a later leader knows both.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache, partial
from itertools import islice

from raftmq.common.ids import NodeId, Tick
from raftmq.core.partition.queues.commands import ChangeLeaseDeadline, LeaseDeadlineChanged, QueueAnswer, Status
from raftmq.errors import RaftmqError
from raftmq.node.queues.lease_secrets import LeaseScope
from raftmq.node.queues.outputs import ENTRY_MESSAGES
from raftmq.node.queues.views import GroupView
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats

GRACE_MS = 50_000
LATE_MS = 200
"""A node that handles requests this late counts as overloaded."""
SILENT_MS = 10_000
"""A holder that has not been heard for this long has no excuse."""
STEP_MESSAGES = ENTRY_MESSAGES // 2
"""An entry ends the leases of this many messages, and also requeues as many from the entry before."""
_WORKER = re.compile(r"amqp-node-([0-9]{1,9})-")


def amqp_worker_name(node: NodeId, suffix: str) -> str:
    """Return a name for the worker that stands for a node's AMQP consumers."""
    return f"amqp-node-{node}-{suffix}"


@lru_cache(maxsize=4096)
def node_of_amqp_worker(worker: str) -> NodeId | None:
    """Return the node whose AMQP consumers `worker` stands for, or None for any other worker."""
    match = _WORKER.match(worker)
    return None if match is None else NodeId(int(match[1]))


def is_excused_by_overload(heartbeats: NodeHeartbeats, me: NodeId, now: Tick, holder: NodeId) -> bool:
    """Return whether the node `holder` is alive, and overload may be why it has not extended a lease."""
    alive = [node for node in heartbeats.nodes if heartbeats.silence_ms(node, now) < SILENT_MS]
    delays_ms = [peer.lateness + peer.waiting_ms for peer in map(heartbeats.peer, alive)]
    delays_ms.append(heartbeats.loop_delay + heartbeats.waiting_ms())
    return holder in (me, *alive) and max(delays_ms) >= LATE_MS


class LapsedLeases:
    """Ends one queue group's leases that are in their grace period, `STEP_MESSAGES` records at a time."""

    def __init__(self, group: GroupView, scope: LeaseScope) -> None:
        self._group = group
        self._scope = scope
        self._is_ending = False

    def end(self, excuses: Callable[[NodeId], bool]) -> int | None:
        """Start to end the leases whose holder is not excused. Return the milliseconds until this is due again, or None
        if no node holds a lease.
        """
        group = self._group
        state = self._group.state
        if state is None or all(node_of_amqp_worker(worker) is None for worker in state.leases.holders):
            return None
        if self._is_ending:
            return 0
        deadline = state.leases.next_deadline()
        limit = group.partition.stamp().log_tick + GRACE_MS
        if deadline is None or deadline > limit:
            return deadline and deadline - limit
        ops: list[ChangeLeaseDeadline] = []
        left = STEP_MESSAGES
        for number, lease in state.leases:
            is_late = lease.outstanding and lease.deadline <= limit and not lease.origin
            holder = node_of_amqp_worker(lease.worker) if is_late and self._scope.has_grace(lease.secret) else None
            if holder is not None and not excuses(holder):
                ops.append(
                    ChangeLeaseDeadline(
                        group.queue, number, lease.secret, list(islice(lease.in_flight_offsets(), left)), 0
                    )
                )
                if not (left := left - len(ops[-1].offsets)):
                    break
        for op in ops[:-1]:
            group.outputs.submit(op)
        if ops:
            self._is_ending = True
            group.outputs.submit(ops[-1], partial(self._on_step_done, None if left else excuses))
        return 0

    def _on_step_done(self, excuses: Callable[[NodeId], bool] | None, answer: QueueAnswer | RaftmqError) -> None:
        """Go on with the next step, if there may be one. Its entry also requeues the records of this step."""
        self._is_ending = False
        if excuses is not None and isinstance(answer, LeaseDeadlineChanged) and Status.OK in answer.statuses:
            self.end(excuses)
