"""Checks that the nodes' resource usage levels off during a long run."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from raftmq.testing.history.history import History, Usage
from raftmq.testing.history.properties.check_result import Findings
from raftmq.testing.history.properties.node_metadata import ALLOWED_INCREASE

SAMPLES_MIN = 12
DISK_BYTES, DISK_BYTES_PER_RECORD = 256 << 20, 2 << 10
"""The allowed growth of a data directory: a constant for write-ahead logs and pending compactions, and more for each
record that was sent."""


def growth(history: History) -> Findings:
    """Memory, threads, open files and disk usage level off.

    For each node process that ran for at least a minute, the minimum in the last quarter of its life is compared with
    the minimum in the second quarter. Memory may grow by 256 MiB, threads by 32, open files by 48, and the data
    directory by 256 MiB plus 2 KiB per record that was sent meanwhile.
    """
    found = Findings()
    for (node, pid), samples in history.usage.items():
        if len(samples) < SAMPLES_MIN:
            continue
        quarter = len(samples) // 4
        early, late = samples[quarter : 2 * quarter], samples[-quarter:]
        sent = bisect_left(history.sends.invoked, late[-1].time) - bisect_left(history.sends.invoked, early[0].time)
        for name, allowed in (ALLOWED_INCREASE | {"disk_bytes": DISK_BYTES + DISK_BYTES_PER_RECORD * sent}).items():
            before, after = _minimum(early, name), _minimum(late, name)
            found.examined += 1
            if after > before + allowed:
                found.add(
                    f"node {node} (process {pid}): {name.replace('_', ' ')} grew from {before:,} to {after:,}; "
                    f"the limit is {before + allowed:,}"
                )
    return found


def _minimum(samples: Sequence[Usage], name: str) -> int:
    """Return the lowest value, which ignores the peaks that faults and compactions cause."""
    return min(int(getattr(sample, name)) for sample in samples)
