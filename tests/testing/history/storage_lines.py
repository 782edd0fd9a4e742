"""Builds the events of a run with retention, a backup and a mirror, to go with ``events.good``."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

from tests.testing.history.events import Events, P

BULK = "bulk/0"
RECORDS = {0: 10, 1: 11, 2: 12, 3: 13, 4: 15}
"""The final log of the main topic, by offset."""
RETAINED = {offset: 100 + offset for offset in range(2, 6)}
"""What retention leaves of the records of `bulk`."""
STATE = {"the backlog": 0, "the offset": 5}


def bulk() -> Events:
    """Six acknowledged records in a partition that retains four."""
    written = [{"t": 2, "f": "bulk", "partition": BULK, "offset": offset, "value": 100 + offset} for offset in range(6)]
    return [{"t": 1, "f": "bulk-limit", "records": 4}, *written]


def contents(
    cluster: str,
    *,
    records: Mapping[int, int] = RECORDS,
    retained: Mapping[int, int] = RETAINED,
    state: Mapping[str, Any] = STATE,
) -> Events:
    logs = {
        name: {"start": min(rows), "end": max(rows) + 1, "rows": sorted(rows.items())}
        for name, rows in ((P, records), (BULK, retained))
    }
    return [{"t": 990, "f": "contents", "cluster": cluster, "logs": logs, "state": state}]


def storage_samples(
    count: int = 20, *, steady_from: int | None = 0, tasks: int | None = 90, written: int = 1_000, **more: int
) -> Events:
    """Return samples with one bulk acknowledgement before each.

    From the 16th sample on, the figures are higher by `more`: ``more_tasks``, ``disk``, ``used`` or ``writes``.
    """
    events: Events = [] if steady_from is None else [{"t": 10 * steady_from, "f": "steady"}]
    total = 0
    for turn in range(count):
        t = 10 * turn + 9
        added = Counter(more if turn >= 15 else {})
        total += written + added["writes"]
        usage = {"threads": 20, "files": 60, "memory": 100 << 20, "disk": added["disk"]}
        events += [
            {"t": t - 1, "f": "bulk", "partition": BULK, "offset": 0, "value": 100},
            {"t": t, "f": "usage", "node": 1, "pid": 7, "tasks": tasks and tasks + added["more_tasks"], **usage},
            {"t": t, "f": "disks", "used": added["used"], "written": total},
        ]
    return events


def without(rows: Mapping[int, int], *offsets: int) -> dict[int, int]:
    return {offset: value for offset, value in rows.items() if offset not in offsets}
