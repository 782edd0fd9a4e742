"""Checks the deliveries and acknowledgements of work queues (queue groups; properties Q1 to Q8 and Q10).

A worker receives a message under a *lease*, which a delivery token identifies. It then *settles* the message: it
acknowledges, releases, retries or dead-letters it. A dead letter (state ``parked``) stays stored but is no longer
delivered. A message is *closed* once it is acknowledged or dead-lettered. A *late* acknowledgement is one that is sent
after its lease has expired, which some queues accept.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence

from raftmq.testing.history.history import (
    CLOSING,
    ENDED,
    NEVER,
    Delivery,
    History,
    Message,
    Outcome,
    Queue,
    Settlement,
    Value,
)
from raftmq.testing.history.properties.check_result import Findings, format_seconds


def _deliveries_per_message(history: History) -> Iterator[tuple[Queue, list[Delivery]]]:
    """Yield the deliveries of each message of each queue."""
    for queue in history.queues.values():
        for deliveries in queue.deliveries_by_message.values():
            yield queue, deliveries


def queue_tokens(history: History) -> Findings:
    """Q1. A delivery token, which identifies one lease of a message, belongs to only one worker.

    No token is given to two workers, and at most one kind of settlement (acknowledge, release, retry or dead-letter) is
    accepted for it. A settlement that is sent while a worker holds the message under a newer token is rejected, unless
    it repeats an earlier one. In queues that accept acknowledgements after a lease has expired, queue-leases checks
    those instead.
    """
    findings = Findings()
    for queue, deliveries in _deliveries_per_message(history):
        for position, delivery in enumerate(deliveries):
            findings.examined += 1
            if position and deliveries[position - 1].lease == delivery.lease:
                findings.add(
                    f"{queue.name}, {delivery}: lease {delivery.lease} was granted twice, the second time at "
                    f"{format_seconds(delivery.time)}"
                )
            _check_settlements(queue, delivery, deliveries[position + 1 :], findings)
    return findings


def _check_settlements(queue: Queue, delivery: Delivery, newer: Sequence[Delivery], findings: Findings) -> None:
    taken: list[Settlement] = []
    maybe: set[str] = set()
    """The kinds of earlier settlements that may have been accepted."""
    for settlement in queue.settlements_of(delivery):
        if settlement.outcome == Outcome.OK and settlement.kind != "extend":
            findings.examined += 1
            if taken and taken[0].kind != settlement.kind and not queue.may_accept_late_ack(settlement):
                findings.add(
                    f"{queue.name}, {delivery}: under lease {delivery.lease}, {settlement.kind} was accepted at "
                    f"{format_seconds(settlement.returned)} although {taken[0].kind} had already been accepted"
                )
            taken.append(settlement)
        outdated = next((new for new in newer if new.time < settlement.invoked), None)
        is_excused = settlement.kind in maybe or queue.may_accept_late_ack(settlement)
        if settlement.outcome == Outcome.OK and outdated is not None and not is_excused:
            findings.add(
                f"{queue.name}, {delivery}: {settlement.kind} under lease {delivery.lease}, sent at "
                f"{format_seconds(settlement.invoked)}, was accepted although lease {outdated.lease} had been granted "
                f"at {format_seconds(outdated.time)}"
            )
        if settlement.outcome != Outcome.FAIL and settlement.kind != "extend":
            maybe.add(settlement.kind)


def queue_no_redelivery(history: History) -> Findings:
    """Q2. A message is never delivered again once a worker has acknowledged or dead-lettered it.

    In queues that accept acknowledgements after a lease has expired, queue-leases checks those instead.
    """
    findings = Findings()
    for queue, deliveries in _deliveries_per_message(history):
        closed = next(
            (
                settlement
                for delivery in deliveries
                for settlement in queue.settlements_of(delivery)
                if settlement.kind in CLOSING
                and settlement.outcome == Outcome.OK
                and not queue.may_accept_late_ack(settlement)
            ),
            None,
        )
        if closed is None:
            continue
        findings.examined += 1
        for given in deliveries:
            if given.lease > closed.lease:
                findings.add(
                    f"{queue.name}, {given}: {closed.kind} under lease {closed.lease} was accepted at "
                    f"{format_seconds(closed.returned)}, but the message was delivered again under lease {given.lease} "
                    f"at {format_seconds(given.time)}"
                )
    return findings


def queue_no_vanish(history: History) -> Findings:
    """Q3. No message is lost. In the end, every record that was acknowledged to its producer was acknowledged by a
    worker, had an acknowledgement with an unknown outcome, or is still stored as a dead letter.

    Messages that are still in flight when the experiment times out are inconclusive.
    """
    findings = Findings()
    if not history.queues:
        return findings
    stored: dict[Message, int] = {}
    for partition, log in history.final.items():
        if partition not in history.unconsumed:
            stored.update({(history.name(partition), offset): value for offset, value, _ in log.rows()})
    sends = history.sends
    acknowledged = {
        sends.value[row]: (history.name(sends.partition[row]), sends.offset[row])
        for row, outcome in enumerate(sends.outcome)
        if outcome == Outcome.OK and sends.partition[row] not in history.unconsumed
    }
    for queue in history.queues.values():
        if queue.counts:
            _check_vanished(queue, acknowledged, stored, findings)
        elif queue.deliveries:
            findings.unclear.append(f"{queue.name}: the final state of the queue could not be read")
    return findings


def _check_vanished(
    queue: Queue, acknowledged: dict[int, Message], stored: dict[Message, int], findings: Findings
) -> None:
    done = queue.messages_with_outcome("ack", Outcome.OK, Outcome.INFO)
    values = {stored[message] for message in done if message in stored}
    values |= {delivery.value for delivery in queue.deliveries if delivery.message in done}
    values |= {left.value for left in queue.left.values() if left.state == "parked"}
    pending = {left.value for left in queue.left.values() if left.state != "parked"}
    unseen = {partition: counts["unseen"] for partition, counts in queue.counts.items()}
    for value, (partition, offset) in acknowledged.items():
        findings.examined += 1
        if value in values:
            continue
        if value in pending or unseen.get(partition, 1):
            findings.unclear.append(f"{queue.name}, {partition} offset {offset}: value {value} is still in flight")
        else:
            findings.add(
                f"{queue.name}, {partition} offset {offset}: value {value} is lost: it was stored, is not parked, and "
                "no worker acknowledged it"
            )


AT_LIMIT = frozenset({"LEASE_EXPIRED", "TOO_MANY_FAILURES"})


def queue_attempts(history: History) -> Findings:
    """Q4. A message's attempt number grows with every delivery, and its failure count is the number of its accepted
    retries and expired leases.

    The queue dead-letters the message exactly when its failures reach the limit or a worker asks for that. A Kafka
    share group may repeat the number of a delivery that was not settled.
    """
    findings = Findings()
    for queue in history.queues.values():
        for deliveries in queue.deliveries_by_message.values():
            _check_delivery_counts(queue, deliveries, findings)
        if queue.counts:
            _check_dead_letters(queue, findings)
    return findings


def _check_delivery_counts(queue: Queue, deliveries: Sequence[Delivery], findings: Findings) -> None:
    least = most = last = 0
    may_repeat = False
    for position, delivery in enumerate(deliveries):
        findings.examined += 1
        where = f"{queue.name}, {delivery}: lease {delivery.lease}, attempt {delivery.attempt}"
        if delivery.attempt < last or (delivery.attempt == last and not may_repeat):
            findings.add(f"{where}, was delivered after attempt {last}")
        # Workers did not receive some deliveries, because the answers were lost. These deliveries may have failed, or
        # may have been released.
        unseen = max(0, delivery.attempt - 1 - position)
        if not least <= delivery.failures <= most + unseen:
            findings.add(f"{where}, has a failure count of {delivery.failures}; expected {least} to {most + unseen}")
        if 0 < queue.attempts_max <= delivery.failures:
            findings.add(
                f"{where}, was delivered after {delivery.failures} failures; the limit is {queue.attempts_max}"
            )
        last = max(last, delivery.attempt)
        may_repeat = queue.attempts_repeat and all(
            settlement.outcome != Outcome.OK for settlement in queue.settlements_of(delivery)
        )
        low, high = _failure_count_range(queue, delivery)
        least = least + low
        most = most + high


def _failure_count_range(queue: Queue, delivery: Delivery) -> tuple[int, int]:
    """Return the minimum and maximum amount by which this delivery can have increased the message's failure count."""
    ended = [
        settlement
        for settlement in queue.settlements_of(delivery)
        if settlement.kind != "extend" and settlement.outcome != Outcome.FAIL
    ]
    sure = [result for result in ended if result.outcome == Outcome.OK and not queue.may_accept_late_ack(result)]
    if sure:
        return (1, 1) if sure[0].kind == "retry" else (0, 0)
    expired = 1 if queue.expiry_fails else 0
    return (0, 1) if ended else (expired, expired)


