"""Diagnostics for consumer groups and queue groups. These are pure functions of their leaders' responses."""

from __future__ import annotations

from shlex import quote

from raftmq.common.health.health import Level, count, duration
from raftmq.node.broker.monitoring.explaining import Explanation
from raftmq.node.broker.monitoring.hanging_transactions import Position
from raftmq.v1 import groups_pb2, queue_pb2

BEHIND_MS = 10_000
"""A group whose oldest unread record has waited for less keeps up."""
PARTITIONS_SHOWN = 5


# -- consumer groups ---------------------------------------------------------------------------------------------------


def explain_group(group: groups_pb2.DescribeConsumerGroupResponse, now_ms: int) -> Explanation:
    name, members = group.group, group.members
    behind = sorted(
        (part for part in group.partitions if part.lag), key=lambda part: part.lag_time.ToMilliseconds(), reverse=True
    )
    lag = sum(part.lag for part in behind)
    oldest_ms = behind[0].lag_time.ToMilliseconds() if behind else 0
    to_read = f"{count(lag, 'record')} to read" + (f", the oldest since {duration(oldest_ms)}" if lag else "")
    evidence = [f"{count(len(members), 'member')}; {to_read}"]
    evidence += [_partition_line(part, now_ms) for part in behind[:PARTITIONS_SHOWN]]
    if not members:
        if not lag:
            return Explanation(Level.HEALTHY, "nobody reads now, and there is nothing to read", evidence)
        steps = [
            ("start a program that reads in this group", f"raftmq consume {behind[0].topic} --group {quote(name)}"),
            ("or forget the group, if it is not needed any more", f"raftmq group delete {quote(name)}"),
        ]
        return Explanation(Level.DEGRADED, "nobody reads: it has no members, and records wait", evidence, steps)
    silent = [
        member
        for member in members
        if 2 * member.last_heard.ToMilliseconds() > member.session_timeout.ToMilliseconds() > 0
    ]
    if silent:
        member = silent[0]
        heard = duration(member.last_heard.ToMilliseconds())
        cause = f"member {member.client_id or member.member_id} was not heard for {heard}: its partitions wait for it"
        left_ms = member.session_timeout.ToMilliseconds() - member.last_heard.ToMilliseconds()
        steps = [(f"others get its partitions in {duration(max(0, left_ms))} unless it comes back", "")]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    if any(member.revoking for member in members):
        cause = "partitions move between its members: each waits until the one before has let go"
        late = "a member that does not let go is taken for dead after its rebalance timeout"
        return Explanation(Level.DEGRADED, cause, evidence, [(late, f"raftmq group describe {quote(name)}")])
    if not behind or oldest_ms < BEHIND_MS:
        return Explanation(Level.HEALTHY, "it keeps up", evidence)
    return _slow_group(group, behind[0], now_ms, evidence)


def standing(group: groups_pb2.DescribeConsumerGroupResponse) -> list[Position]:
    """Return the group's positions in the partitions where it lags most."""
    behind = sorted(
        (part for part in group.partitions if part.lag), key=lambda part: part.lag_time.ToMilliseconds(), reverse=True
    )
    return [Position(part.topic, part.partition, part.committed_offset) for part in behind[:PARTITIONS_SHOWN]]


