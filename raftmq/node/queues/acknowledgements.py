"""The per-message statuses of acknowledge and reject requests."""

from __future__ import annotations

from collections.abc import Sequence

from raftmq.core.partition.queues.command_handlers import UNWORKED
from raftmq.core.partition.queues.commands import QueueAnswer, Settled, SettleKind, Status
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.core.partition.queues.settings import RetriesExhaustedAction
from raftmq.node.queues.request_types import Leases, SettleRequest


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


def restore_original_statuses(state: QueueGroup, request: SettleRequest, statuses: list[Status]) -> None:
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
            processed = state.processed.get(request.processed_keys[position])
            if processed is not None and processed.offset != token.offset:
                statuses[position] = Status.ALREADY_PROCESSED
        elif may_end:
            parked = state.parked.get(token.offset)
            if parked is not None and parked.reason not in UNWORKED:
                statuses[position] = Status.PARKED
            elif state.settings.at_end is RetriesExhaustedAction.DROP and token.offset not in state.open:
                statuses[position] = Status.DROPPED
