"""Collects the metrics of work queues (queue groups), summed over a topic's partitions, and checks that their counts
add up.
"""

from __future__ import annotations

from operator import add
from typing import NamedTuple

import structlog

from raftmq.core.partition.queues.delivery_state import QueueCounter, QueueGroup
from raftmq.core.partition.queues.invariants import check_state_counts
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.queues.driver import log_tick_now
from raftmq.node.replica.replica import Replica
from raftmq.node.wiring import NodeCore
from raftmq.server.observe import metrics
from raftmq.server.observe.metrics import Readings
from raftmq.server.observe.monotonic_counters import OUTCOMES, MessageOutcomeCounters, Place
from raftmq.v1 import monitoring_pb2

_log = structlog.get_logger(__name__)

STATES = ("ready", "waiting", "leased", "delayed", "parked", "done", "unseen")
_OUTCOME_LABELS = tuple(outcome.name.lower() for outcome in OUTCOMES)
_CAUSES = {
    monitoring_pb2.QueueState.Value(f"QUEUE_STATE_{cause.upper()}"): cause
    for cause in ("hung_consumer", "failing_message", "blocked_key", "no_consumer", "too_few_consumers")
}


class QueueGauges(NamedTuple):
    """The gauge values of a work queue (queue group), for one partition or summed over several.

    The first fields count the messages in each state, in the order of `STATES`.
    """

    ready: int
    waiting: int
    leased: int
    delayed: int
    parked: int
    done: int
    unseen: int
    offsets: int
    open_breakers: int
    trying_breakers: int


def collect(readings: Readings, node_core: NodeCore, outcomes: MessageOutcomeCounters) -> None:
    """Collect the metrics of all work queues (queue groups) on this node.

    This must run on the event loop, between applying two log entries, so that a queue's numbers are consistent. It
    costs microseconds for each queue of a replica, however many records the queue has.
    """
    image = node_core.controller.image
    held = 0
    sums = dict[Place, QueueGauges]()
    violations = dict[Place, int]()
    for group_id, replica in node_core.replicas.groups.items():
        machine = replica.machine
        if not isinstance(machine, PartitionMachine) or not machine.queues or not (place := image.groups.get(group_id)):
            continue
        topic = place[0]
        is_led = replica.is_leader
        held += machine.queues.held.bytes if is_led else 0
        counted = {}
        for queue_id, group in machine.queues.groups.items():
            group_record = image.queue_groups.get(queue_id)
            if group_record is None:
                continue
            labels = (topic, group_record.name)
            counted[queue_id] = labels, group.counters
            violations[labels] = violations.get(labels, 0) + _is_state_inconsistent(replica, group, group_record.name)
            if is_led:
                hidden, _ = replica.extents.hidden.between(group.frontier, machine.next_offset)
                log_tick = log_tick_now(replica, machine, node_core.queues.clock) if group.breaker_until else 0
                levels = read_gauges(group, machine.next_offset - group.frontier - hidden, log_tick)
                sums[labels] = QueueGauges(*map(add, sums[labels], levels, strict=False)) if labels in sums else levels
        if is_led and replica.can_serve():
            outcomes.read(replica, counted)
    readings.put(metrics.QUEUE_HELD, held)
    readings.put_all(metrics.QUEUE_VIOLATIONS, sorted(violations.items()))
    for (topic, name), levels in sorted(sums.items()):
        labelled = [(topic, name, state) for state in STATES]
        readings.put_all(metrics.QUEUE_RECORDS, zip(labelled, levels, strict=False))
        readings.put(metrics.QUEUE_OFFSETS, levels.offsets, topic, name)
        readings.put(metrics.QUEUE_BREAKERS, levels.open_breakers, topic, name, "open")
        readings.put(metrics.QUEUE_BREAKERS, levels.trying_breakers, topic, name, "trying")
    for (topic, name), totals in sorted(outcomes.finish_scrape(violations).items()):
        labelled = [(topic, name, outcome) for outcome in _OUTCOME_LABELS]
        readings.put_all(metrics.QUEUE_SETTLED, zip(labelled, totals, strict=True))
    gauges = sorted(node_core.activity.queues.gauges().items())
    readings.put_all(metrics.QUEUE_OLDEST_AGE, [(place, age_ms / 1000) for place, (_, age_ms) in gauges])
    stuck = [((*place, _CAUSES[state]), 1) for place, (state, _) in gauges if state in _CAUSES]
    readings.put_all(metrics.QUEUE_STUCK, stuck)


def read_gauges(group: QueueGroup, unseen: int, log_tick: int) -> QueueGauges:
    """Read the gauges of a work queue (queue group). `unseen` is the number of messages that it has not yet read from
    the log, and `log_tick` is the current time according to the log's timestamps.
    """
    hidden = group.counters[QueueCounter.HIDDEN]
    until = group.breaker_until
    return QueueGauges(
        ready=group.ready,
        waiting=len(group.waiting),
        leased=group.leases.outstanding,
        delayed=len(group.delayed),
        parked=len(group.parked.offsets),
        done=group.closed - hidden,
        unseen=unseen,
        offsets=group.frontier + unseen - group.start - hidden,
        open_breakers=until > log_tick,
        trying_breakers=0 < until <= log_tick,
    )


def _is_state_inconsistent(replica: Replica, group: QueueGroup, name: str) -> bool:
    try:
        check_state_counts(group)
    except AssertionError as wrong:
        _log.error("records of a queue group are in no state, or in two", group=replica.id, queue=name, why=str(wrong))
        return True
    return False
