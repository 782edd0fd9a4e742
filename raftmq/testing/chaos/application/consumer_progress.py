"""Records the progress of an application's queues and consumer groups, as the broker counts it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from raftmq.client import Client
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.application.schema import ApplicationPlan, QueuePlan
from raftmq.testing.history.jsonl_recorder import Recorder

POLL_S = 0.25
TIMEOUT_MS = 2_000
Counts = dict[str, int]


class ProgressWatcher:
    """Polls each queue and consumer group in a separate task, so that one without a leader does not delay the
    others."""

    def __init__(self, plan: ApplicationPlan, client: Client, recorder: Recorder) -> None:
        self._client = client
        self._recorder = recorder
        self._count_readers: dict[str, Callable[[], Awaitable[Counts | None]]] = {
            **{queue.title: partial(self._read_queue_counts, queue) for queue in plan.queues},
            **{f"group {group}": partial(self._read_group_counts, group) for group in plan.groups},
        }
        self._latest_counts: dict[str, Counts] = {}
        self._takeover_ms: dict[str, int] = {}
        self._takeover_max_ms = round(plan.timeout * 1000)

    @property
    def takeover_s(self) -> float:
        """The longest time for which a killed consumer blocks a queue or consumer group."""
        return max(self._takeover_ms.values(), default=0) / 1000

    @property
    def idle(self) -> list[str]:
        """The queues and consumer groups that do not exist yet, or in which no message has been processed."""
        return [source for source in self._count_readers if not self._latest_counts.get(source, {}).get("done")]

    async def run(self) -> None:
        """Poll until cancelled."""
        await asyncio.gather(*map(self._poll, self._count_readers))

    async def is_drained(self) -> bool:
        """Read all counts now, and return whether there is no backlog."""
        results = await asyncio.gather(*map(self._record_counts, self._count_readers))
        return all(counts is not None and not counts["backlog"] for counts in results)

    async def _poll(self, source: str) -> None:
        while True:
            await self._record_counts(source)
            await asyncio.sleep(POLL_S)

    async def _record_counts(self, source: str) -> Counts | None:
        with suppress(RaftmqError):  # it does not exist yet, or has no leader
            if (counts := await self._count_readers[source]()) is not None:
                # A group has no members between a session's end and the next join, so keep the highest value.
                takeover_ms = max(counts["takeover_ms"], self._takeover_ms.get(source, 0))
                counts["takeover_ms"] = self._takeover_ms[source] = min(takeover_ms, self._takeover_max_ms)
                self._latest_counts[source] = counts
                self._recorder.write("progress", source=source, **counts)
                return counts
        return None

    async def _read_queue_counts(self, queue: QueuePlan) -> Counts:
        group, partitions = await self._client.queues.describe_group(*queue.address, timeout_ms=TIMEOUT_MS)

        def total(*names: str) -> int:
            return sum(getattr(counts, name) for counts in partitions for name in names)

        discarded = ["dropped", "skipped", "purged"]
        discarded += ["expired"] if group.settings.at_expiry == "drop" else []
        discarded += ["overflowed"] if group.settings.at_overflow == "drop" else []
        return {
            "done": total("done", "parked"),
            "backlog": total("backlog") - total("parked"),
            "acknowledged": total("acked"),
            "discarded": total(*discarded),
            "dead_letters": max(0, total("done", "parked") - total("acked", *discarded)),
            "retries": total("retried"),
            "expired_leases": total("expired_leases"),
            "takeover_ms": group.settings.lease_ms if group.settings.ordered_by_key else 0,
        }

    async def _read_group_counts(self, group: str) -> Counts | None:
        described = await self._client.groups.describe(group, timeout_ms=TIMEOUT_MS)
        partitions = described.partitions
        if not partitions or any(partition.lag is None for partition in partitions):
            return None
        return {
            "done": sum(partition.committed or 0 for partition in partitions),
            "backlog": sum(partition.lag or 0 for partition in partitions),
            "takeover_ms": max((member.session_timeout_ms for member in described.members), default=0),
        }
