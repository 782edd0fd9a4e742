"""The invariants Q1 to Q9 and Q11 to Q13 of work queues (queue groups), checked against responses and the log.

A worker *settles* a message by acknowledging, releasing, retrying or dead-lettering it. A dead letter (state
``parked``) stays in its queue and is not delivered again unless an operator *redrives* it, which puts it back into the
queue. A *reset* moves a queue to another offset.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from hashlib import blake2b

from raftmq.common.ids import GroupId, LogIndex
from raftmq.core.partition.queues.command_handlers import UNWORKED
from raftmq.core.partition.queues.delivery_state import Now
from raftmq.core.partition.queues.invariants import check_state_counts
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.node.replica.replica import Replica
from raftmq.settings import QueueSettings
from raftmq.testing.history.history import NEVER, Outcome, Value
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.queues import (
    judge_results,
    queue_attempts,
    queue_key_order,
    queue_leases,
    queue_no_redelivery,
    queue_tokens,
)
from raftmq.testing.sim.invariants.base import FinalState, Invariant, ReplicaObservation
from raftmq.testing.sim.models.client_history import Partition, PublishedResults, partition_name
from raftmq.testing.sim.models.queue_model import (
    DeadLetterOrigin,
    Group,
    QueueOutcome,
    ReplayedQueueLog,
    possibly_acknowledged,
)
from raftmq.testing.sim.scenarios.retention_scenario import visible_records
from raftmq.testing.sim.workloads.ack_publish_workload import is_result


class ExclusiveToken(Invariant):
    """Q1: a delivery token, which identifies one lease of a message, belongs to only one worker.

    It is given to one worker. At most one kind of settlement is accepted for it, and none once a worker holds the
    message under a newer token. The response to a settlement agrees with the log. Exceptions: some groups accept an
    acknowledgement after its lease has expired (see ``LeaseDeadlinesHonored``); a repeated settlement gets the same
    response; a message counts as a new one after its group is reset or it is redriven.
    """

    name = "Q1 exclusive token"

    def check_final(self, final: FinalState) -> None:
        self.require_no_findings(queue_tokens(final.lives))
        for judged in final.queues:
            settlement_counts = Counter(
                (settlement.token, settlement.kind) for settlement in judged.history.settlements
            )
            for settlement in judged.history.settlements:
                is_repeated = settlement_counts[settlement.token, settlement.kind] > 1
                if settlement.kind == "extend" or settlement.outcome is Outcome.INFO:
                    continue
                if settlement.outcome is Outcome.FAIL and is_repeated:
                    continue  # the lease had expired by the retry, but the first attempt may have counted
                group = judged.groups.get(settlement.partition)
                accepted = set() if group is None else group.accepted.get((settlement.lease, settlement.offset), set())
                self.require(
                    (settlement.kind in accepted) == (settlement.outcome is Outcome.OK),
                    f"{judged.history.name}, {settlement.partition} offset {settlement.offset} under lease "
                    f"{settlement.lease}: a worker's {settlement.kind} had the outcome {settlement.outcome.name}, but "
                    f"the log accepted {sorted(accepted)}",
                )


class NoRedeliveryAfterAck(Invariant):
    """Q2: once a worker has acknowledged or dead-lettered a message, the message is not delivered again.

    The exceptions are an offset reset of the queue and a redrive of the message. See ``queue_no_redelivery``.
    """

    name = "Q2 no redelivery"

    def check_final(self, final: FinalState) -> None:
        self.require_no_findings(queue_no_redelivery(final.lives))


class NoMessageLoss(Invariant):
    """Q3: no message is lost.

    In the end, every record from the queue's start on was acknowledged by a worker, had an acknowledgement with an
    unknown outcome, or is still in the queue as a dead letter.

    Exceptions: the queue drops messages that expire, fail too often or exceed its limit; the message was purged, or
    cancelled before it was due; a transaction acknowledged it; it was moved to the dead-letter topic; it is not due
    yet; the retention of the topic or of another queue removed it first, unless it was scheduled. A redriven message is
    always available again.
    """

    name = "Q3 no vanish"

    def check_final(self, final: FinalState) -> None:
        for judged in final.queues:
            for partition, records in final.read.items():
                group = judged.groups.get(partition_name(partition))
                if group is not None:
                    offsets = [offset for offset, _, _ in records if group.owes(offset)]
                    self._check_partition(judged, partition, group, offsets)

    def _check_partition(self, judged: QueueOutcome, partition: Partition, group: Group, offsets: list[int]) -> None:
        state = group.state
        truth = judged.truths[partition_name(partition)]
        lost = sorted(group.lost.items())
        self.require(not lost, f"{judged.history.name}, {partition}: {lost[:1]}")
        done = possibly_acknowledged(judged.history, partition_name(partition), group)
        for offset in offsets:
            if offset in done or offset in state.open:
                continue  # an unfinished message is parked or not due yet; see ``queue_workers``
            settings = judged.plan.settings
            closed_ms = group.closed_at.get(offset, NEVER)
            has_expired = offset in truth.expires or (
                offset < state.expired_below and _has_reached_ttl(settings, truth, offset, closed_ms)
            )
            self.require(
                (has_expired and not group.drives[offset] and settings.at_expiry == "drop")
                or settings.at_end == "drop"
                or offset in group.purged
                or offset in group.cancelled
                or offset in group.transacted
                or offset in group.acked_late
                or offset in group.removed
                or (offset in group.dropped and settings.at_overflow == "drop")
                or (judged.can_skip and offset < truth.gone_below),
                f"{judged.history.name}, {partition} offset {offset}: the message is done, but no worker acknowledged "
                "it",
            )


def _has_reached_ttl(settings: QueueSettings, truth: ReplayedQueueLog, offset: int, wall_ms: int) -> bool:
    """Return whether a message has reached the queue's TTL, counted from its append or its scheduled delivery time,
    whichever is later."""
    since_ms = max(truth.appended[offset], truth.due_ms(offset, settings.delay_ms))
    return 0 < settings.message_ttl_ms <= wall_ms - since_ms


class AttemptCountsMatchLog(Invariant):
    """Q4: the attempt and failure counts of a delivery agree with the log.

    The attempt number is the number of times that the message was leased, less those in which it was released before
    the application saw it. Failures are accepted retries and expired leases. The queue dead-letters a message when its
    failures reach the limit or a worker asks for that, and earlier only because of a limit on age, backlog or
    deliveries (see ``Limits``). Exceptions: some queues drop such messages, and some do not count an expired lease as a
    failure.
    """

    name = "Q4 attempts"

    def check_final(self, final: FinalState) -> None:
        self.require_no_findings(queue_attempts(final.lives))
        for judged in final.queues:
            for delivery in judged.history.deliveries:
                group = judged.groups.get(delivery.partition)
                granted = None if group is None else group.attempts.get((delivery.lease, delivery.offset))
                self.require(
                    delivery.attempt == granted,
                    f"{judged.history.name}, {delivery}: lease {delivery.lease} was delivered as attempt "
                    f"{delivery.attempt}, but the log makes it attempt {granted}",
                )


class NoOverlappingLeases(Invariant):
    """Q5: no two workers hold a lease on one message at the same time (see ``queue_leases``).

    Exception: if a node's clock runs faster than those of the workers, leases end early. The only guarantee is then
    that an outdated token cannot settle the message (see ``ExclusiveToken``).
    """

    name = "Q5 lease overlap"

    def check_final(self, final: FinalState) -> None:
        if not final.may_lease_end_early:
            self.require_no_findings(queue_leases(final.lives))


WHOLE_EVERY = 4
"""The number of log indexes between two full checks."""


class OneStatePerMessage(Invariant):
    """Q6: every message that a work queue has read from the log is either finished or in exactly one state, such as
    ready, leased, delayed or dead-lettered, and the queue's counts add up.

    Replicas that have applied the same entries have the same delivery state and would persist the same data. No
    exception.

    A full check takes time linear in the number of unfinished messages, so it runs only at every fourth log index and
    at the end. That is enough, because a difference or a lost message persists. In between, only the counts are
    checked.
    """

    name = "Q6 one place for each record"

    def __init__(self) -> None:
        self._state_hash_by_applied_index: dict[tuple[GroupId, LogIndex], bytes] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if not isinstance(machine, PartitionMachine) or not machine.queues or not observation.has_applied_new_entries:
            return
        if machine.applied_index % WHOLE_EVERY == 0:
            self._check_queues(observation.group, machine)
        else:
            self._check_numbers(observation.group, machine)

    def check_final(self, final: FinalState) -> None:
        for node in final.nodes:
            for replica in node.core.replicas.groups.values():
                if isinstance(replica.machine, PartitionMachine) and replica.machine.queues:
                    self._check_queues(replica, replica.machine)

    def _check_numbers(self, replica: Replica, machine: PartitionMachine) -> None:
        try:
            for queue in machine.queues.groups.values():
                check_state_counts(queue)
        except AssertionError as error:
            self.raise_violation(f"group {replica.id}: {replica.me}: {error}")

    def _check_queues(self, replica: Replica, machine: PartitionMachine) -> None:
        try:
            machine.queues.check(Now(machine.log_tick, machine.wall_ms))
        except AssertionError as error:
            self.raise_violation(f"group {replica.id}: {replica.me}: {error}")
        total = blake2b(digest_size=16)
        for kind, key, value in machine.queues.all_rows():
            total.update(b"%d %d %d " % (kind, len(key), len(value)) + key + value)
        rows = total.digest()
        self.require(
            self._state_hash_by_applied_index.setdefault((replica.id, machine.applied_index), rows) == rows,
            f"group {replica.id} at applied index {machine.applied_index}: the state of {replica.me} differs from that "
            "seen before",
        )


class KeyOrder(Invariant):
    """Q7: a queue that is ordered by key delivers the messages of each key in offset order, and delivers the next one
    only when it is finished with the previous one (see ``queue_key_order``).

    In the log, no message is acknowledged while an earlier one with its key still awaits delivery. Exceptions: the
    queue is reset, or a message is redriven.
    """

    name = "Q7 key order"

    def check_final(self, final: FinalState) -> None:
        self.require_no_findings(queue_key_order(final.lives))
        for judged in final.queues:
            for partition, group in judged.groups.items():
                for offset, later in group.overtaken.items():
                    self.raise_violation(
                        f"{judged.history.name}, {partition} offset {offset}: the later offset {later} with the same "
                        "key was done before it"
                    )


KEYS_ENOUGH = 10_000
"""A group that remembers this many keys forgets none during a run."""
Offsets = Mapping[tuple[Partition, bytes], int]
Message = tuple[str, int, int]
"""The partition, the offset, and the number of times that the group had been reset."""


class EffectivelyOnce(Invariant):
    """Q8: acknowledging a message and publishing its output records (results) in one call is atomic.

    A worker's results are in the log completely or not at all, in the entry that acknowledges exactly the messages that
    they come from. At most one result is published per message and per deduplication key. A message whose result is
    published is not redelivered. If workers publish a result with every acknowledgement, each acknowledged message has
    exactly one. Exceptions: a reset of the group makes a message a new one and clears the keys, and some groups
    remember only the latest few keys.
    """

    name = "Q8 effectively once"

    def check_final(self, final: FinalState) -> None:
        offsets = {
            (partition, value): offset
            for partition, records in final.read.items()
            for offset, value, _ in records
            if is_result(value)
        }
        stored: dict[Value, int] = {value: offset for (_, value), offset in offsets.items()}
        seen = Findings()
        for life in final.lives.queues.values():
            judge_results(life, stored, seen)
        self.require_no_findings(seen)
        for judged in final.queues:
            published: dict[Message, int] = {}
            keys: set[tuple[str, int, bytes]] = set()
            for results in final.oracle.results:
                if results.queue == judged.history.name and self._is_published(results, offsets):
                    self._check_acks_share_entry(judged, results, offsets)
                    self._check_published_once(judged, results, published, keys)
            self._check_inputs_finished(judged, published)
            if judged.plan.results.share == 1.0:
                self._check_every_ack_has_output(judged, published, keys, final)

    def _is_published(self, results: PublishedResults, offsets: Offsets) -> bool:
        at = [offsets.get((results.partition, value)) for value in results.values]
        if at[0] is None:
            self.require(
                at.count(None) == len(at), f"{results}: only some of the output records are published, at offsets {at}"
            )
            return False
        self.require(
            at == list(range(at[0], at[0] + len(at))),
            f"{results}: the output records are not contiguous, at offsets {at}",
        )
        return True

    def _check_acks_share_entry(self, judged: QueueOutcome, results: PublishedResults, offsets: Offsets) -> None:
        """Check that a worker's output records share a log entry with the acknowledgements of their inputs."""
        first = offsets[results.partition, results.values[0]]
        behind, settles = judged.truths[partition_name(results.partition)].together.get(first, (0, ()))
        settled = sorted((op.lease, offset) for op in settles for offset in op.offsets)
        self.require(
            behind == first + len(results.values) and settled == sorted(results.claims),
            f"{results}: the output is published at offset {first}, in an entry that settles the (lease, offset) pairs "
            f"{settled}",
        )

    def _check_published_once(
        self,
        judged: QueueOutcome,
        results: PublishedResults,
        published: dict[Message, int],
        keys: set[tuple[str, int, bytes]],
    ) -> None:
        where = partition_name(results.partition)
        group = judged.groups[where]
        for lease, offset in results.claims:
            era = group.lives[lease, offset].era
            acked = group.acked.get((offset, era), (0, b""))
            self.require(
                acked[0] == lease,
                f"{results}: the output is published, but offset {offset} was acknowledged under lease {acked[0]}",
            )
            published[where, offset, era] = lease
        era = group.lives[results.claims[0]].era
        for key in results.keys:
            forgets = judged.plan.settings.processed_keys_max < KEYS_ENOUGH
            self.require(
                forgets or (where, era, key) not in keys,
                f"{results}: output was already published for the deduplication key {key!r}",
            )
            keys.add((where, era, key))

    def _check_inputs_finished(self, judged: QueueOutcome, published: Mapping[Message, int]) -> None:
        """Check that a message whose output was published ends up finished, even if its worker got no response."""
        for (where, offset, era), lease in published.items():
            group = judged.groups[where]
            self.require(
                era != group.seeks or offset not in group.state.open,
                f"{judged.history.name}, {where} offset {offset}: its output was published under lease {lease}, but "
                "the message is not done",
            )

    def _check_every_ack_has_output(
        self,
        judged: QueueOutcome,
        published: Mapping[Message, int],
        keys: set[tuple[str, int, bytes]],
        final: FinalState,
    ) -> None:
        """Check that every acknowledged message has an output record, or shares a deduplication key with one that
        has."""
        works = {(where, key) for where, _, key in keys}
        for partition, records in final.read.items():
            where = partition_name(partition)
            results = {offset for offset, value, _ in records if is_result(value)}
            acked = judged.groups[where].acked if where in judged.groups else {}
            for (offset, era), (lease, key) in acked.items():
                self.require(
                    offset in results or (where, offset, era) in published or (where, key) in works,
                    f"{judged.history.name}, {where} offset {offset}: the message was acknowledged under lease "
                    f"{lease}, but nothing was published",
                )


