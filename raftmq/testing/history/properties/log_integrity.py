"""Compares the log's contents with the responses that clients received (properties L1 to L5, L9, L12 and L14)."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import groupby

from raftmq.testing.history.history import NEVER, History, Outcome, ReplicaFingerprint
from raftmq.testing.history.properties.check_result import Findings, format_seconds
from raftmq.testing.history.properties.recovery_limits import Bounds

_NOTHING = -2
_AHEAD_MAX = 1_000_000


def offset_agreement(history: History) -> Findings:
    """L1. All clients see the same record at a given offset.

    The producer's receipt, all consumers and the final read agree on the record at an offset of a partition.
    """
    findings = Findings()
    known_values = [_KnownValues() for _ in history.partitions.names]
    for partition, log in history.final.items():
        for offset, value in zip(log.offset, log.value, strict=True):
            known_values[partition].learn(offset, value)
    sends = history.sends
    polls = history.polls
    for partition, offset, value, outcome in zip(
        sends.partition, sends.offset, sends.value, sends.outcome, strict=True
    ):
        if outcome == Outcome.OK and offset >= 0:
            findings.examined += 1
            if (other := known_values[partition].learn(offset, value)) != value:
                where = f"{history.name(partition)} offset {offset}"
                findings.add(
                    f"{where}: {history.value(value)} was acknowledged at this offset, but it holds "
                    f"{history.value(other)}"
                )
    for partition, offset, value, reader in zip(polls.partition, polls.offset, polls.value, polls.reader, strict=True):
        findings.examined += 1
        if (other := known_values[partition].learn(offset, value)) != value:
            violation = f"{history.name(partition)} offset {offset}: {history.readers.names[reader]} received"
            findings.add(f"{violation} {history.value(value)}, but others saw {history.value(other)}")
    return findings


class _KnownValues:
    """The record values seen at a partition's offsets. They are stored in an array, except for outliers far beyond its
    end, which go into a dictionary."""

    def __init__(self) -> None:
        self._dense_values: array[int] = array("q")
        self._outlier_values: dict[int, int] = {}

    def learn(self, offset: int, value: int) -> int:
        """Record the value at an offset. Returns the value that was recorded first."""
        if offset > len(self._dense_values) + _AHEAD_MAX:
            return self._outlier_values.setdefault(offset, value)
        while offset >= len(self._dense_values):
            self._dense_values.append(self._outlier_values.get(len(self._dense_values), _NOTHING))
        if self._dense_values[offset] == _NOTHING:
            self._dense_values[offset] = value
        return self._dense_values[offset]


def no_duplicate(history: History) -> Findings:
    """L2. A record is stored at most once, whichever producer sent it.

    An idempotent producer may retry freely, other producers never resend a record that may be stored, and a record that
    failed with NOT_APPLIED is not stored. Exceptions: copies in a dead-letter topic, and messages sent to a
    standard SQS queue, which delivers at least once.
    """
    findings = Findings()
    # For each row of the sends: 0, or 1 + the offset at which the row's value was found first.
    first = array("q", bytes(8 * len(history.sends)))
    for partition, log in sorted(history.final.items()):
        if partition in history.copies:
            continue
        for offset, value, _ in log.rows():
            row = history.find_send_row(value)
            if row < 0:
                continue  # a phantom, which `no_phantom` reports
            findings.examined += 1
            if first[row] and not history.may_be_duplicated(value):
                home = history.name(history.sends.partition[row])
                findings.add(
                    f"{history.value(value)} is stored twice: at {home} offset {first[row] - 1} and at "
                    f"{history.name(partition)} offset {offset}"
                )
            else:
                first[row] = offset + 1
    return findings


def no_lost_write(history: History, bounds: Bounds) -> Findings:
    """L3. No acknowledged record is lost.

    At the end of the run, it is at the offset of its receipt, or retention has moved the log start past that offset.
    """
    findings = Findings()
    sends = history.sends
    unplaced: dict[int, int] = {}
    for row, outcome in enumerate(sends.outcome):
        log = history.final.get(sends.partition[row])
        if outcome != Outcome.OK or log is None:
            continue
        findings.examined += 1
        value = sends.value[row]
        offset = sends.offset[row]
        if offset < 0:
            unplaced[value] = row
        elif (offset >= log.start or not bounds.retention_bytes) and (stored := log.at(offset)) != value:
            instead = "nothing" if stored is None else history.value(stored)
            findings.add(f"{_describe_send(history, row)} at offset {offset}, which now holds {instead}")
    # These records were acknowledged without an offset: duplicates so old that the partition had forgotten their
    # offsets, and records that were stored according to an error. Each must be at some offset of its partition.
    for partition, log in history.final.items() if unplaced else ():
        for value in log.value:
            if value in unplaced and sends.partition[unplaced[value]] == partition:
                del unplaced[value]
    for row in unplaced.values():
        if not (bounds.retention_bytes and history.final[sends.partition[row]].start):
            findings.add(f"{_describe_send(history, row)} without an offset, but is not in the log")
    return findings


def _describe_send(history: History, row: int) -> str:
    sends = history.sends
    name = history.name(sends.partition[row])
    return f"{name}: {history.value(sends.value[row])} was acknowledged at {format_seconds(sends.returned[row])}"


def delivered(history: History) -> Findings:
    """L4. Every acknowledged record can be read, and is delivered to every consumer.

    After the load has ended and all faults are healed, the final read has every offset up to the highest acknowledged
    one, and every consumer receives every record before the run times out.
    """
    findings = read_whole(history)
    _check_all_records_consumed(history, findings)
    return findings


def read_whole(history: History) -> Findings:
    """Check that the final read has every offset up to the highest acknowledged one.

    Unlike the rest of `delivered`, this also holds if consumers stopped early.
    """
    findings = Findings()
    sends = history.sends
    ends: dict[int, int] = {}
    for partition, offset, outcome in zip(sends.partition, sends.offset, sends.outcome, strict=True):
        if outcome == Outcome.OK:
            ends[partition] = max(ends.get(partition, 0), offset + 1)
    for partition, end in sorted(ends.items()):
        log = history.final.get(partition)
        if log is not None and log.start < end:
            findings.examined += 1
            begin = bisect_left(log.offset, log.start)
            if partition in history.sparse:  # `no_lost_write` checks each acknowledged record
                continue
            if log.offset[begin : begin + end - log.start] != array("q", range(log.start, end)):
                findings.add(
                    f"{history.name(partition)}: offsets up to {end - 1} were acknowledged, but the final read lacks "
                    f"some of those from {log.start} on"
                )
    return findings


def _check_all_records_consumed(history: History, findings: Findings) -> None:
    polls = history.polls
    given: dict[tuple[str, int], bytearray] = {}
    for reader, partition, offset in zip(polls.reader, polls.partition, polls.offset, strict=True):
        log = history.final.get(partition)
        if log is not None and offset < log.high_watermark:
            key = (_consumer_name(history.readers.names[reader]), partition)
            if key not in given:
                given[key] = bytearray(log.high_watermark)
            given[key][offset] = 1
    for consumer in sorted({consumer for consumer, _ in given}):
        for partition, log in sorted(history.final.items()):
            if partition in history.unconsumed:
                continue
            seen = given.get((consumer, partition), bytearray(log.high_watermark))
            findings.examined += len(log.offset)
            missing = [offset for offset in log.offset if offset < len(seen) and not seen[offset]]
            if missing:
                findings.add(
                    f"{history.name(partition)}: {consumer} never received {len(missing)} of the records at offsets "
                    f"{missing[0]} to {missing[-1]}; the log ends at {log.high_watermark}"
                )


def _consumer_name(reader: str) -> str:
    """Return the consumer's name from a reader name of the form "NAME session N"."""
    return reader.rpartition(" session ")[0]


