"""Limits how long a worker can hold a message by repeatedly extending its lease."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.commands import Status
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.request_types import ExtendRequest
from raftmq.settings import LEASE_MS_MAX


@frozen
class ConsumerTimeout:
    """Stops extending a lease once it is `timeout_ms` old, so that it expires. 0 means no timeout.

    A worker that sets a message's own deadline (`alone`) is not hung, so it gets at least the 12 hours of SQS.

    The leader decides this before it proposes anything, so replicas need not agree on the setting.
    """

    timeout_ms: int = 0
    wall_ms: Callable[[], int] = int

    async def extend(self, group: GroupCalls, request: ExtendRequest) -> tuple[list[Status], int | None]:
        """Extend the leases in `request`. Leases older than the consumer timeout are not extended, and are reported as
        expired.
        """
        if not self.timeout_ms or not request.lease_ms or (state := group.state) is None:
            return await group.extend(request)
        limit_ms = self.wall_ms() - (max(self.timeout_ms, LEASE_MS_MAX) if request.alone else self.timeout_ms)
        leases = {number: state.leases.get(LeaseId(number)) for number in {token.lease for token in request.tokens}}
        overdue = {number for number, lease in leases.items() if lease and 0 < lease.granted_ms <= limit_ms}
        kept = [token for token in request.tokens if token.lease not in overdue]
        statuses, left_ms = await group.extend(replace(request, tokens=kept)) if kept else ([], None)
        results = iter(statuses)
        return [Status.LEASE_EXPIRED if token.lease in overdue else next(results) for token in request.tokens], left_ms