class DeadLettersReachTopic(Invariant):
    """Q9: dead-lettered messages reach the dead-letter topic.

    Every dead letter that is still in its queue at the end has a copy in that topic. A message has at least as many
    copies as leaders have recorded, each with its key, its value and a reason. A message that is removed after being
    copied is therefore always in one of the two places. A message has no more copies than the number of times that it
    was dead-lettered. If a leader dies while copying, the message id of the copy deduplicates it. Exceptions: copies
    that share a request with others may be duplicated, and a record that the operator has given up has no copy.
    """

    name = "Q9 dead letters"

    def check_final(self, final: FinalState) -> None:
        expected: set[DeadLetterOrigin] = set()
        for judged in final.queues:
            if judged.plan.settings.has_dead_letters:
                for partition in final.logs:
                    group = judged.groups.get(partition_name(partition))
                    if group is not None:
                        expected |= self._check_partition(judged, partition, group, final)
        unknown = sorted(final.letters.keys() - expected)
        self.require(not unknown, f"{unknown[:1]}: the message was never parked, but is among the dead letters")

    def _check_partition(
        self, judged: QueueOutcome, partition: Partition, group: Group, final: FinalState
    ) -> set[DeadLetterOrigin]:
        where = partition_name(partition)
        copied = set[DeadLetterOrigin]()
        originals = {offset: record for offset, record, _ in visible_records(final.logs[partition][0])}
        given_up = final.oracle.record.given_up.get(where, set())
        for offset in sorted({*group.parkings, *group.routed, *group.state.parked.offsets}):
            of = DeadLetterOrigin(judged.history.name, where, offset)
            letters = final.letters.get(of, [])
            self.require(
                letters or offset not in group.state.parked.offsets or offset in given_up,
                f"{of}: the message is parked, but was not copied to the dead-letter topic",
            )
            routed_count = group.routed[offset]
            most = group.parkings[offset]
            alone = [] if judged.plan.settings.dead_letter_exchange else letters
            self.require(
                routed_count <= len(letters) and sum(letter.reason not in UNWORKED for letter in alone) <= most,
                f"{of}: the message was parked {most} times, recorded as copied {routed_count} times, and copied "
                f"{len(letters)} times: {letters}",
            )
            original = originals[offset]
            for letter in letters:
                self.require(
                    (letter.key, letter.value) == (original.key, original.value)
                    and (letter.attempts > 0 or letter.reason in UNWORKED)
                    and letter.failures <= letter.attempts
                    and letter.reason,
                    f"{of}: the dead letter {letter} does not match the original message {original.key!r}: "
                    f"{original.value!r}",
                )
            copied.add(of)
        return copied


