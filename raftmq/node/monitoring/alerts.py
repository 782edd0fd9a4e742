"""Alerts for operators, sorted by urgency. These are pure functions of the nodes' responses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from raftmq.common.auth.acl_rules import is_internal_topic_name
from raftmq.common.durations import describe_duration
from raftmq.health.assessment import ClusterSnapshot, count, findings
from raftmq.health.problems import Problem
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.node.monitoring.group_diagnostics import format_dead_letter_sources, format_queue_name
from raftmq.node.monitoring.runbooks import PAGES
from raftmq.node.monitoring.stuck_queues import cause_of, has_dead_letters
from raftmq.v1 import monitoring_pb2, transactions_pb2
from raftmq.v1.monitoring_pb2 import URGENCY_NOW, URGENCY_SOON, Concern

GRACE_PERIOD_MS = 60_000
"""Conditions shorter than this raise no alert, because applications restart and catch up."""
EXAMPLES = 3


def worst_first(concerns: Iterable[Concern]) -> list[Concern]:
    """Sort by urgency, then cluster alerts before application alerts, then longest-lasting first."""

    def rank(concern: Concern) -> tuple[int, bool, int]:
        is_application = concern.WhichOneof("subject") in ("group", "queue", "transaction")
        return concern.urgency, is_application, -concern.lasting.ToMilliseconds()

    return sorted(concerns, key=rank)


def with_runbook(concern: Concern) -> Concern:
    """Append the manual's page for an alert to its detail, and return the alert."""
    sentences = (concern.detail.removesuffix("."), f"See {PAGES[Problem(concern.kind)]} in the manual.")
    concern.detail = ". ".join(filter(None, sentences))
    return concern


def node_alerts(snapshot: ClusterSnapshot) -> Iterator[Concern]:
    """Yield the problems that ``raftmq cluster status`` reports for the controller and the nodes."""
    for finding in findings(snapshot):
        title, detail = _split_title_and_detail(finding.text)
        if finding.kind is Problem.NODE_DOWN:
            detail = (
                "No other node can reach it. Its partitions have one replica fewer."
                if len(finding.nodes) == 1
                else "No other node can reach them. Their partitions have fewer replicas."
            )
        urgency = URGENCY_NOW if finding.is_urgent else URGENCY_SOON
        concern = Concern(kind=finding.kind, urgency=urgency, title=title, detail=detail)
        if finding.topic:
            concern.topic = finding.topic
        elif finding.nodes:
            concern.node_id = finding.nodes[0]
        yield concern


def _split_title_and_detail(text: str) -> tuple[str, str]:
    """Split a status line into a title and a detail."""
    at = min((position for mark in (": ", ". ") if (position := text.find(mark)) > 0), default=len(text))
    title = text[:at]
    rest = text[at + 2 :]
    return title[:1].upper() + title[1:], rest[:1].upper() + rest[1:]


def count_affected_partition(counted: monitoring_pb2.PartitionCount, topic: str, partition: int) -> None:
    """Count one more affected partition for an alert, and list it by name if it is among the first few."""
    counted.count += 1
    counted.internal += is_internal_topic_name(topic)
    if len(counted.examples) < EXAMPLES:
        counted.examples.add(topic=topic, partition=partition)


def partition_alerts(
    leaderless: monitoring_pb2.PartitionCount, short: Sequence[monitoring_pb2.ShortPartitions]
) -> Iterator[Concern]:
    """Yield alerts for partitions that have no leader or too few in-sync replicas. `short` has each node's report on
    the partitions that it leads and that lack in-sync replicas.
    """
    unwritable = [part.unwritable for part in short]
    behind = [part.under_replicated for part in short]
    kinds = (
        ([leaderless], Problem.NO_QUORUM, URGENCY_NOW, "without a leader", "reads and writes fail"),
        (unwritable, Problem.UNDER_REPLICATED, URGENCY_NOW, "with too few in-sync replicas", "writes are rejected"),
        (behind, Problem.UNDER_REPLICATED, URGENCY_SOON, "under-replicated", "a replica is out of sync"),
    )
    for parts, kind, urgency, what, means in kinds:
        if total := sum(part.count for part in parts):
            examples = sorted(
                (example for part in parts for example in part.examples),
                key=lambda example: (is_internal_topic_name(example.topic), example.topic, example.partition),
            )[:EXAMPLES]
            named = ", ".join(f"{example.topic}/{example.partition}" for example in examples)
            more = f" and {total - len(examples):,} more" * (total > len(examples))
            title = f"{_format_partition_count(total, sum(part.internal for part in parts))} {what}"
            detail = f"{named}{more}: {means}."
            yield Concern(kind=kind, urgency=urgency, title=title, detail=detail, partition=examples[0])


