"""Transactional acknowledgements, lease extensions, and the per-message statuses of acknowledge and reject requests.

Messages acknowledged in a transaction are reserved until its end marker, in the same log, decides their fate.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftmq.common.ids import LeaseId
from raftmq.core.partition.queues.command_handlers import UNWORKED
from raftmq.core.partition.queues.commands import (
    Extend,
    Extended,
    QueueAnswer,
    Rejected,
    RejectReason,
    Reserve,
    Retime,
    Retimed,
    Settled,
    SettleKind,
    Status,
)
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.settings import AtEnd
from raftmq.errors import NotReady, PreconditionFailed
from raftmq.node.replica.queues.request_types import ExtendRequest, Leases, ReserveRequest, SettleRequest, by_lease

if TYPE_CHECKING:
    from raftmq.node.replica.queues.group_leader import QueueGroupLeader

RESERVED_MAX = 50_000
"""Maximum number of messages that a transaction acknowledges per partition and group. Every replica applies its end in
one step."""


async def reserve(group: QueueGroupLeader, request: ReserveRequest) -> list[Status]:
    """Reserve messages so that they are acknowledged when a transaction commits. Return the status of each: OK or
    DUPLICATE if it is now reserved.

    Raises FencedProducer, PreconditionFailed if there are too many, or NotReady if the partition first has to be
    enlisted, or enlisted again, with the coordinator. Nothing has happened in these cases.
    """
    state, producer_id = group.state, request.producer_id
    if state is not None and state.leases.reserved_records[producer_id] + len(request.tokens) > RESERVED_MAX:
        raise PreconditionFailed(
            f"a transaction can acknowledge at most {RESERVED_MAX} messages per partition: commit or abort it first",
            field="tokens",
        )
    leases = by_lease(request.tokens)
    ops = [
        Reserve(
            group.queue, LeaseId(lease), secret, [request.tokens[position].offset for position in positions],
            producer_id, request.producer_epoch,
        )
        for (lease, secret), positions in leases.items()
    ]  # fmt: skip
    answers = await group.leader.execute_all(ops, request.timeout_ms, request.enlistment)
    if Rejected(RejectReason.FENCED) in answers:
        raise NotReady(
            "the transaction has already ended in this partition, or the previous one is still open: try again",
            field="transaction",
        )
    return statuses_of(len(request.tokens), leases, answers)


async def extend(group: QueueGroupLeader, request: ExtendRequest) -> tuple[list[Status], int | None]:
    """Extend leases. Return the status of each message, and the milliseconds left on the shortest extended lease, or
    None if none was extended."""
    leases, tokens = by_lease(request.tokens), request.tokens
    ops = [
        Retime(group.queue, LeaseId(lease), secret, [tokens[at].offset for at in positions], request.lease_ms)
        if request.alone
        else Extend(group.queue, LeaseId(lease), secret, request.lease_ms)
        for (lease, secret), positions in leases.items()
    ]
    answers = await group.leader.execute_all(ops, request.timeout_ms)
    statuses = [Status.LEASE_EXPIRED] * len(request.tokens)
    deadlines: list[int] = []
    for answer, positions in zip(answers, leases.values(), strict=True):
        if isinstance(answer, Extended | Retimed):
            found = answer.statuses if isinstance(answer, Retimed) else [Status.OK] * len(positions)
            deadlines += [answer.deadline] if Status.OK in found else []
            for position, status in zip(positions, found, strict=True):
                statuses[position] = status
    return statuses, max(0, min(deadlines) - group.leader.stamp()[0]) if deadlines else None


def statuses_of(count: int, leases: Leases, answers: Sequence[QueueAnswer]) -> list[Status]:
    """Return the status of each of the `count` delivery tokens in an acknowledge or reject request, in request order.
    `answers` has one result for each lease in `leases`.
    """
    if len(answers) == 1 and isinstance(answers[0], Settled):
        return list(answers[0].statuses)
    statuses = [Status.LEASE_EXPIRED] * count
    for answer, positions in zip(answers, leases.values(), strict=True):
        if isinstance(answer, Settled):
            for position, status in zip(positions, answer.statuses, strict=True):
                statuses[position] = status
    return statuses


def repeat_answers(state: QueueGroup, request: SettleRequest, statuses: list[Status]) -> None:
    """Make a retried acknowledge or reject request get the same answer as the original, by replacing DUPLICATE in
    `statuses` with the original status.

    That is ALREADY_PROCESSED if another message had the same idempotency key, or PARKED or DROPPED if the message had
    used its last delivery attempt.
    """
    may_end = request.kind is SettleKind.RETRY or (
        request.kind is SettleKind.RELEASE and state.settings.deliveries_max and not request.undelivered
    )
    for position, (token, status) in enumerate(zip(request.tokens, statuses, strict=True)):
        if status is not Status.DUPLICATE:
            continue
        if request.processed_keys:
            known = state.processed.get(request.processed_keys[position])
            if known is not None and known.offset != token.offset:
                statuses[position] = Status.ALREADY_PROCESSED
        elif may_end:
            parked = state.parked.get(token.offset)
            if parked is not None and parked.reason not in UNWORKED:
                statuses[position] = Status.PARKED
            elif state.settings.at_end is AtEnd.DROP and token.offset not in state.open:
                statuses[position] = Status.DROPPED