def no_phantom(history: History) -> Findings:
    """L5. Every record that a client reads was sent to that partition by a producer before it was read, and did not
    fail with an error that says that it was not stored.
    """
    findings = Findings()
    polls = history.polls
    for partition, value, offset, time in zip(polls.partition, polls.value, polls.offset, polls.time, strict=True):
        _check_record_was_sent(history, findings, partition, value, offset, time)
    for partition, log in sorted(history.final.items()):
        for offset, value, _ in log.rows():
            _check_record_was_sent(history, findings, partition, value, offset, NEVER)
    return findings


def _check_record_was_sent(
    history: History, findings: Findings, partition: int, value: int, offset: int, time: int
) -> None:
    findings.examined += 1
    row = history.find_send_row(value)
    sends = history.sends
    where = f"{history.name(partition)} offset {offset}"
    if row < 0:
        findings.add(f"{where}: {history.value(value)} was never sent")
    elif sends.partition[row] != partition and partition not in history.copies:
        findings.add(f"{where}: {history.value(value)} was sent to {history.name(sends.partition[row])}")
    elif sends.invoked[row] > time:
        findings.add(f"{where}: {history.value(value)} was read at {format_seconds(time)}, before it was sent")
    elif sends.outcome[row] == Outcome.FAIL:
        findings.add(
            f"{where}: {history.value(value)} is in the log, although its producer got an error saying that it was not "
            "stored"
        )


