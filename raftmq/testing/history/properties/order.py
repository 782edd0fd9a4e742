"""Checks the order of records, and the start and end offsets of logs (properties L6 to L8, L10, L11 and L13)."""

from __future__ import annotations

import heapq
from collections.abc import Iterator

from raftmq.testing.history.history import History, Outcome
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import Bounds


def real_time_order(history: History) -> Findings:
    """L6. The order of offsets agrees with the real-time order of sends.

    A record that was sent after another one was acknowledged has the higher offset, whichever producers sent them.
    """
    findings = Findings()
    sends = history.sends
    rows = [row for row, outcome in enumerate(sends.outcome) if outcome == Outcome.OK and sends.offset[row] >= 0]
    by_return = sorted(rows, key=sends.returned.__getitem__)
    highest: dict[int, int] = {}
    done = 0
    for row in rows:  # rows are in the order of their invocation
        while sends.returned[by_return[done]] < sends.invoked[row]:
            earlier = by_return[done]
            partition = sends.partition[earlier]
            if partition not in highest or sends.offset[earlier] > sends.offset[highest[partition]]:
                highest[partition] = earlier
            done += 1
        best = highest.get(sends.partition[row])
        if best is not None:
            findings.examined += 1
            if sends.offset[best] >= sends.offset[row]:
                findings.add(
                    f"{history.name(sends.partition[row])}: {history.value(sends.value[best])} was acknowledged at "
                    f"offset {sends.offset[best]} at {format_seconds(sends.returned[best])}, but "
                    f"{history.value(sends.value[row])}, which was sent later at {format_seconds(sends.invoked[row])}, "
                    f"got offset {sends.offset[row]}"
                )
    return findings


def producer_order(history: History) -> Findings:
    """L7. A producer's records are stored in a partition in the order in which it sent them.

    This holds for all acknowledged records and, for an idempotent producer, also for those with an unknown outcome.
    """
    findings = Findings()
    sends = history.sends
    last: dict[tuple[int, int], int] = {}
    for row, outcome in enumerate(sends.outcome):
        if outcome == Outcome.OK and sends.offset[row] >= 0:
            key = (sends.client[row], sends.partition[row])
            before = last.get(key)
            findings.examined += before is not None
            if before is not None and sends.offset[before] >= sends.offset[row]:
                findings.add(
                    f"{history.name(key[1])}: {history.value(sends.value[row])} of {history.clients.names[key[0]]} was "
                    f"acknowledged at offset {sends.offset[row]}, but {history.value(sends.value[before])}, which was "
                    f"sent before it, at offset {sends.offset[before]}"
                )
            last[key] = row
    for partition, log in history.final.items():
        if partition in history.copies:
            continue
        newest: dict[int, int] = {}
        for offset, value, _ in log.rows():
            row = history.find_send_row(value)
            if row < 0 or sends.client[row] not in history.idempotent:
                continue
            client = sends.client[row]
            findings.examined += 1
            highest = newest.get(client, -1)
            if row < highest:
                findings.add(
                    f"{history.name(sends.partition[row])} offset {offset}: {history.value(value)} of "
                    f"{history.clients.names[client]} is stored after {history.value(sends.value[highest])}, which was "
                    "sent later"
                )
            newest[client] = max(highest, row)
    return findings


def fencing(history: History) -> Findings:
    """L7 (fencing). Once a partition has acknowledged a newer producer epoch, it stores nothing from an older one.

    A zombie is rejected, and its records never follow those of its successor.
    """
    findings = Findings()
    if history.fences:
        _check_fenced_acks(history, findings)
        _check_stored_epochs(history, findings)
    return findings


def _check_fenced_acks(history: History, findings: Findings) -> None:
    """Check that no record of an old epoch is acknowledged if it was sent after the acknowledgement of a newer
    epoch."""
    sends = history.sends
    rows = [
        row for row, client in enumerate(sends.client) if client in history.fences and sends.outcome[row] == Outcome.OK
    ]
    by_return = sorted(rows, key=sends.returned.__getitem__)
    newest: dict[tuple[str, int], int] = {}
    done = 0
    for row in rows:
        while sends.returned[by_return[done]] < sends.invoked[row]:
            producer, epoch = history.fences[sends.client[by_return[done]]]
            key = (producer, sends.partition[by_return[done]])
            newest[key] = max(newest.get(key, -1), epoch)
            done += 1
        producer, epoch = history.fences[sends.client[row]]
        findings.examined += 1
        if epoch < newest.get((producer, sends.partition[row]), -1):
            findings.add(
                f"{history.name(sends.partition[row])}: {history.value(sends.value[row])} of producer epoch {epoch} "
                f"was acknowledged, although it was sent at {format_seconds(sends.invoked[row])}, after a newer epoch "
                f"had been acknowledged"
            )