def _check_dead_letters(queue: Queue, findings: Findings) -> None:
    limit = queue.attempts_max
    acked_late = queue.messages_with_outcome("ack", Outcome.OK, Outcome.INFO) if queue.late_acks else ()
    for message, left in queue.left.items():
        if left.state == "parked" and left.reason in AT_LIMIT:
            findings.examined += 1
            if left.failures != limit:
                findings.add(
                    f"{_format_message(queue, message)}: the message was parked as {left.reason} after {left.failures} "
                    f"failures; the limit is {limit}"
                )
    for delivery in queue.deliveries:
        for settlement in queue.settlements_of(delivery):
            if settlement.outcome != Outcome.OK or settlement.kind not in ("retry", "park"):
                continue
            findings.examined += 1
            is_last = settlement.kind == "park" or 0 < limit <= delivery.failures + 1
            is_parked = delivery.message in queue.left and queue.left[delivery.message].state in ENDED
            if is_last and not is_parked and delivery.message not in acked_late:
                findings.add(
                    f"{queue.name}, {delivery}: {settlement.kind} after {delivery.failures} failures did not park the "
                    "message"
                )
            if settlement.at_end and not is_last and not 0 < queue.deliveries_max <= delivery.attempt:
                findings.add(
                    f"{queue.name}, {delivery}: a retry was reported as the last attempt after {delivery.failures + 1} "
                    f"failures; the limit is {limit}"
                )


