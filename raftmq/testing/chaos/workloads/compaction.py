"""The log compaction workload: keys are updated constantly, and the latest value per key must never be lost."""

from __future__ import annotations

import asyncio
import random

from raftmq.client import Client, Producer
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.experiment import NewestOfEachKey
from raftmq.testing.chaos.workloads.shared_state import LoadContext, outcome_name

REQUEST_TIMEOUT_MS = 3_000


class CompactedKeyWriter:
    """Writes to a compacted topic, and tracks which values each key may have at the end."""

    def __init__(self, plan: NewestOfEachKey, load: LoadContext, number: int, seed: int) -> None:
        self._plan = plan
        self._load = load
        self._topic = f"{load.topic}-newest-{number + 1}"
        self._rng = random.Random(f"{seed}/{number}")
        self._idle_keys = [b"%d" % key for key in range(plan.keys)]
        """The keys without an update in flight. Each key has one at a time, so its latest value is known."""
        self._possible_latest_values: dict[bytes, set[bytes | None]] = {}
        """The possible latest values of each key: the last acknowledged one, and later ones with an unknown outcome.

        None stands for a tombstone.
        """

    async def run(self) -> None:
        self._load.last_readings.append(self._check_latest_values)
        async with self._load.client() as client:
            await client.admin.create_topic(
                self._topic, partitions=2, cleanup_policy="compact", min_dirty_percent=0, exist_ok=True
            )
            producer = client.producer(self._topic, request_timeout_ms=REQUEST_TIMEOUT_MS)
            async with producer, asyncio.TaskGroup() as updates:
                async for count in self._load.batches_due(self._plan.rate):
                    for _ in range(min(count, len(self._idle_keys))):
                        updates.create_task(
                            self._update_key(producer, self._idle_keys.pop(self._rng.randrange(len(self._idle_keys))))
                        )

    async def _update_key(self, producer: Producer, key: bytes) -> None:
        counts = self._load.recorder.counts
        value = None if self._rng.random() < self._plan.deleted else b"%d" % self._rng.getrandbits(60)
        try:
            await producer.send(value, key)
        except RaftmqError as error:
            counts[f"newest {outcome_name(error)}"] += 1
            if outcome_name(error) != "fail":
                self._possible_latest_values.setdefault(key, {None}).add(value)
        else:
            counts["newest ok"] += 1
            self._possible_latest_values[key] = {value}
        self._idle_keys.append(key)

    async def _check_latest_values(self, client: Client) -> None:
        """Read the compacted topic, and record an error if any key is missing, unexpected or has a stale value."""
        async with client.table(self._topic) as table:
            values_by_key = dict(table)
        wrong = [key for key, values in self._possible_latest_values.items() if values_by_key.get(key) not in values]
        wrong += sorted(values_by_key.keys() - self._possible_latest_values.keys())
        if wrong or not self._possible_latest_values:
            text = (
                f"{self._topic}: {len(wrong)} of {len(self._possible_latest_values)} keys do not have their newest "
                f"value: "
            )
            self._load.recorder.write("amiss", message=text + ", ".join(key.decode() for key in wrong[:5]))