class Limits(Invariant):
    """Q11: a work queue delays, expires and drops messages exactly as its settings specify.

    By the log's timestamps, no message is delivered before it is due, or expires before it has been due for the whole
    time to live. On overflow, as many messages or bytes of values stay as the limit allows. No message exceeds the
    delivery limit between redrives, and none is dead-lettered for its deliveries before it reaches that limit.
    Exception: a redriven message is due at once.
    """

    name = "Q11 limits of a group"

    def check_final(self, final: FinalState) -> None:
        for judged in final.queues:
            for partition, group in judged.groups.items():
                self._check_partition(f"{judged.history.name}, {partition}", judged, group, judged.truths[partition])

    def _check_partition(self, where: str, judged: QueueOutcome, group: Group, truth: ReplayedQueueLog) -> None:
        settings = judged.plan.settings
        for offset, wall_ms in group.aged.items():
            age_ms = wall_ms - truth.appended[offset]
            self.require(
                0 < settings.message_ttl_ms <= age_ms,
                f"{where} offset {offset}: the message expired at an age of {age_ms} ms, which its time to live does "
                "not allow",
            )
        if not settings.max_depth_bytes:
            self.require(
                group.kept <= {settings.max_depth_records},
                f"{where}: overflows kept {sorted(group.kept)} messages, which is not the backlog limit",
            )
        self.require(group.kept_bytes <= {settings.max_value_bytes}, f"{where}: {sorted(group.kept_bytes)} bytes kept")
        self.require(
            group.sizes.items() <= truth.sizes.items(), f"{where}: the group's value sizes differ from those in the log"
        )
        for offset, wall_ms in group.first_granted.items():
            early_ms = truth.due_ms(offset, settings.delay_ms) - wall_ms
            self.require(early_ms <= 0, f"{where} offset {offset}: it was delivered {early_ms} ms before it was due")
        for offset, wall_ms in group.expired_at.items():
            self.require(
                offset in truth.expires or _has_reached_ttl(settings, truth, offset, wall_ms),
                f"{where} offset {offset}: it was parked as expired before its time to live was over",
            )
        for (offset, life), deliveries in group.exhausted.items():
            self.require(
                deliveries >= settings.deliveries_max * (1 + life.drives),
                f"{where} offset {offset}: the message was parked for too many deliveries after only {deliveries}",
            )
        for (lease, offset), attempt in group.attempts.items() if settings.deliveries_max else ():
            self.require(
                attempt <= settings.deliveries_max * (1 + group.lives[lease, offset].drives),
                f"{where} offset {offset}: lease {lease} is delivery number {attempt}, which exceeds the delivery "
                "limit",
            )


