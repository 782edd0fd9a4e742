"""Names the cause of a queue's lack of progress, for the queue list, alerts, diagnostics and metrics."""

from __future__ import annotations

from shlex import quote
from typing import NamedTuple

from raftmq.common.durations import describe_duration
from raftmq.core.metadata.cross_protocol_queues import AMQP
from raftmq.core.metadata.policy_definitions import ALERT_AFTER
from raftmq.health.assessment import count
from raftmq.node.monitoring.queue_progress import ProgressSummary
from raftmq.v1 import monitoring_pb2

Step = tuple[str, str]
"""A piece of advice, and the command for it or ""."""


class Cause(NamedTuple):
    """Why a queue is stuck. `title` follows the queue's name."""

    is_urgent: bool
    title: str
    detail: str
    steps: list[Step]


def add_progress(row: monitoring_pb2.QueueActivity, latest: ProgressSummary, partition: int) -> None:
    """Fill in what the samples of one partition show. `finalize_queue_state` completes the row."""
    row.state = latest.state
    row.redelivered_per_s = latest.redelivered_per_s
    row.discarded = latest.discarded
    row.is_busy = latest.is_busy or row.leased > 0
    if latest.lasting_ms:
        row.state_for.FromMilliseconds(latest.lasting_ms)
    if latest.unattended_ms:
        row.unattended_for.FromMilliseconds(latest.unattended_ms)
    if (suspect := latest.suspect) is not None:
        message = row.stuck_message
        message.partition, message.offset, message.failures = partition, suspect.offset, suspect.failures
        message.is_held = latest.is_held


def has_dead_letters(row: monitoring_pb2.QueueActivity) -> bool:
    """Return whether a queue has dead letters that are not on their way to a destination."""
    return row.parked > row.forwarding


def finalize_queue_state(row: monitoring_pb2.QueueActivity) -> None:
    """Set a queue's final state, once `row` has the sums and the worst state of its partitions."""
    row.has_dead_letters = has_dead_letters(row)
    if row.is_busy or row.leased:
        row.ClearField("unattended_for")
    if row.paused:
        row.state = monitoring_pb2.QUEUE_STATE_PAUSED
    elif row.open_breakers:
        row.state = monitoring_pb2.QUEUE_STATE_BREAKER_OPEN
    elif row.HasField("unattended_for"):
        row.state = monitoring_pb2.QUEUE_STATE_NO_CONSUMER
    else:
        return
    row.ClearField("stuck_message")
    row.ClearField("state_for")
    if row.state == monitoring_pb2.QUEUE_STATE_NO_CONSUMER:
        row.state_for.CopyFrom(row.unattended_for)


def cause_of(row: monitoring_pb2.QueueActivity) -> Cause | None:
    """Describe why a queue is stuck. Return None if it is healthy or paused, or if its circuit breaker is open."""
    queue = f"{quote(row.topic)} {quote(row.group)}"
    message = row.stuck_message
    named = "a message" if row.is_transient else f"message {message.partition}@{message.offset}"
    backlog = row.ready + row.unseen + row.waiting
    lost = f", and {row.discarded:,} expired or were dropped" * (row.discarded > 0)
    held = f"a consumer holds {named} and does not acknowledge it"
    failed = f"{named} has failed {count(message.failures, 'time')}"
    consumers = f"raftmq connection list --topic {quote(row.topic)} --group {quote(row.group)}"
    if row.group == AMQP:
        if_held = [("find the consumer, and restart it or close its connection to requeue its messages", consumers)]
        give_up = "fix the consumer, or have it reject such a message without requeueing it", ""
    else:
        if_held = [("find the consumer and restart it: its messages return when their leases expire", consumers)]
        give_up = "fix the consumer, or limit the deliveries", f"raftmq queue set {queue} deliveries_max=5"
    history = f"raftmq explain record {quote(row.topic)} {message.partition} {message.offset}"
    if_failed = [("show who received the message and why it failed", history)] * (not row.is_transient) + [give_up]
    is_halted = not row.acknowledged_per_s
    match row.state:
        case monitoring_pb2.QUEUE_STATE_NO_CONSUMER:
            why = f"no consumer is receiving messages: {count(row.ready + row.unseen, 'message')} ready{lost}"
            steps = [("start the application that consumes this queue", ""), _raise_wait_limit_advice(row)]
            return Cause(False, "has no active consumers", why, steps)
        case monitoring_pb2.QUEUE_STATE_HUNG_CONSUMER:
            why = f"{held}; {row.leased:,} in flight and {backlog:,} waiting{lost}"
            return Cause(is_halted, "has a hung consumer", why, [*if_held, _raise_wait_limit_advice(row)])
        case monitoring_pb2.QUEUE_STATE_FAILING_MESSAGE if not row.HasField("stuck_message"):
            steps = [("find the consumers, and fix the error in their logs", consumers)]
            return Cause(True, "has failing consumers", f"every delivery ends without an acknowledgement{lost}", steps)
        case monitoring_pb2.QUEUE_STATE_FAILING_MESSAGE:
            return Cause(is_halted, "has a message that keeps failing", failed, if_failed)
        case monitoring_pb2.QUEUE_STATE_BLOCKED_KEY:
            why, steps = (held, if_held) if message.is_held else (failed, if_failed)
            steps.append(("show the blocked messages", f"raftmq queue peek {queue} --state waiting"))
            return Cause(True, "has a blocked ordering key", f"{why}, and it blocks the messages with its key", steps)
        case monitoring_pb2.QUEUE_STATE_TOO_FEW_CONSUMERS:
            left = count(backlog + row.leased, "message")
            oldest = describe_duration(row.oldest_age.ToMilliseconds())
            why = f"messages arrive faster than they are finished: the backlog is {left}, the oldest {oldest} old{lost}"
            steps = [("add consumers, or make them faster", consumers), _raise_wait_limit_advice(row)]
            return Cause(False, "has too few consumers", why, steps)
    return None


def _raise_wait_limit_advice(row: monitoring_pb2.QueueActivity) -> Step:
    advice = "if this is normal, set the longest acceptable wait, or 0 for no alert"
    if row.is_transient:  # There is no command, because a new policy would replace the one that the queue has.
        return f"{advice}, with the key {ALERT_AFTER} in the queue's policy", ""
    return advice, f"raftmq queue set {quote(row.topic)} {quote(row.group)} alert_after_ms=1h"
