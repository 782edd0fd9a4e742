"""Checks that the nodes' resource usage levels off during a long run."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from raftmq.testing.history.history import DiskUsageSample, History, NodeUsageSample
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.node_metadata import ALLOWED_INCREASE

SAMPLES_MIN = 12
TASKS = 64
DISK_BYTES, DISK_BYTES_PER_RECORD = 256 << 20, 2 << 10
"""The allowed growth of disk usage: a constant for write-ahead logs and pending compactions, and more for each record
that was sent."""
WRITTEN_FACTOR = 1.25
"""The allowed growth of the bytes written per record. `DISK_BYTES` more may be written, because checkpoints come in
bursts."""


class ClusterUsageByQuarter(NamedTuple):
    """The totals of all nodes, each in the second and in the last quarter of the steady period."""

    used_bytes: tuple[int, int]
    written_bytes: tuple[int, int]
    """The bytes written while no fault was active, because a replica move writes its partition again."""
    records: tuple[int, int]
    """The records sent while no fault was active."""
    sent: int
    """The records sent to the main topic from the one quarter to the other."""


def growth(history: History) -> Findings:
    """Memory, threads, tasks, open files, disk usage and the bytes written per record level off.

    Once the retained data is steady, the minimum in the last quarter of the samples is compared with the minimum in the
    second quarter. In each process that ran for at least a minute, memory may grow by 256 MiB, threads by 32, tasks by
    64 and open files by 48. The disk usage of all nodes together may grow by 256 MiB plus 2 KiB per record that was
    sent meanwhile, and so may that of each node unless a bulk topic moves between them. Between faults, the nodes may
    write a quarter more bytes per record, plus 256 MiB.
    """
    findings = Findings()
    if not history.usage and not history.disks:
        return findings
    has_tasks = False
    for (node, pid), samples in history.usage.items():
        if (quarters := _second_and_last_quarters(history, samples)) is None:
            continue
        early, late = quarters
        limits = ALLOWED_INCREASE | {"tasks": TASKS}
        if not history.bulk.retained:
            limits["disk_bytes"] = _disk_allowance(_count_between(history.sends.invoked, early[0].time, late[-1].time))
        for name, allowed in limits.items():
            before = _minimum(early, name)
            after = _minimum(late, name)
            if before is not None and after is not None:
                has_tasks |= name == "tasks"
                _check_growth(
                    findings, f"node {node} (process {pid}): {name.replace('_', ' ')}", before, after, allowed
                )
    levels = cluster_levels(history)
    if levels is not None:
        _check_growth(findings, "all nodes: disk bytes", *levels.used_bytes, _disk_allowance(levels.sent))
    has_writes = levels is not None and _check_write_amplification(levels, findings)
    if history.bulk.retained and not (has_tasks and has_writes):
        findings.unclear.append(
            "too few samples of tasks and disk writes were taken after the retained data was steady"
        )
    return findings


def cluster_levels(history: History) -> ClusterUsageByQuarter | None:
    """Return the totals that `growth` compares, or None if there are too few samples."""
    if (quarters := _second_and_last_quarters(history, history.disks)) is None:
        return None
    early, late = quarters
    written, records = zip(
        _fault_free_write_totals(history, early), _fault_free_write_totals(history, late), strict=True
    )
    used = min(sample.used_bytes for sample in early), min(sample.used_bytes for sample in late)
    return ClusterUsageByQuarter(
        used, written, records, _count_between(history.sends.invoked, early[0].time, late[-1].time)
    )


def _check_write_amplification(levels: ClusterUsageByQuarter, findings: Findings) -> bool:
    """Compare the bytes written per record, and return whether both quarters had any."""
    if not all((*levels.written_bytes, *levels.records)):
        return False
    before, after = (written // records for written, records in zip(levels.written_bytes, levels.records, strict=True))
    allowed = round((WRITTEN_FACTOR - 1) * before) + DISK_BYTES // levels.records[1]
    _check_growth(findings, "all nodes: bytes written per record", before, after, allowed)
    return True


def _fault_free_write_totals(history: History, samples: Sequence[DiskUsageSample]) -> tuple[int, int]:
    """Return the bytes written and the records sent in those intervals between samples that no fault overlaps."""
    written = records = 0
    for first, second in pairwise(samples):
        if not any(begin < second.time and first.time < end for begin, end in history.fault_spans):
            written += second.written_bytes - first.written_bytes
            records += sum(
                _count_between(times, first.time, second.time) for times in (history.sends.invoked, history.bulk.times)
            )
    return written, records


def _second_and_last_quarters[Sample: (NodeUsageSample, DiskUsageSample)](
    history: History, samples: Sequence[Sample]
) -> tuple[Sequence[Sample], Sequence[Sample]] | None:
    """Return the second and the last quarter of the steady period's samples, or None if there are too few."""
    since = history.bulk.steady_at if history.bulk.retained else 0
    steady = [sample for sample in samples if since is not None and sample.time >= since]
    quarter = len(steady) // 4
    return (steady[quarter : 2 * quarter], steady[-quarter:]) if len(steady) >= SAMPLES_MIN else None


def _check_growth(findings: Findings, what: str, before: int, after: int, allowed: int) -> None:
    findings.examined += 1
    if after > before + allowed:
        findings.add(f"{what} grew from {before:,} to {after:,}; the limit is {before + allowed:,}")


def _disk_allowance(sent: int) -> int:
    return DISK_BYTES + DISK_BYTES_PER_RECORD * sent


def _count_between(times: Sequence[int], begin: int, end: int) -> int:
    return bisect_left(times, end) - bisect_left(times, begin)


def _minimum(samples: Sequence[NodeUsageSample], name: str) -> int | None:
    """Return the lowest known value, which ignores the peaks that faults and compactions cause."""
    return min((value for sample in samples if (value := getattr(sample, name)) is not None), default=None)
