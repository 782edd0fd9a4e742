"""Diagnostics for consumer groups and work queues (queue groups). These are pure functions of their leaders'
responses.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from shlex import quote

from raftmq.common.durations import describe_duration
from raftmq.common.virtual_hosts import prefix_of, written_name
from raftmq.health.assessment import Level, count
from raftmq.health.problems import Problem
from raftmq.node.monitoring.diagnostics import Explanation, degraded
from raftmq.node.monitoring.hanging_transactions import BlockedPosition
from raftmq.node.monitoring.stuck_queues import cause_of
from raftmq.v1 import groups_pb2, monitoring_pb2, queue_pb2

BEHIND_MS = 10_000
"""A group counts as up to date while its oldest unread record is younger than this."""
PARTITIONS_SHOWN = 5
SOURCES_SHOWN = 3
HELD_LONG_MS = 60_000
"""A message that is unacknowledged for this long is mentioned. That is not a fault, because some work takes longer."""


# -- consumer groups ---------------------------------------------------------------------------------------------------


def explain_group(group: groups_pb2.DescribeConsumerGroupResponse, now_ms: int) -> Explanation:
    name = group.group
    members = group.members
    behind = sorted(
        (part for part in group.partitions if part.lag), key=lambda part: part.lag_time.ToMilliseconds(), reverse=True
    )
    lag = sum(part.lag for part in behind)
    oldest_ms = behind[0].lag_time.ToMilliseconds() if behind else 0
    total_lag = f"{count(lag, 'record')} of lag" + (f", the oldest {describe_duration(oldest_ms)} old" if lag else "")
    evidence = [f"{count(len(members), 'member')}; {total_lag}"]
    evidence += [_partition_line(part, now_ms) for part in behind[:PARTITIONS_SHOWN]]
    if not members:
        if not lag:
            return Explanation(Level.HEALTHY, "the group has no members and no lag", evidence)
        steps = [
            ("start the application that consumes in this group, or delete the group if it is obsolete", ""),
            ("show its next record without committing it", _peek_record_command(behind[0])),
        ]
        return degraded(Problem.CONSUMER_LAG, "the group has no members, and records are waiting", evidence, steps)
    silent = [
        member
        for member in members
        if 2 * member.last_heard.ToMilliseconds() > member.session_timeout.ToMilliseconds() > 0
    ]
    if silent:
        member = silent[0]
        name = member.client_id or member.member_id
        heard = describe_duration(member.last_heard.ToMilliseconds())
        cause = f"member {name} has sent no heartbeat for {heard}, so its partitions are idle"
        left_ms = member.session_timeout.ToMilliseconds() - member.last_heard.ToMilliseconds()
        steps = [(f"its partitions will be reassigned in {describe_duration(max(0, left_ms))} unless it returns", "")]
        return degraded(Problem.CONSUMER_LAG, cause, evidence, steps)
    if any(member.revoking for member in members):
        cause = "the group is rebalancing: a partition moves once its previous owner has released it"
        late = "a member that does not release its partitions is removed after its rebalance timeout"
        return degraded(Problem.CONSUMER_LAG, cause, evidence, [(late, f"raftmq group describe {quote(name)}")])
    if not behind or oldest_ms < BEHIND_MS:
        return Explanation(Level.HEALTHY, "the group is up to date", evidence)
    return _explain_slow_group(group, behind[0], now_ms, evidence)


def most_lagging_positions(group: groups_pb2.DescribeConsumerGroupResponse) -> list[BlockedPosition]:
    """Return a consumer group's committed offsets in the partitions where it lags most."""
    behind = sorted(
        (part for part in group.partitions if part.lag), key=lambda part: part.lag_time.ToMilliseconds(), reverse=True
    )
    return [BlockedPosition(part.topic, part.partition, part.committed_offset) for part in behind[:PARTITIONS_SHOWN]]


