"""Names the cause of a work queue's (queue group's) lack of progress, for the queue list, alerts and diagnostics."""

from __future__ import annotations

from typing import NamedTuple

from raftmq.common.health.assessment import count, duration
from raftmq.node.broker.monitoring.queue_progress import STUCK_MS, State
from raftmq.v1 import monitoring_pb2


class Cause(NamedTuple):
    """Why a queue is stuck. `title` follows the queue's name, and `steps` are pairs of advice and a command."""

    is_urgent: bool
    title: str
    detail: str
    steps: list[tuple[str, str]]


def final_state(sampled: State, is_paused: bool, unattended_ms: int, oldest_ms: int) -> State:
    """Combine the worst state that the samples of a queue's partitions show with what is known of the whole queue."""
    if is_paused:
        return monitoring_pb2.QUEUE_STATE_PAUSED
    if unattended_ms >= STUCK_MS:
        return monitoring_pb2.QUEUE_STATE_NO_CONSUMER
    if sampled == monitoring_pb2.QUEUE_STATE_TOO_FEW_CONSUMERS and oldest_ms < STUCK_MS:
        return monitoring_pb2.QUEUE_STATE_HEALTHY
    return sampled


def settle_state(row: monitoring_pb2.QueueActivity) -> None:
    """Set a queue's final state, once `row` has the sums and the worst state of its partitions."""
    state = final_state(row.state, row.paused, row.unattended_for.ToMilliseconds(), row.oldest_age.ToMilliseconds())
    if row.open_breakers and not row.paused:
        state = monitoring_pb2.QUEUE_STATE_BREAKER_OPEN
    if state != row.state:
        row.state = state
        row.ClearField("stuck_message")
        row.ClearField("state_for")
        if state == monitoring_pb2.QUEUE_STATE_NO_CONSUMER:
            row.state_for.CopyFrom(row.unattended_for)


def cause_of(row: monitoring_pb2.QueueActivity) -> Cause | None:
    """Describe a hung consumer, a failing message, a blocked key or too few consumers. Other states return None."""
    queue, message = f"{row.topic} {row.group}", row.stuck_message
    named, lasting = f"message {message.partition}/{message.offset}", duration(row.state_for.ToMilliseconds())
    waiting = count(row.ready + row.unseen + row.waiting, "message")
    held = f"a consumer has held {named} for {lasting} without acknowledging it"
    failed = f"{named} has failed {count(message.failures, 'time')} in {lasting}"
    consumers = f"raftmq connection list --topic {row.topic} --group {row.group}"
    history = f"raftmq explain record {row.topic} {message.partition} {message.offset}"
    if_held = [("find the consumer, and restart it or close its connection to requeue its messages", consumers)]
    if_failed = [
        ("show who received the message and why it failed", history),
        ("fix the consumer, or limit the attempts so that the message is dead-lettered", ""),
    ]
    is_halted = not row.acknowledged_per_s
    match row.state:
        case monitoring_pb2.QUEUE_STATE_HUNG_CONSUMER:
            return Cause(is_halted, "has a hung consumer", f"{held}; the backlog is {waiting}", if_held)
        case monitoring_pb2.QUEUE_STATE_FAILING_MESSAGE:
            return Cause(is_halted, "has a message that keeps failing", failed, if_failed)
        case monitoring_pb2.QUEUE_STATE_BLOCKED_KEY:
            why, steps = (held, if_held) if message.is_held else (failed, if_failed)
            steps.append(("show the blocked messages", f"raftmq queue peek {queue} --state waiting"))
            return Cause(True, "has a blocked ordering key", f"{why}, and it blocks the messages with its key", steps)
        case monitoring_pb2.QUEUE_STATE_TOO_FEW_CONSUMERS:
            oldest = duration(row.oldest_age.ToMilliseconds())
            why = f"messages arrive faster than they are finished: the backlog is {waiting}, the oldest {oldest} old"
            return Cause(False, "has too few consumers", why, [("add consumers, or make them faster", consumers)])
    return None
