"""Checks what the cluster, its restored backup and its promoted standby hold at the end of a run."""

from __future__ import annotations

from raftmq.testing.history.history import FOREIGN, RESTORED, SOURCE, STANDBY, ClusterContents, History
from raftmq.testing.history.properties.check_result import Findings

RETAINED_MIN = 0.99
"""The share of the retention limit that the values must take. The limit also counts the headers of batches."""


def retention(history: History) -> Findings:
    """Retention removes only the oldest records of the bulk topic, and keeps as many as its limit allows.

    Every acknowledged record from the log start on is intact and at its offset, on the disks or in the bucket.
    """
    findings = Findings()
    if (source := history.contents.get(SOURCE)) is not None:
        _check_bulk_topic_records(history, source, findings)
        if not all(source.logs[partition].start for partition in history.bulk.acknowledged):
            findings.unclear.append("a partition of the bulk topic still has its first record")
    return findings


def restore(history: History) -> Findings:
    """A cluster that is restored from the bucket has every record at its offset, and no other records.

    Its compacted topics, queue backlogs and committed offsets are those of the original.
    """
    return _check_copy(history, RESTORED)


def promotion(history: History) -> Findings:
    """The promoted standby has every record at its offset, and no other records.

    Its compacted topics, queue backlogs and committed offsets are those of the source.
    """
    return _check_copy(history, STANDBY)


def _check_copy(history: History, cluster: str) -> Findings:
    """Compare a copy with the final log, which the other properties compare with what the clients were told."""
    findings = Findings()
    if (copy := history.contents.get(cluster)) is None:
        return findings
    for partition, final in history.final.items():
        name = history.name(partition)
        log = copy.logs[name]
        findings.examined += len(final.offset)
        if (log.offset, log.value) == (final.offset, final.value):
            continue
        expected = dict(zip(final.offset, final.value, strict=True))
        held = {offset: value for offset, value, _ in log.rows()}
        for offset in sorted(expected.keys() | held.keys()):
            if offset >= final.start and held.get(offset) != expected.get(offset):
                findings.add(
                    f"{name} offset {offset} holds {_format_value(held.get(offset))}, not "
                    f"{_format_value(expected.get(offset))}"
                )
    _check_bulk_topic_records(history, copy, findings)
    for what, value in history.contents[SOURCE].state.items():
        findings.examined += 1
        if copy.state.get(what) != value:
            findings.add(f"{what} is {copy.state.get(what, 'missing')}, not {value}")
    return findings


def _check_bulk_topic_records(history: History, contents: ClusterContents, findings: Findings) -> None:
    for name, acknowledged in history.bulk.acknowledged.items():
        log = contents.logs[name]
        for offset, value in acknowledged:
            if offset >= log.start:
                findings.examined += 1
                if log.at(offset) != value:
                    findings.add(
                        f"{name} offset {offset} holds {_format_value(log.at(offset))}, not the acknowledged {value}"
                    )
        if FOREIGN in log.value or len(set(log.value)) < len(log.value):
            findings.add(f"{name} holds a damaged or duplicated record")
        kept = log.high_watermark - log.start
        if log.start and kept < int(RETAINED_MIN * history.bulk.retained):
            findings.add(f"{name} kept only {kept} records, although its retention allows {history.bulk.retained}")


def _format_value(value: int | None) -> str:
    return "nothing" if value is None else f"value {value}"
