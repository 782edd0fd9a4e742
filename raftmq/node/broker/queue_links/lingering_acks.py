"""Lets acknowledgements that nobody waits for share the entry of their queue's next message.

If none comes, they are written at a multiple of `INTERVAL_MS` on this node's clock, so those of all queues share a
write and a sync. A loaded node leaves them for up to ``RIDE_ALONG_MS``, or until it is idle again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context

from raftmq.common.aligned_timers import next_aligned_tick
from raftmq.common.ids import Tick
from raftmq.node.queues.outputs import Outputs
from raftmq.node.scheduling.scheduler import RIDE_ALONG_MS, Scheduler

INTERVAL_MS = 150
LEAST_MS = 50
"""They wait at least this long, so that a steady flow of messages needs no entry for them."""
LINGER_MAX_MS = RIDE_ALONG_MS + INTERVAL_MS


class LingeringAcks:
    def __init__(self, scheduler: Scheduler, tick: Callable[[], Tick]) -> None:
        self._scheduler = scheduler
        self._tick = tick
        self._partitions: dict[Outputs, None] = {}

    def watch(self, outputs: Outputs) -> None:
        """Take care of a partition whose pending operations may wait for `LINGER_MAX_MS`."""
        if not self._partitions:
            self._schedule()
        self._partitions[outputs] = None

    def _schedule(self) -> None:
        now = self._tick()
        delay_s = (next_aligned_tick(Tick(now + 1), INTERVAL_MS) - now) / 1000
        asyncio.get_running_loop().call_later(delay_s, self._end_long_waits, context=Context())

    def _end_long_waits(self) -> None:
        wait_ms = RIDE_ALONG_MS if self._scheduler.is_loaded else LEAST_MS
        due_by = self._tick() - wait_ms + LINGER_MAX_MS
        for outputs in self._partitions:
            if outputs.due <= due_by:
                outputs.stop_lingering()
        self._partitions = {outputs: None for outputs in self._partitions if outputs.is_lingering}
        if self._partitions:
            self._schedule()
