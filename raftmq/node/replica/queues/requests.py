"""Requests to the leader of a partition's queues, and its answers: one object for each call of ``QueueGroupLeader``."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from raftmq.common.frozen import frozen
from raftmq.common.ids import LeaseId, ProducerId, QueueId
from raftmq.core.partition.queues.commands import Settle
from raftmq.core.partition.queues.commands import SettleKind as SettleKind
from raftmq.core.partition.queues.group import GroupCounts
from raftmq.node.replica.leader.append import AppendRequest
from raftmq.node.replica.leader.transactions import Enlistment
from raftmq.v1 import types_pb2

# -- receive -----------------------------------------------------------------------------------------------------------


@frozen
class ReceiveRequest:
    """What a worker is ready to take, and how long it waits for it."""

    worker: str
    messages: int
    """At most; at least 1."""
    bytes: int
    """Of records, softly: the message that exceeds it is the last."""
    lease_ms: int
    wait_ms: int = 0
    """How long to wait where no message is ready."""
    attempt_id: str = ""
    """A repeated call under the same id gets the same messages, if the first answer was lost. Empty: no repetition."""
    leaves: bool = False
    """The worker is gone: it takes nothing, by this call or by those that wait."""
    run_max: int = 0
    """Most messages of one key, in a group ordered by key; 0: one."""
    reuses_id: bool = False
    """It is a new call if the earlier one under `attempt_id` has ended, and there is nothing to repeat."""


class Delivery(NamedTuple):
    """A message that is leased to a worker."""

    lease: int
    offset: int
    record: types_pb2.Record
    attempt: int
    failures: int
    wall_ms: int
    """When it was appended."""
    first_ms: int = 0
    """When it was first delivered; 0: unknown."""


@frozen
class Received:
    """The messages of one call; none if there were none in time."""

    secret: bytes
    """Of the lease: only a request with this secret may settle its messages."""
    lease_ms: int
    """How long the lease lasts, counted from when it was proposed, or from when the call arrived if that was later."""
    waited_ms: int
    """How long the call waited before the lease was proposed."""
    deliveries: list[Delivery]
    ready: int = 0
    """Messages that are left, unseen ones included."""


# -- settle ------------------------------------------------------------------------------------------------------------


class DeliveryToken(NamedTuple):
    """The content of a delivery token: one message under one lease."""

    lease: int
    offset: int
    secret: bytes


Leases = dict[tuple[int, bytes], list[int]]
"""Positions of tokens in their request, by lease and secret."""


@frozen
class SettleRequest:
    """Messages that are settled alike."""

    tokens: Sequence[DeliveryToken]
    kind: SettleKind
    timeout_ms: int
    delay_ms: int | None = None
    """Of RETRY; None: the group's back-off."""
    reason: str = ""
    """Of PARK."""
    error: str = ""
    """Of RETRY and PARK: what went wrong, for operators."""
    processed_keys: Sequence[bytes] = ()
    """Of ACK: one for each message, remembered in the same step; empty: none."""
    undelivered: bool = False
    """Of RELEASE: nobody has seen them."""

    def ops(self, queue: QueueId, leases: Leases) -> list[Settle]:
        """One op for each of `leases`, which are those of its tokens."""
        keys = self.processed_keys
        return [
            Settle(
                queue, LeaseId(lease), secret, self.kind, [self.tokens[position].offset for position in positions],
                self.delay_ms, self.reason, self.error, [keys[position] for position in positions] if keys else (),
                self.undelivered,
            )
            for (lease, secret), positions in leases.items()
        ]  # fmt: skip


@frozen
class ReserveRequest:
    """Messages that are acknowledged in a producer's transaction."""

    tokens: Sequence[DeliveryToken]
    producer_id: ProducerId
    producer_epoch: int
    timeout_ms: int
    enlistment: Enlistment | None = None
    """Of the partition in the transaction; None: that is open here already."""


@frozen
class ExtendRequest:
    """Leases that are to last `lease_ms` from now on. A lease is extended for all of its messages."""

    tokens: Sequence[DeliveryToken]
    lease_ms: int
    timeout_ms: int
    alone: bool = False
    """Only for these messages, and also if that is sooner than before."""


@frozen
class PublishRequest:
    """Messages that are acknowledged, and a batch that is appended in the same entry."""

    acks: SettleRequest
    """Of kind ACK, with at least one token."""
    append: AppendRequest
    """Of the batch; ``settled`` is filled in from `acks`."""


def by_lease(tokens: Sequence[DeliveryToken]) -> Leases:
    leases: Leases = {}
    first = 0
    for lease, run in groupby(map(itemgetter(0, 2), tokens)):
        after = first + len(list(run))
        leases.setdefault(lease, []).extend(range(first, after))
        first = after
    return leases


# -- describe ----------------------------------------------------------------------------------------------------------


class GroupDepth(NamedTuple):
    """How many records of a partition are in which state for a group."""

    counts: GroupCounts | None
    """Of the records that the group knows; None: the partition does not know the group yet."""
    unseen: int
    """Records that the group does not know yet."""
    breaker_until_ms: int | None = None
    """Wall time until which the circuit breaker is open, or was without a success since; None: it is closed."""
    is_trying: bool = False
    """The breaker was open, and lets one message at a time through."""