def queue_leases(history: History) -> Findings:
    """Q5. Leases of one message do not overlap if clocks run at the same rate.

    No worker receives a message before the previous holder has acknowledged or rejected it, or its lease has ended by
    that holder's monotonic clock. An acknowledgement that is sent after its lease has expired is never accepted while
    another worker holds the message or will receive it.
    """
    findings = Findings()
    for queue, deliveries in _deliveries_per_message(history):
        for position, delivery in enumerate(deliveries):
            findings.examined += 1
            until = _lease_end_time(queue, delivery)
            following = deliveries[position + 1 :]
            overlapping = next((new for new in following if delivery.time <= new.time < until), None)
            if overlapping is not None:
                findings.add(
                    f"{queue.name}, {delivery}: {delivery.client} held the message under lease {delivery.lease} from "
                    f"{format_seconds(delivery.time)} until {format_seconds(until)}, but {overlapping.client} received "
                    f"it under lease {overlapping.lease} at {format_seconds(overlapping.time)}"
                )
            if queue.late_acks:
                _check_late_ack(queue, delivery, following, findings)
    return findings


def _check_late_ack(queue: Queue, delivery: Delivery, following: Sequence[Delivery], findings: Findings) -> None:
    """Check that no other worker held a message when its late acknowledgement was accepted, or received it later.

    It was accepted by `returned`, so a lease that certainly lasts longer was either held at that moment or granted
    afterwards.
    """
    for settlement in queue.settlements_of(delivery):
        if settlement.kind == "ack" and settlement.outcome == Outcome.OK:
            findings.examined += 1
            for new in following:
                if max(new.time, settlement.returned) < _lease_end_time(queue, new):
                    findings.add(
                        f"{queue.name}, {delivery}: ack under lease {delivery.lease} was accepted at "
                        f"{format_seconds(settlement.returned)}, but {new.client} held the message after that under "
                        f"lease {new.lease}"
                    )


