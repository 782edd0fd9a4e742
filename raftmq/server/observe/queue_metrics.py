"""Collects the metrics of queue groups, summed over a topic's partitions, and checks that their counts add up."""

from __future__ import annotations

from collections import Counter

import structlog

from raftmq.core.partition.machine import PartitionMachine
from raftmq.core.partition.queues.group import GroupCounts, QueueCounter, QueueGroup
from raftmq.core.partition.queues.invariants import check_numbers
from raftmq.node.assembly import NodeCore
from raftmq.node.replica.queues.queue_leader import log_tick_now
from raftmq.node.replica.replica import Replica
from raftmq.server.observe import metrics
from raftmq.server.observe.metrics import Readings
from raftmq.server.observe.monotonic_counters import Outcomes, Place

_log = structlog.get_logger(__name__)

STATES = ("ready", "waiting", "leased", "delayed", "parked")
Sums = Counter[tuple[str, ...]]
"""Totals, keyed by the label values of a metric."""


def collect(readings: Readings, node_core: NodeCore, outcomes: Outcomes) -> None:
    """Collect the metrics of all queue groups on this node. This must run on the event loop, between applying two log
    entries, so that a group's numbers are consistent. It costs microseconds for each group of a replica, however many
    records the group has."""
    image, held = node_core.controller.image, 0
    records, offsets, breakers, violations = Sums(), Sums(), Sums(), Counter[Place]()
    for group_id, replica in node_core.replicas.groups.items():
        machine = replica.machine
        if not isinstance(machine, PartitionMachine) or not machine.queues or group_id not in image.groups:
            continue
        topic, is_led = image.groups[group_id][0], replica.is_leader
        held += machine.queues.held.bytes if is_led else 0
        log_tick = log_tick_now(replica, machine, node_core.queues.clock) if is_led else 0
        counted = {}
        for queue_id, group in machine.queues.groups.items():
            known = image.queue_groups.get(queue_id)
            if known is None:
                continue
            labels = (topic, known.name)
            counted[queue_id] = labels, group.counters
            violations[labels] += _is_violated(replica, group, known.name)
            if is_led:
                hidden, _ = replica.extents.hidden.between(group.frontier, machine.next_offset)
                _count(records, offsets, labels, machine, group, hidden)
                breakers[(*labels, "open")] += group.breaker_until > log_tick
                breakers[(*labels, "trying")] += 0 < group.breaker_until <= log_tick
        if replica.can_serve():
            outcomes.read(replica, counted)
    readings.put(metrics.QUEUE_HELD, held)
    for sums, metric in (
        (records, metrics.QUEUE_RECORDS),
        (offsets, metrics.QUEUE_OFFSETS),
        (breakers, metrics.QUEUE_BREAKERS),
        (violations, metrics.QUEUE_VIOLATIONS),
    ):
        for names, count in sorted(sums.items()):
            readings.put(metric, count, *names)
    for labels, totals in sorted(outcomes.totals(violations).items()):
        for outcome, count in totals.items():
            readings.put(metrics.QUEUE_SETTLED, count, *labels, outcome.name.lower())


def _count(
    records: Sums, offsets: Sums, place: Place, machine: PartitionMachine, group: QueueGroup, hidden: int = 0
) -> None:
    """Add a queue group's record counts to the sums. `hidden` is the number of transaction markers and aborted records
    that the group has not reached yet."""
    counts = GroupCounts.of(group)
    unseen = machine.next_offset - counts.frontier - hidden
    for state in STATES:
        records[(*place, state)] += getattr(counts, state)
    records[(*place, "done")] += counts.done
    records[(*place, "unseen")] += unseen
    offsets[place] += counts.frontier + unseen - counts.start - counts.counters[QueueCounter.HIDDEN]


def _is_violated(replica: Replica, group: QueueGroup, name: str) -> bool:
    try:
        check_numbers(group)
    except AssertionError as wrong:
        _log.error("records of a queue group are in no state, or in two", group=replica.id, queue=name, why=str(wrong))
        return True
    return False