def _check_stored_epochs(history: History, findings: Findings) -> None:
    """Check that a producer's epochs never decrease along the log."""
    for partition, log in sorted(history.final.items()):
        newest: dict[str, int] = {}
        for offset, value, _ in log.rows():
            row = history.find_send_row(value)
            fence = history.fences.get(history.sends.client[row]) if row >= 0 else None
            if fence is None:
                continue
            producer, epoch = fence
            findings.examined += 1
            if epoch < newest.get(producer, -1):
                findings.add(
                    f"{history.name(partition)} offset {offset}: a record of producer epoch {epoch} follows one of a "
                    "newer epoch"
                )
            newest[producer] = max(newest.get(producer, -1), epoch)


def poll_order(history: History) -> Findings:
    """L8. A consumer receives a partition's records in order, from the offset that it requested.

    Within a session, offsets grow by one, none is repeated, and none that is in the log is skipped, unless an
    operator has given it up.
    """
    findings = Findings()
    polls = history.polls
    last = {reader: offset - 1 for reader, offset in history.positions.items()}
    for reader, partition, offset, time in zip(polls.reader, polls.partition, polls.offset, polls.time, strict=True):
        before = last.get((reader, partition))
        last[reader, partition] = offset
        if before is None:
            continue
        findings.examined += 1
        if offset == before + 1:
            continue
        who = f"{history.name(partition)}: {history.readers.names[reader]}, at {format_seconds(time)},"
        if offset <= before:
            findings.add(f"{who} received offset {offset} after offset {before}")
        elif (skipped := _first_skipped_offset(history, partition, before, offset)) is not None:
            findings.add(f"{who} received offset {offset} after offset {before}, skipping offset {skipped}")
    return findings


def _first_skipped_offset(history: History, partition: int, before: int, offset: int) -> int | None:
    given_up = history.given_up.get(history.name(partition), ())
    skipped = (between for between in range(before + 1, offset) if between not in given_up)
    log = history.final.get(partition)
    if log is None:
        return None if partition in history.sparse else next(skipped, None)
    return next((between for between in skipped if log.at(between) is not None), None)


Fact = tuple[int, int, int, str]
"""A lower bound on a partition's end offset: when a client learned it, the partition, the bound, and its source."""


def latest_offset(history: History) -> Findings:
    """L10. Reading the end offset of a partition is linearizable.

    The response covers every record that was acknowledged or consumed before the request, and is never lower than a
    response that preceded the request.
    """
    # Sweep over time, and compare each answer with the highest end that clients knew before the request.
    findings = Findings()
    facts = heapq.merge(_acknowledged_offsets(history), _read(history), _reported_offsets(history))
    coming = next(facts, None)
    least: dict[int, Fact] = {}
    for question in sorted(history.latest):
        while coming is not None and coming[0] < question.invoked:
            highest = least.get(coming[1])
            if highest is None or coming[2] > highest[2]:
                least[coming[1]] = coming
            coming = next(facts, None)
        findings.examined += 1
        fact = least.get(question.partition) if question.least < 0 else None
        if question.high_watermark < question.least:
            findings.add(
                f"{history.name(question.partition)}: a request for an end offset of at least {question.least} "
                f"returned {question.high_watermark}"
            )
        if fact is not None and question.high_watermark < fact[2]:
            findings.add(
                f"{history.name(question.partition)}: a request at {format_seconds(question.invoked)} returned the end "
                f"offset {question.high_watermark}, but records before offset {fact[2]} had been {fact[3]} at "
                f"{format_seconds(fact[0])}"
            )
    return findings


def _acknowledged_offsets(history: History) -> Iterator[Fact]:
    sends = history.sends
    rows = (row for row, outcome in enumerate(sends.outcome) if outcome == Outcome.OK and sends.offset[row] >= 0)
    for row in sorted(rows, key=sends.returned.__getitem__):
        yield sends.returned[row], sends.partition[row], sends.offset[row] + 1, "acknowledged"


def _read(history: History) -> Iterator[Fact]:
    polls = history.polls
    for time, partition, offset in zip(polls.time, polls.partition, polls.offset, strict=True):
        yield time, partition, offset + 1, "read"