def _lease_end_time(queue: Queue, delivery: Delivery) -> int:
    """Return the time at which the worker stopped holding the message's lease, by the worker's own clock.

    Sending any settlement other than an extension ends this time. An extension of this message alone may shorten it.
    """
    until = delivery.until
    for settlement in queue.settlements_of(delivery):
        if settlement.kind != "extend":
            return min(until, settlement.invoked)
        if settlement.alone_us is not None and settlement.outcome != Outcome.FAIL:
            until = min(until, settlement.invoked + settlement.alone_us)
        if settlement.outcome == Outcome.OK:
            until = max(until, settlement.until)
    return until


STATES = ("done", "ready", "waiting", "leased", "delayed", "parked", "unseen")


def queue_counts(history: History) -> Findings:
    """Q6. The counts add up. When the cluster is idle, every record of a partition is done, ready, waiting, leased,
    delayed, dead-lettered or not yet read by the queue.

    The counts of acknowledgements and retries match the responses that workers received, allowing for unknown outcomes.
    """
    findings = Findings()
    numbers = {history.name(partition): log for partition, log in history.final.items()}
    for queue in history.queues.values():
        for partition, counts in sorted(queue.counts.items()):
            if partition not in numbers:
                continue
            findings.examined += 1
            stored = numbers[partition].high_watermark - counts["start"]
            if (
                history.partitions.number_for(partition) in history.sparse
            ):  # markers and aborted records are not messages
                stored = sum(offset >= counts["start"] for offset in numbers[partition].offset)
            counted = sum(counts[state] for state in STATES)
            if counted != stored:
                parts = ", ".join(f"{counts[state]} {state}" for state in STATES)
                findings.add(
                    f"{queue.name}, {partition}: {stored} records are stored, but the counts add up to {counted}: "
                    f"{parts}"
                )
            _check_settlement_counts(queue, partition, counts["acked"], counts["retried"], findings)
            parked = sum(left.partition == partition and left.state == "parked" for left in queue.left.values())
            if parked != counts["parked"]:
                findings.add(
                    f"{queue.name}, {partition}: the parked count is {counts['parked']}, but {parked} parked messages "
                    "are listed"
                )
    return findings


def _check_settlement_counts(queue: Queue, partition: str, acked: int, retried: int, findings: Findings) -> None:
    for kind, counted in (("ack", acked), ("retry", retried)):
        tokens = [
            (settlement.token, settlement.outcome)
            for settlement in queue.settlements
            if settlement.partition == partition and settlement.kind == kind
        ]
        # Late acknowledgements of the same message are all accepted, and counted once.
        is_once = kind == "ack" and queue.late_acks
        sure = len({token[:2] if is_once else token for token, outcome in tokens if outcome == Outcome.OK})
        most = len({token for token, outcome in tokens if outcome != Outcome.FAIL})
        findings.examined += 1
        if not sure <= counted <= most:
            findings.add(
                f"{queue.name}, {partition}: the {kind} count is {counted}, but {sure} to {most} were accepted"
            )


def queue_key_order(history: History) -> Findings:
    """Q7. A queue that is ordered by key delivers the messages of each key in offset order, and delivers the next one
    only when it is finished with the previous one.

    It is finished with a message that is acknowledged, dead-lettered, dropped, or has failed for the last time. If
    workers lease several messages of a key at once, an earlier one may be delivered again, but not once a later one is
    acknowledged or dead-lettered.
    """
    findings = Findings()
    for queue in history.queues.values():
        if queue.ordered:
            _check_key_order(queue, findings)
    return findings


