"""The request and result types of ``GroupCalls``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count, groupby, repeat
from operator import itemgetter
from typing import NamedTuple

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LeaseId, ProducerId, QueueId
from raftmq.core.partition.queues.commands import Settle, Status
from raftmq.core.partition.queues.commands import SettleKind as SettleKind
from raftmq.core.partition.queues.delivery_state import GroupCounts
from raftmq.node.partition.leader.append import AppendRequest
from raftmq.node.partition.leader.transactions import Enlistment
from raftmq.v1 import types_pb2

GRANT_TIMEOUT_MS = 5_000
"""How long a call waits for its grant to be committed, besides its wait for messages."""

# -- receive -----------------------------------------------------------------------------------------------------------


@frozen
class ReceiveRequest:
    """A worker's request for messages."""

    worker: str
    messages: int
    """Maximum number of messages, at least 1."""
    bytes: int
    """Soft limit on the size of the records. The message that exceeds it is the last."""
    lease_ms: int
    wait_ms: int = 0
    """How long to wait if no message is ready."""
    attempt_id: str = ""
    """A retry with the same id gets the same messages if the first response was lost. Empty disables this."""
    leaves: bool = False
    """Whether the worker is leaving. It then gets no messages, from this call or from its waiting calls."""
    run_max: int = 0
    """Maximum number of messages per key in a group ordered by key. 0 means one."""
    reuses_id: bool = False
    """Whether this counts as a new call if the earlier one with `attempt_id` has ended and left nothing to repeat."""
    weight: int = 1
    """The number of consumers that the worker stands for."""
    priority: int = 0
    """Waiting calls with a higher priority are served first."""
    wants_grace: bool = False
    """Whether the lease is to have a grace period (``lease_grace``)."""

    @property
    def timeout_ms(self) -> int:
        """The time limit for the wait for messages and the commit of their lease together."""
        return self.wait_ms + GRANT_TIMEOUT_MS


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
    """When it was first delivered, or 0 if unknown."""


def first_deliveries(
    lease: int, offset: int, records: Sequence[types_pb2.Record], wall_ms: int, now_ms: int
) -> Iterator[Delivery]:
    """Return the first deliveries of consecutive records from `offset` on, without a Python call for each."""
    fields = zip(repeat(lease), count(offset), records, repeat(1), repeat(0), repeat(wall_ms), repeat(now_ms))
    return map(partial(tuple.__new__, Delivery), fields)


@frozen
class ReceiveResult:
    """The result of a receive call. It has no deliveries if none arrived in time."""

    secret: bytes
    """The secret of the lease. Only a request with this secret may settle its messages."""
    lease_ms: int
    """How long the lease lasts, counted from when it was proposed, or from when the call arrived if that was later."""
    waited_ms: int
    """How long the call waited before the lease was proposed."""
    deliveries: list[Delivery]
    ready: int = 0
    """The number of remaining messages, including those that are not enqueued yet."""
    acked: list[Status] | None = None
    """The status of each message that the call acknowledged, if it brought any."""
    is_suspect: bool = False
    """Whether the only delivery is of a message that may have crashed a worker (``suspects``)."""


# -- settle ------------------------------------------------------------------------------------------------------------


class DeliveryToken(NamedTuple):
    """The decoded content of a delivery token, which identifies one message under one lease."""

    lease: int
    offset: int
    secret: bytes


Leases = dict[tuple[int, bytes], list[int]]
"""Positions of tokens in their request, by lease and secret."""


@frozen
class SettleRequest:
    """A request to settle leased messages in the same way, for example to acknowledge or release them all."""

    tokens: Sequence[DeliveryToken]
    kind: SettleKind
    timeout_ms: int
    delay_ms: int | None = None
    """The delay for RETRY, or None to use the group's back-off."""
    reason: str = ""
    """The reason for PARK."""
    error: str = ""
    """For RETRY and PARK, a description of the failure for operators."""
    processed_keys: Sequence[bytes] = ()
    """For ACK, one key per message to mark as processed atomically, or empty."""
    undelivered: bool = False
    """For RELEASE, whether the messages never reached a worker."""

    def ops(self, queue: QueueId, leases: Leases) -> list[Settle]:
        """Return one Settle operation per lease. `leases` maps each lease to the positions of its delivery tokens in
        this request."""
        keys = self.processed_keys
        offsets = list(map(itemgetter(1), self.tokens))
        return [
            Settle(
                queue, LeaseId(lease), secret, self.kind, list(map(offsets.__getitem__, positions)),
                self.delay_ms, self.reason, self.error, [keys[position] for position in positions] if keys else (),
                self.undelivered,
            )
            for (lease, secret), positions in leases.items()
        ]  # fmt: skip


@frozen
class TransactionalAckRequest:
    """A request to acknowledge messages within a producer's transaction."""

    tokens: Sequence[DeliveryToken]
    producer_id: ProducerId
    producer_epoch: int
    timeout_ms: int
    enlistment: Enlistment | None = None
    """The partition's enlistment in the transaction, or None if the transaction is already open here."""


@frozen
class ExtendRequest:
    """A request to make leases last `lease_ms` from now. A lease is extended for all of its messages."""

    tokens: Sequence[DeliveryToken]
    lease_ms: int
    timeout_ms: int
    alone: bool = False
    """Whether to change the deadline of only these messages, even if the new one is earlier."""


@frozen
class PublishRequest:
    """A request to acknowledge messages and append a batch in the same entry."""

    acks: SettleRequest
    """The acknowledgements. Their kind is ACK, and there is at least one token."""
    append: AppendRequest
    """The batch to append. Its ``settled`` is filled in from `acks`."""


def group_tokens_by_lease(tokens: Sequence[DeliveryToken]) -> Leases:
    leases: Leases = {}
    first = 0
    for lease, run in groupby(map(itemgetter(0, 2), tokens)):
        after = first + len(list(run))
        leases.setdefault(lease, []).extend(range(first, after))
        first = after
    return leases


# -- describe ----------------------------------------------------------------------------------------------------------


class GroupDepth(NamedTuple):
    """The number of a partition's records in each state, for one queue group."""

    counts: GroupCounts | None
    """Counts of the enqueued records, or None if the partition does not know the group yet."""
    unseen: int
    """Number of records that the group has not enqueued yet."""
    breaker_until_ms: int | None = None
    """Wall time until which the circuit breaker is open, or was open if nothing has succeeded since. None if it is
    closed."""
    is_trying: bool = False
    """Whether the breaker is half-open and lets one message through at a time."""
    enqueued_from_floor: int = 0
    """Number of enqueued records from the first unfinished one on, in any state."""
    lost: range = range(0)
    """The first offsets that the group still needs and that are in a lost tiered object."""