def is_stuck(lag_ms: int, silence_ms: int | None) -> bool:
    """Return whether a partition's consumer is stuck.

    `lag_ms` is the age of the oldest unread record, and `silence_ms` the time since the last commit, or None if there
    was none.
    """
    return lag_ms >= BEHIND_MS and (silence_ms is None or silence_ms > max(BEHIND_MS, lag_ms // 2))


def _slow_group(
    group: groups_pb2.DescribeConsumerGroupResponse, worst: groups_pb2.GroupPartition, now_ms: int, evidence: list[str]
) -> Explanation:
    """Diagnose a group that has members but does not keep up."""
    where = f"{worst.topic}/{worst.partition}"
    reader = next((member for member in group.members if member.member_id == worst.member_id), None)
    who = "nobody" if reader is None else f"member {reader.client_id or reader.member_id}"
    silence_ms = now_ms - worst.committed_at.ToMilliseconds() if worst.HasField("committed_at") else None
    if is_stuck(worst.lag_time.ToMilliseconds(), silence_ms):
        since = "yet" if silence_ms is None else f"for {duration(silence_ms)}"
        cause = f"{who} reads {where}, and has committed nothing {since}: its program is stuck, or commits seldom"
        look = "look at the log of that program; it may fail on the record that it has come to"
        record = f"raftmq consume {worst.topic} -p {worst.partition} --from {worst.committed_offset} --max 1"
        return Explanation(Level.DEGRADED, cause, evidence, [(look, record)])
    cause = f"its members read more slowly than records come: {where} is furthest behind"
    if len(group.members) < len(group.partitions):
        more = f"start more members: up to {len(group.partitions)} can share its partitions"
        return Explanation(Level.DEGRADED, cause, evidence, [(more, "")])
    steps = [("each partition has a member already: make the program faster, or give the topic more partitions", "")]
    return Explanation(Level.DEGRADED, cause, evidence, steps)


def _partition_line(part: groups_pb2.GroupPartition, now_ms: int) -> str:
    committed = "nothing committed"
    if part.HasField("committed_at"):
        committed = f"committed {duration(max(0, now_ms - part.committed_at.ToMilliseconds()))} ago"
    return (
        f"{part.topic}/{part.partition}: {count(part.lag, 'record')} behind, "
        f"the oldest since {duration(part.lag_time.ToMilliseconds())}; {committed}"
    )


# -- queue groups ------------------------------------------------------------------------------------------------------


def unseen(group: queue_pb2.DescribeGroupResponse) -> list[Position]:
    """Return the partitions with messages that the group has not enqueued yet."""
    found = [Position(group.group.topic, part.partition) for part in group.partitions if part.unseen]
    return found[:PARTITIONS_SHOWN]


def explain_queue(group: queue_pb2.DescribeGroupResponse) -> Explanation:
    topic, name, settings = group.group.topic, group.group.group, group.group.settings

    def total(column: str) -> int:
        return sum(getattr(part, column) for part in group.partitions)

    ready, leased, parked = total("ready") + total("unseen"), total("leased"), total("parked")
    waiting, delayed = total("waiting"), total("delayed")
    evidence = [
        f"{ready:,} ready, {leased:,} with workers, {delayed:,} delayed, {waiting:,} behind their key",
        f"{parked:,} parked",
    ]
    dead_letters = [
        ("see why they failed", f"raftmq queue peek {topic} {name}"),
        ("deliver them again, once that is fixed", f"raftmq queue redrive {topic} {name} --dry-run"),
    ] * (parked > 0)
    if settings.paused:
        steps = [("let it go on", f"raftmq queue set {topic} {name} paused=false"), *dead_letters]
        return Explanation(Level.DEGRADED, "it is paused: nothing is handed out", evidence, steps)
    broken = [part.partition for part in group.partitions if part.breaker_open_until.seconds or part.breaker_trying]
    if broken:
        after = f"{settings.breaker_failures} failures in a row"
        cause = f"its circuit breaker has opened in partition {broken[0]}, after {after}"
        steps = [
            ("see what fails", f"raftmq queue peek {topic} {name} --state delayed"),
            ("once that is fixed, do not wait for the pause to end", f"raftmq queue resume {topic} {name}"),
        ]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    if ready and not leased:
        cause = "nobody takes messages: some are ready, and no worker has any"
        steps = [("start a worker", f"raftmq queue receive {topic} {name}"), *dead_letters]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    if parked and settings.dead_letter_exchange and settings.dead_letter_remove:
        cause = f"exchange {settings.dead_letter_exchange} has yet to take {count(parked, 'dead letter')}"
        steps = [("see whether it is there, and leads to a queue that has room", "raftmq exchange list")]
        return Explanation(Level.DEGRADED, cause, evidence, steps + dead_letters)
    if parked:
        letters = "is a dead letter" if parked == 1 else "are dead letters"
        cause = f"{count(parked, 'message')} failed too often, and {letters} now"
        return Explanation(Level.DEGRADED, cause, evidence, dead_letters)
    if waiting > ready + leased:
        cause = "most messages wait for an earlier one of their key, which is not done yet"
        steps = [("see who has those", f"raftmq queue peek {topic} {name} --state leased")]
        return Explanation(Level.DEGRADED, cause, evidence, steps)
    if ready > 10 * max(1, leased):
        cause = "workers take messages, and more wait than they have: they may be too few"
        return Explanation(Level.HEALTHY, cause, evidence, [("start more workers, if the number grows", "")])
    return Explanation(Level.HEALTHY, "it works: nothing waits for long", evidence)