def _check_key_order(queue: Queue, findings: Findings) -> None:
    closed = _earliest_settlement_times(queue)
    last: dict[tuple[str, str], Delivery] = {}
    furthest: dict[tuple[str, str], tuple[int, int]] = {}
    """For each key, the highest offset that is certainly acknowledged or dead-lettered, and since when."""
    for delivery in sorted(
        queue.deliveries, key=lambda delivery: (delivery.partition, delivery.lease, delivery.offset)
    ):
        before = last.get((delivery.partition, delivery.key))
        last[delivery.partition, delivery.key] = delivery
        done, since = furthest.get((delivery.partition, delivery.key), (-1, 0))
        if delivery.offset > done and (at := _timely_settlement_time(queue, delivery)) is not None:
            furthest[delivery.partition, delivery.key] = delivery.offset, at
        if before is None or (before.offset == delivery.offset and not queue.key_runs):
            continue
        findings.examined += 1
        where = (
            f"{queue.name}, {delivery}, key {delivery.key!r}: the delivery under lease {delivery.lease} at "
            f"{format_seconds(delivery.time)}"
        )
        if queue.key_runs and delivery.offset <= before.offset:
            if done > delivery.offset and since < delivery.time:
                findings.add(f"{where} came after offset {done} was acknowledged or parked")
        elif delivery.offset < before.offset:
            findings.add(f"{where} came after that of offset {before.offset} under lease {before.lease}")
        elif delivery.lease == before.lease and not queue.key_runs:
            findings.add(f"{where} also included offset {before.offset}, which has the same key")
        elif closed.get(before.message, delivery.time) > delivery.time:
            findings.add(f"{where} came before offset {before.offset} was acknowledged or parked")


def _timely_settlement_time(queue: Queue, delivery: Delivery) -> int | None:
    """Return when the worker got the confirmation of an acknowledgement or dead-letter request that it sent within the
    original lease, or None if it got none.
    """
    for settlement in queue.settlements_of(delivery):
        if settlement.kind in CLOSING and settlement.outcome == Outcome.OK and settlement.invoked < delivery.until:
            return settlement.returned
    return None


def _earliest_settlement_times(queue: Queue) -> dict[Message, int]:
    """Return the earliest time at which a worker may have acknowledged or dead-lettered each delivered message.

    Messages that ended up dead-lettered or dropped are left out, because only the broker knows when their last lease
    expired. A late acknowledgement removes a dead letter, so the end of the last allowed attempt counts too.
    """
    closed = {delivery.message: delivery.time + 2**62 for delivery in queue.deliveries}
    for message, left in queue.left.items():
        if left.state in ENDED:
            closed.pop(message, None)
    for settlement in queue.settlements:
        message = (settlement.partition, settlement.offset)
        if settlement.kind in CLOSING and settlement.outcome != Outcome.FAIL and message in closed:
            closed[message] = min(closed[message], settlement.invoked)
    for delivery in queue.deliveries if queue.late_acks else ():
        if 0 < queue.attempts_max <= delivery.failures + 1 and delivery.message in closed:
            closed[delivery.message] = min([closed[delivery.message], *_possible_failure_times(queue, delivery)])
    return closed


def _possible_failure_times(queue: Queue, delivery: Delivery) -> list[int]:
    """Return the times from which a delivery may have failed, through a retry or the expiry of its lease."""
    settlements = [settlement for settlement in queue.settlements_of(delivery) if settlement.outcome != Outcome.FAIL]
    retries = [settlement.invoked for settlement in settlements if settlement.kind == "retry"]
    changed = [
        settlement.invoked + settlement.alone_us for settlement in settlements if settlement.alone_us is not None
    ]
    return [*retries, delivery.until, *changed] if queue.expiry_fails else retries


def queue_effectively_once(history: History) -> Findings:
    """Q8. Acknowledging a message and publishing its output in one call is atomic.

    A result is the output that a worker publishes together with an acknowledgement. The log has at most one result per
    message, and a message with a result is done and is not redelivered. A done message whose acknowledgements all had
    results has one in the log.
    """
    findings = Findings()
    wanted = {
        value for queue in history.queues.values() for settlement in queue.settlements for value in settlement.results
    }
    stored: dict[Value, int] = {}
    for log in history.final.values():
        stored.update({value: offset for offset, value, _ in log.rows() if value in wanted})
    whole = {history.name(partition) for partition, log in history.final.items() if not log.start}
    for queue in history.queues.values():
        judge_results(queue, stored, findings)
        if wanted and queue.counts:
            _check_lost_results(queue, stored, whole, findings)
    return findings