def no_dirty_read(history: History, bounds: Bounds) -> Findings:
    """L9. Consumers never receive a record that is later lost or replaced (a dirty read).

    A record that a consumer received is at the same offset at the end of the run, unless retention has removed it.
    """
    findings = Findings()
    polls = history.polls
    for partition, offset, value, time in zip(polls.partition, polls.offset, polls.value, polls.time, strict=True):
        log = history.final.get(partition)
        if log is None or (offset < log.start and bounds.retention_bytes):
            continue
        findings.examined += 1
        if (stored := log.at(offset)) != value:
            instead = "nothing" if stored is None else history.value(stored)
            findings.add(
                f"{history.name(partition)} offset {offset}: {history.value(value)} was delivered to a consumer at "
                f"{format_seconds(time)}, but the offset now holds {instead}"
            )
    return findings


def batch_atomicity(history: History) -> Findings:
    """L12. A batch is stored completely or not at all, with its records at consecutive offsets and in order."""
    findings = Findings()
    sends = history.sends
    stored = array("q", [-1]) * len(sends)
    for partition, log in history.final.items():
        if partition in history.copies:
            continue
        for offset, value, _ in log.rows():
            row = history.find_send_row(value)
            if row >= 0 and stored[row] < 0:
                stored[row] = offset
    row = 0
    while row < len(sends):
        end = row + 1
        while end < len(sends) and sends.op[end] == sends.op[row]:
            end += 1
        if end - row > 1 and sends.partition[row] in history.final:
            findings.examined += 1
            offsets = list(stored[row:end])
            whole = offsets[0] >= 0 and offsets == list(range(offsets[0], offsets[0] + len(offsets)))
            log = history.final[sends.partition[row]]
            trimmed = log.start > 0 and all(o < log.start for o in offsets)
            if not whole and any(o >= 0 for o in offsets) and not trimmed:
                present = sum(o >= 0 for o in offsets)
                findings.add(
                    f"{history.name(sends.partition[row])}: a batch of {len(offsets)} records (values "
                    f"{sends.value[row]} to {sends.value[end - 1]}) is incomplete or not contiguous: {present} are "
                    f"stored, at offsets {offsets}"
                )
        row = end
    return findings


TOGETHER = 100
"""How many offsets share a fingerprint. The check reports differences with this precision."""


def fingerprints(rows: Iterable[tuple[int, int, int]]) -> dict[int, str]:
    """Compute a hash of the records in each block of `TOGETHER` offsets, keyed by the block's first offset.

    `rows` has the offset, value and epoch of each record, in order.
    """
    return {
        hundred * TOGETHER: blake2b(repr([*records]).encode(), digest_size=8).hexdigest()
        for hundred, records in groupby(rows, key=lambda row: row[0] // TOGETHER)
    }


def replicas_equal(history: History) -> Findings:
    """L14. When the cluster is idle, the replicas of a partition are equal.

    They have the same chain hash at the same log index, and each serves the same records as the final read, up to the
    same end offset.
    """
    findings = Findings()
    by_partition: dict[str, list[ReplicaFingerprint]] = {}
    for replica in history.replicas:
        by_partition.setdefault(replica.partition, []).append(replica)
    for partition, replicas in sorted(by_partition.items()):
        name = partition or "the controller"
        first = replicas[0]
        for other in replicas[1:]:
            findings.examined += 1
            if (other.log_index, other.chain) != (first.log_index, first.chain):
                findings.add(
                    f"{name}: node {first.node} has hash {first.chain} at index {first.log_index}, "
                    f"node {other.node} has {other.chain} at index {other.log_index}"
                )
    for partition_number, log in sorted(history.final.items()):
        partition = history.name(partition_number)
        findings.examined += 1
        end = log.offset[-1] + 1 if log.offset else log.start
        if end != log.high_watermark and partition_number not in history.sparse:
            findings.add(
                f"{partition}: the final read ended at offset {end}, but the high watermark is {log.high_watermark}"
            )
        replicas = by_partition.get(partition, [])
        read = fingerprints(log.rows()) if any(replica.given is not None for replica in replicas) else {}
        for replica in replicas:
            if replica.end < end:
                findings.add(
                    f"{partition}: the log of node {replica.node} ends at offset {replica.end}, but the final read "
                    f"ended at {end}"
                )
            if replica.given is not None:
                _check_replica_digests(findings, f"{partition}: node {replica.node}", replica.given, read, log.start)
    return findings


def _check_replica_digests(
    findings: Findings, where: str, given: Mapping[int, str], read: Mapping[int, str], start: int
) -> None:
    """Compare a replica's record digests with the final read, skipping blocks that begin before the log start."""
    for first in sorted(given.keys() | read.keys()):
        if first >= start:
            findings.examined += 1
            if given.get(first) != read.get(first):
                last = first + TOGETHER - 1
                findings.add(f"{where} serves records at offsets {first} to {last} that differ from the final read")