class OneActiveWorker(Invariant):
    """Q12: in a queue with a single active worker, no worker receives messages of a partition while another has some in
    flight, even across leader changes.

    Exception: the other worker has begun to close.
    """

    name = "Q12 one active worker"

    def check_final(self, final: FinalState) -> None:
        for judged in final.queues:
            for delivery in judged.history.deliveries if judged.plan.settings.single_active_worker else ():
                others = judged.groups[delivery.partition].beside[delivery.lease]
                active = [name for name in others if final.oracle.left_at.get(name, NEVER) > delivery.time]
                self.require(
                    not active,
                    f"{judged.history.name}, {delivery}: the workers {sorted(active)} held messages at the same time",
                )


class LeaseDeadlinesHonored(Invariant):
    """Q13: a worker holds a message exactly until the most recently set lease deadline, whether that was set for the
    one message or for its whole batch. Time is measured by the clock in the log entries.

    No other worker is granted the message before the deadline, and no settlement counts after it. The worker learns
    when the message was first delivered. Exception: with ``late_acks``, a later acknowledgement may count while no
    worker holds the message.
    """

    name = "Q13 own leases"

    def check_final(self, final: FinalState) -> None:
        for judged in final.queues:
            for partition, group in judged.groups.items():
                for wrong in group.holdings.wrong:
                    self.raise_violation(f"{judged.history.name}, {partition} {wrong}")