def judge_results(queue: Queue, stored: Mapping[Value, int], findings: Findings) -> None:
    """Check that a queue message is finished, and is not redelivered, once the result that a worker published with its
    acknowledgement is in the log. ``stored`` maps each result in the log to its offset.
    """
    for message, settlements in _acks_by_message(queue).items():
        stored_results = {
            settlement.results: settlement
            for settlement in settlements
            if settlement.results and settlement.results[0] in stored
        }
        if not stored_results:
            continue
        findings.examined += 1
        first, *others = stored_results.values()
        where = f"{_format_message(queue, message)}: its output record, {_format_result(first, stored)}, is in the log"
        newer = next(
            (delivery for delivery in queue.deliveries_by_message.get(message, ()) if delivery.lease > first.lease),
            None,
        )
        if others:
            findings.add(f"{where}, and so is another one, {_format_result(others[0], stored)}")
        elif newer is not None:
            findings.add(
                f"{where}, but the message was delivered again under lease {newer.lease} at "
                f"{format_seconds(newer.time)}"
            )
        elif message in queue.left:
            findings.add(f"{where}, but the message is {queue.left[message].state} instead of done")


def _check_lost_results(queue: Queue, stored: Mapping[Value, int], whole: Container[str], findings: Findings) -> None:
    """Check that no result is lost: if a message is finished and every acknowledgement of it also published a result,
    one of those results must be in the log.

    ``whole`` has the partitions from which no records were removed.
    """
    for message, acknowledgements in _acks_by_message(queue).items():
        settlements = [ack for ack in acknowledgements if ack.outcome != Outcome.FAIL]
        if not settlements or not all(settlement.results for settlement in settlements):
            continue
        if message in queue.left or message[0] not in whole:
            continue
        findings.examined += 1
        if not any(settlement.results[0] in stored for settlement in settlements):
            last = next((settlement for settlement in settlements if settlement.outcome == Outcome.OK), settlements[-1])
            findings.add(
                f"{_format_message(queue, message)}: the message is done, but its output record is not in the log: "
                f"value {last.results[0]!r}, published under lease {last.lease} at {format_seconds(last.invoked)}, "
                f"with outcome {last.outcome.name}"
            )


def _acks_by_message(queue: Queue) -> dict[Message, list[Settlement]]:
    """Return the acknowledgements of each message, in the order in which workers sent them."""
    by_message: dict[Message, list[Settlement]] = {}
    for settlement in queue.settlements:
        if settlement.kind == "ack":
            by_message.setdefault((settlement.partition, settlement.offset), []).append(settlement)
    return by_message


def _format_message(queue: Queue, message: Message) -> str:
    return f"{queue.name}, {message[0]} offset {message[1]}"


def _format_result(settlement: Settlement, stored: Mapping[Value, int]) -> str:
    value = settlement.results[0]
    return f"value {value!r} at offset {stored[value]} under lease {settlement.lease}"


def queue_schedule(history: History) -> Findings:
    """Q10. A scheduled record is not delivered before its `deliver_at_ms`, provided that wall clocks are correct.

    Only records that a later record overtook count as examined, because the others may just have waited for a worker.
    """
    findings = Findings()
    for queue in history.queues.values() if history.due else ():
        _check_early_delivery(queue, history.due, findings)
    return findings


def _check_early_delivery(queue: Queue, due: dict[int, int], findings: Findings) -> None:
    lowest: dict[str, int] = {}
    """For each partition: the lowest lease number among the messages with higher offsets."""
    for (partition, _), (first, *_) in reversed(queue.deliveries_by_message.items()):
        behind = lowest.get(partition, NEVER)
        lowest[partition] = min(behind, first.lease)
        if first.value not in due:
            continue
        findings.examined += behind < first.lease
        if first.time < due[first.value]:
            findings.add(
                f"{queue.name}, {first}: the message was due at {format_seconds(due[first.value])}, but {first.client} "
                f"received it at {format_seconds(first.time)}, under lease {first.lease}"
            )