def _format_partition_count(total: int, internal: int) -> str:
    """Format a partition count for an alert.

    Internal partitions are named separately, as the cluster's total excludes them.
    """
    counts = ((total - internal, "partition"), (internal, "internal partition"))
    return " and ".join(count(number, noun) for number, noun in counts if number)


def consumer_group_alerts(groups: Iterable[monitoring_pb2.GroupActivity]) -> Iterator[Concern]:
    """Yield alerts for lagging consumer groups. How long they have lagged is unknown: a new group can have
    old records.
    """
    for group in sorted(groups, key=lambda group: -group.lag_time.ToMilliseconds()):
        lag_ms = group.lag_time.ToMilliseconds()
        if not group.lag or lag_ms < GRACE_PERIOD_MS:
            continue
        waiting = f"Its lag is {count(group.lag, 'record')}, and the oldest is {describe_duration(lag_ms)} old."
        match group.progress:
            case monitoring_pb2.GROUP_PROGRESS_STUCK:
                urgency = URGENCY_NOW
                what = "is stuck"
                why = "It has members, but has stopped committing in a partition"
            case monitoring_pb2.GROUP_PROGRESS_ABANDONED:
                urgency = URGENCY_SOON
                what = "has no members"
                why = "No consumer is running"
            case _:
                urgency = URGENCY_SOON
                what = f"is {describe_duration(lag_ms)} behind"
                why = "It consumes too slowly"
        yield Concern(
            kind=Problem.CONSUMER_LAG,
            urgency=urgency,
            title=f"Group {group.group} {what}",
            detail=f"{why}. {waiting}",
            group=group.group,
        )


def queue_alerts(queues: Iterable[monitoring_pb2.QueueActivity]) -> Iterator[Concern]:
    for queue in queues:
        name = format_queue_name(queue)
        topic = "" if queue.is_transient else queue.topic
        about: dict[str, Any] = {"queue": monitoring_pb2.QueueSubject(topic=topic, group=queue.group)}
        ready = f"{count(queue.ready + queue.unseen, 'message')} ready"
        if queue.paused:
            yield Concern(
                kind=Problem.STUCK_QUEUE,
                urgency=URGENCY_SOON,
                title=f"Queue {name} is paused",
                detail=f"No messages are delivered: {ready}.",
                remedy=monitoring_pb2.REMEDY_RESUME,
                **about,
            )
        elif queue.open_breakers:
            yield Concern(
                kind=Problem.STUCK_QUEUE,
                urgency=URGENCY_NOW,
                title=f"The circuit breaker of {name} is open",
                detail=f"Too many consecutive failures in {count(queue.open_breakers, 'partition')}: {ready}.",
                remedy=monitoring_pb2.REMEDY_CLOSE_BREAKER,
                **about,
            )
        elif cause := cause_of(queue):
            detail = f"{cause.detail[:1].upper()}{cause.detail[1:]}."
            if queue.state == monitoring_pb2.QUEUE_STATE_NO_CONSUMER and queue.dead_letter_sources:
                detail += (
                    f" The queue receives the dead letters of {format_dead_letter_sources(queue.dead_letter_sources)}."
                )
            yield Concern(
                kind=Problem.STUCK_QUEUE,
                urgency=URGENCY_NOW if cause.is_urgent else URGENCY_SOON,
                title=f"{'Transient queue' if queue.is_transient else 'Queue'} {name} {cause.title}",
                detail=detail,
                lasting=queue.state_for,
                **about,
            )
        if has_dead_letters(queue):
            growth = f"{queue.parked_lately:,} new" if queue.parked_lately else "None new"
            yield Concern(
                kind=Problem.DEAD_LETTERS,
                urgency=URGENCY_NOW if queue.parked_lately else URGENCY_SOON,
                title=f"{count(queue.parked, 'dead letter')} in {name}",
                detail=f"{growth} in the last ten minutes.",
                remedy=monitoring_pb2.REMEDY_REDRIVE,
                **about,
            )


def transaction_alerts(transactions: Iterable[transactions_pb2.TransactionListing]) -> Iterator[Concern]:
    for transaction in transactions:
        if (open_ms := transaction.open_for.ToMilliseconds()) >= GRACE_PERIOD_MS:
            yield Concern(
                kind=Problem.HANGING_TRANSACTION,
                urgency=URGENCY_NOW,
                title=f"Transaction {transaction.id} is hanging",
                lasting=duration_from_ms(open_ms),
                detail="It blocks the consumers of its partitions.",
                transaction=transaction.id,
                remedy=monitoring_pb2.REMEDY_ABORT_TRANSACTION,
            )