def is_stuck(lag_ms: int, silence_ms: int | None) -> bool:
    """Return whether a partition's consumer is stuck, meaning that it lags and has not committed for a long time.

    `lag_ms` is the age of the oldest unread record, and `silence_ms` the time since the last commit, or None if there
    was none.
    """
    return lag_ms >= BEHIND_MS and (silence_ms is None or silence_ms > max(BEHIND_MS, lag_ms // 2))


def _explain_slow_group(
    group: groups_pb2.DescribeConsumerGroupResponse, worst: groups_pb2.GroupPartition, now_ms: int, evidence: list[str]
) -> Explanation:
    """Diagnose a consumer group that has members but is lagging."""
    where = f"{worst.topic}/{worst.partition}"
    reader = next((member for member in group.members if member.member_id == worst.member_id), None)
    who = "an unknown member" if reader is None else f"member {reader.client_id or reader.member_id}"
    # Without a commit here, the latest one elsewhere counts: a Kafka consumer may not have reached this partition yet.
    compared = [worst] if worst.HasField("committed_at") else group.partitions
    commits = [part.committed_at.ToMilliseconds() for part in compared if part.HasField("committed_at")]
    silence_ms = now_ms - max(commits) if commits else None
    if is_stuck(worst.lag_time.ToMilliseconds(), silence_ms):
        since = "yet" if silence_ms is None else f"for {describe_duration(silence_ms)}"
        cause = f"{who} reads {where}, and has committed nothing {since}: it is stuck, or commits rarely"
        look = "check the application's log, because it may be failing on the next record"
        return degraded(Problem.CONSUMER_LAG, cause, evidence, [(look, _peek_record_command(worst))])
    cause = f"the group consumes more slowly than records arrive, and {where} lags most"
    if len(group.members) < len(group.partitions):
        more = f"add consumers: up to {len(group.partitions)} can share its partitions"
        return degraded(Problem.CONSUMER_LAG, cause, evidence, [(more, "")])
    steps = [("every partition already has its own member: speed up the application, or add partitions", "")]
    return degraded(Problem.CONSUMER_LAG, cause, evidence, steps)


def _peek_record_command(part: groups_pb2.GroupPartition) -> str:
    """Return a command that prints a consumer group's next record. It does not join the group, so it commits
    nothing.
    """
    start = part.high_watermark - part.lag if part.HasField("high_watermark") else part.committed_offset
    return f"raftmq consume {part.topic} -p {part.partition} --from {start} --max 1"


def _partition_line(part: groups_pb2.GroupPartition, now_ms: int) -> str:
    committed = "nothing committed"
    if part.HasField("committed_at"):
        committed = f"committed {describe_duration(max(0, now_ms - part.committed_at.ToMilliseconds()))} ago"
    return (
        f"{part.topic}/{part.partition}: {count(part.lag, 'record')} behind, "
        f"the oldest {describe_duration(part.lag_time.ToMilliseconds())} old; {committed}"
    )


# -- queue groups ------------------------------------------------------------------------------------------------------


def unread_positions(group: queue_pb2.DescribeGroupResponse) -> list[BlockedPosition]:
    """Return the partitions that have messages which the work queue (queue group) has not read from the log yet."""
    positions = [BlockedPosition(group.group.topic, part.partition) for part in group.partitions if part.unseen]
    return positions[:PARTITIONS_SHOWN]


def format_queue_name(queue: monitoring_pb2.QueueActivity | monitoring_pb2.DeadLetterSource) -> str:
    """Return a queue's AMQP or SQS name with its virtual host, such as ``live~jobs``, or else its group and topic."""
    if not queue.declared_name:
        return f"{queue.group} ({queue.topic})"
    prefix = "" if queue.declared_name == queue.topic else written_name(prefix_of(queue.topic))
    return prefix + queue.declared_name


def format_dead_letter_sources(sources: Sequence[monitoring_pb2.DeadLetterSource]) -> str:
    """Format the names of the first few queues that send their dead letters to a dead-letter queue."""
    names = [format_queue_name(source) for source in sources[:SOURCES_SHOWN]]
    return ", ".join(names) + " and others" * (len(sources) > len(names))


def explain_queue(
    group: queue_pb2.DescribeGroupResponse,
    sources: Sequence[monitoring_pb2.DeadLetterSource] = (),
    held_ms: int = 0,
    activity: monitoring_pb2.QueueActivity | None = None,
    failures: int = 0,
) -> Explanation:
    """Diagnose a work queue (queue group).

    `sources` are the groups that send their dead letters to its topic, `held_ms` is the age of its oldest
    unacknowledged message, and `activity` is its row in the list of queues. `failures` is how often one of its delayed
    messages has failed.
    """
    topic = group.group.topic
    name = group.group.group
    settings = group.group.effective_settings if group.group.HasField("effective_settings") else group.group.settings

    def total(column: str) -> int:
        return sum(getattr(part, column) for part in group.partitions)

    ready = total("ready") + total("unseen")
    leased = total("leased")
    parked = total("parked")
    waiting = total("waiting")
    delayed = total("delayed")
    evidence = [
        f"{ready:,} ready, {leased:,} unacknowledged, {delayed:,} delayed, {waiting:,} blocked by their key",
        count(parked, "dead letter"),
    ]
    dead_letters = [
        ("show the dead letters and why they failed", f"raftmq queue peek {topic} {name}"),
        ("once the cause is fixed, preview a redrive", f"raftmq queue redrive {topic} {name} --dry-run"),
    ] * (parked > 0)
    if settings.paused:
        steps = [("resume delivery", f"raftmq queue resume {topic} {name}"), *dead_letters]
        return degraded(Problem.STUCK_QUEUE, "the queue is paused, so no messages are delivered", evidence, steps)
    for part in group.partitions:
        if part.lost_end:
            offsets = f"offsets {part.lost_first} to {part.lost_end - 1} of partition {part.partition}"
            seek = f"raftmq queue seek {topic} {name} {part.lost_end} --partition {part.partition}"
            steps = [
                ("store the object again from a backup", "raftmq restore BACKUP --tiered-objects"),
                ("if no copy is left, skip its messages and all earlier ones", seek),
            ]
            cause = f"the queue cannot get past {offsets}, because their tiered object is missing or damaged"
            return degraded(Problem.LOST_TIERED_OBJECT, cause, evidence, steps)
    broken = [part.partition for part in group.partitions if part.breaker_open_until.seconds or part.breaker_trying]
    if broken:
        after = f"{settings.breaker_failures} consecutive failures"
        cause = f"the circuit breaker has opened in partition {broken[0]}, after {after}"
        steps = [
            ("show the failing messages", f"raftmq queue peek {topic} {name} --state delayed"),
            ("once the cause is fixed, close the circuit breaker", f"raftmq queue resume {topic} {name}"),
        ]
        return degraded(Problem.STUCK_QUEUE, cause, evidence, steps)
    is_sampled = activity is not None
    activity = activity or monitoring_pb2.QueueActivity()
    show_ready = ("show the messages without consuming them", f"raftmq queue peek {topic} {name} --state ready")
    show_consumers = ("list the queue's consumers", f"raftmq connection list --topic {topic} --group {name}")
    # A queue with sources is a dead-letter queue, or a work queue into which a retry queue expires.
    receives = f"; the queue receives the dead letters of {format_dead_letter_sources(sources)}" * bool(sources)
    move = "if they are failed messages and the cause is fixed, preview moving them back"
    unattended = [show_ready]
    if any(source.removes for source in sources):
        unattended.append((move, f"raftmq queue move-back {topic} {name} --dry-run"))
    if stuck := _explain_stuck(activity, evidence):
        if activity.state == monitoring_pb2.QUEUE_STATE_NO_CONSUMER:
            return replace(stuck, cause=stuck.cause + receives, steps=[*stuck.steps, *unattended, *dead_letters])
        return replace(stuck, steps=[*stuck.steps, *dead_letters])
    # The activity was read separately, so a dead letter that is being forwarded may be missing from it.
    forwards = settings.dead_letter_remove and (settings.dead_letter_topic or settings.dead_letter_exchange)
    is_forwarding = is_sampled and forwards and activity.forwarding == activity.parked
    level, kind = (Level.HEALTHY, None) if is_forwarding else (Level.DEGRADED, Problem.DEAD_LETTERS)
    if parked and settings.dead_letter_exchange and settings.dead_letter_remove:
        cause = f"exchange {settings.dead_letter_exchange} has not yet accepted {count(parked, 'dead letter')}"
        steps = [("check that the exchange exists, and routes to a queue that is not full", "raftmq exchange list")]
        return Explanation(level, cause, evidence, steps + dead_letters, kind)
    if parked:
        cause = f"the queue has {count(parked, 'dead letter')}"
        return Explanation(level, cause, evidence, dead_letters, kind)
    if failures > 1 and not activity.acknowledged_per_s:
        cause = f"messages keep failing: one has failed {count(failures, 'time')}, and none was acknowledged recently"
        steps = [
            ("show the messages that wait for a retry", f"raftmq queue peek {topic} {name} --state delayed"),
            ("find the consumers, whose logs have the errors", show_consumers[1]),
        ]
        return degraded(Problem.STUCK_QUEUE, cause, evidence, steps)
    if ready and not (leased or activity.is_busy or activity.consumers or activity.acknowledged_per_s):
        cause = f"the queue is not stuck: messages are ready, but no consumer is receiving them{receives}"
        may_be_delay_queue = settings.at_expiry == queue_pb2.AT_LOSS_PARK and not total("acked")
        start = [("start the application that consumes this queue", "")] * (not may_be_delay_queue)
        return Explanation(Level.HEALTHY, cause, evidence, start + unattended)
    if waiting > ready + leased:
        cause = "the queue is not stuck, but most messages wait for an earlier message with the same key"
        steps = [
            ("show which consumers hold those messages", f"raftmq queue peek {topic} {name} --state leased"),
            show_consumers,
        ]
        return Explanation(Level.HEALTHY, cause, evidence, steps)
    if held_ms >= HELD_LONG_MS:
        cause = f"the queue is not stuck, but a consumer has held a message for {describe_duration(held_ms)}"
        return Explanation(Level.HEALTHY, cause, evidence, [show_consumers])
    if ready > 10 * max(1, leased) and not settings.drain_per_s:
        cause = "consumers are active, but the backlog is large: there may be too few of them"
        return Explanation(Level.HEALTHY, cause, evidence, [("add consumers if the backlog grows", ""), show_consumers])
    return Explanation(Level.HEALTHY, "the queue is healthy", evidence)


def explain_transient_queue(activity: monitoring_pb2.QueueActivity) -> Explanation:
    evidence = [f"{activity.ready:,} ready, {activity.leased:,} unacknowledged", "the queue is transient"]
    return _explain_stuck(activity, evidence) or Explanation(Level.HEALTHY, "the queue is healthy", evidence)


def _explain_stuck(activity: monitoring_pb2.QueueActivity, evidence: list[str]) -> Explanation | None:
    if (stuck := cause_of(activity)) is None:
        return None
    lasting = f"this has lasted for {describe_duration(activity.state_for.ToMilliseconds())}"
    return degraded(Problem.STUCK_QUEUE, f"the queue {stuck.title}: {stuck.detail}", [*evidence, lasting], stuck.steps)