def _reported_offsets(history: History) -> Iterator[Fact]:
    for answer in sorted(history.latest, key=lambda operation: operation.returned):
        yield answer.returned, answer.partition, answer.high_watermark, "reported"


def epoch_order(history: History) -> Findings:
    """L11, C4. Leader epochs never decrease along a partition, and a record keeps the epoch it was acknowledged in.

    No two nodes claim to lead a partition in the same epoch, and no node goes back to an earlier epoch.
    """
    findings = Findings()
    _check_leader_epoch_order(history, findings)
    _check_acknowledged_epochs(history, findings)
    _check_one_leader(history, findings)
    return findings


def _check_leader_epoch_order(history: History, findings: Findings) -> None:
    for partition, log in sorted(history.final.items()):
        newest = 0
        for offset, _, epoch in log.rows():
            findings.examined += 1
            if epoch < newest:
                findings.add(f"{history.name(partition)} offset {offset}: leader epoch {epoch} follows epoch {newest}")
            newest = max(newest, epoch)


def _check_acknowledged_epochs(history: History, findings: Findings) -> None:
    sends = history.sends
    for row, outcome in enumerate(sends.outcome):
        log = history.final.get(sends.partition[row])
        if outcome != Outcome.OK or sends.offset[row] < 0 or sends.epoch[row] < 0 or log is None or not log.offset:
            continue
        position = sends.offset[row] - log.offset[0]
        if 0 <= position < len(log.offset) and log.value[position] == sends.value[row]:
            findings.examined += 1
            if log.epoch[position] != sends.epoch[row]:
                findings.add(
                    f"{history.name(sends.partition[row])} offset {sends.offset[row]}: the record was acknowledged in "
                    f"epoch {sends.epoch[row]}, but is stored with epoch {log.epoch[position]}"
                )


def _check_one_leader(history: History, findings: Findings) -> None:
    # Keyed by group, not by partition: a new topic with the name of a deleted topic counts its epochs from the start.
    leaders: dict[tuple[int, int], int] = {}
    newest: dict[tuple[int, int], int] = {}
    for observation in history.observations:
        for partition, (term, _, group) in observation.leads.items():
            findings.examined += 1
            other = leaders.setdefault((group, term), observation.node)
            if other != observation.node:
                findings.add(
                    f"{partition}: nodes {other} and {observation.node} were both leader in epoch {term}, the latter "
                    f"at {format_seconds(observation.time)}"
                )
            before = newest.get((observation.node, group), 0)
            if term < before:
                findings.add(
                    f"{partition}: node {observation.node} was leader in epoch {term} at "
                    f"{format_seconds(observation.time)}, after epoch {before}"
                )
            newest[observation.node, group] = max(term, before)


OUT_OF_RANGE = "OFFSET_OUT_OF_RANGE"


def log_start(history: History, bounds: Bounds) -> Findings:
    """L13. The log start offset never decreases and never passes the end offset.

    It stays 0 in a topic that keeps everything. A read below it returns an error, and never other records.
    """
    findings = Findings()
    by_return = sorted(history.latest, key=lambda operation: operation.returned)
    highest: dict[int, int] = {}
    done = 0
    for question in sorted(question for question in history.latest if question.least < 0):
        while by_return[done].returned < question.invoked:
            earlier = by_return[done]
            highest[earlier.partition] = max(highest.get(earlier.partition, 0), earlier.log_start)
            done += 1
        findings.examined += 1
        where = (
            f"{history.name(question.partition)}: a request at {format_seconds(question.invoked)} returned the log "
            f"start offset"
        )
        if question.log_start < highest.get(question.partition, 0):
            findings.add(f"{where} {question.log_start}, but an earlier one returned {highest[question.partition]}")
        if question.log_start > question.high_watermark:
            findings.add(f"{where} {question.log_start}, which is beyond the end offset {question.high_watermark}")
        if question.log_start and not bounds.retention_bytes:
            findings.add(f"{where} {question.log_start}, although the topic has no retention limit")
    for partition, log in sorted(history.final.items()):
        if not bounds.retention_bytes:
            findings.examined += 1
            if log.start:
                findings.add(
                    f"{history.name(partition)}: the final log start offset is {log.start}, although the topic has no "
                    "retention limit"
                )
    for below in history.below:
        findings.examined += 1
        if below.told != OUT_OF_RANGE:
            findings.add(
                f"{below.partition}: a read of offset {below.offset}, below the log start offset {below.start}, "
                f"returned {below.told}"
            )
    return findings
