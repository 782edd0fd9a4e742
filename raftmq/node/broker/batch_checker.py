"""Checks the records of compressed and Kafka batches before they are appended, so that no reader ever stops at one.

A small batch is checked at once, which is cheaper than handing it to a thread. Any other is checked on a thread, and
its connection's later appends to the partition wait behind it, so that they keep their order.
"""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field

from raftmq.common.ids import GroupId
from raftmq.core.records.batch import CheckedBatch, PlainRecords
from raftmq.core.records.record_check import check_decodable, check_decodable_if_small
from raftmq.node.scheduling.scheduler import Flow, current_flow
from raftmq.v1 import types_pb2

THREADS_MAX = 2
"""The number of batches that are checked at a time. Each may take a few times RAW_SIZE_MAX of memory."""


@dataclass(slots=True)
class _Line:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    length: int = 0


class BatchChecker:
    """Both methods raise CorruptBatch. After either has succeeded, the caller must append without yielding."""

    def __init__(self) -> None:
        self._lines: dict[tuple[GroupId, Flow | None], _Line] = {}
        self._threads = asyncio.Semaphore(THREADS_MAX)

    def check_now(self, group: GroupId, records: CheckedBatch | PlainRecords) -> bool:
        """Check `records` and return True, unless they need a thread or would overtake a batch that is on one."""
        return not (self._lines and (group, current_flow()) in self._lines) and _check_if_small(records)

    async def check(self, group: GroupId, records: CheckedBatch | PlainRecords) -> None:
        """Check `records`. The calls of one connection for one partition return in the order in which they began."""
        key = (group, current_flow())
        is_checked = _check_if_small(records)
        if is_checked and key not in self._lines:
            return
        line = self._lines.setdefault(key, _Line())
        line.length += 1
        try:
            async with line.lock:
                if not is_checked:
                    assert isinstance(records, CheckedBatch)
                    async with self._threads:
                        await asyncio.to_thread(check_decodable, _header_of(records), records.payload, _release_gil)
        finally:
            line.length -= 1
            if not line.length:
                del self._lines[key]


def _check_if_small(records: CheckedBatch | PlainRecords) -> bool:
    if isinstance(records, PlainRecords) or not records.is_opaque:
        return True
    return check_decodable_if_small(_header_of(records), records.payload)


def _header_of(batch: CheckedBatch) -> types_pb2.BatchHeader:
    return types_pb2.BatchHeader.FromString(batch.header_bytes)


def _release_gil() -> None:
    """Let the event loop run, which would otherwise wait for Python's switch interval after each system call."""
    time.sleep(0)
