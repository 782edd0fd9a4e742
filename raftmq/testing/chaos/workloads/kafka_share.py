"""The members of a Kafka share group, using confluent-kafka.

Kafka clients see no leases, so the workload numbers them: by the record's delivery count, and then in the order of
arrival, because a record can return with the same count after a leader change.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from raftmq.client.admin.queues import QueueSettings
from raftmq.testing.chaos.experiment import KafkaClients
from raftmq.testing.chaos.workloads.shared_state import BACK_OFF_S, LoadContext, decode
from raftmq.testing.chaos.workloads.work_queue import WatchedQueue

LEASE_MS = 5_000
POLL_S = 0.5
COMMIT_S = 5.0
VERDICTS = {"ack": 90, "release": 9, "park": 1}
"""What a member does with a record, with the weights in percent."""
LEASES_PER_COUNT = 1_000
"""The lease numbers that are reserved for each delivery count of a record."""

_SILENT = logging.Logger("share consumer")
"""Takes the fatal errors, which the client would print at any log level. The history records them."""
_SILENT.addHandler(logging.NullHandler())


def group_name(number: int) -> str:
    return f"kafka-workers-{number + 1}"


def start(plan: KafkaClients, load: LoadContext, number: int, seed: int) -> None:
    if plan.share_members:
        load.start_worker_task(
            f"kafka-share-{number}",
            _create_queue_and_run_members(plan, WatchedQueue(load, group_name(number)), number, seed),
        )


async def _create_queue_and_run_members(plan: KafkaClients, queue: WatchedQueue, number: int, seed: int) -> None:
    await queue.create(QueueSettings(lease_ms=LEASE_MS, attempts_max=0, expiry_is_failure=False), attempts_repeat=True)
    arrivals = Counter[tuple[int, int, int]]()
    async with asyncio.TaskGroup() as members:
        for i in range(plan.share_members):
            rng = random.Random(f"{seed}/{number}/share{i}")
            name = f"share-member-{number + 1}.{i + 1}"
            members.create_task(_Member(plan, queue.load, queue.name, name, rng, arrivals).run())


@dataclass
class _Member:
    """A member that repeatedly joins, works and leaves. After the load ends, it stays and accepts every record."""

    plan: KafkaClients
    load: LoadContext
    group: str
    name: str
    rng: random.Random
    arrivals: Counter[tuple[int, int, int]]
    """How often the members have received each partition, offset and delivery count."""

    async def run(self) -> None:
        from confluent_kafka import KafkaException, ShareConsumer

        settings = {
            "bootstrap.servers": self.load.kafka_bootstrap,
            "group.id": self.group,
            "client.id": self.name,
            "share.acknowledgement.mode": "explicit",
            "log_level": 0,
            "logger": _SILENT,
        }
        with ThreadPoolExecutor(1) as thread:  # a share consumer blocks, and allows one call at a time
            call = partial(asyncio.get_running_loop().run_in_executor, thread)
            while True:
                consumer = ShareConsumer(settings)
                try:
                    consumer.subscribe([self.load.topic])
                    await self._run_session(consumer, call)
                except KafkaException as error:
                    self.load.recorder.write("died", client=self.name, error=error.args[0].name(), message=str(error))
                finally:
                    with suppress(KafkaException):
                        await call(consumer.close)
                await asyncio.sleep(BACK_OFF_S)

    async def _run_session(self, consumer: Any, call: Any) -> None:
        from confluent_kafka import AcknowledgeType

        types = {"ack": AcknowledgeType.ACCEPT, "release": AcknowledgeType.RELEASE, "park": AcknowledgeType.REJECT}
        load = self.load
        recorder = self.load.recorder
        loop = asyncio.get_running_loop()
        life_s = self.plan.life_ms / 1000 * self.rng.uniform(0.5, 1.5)
        ends = loop.time() + life_s
        while True:
            messages = [message for message in await call(consumer.poll, POLL_S) if message.error() is None]
            deliveries = [self._record_delivery(message) for message in messages]
            # It prefers to leave with records in hand. One that has met a release without share groups never gets any.
            if loop.time() >= ends + (0 if messages else life_s) and not load.stopping.is_set():
                return
            ops: list[tuple[int, int]] = []
            for message, about in zip(messages, deliveries, strict=True):
                (verdict,) = (
                    ["ack"] if load.stopping.is_set() else self.rng.choices(*zip(*VERDICTS.items(), strict=True))
                )
                ops.append((message.partition(), recorder.record_invocation("verdict", **about, verdict=verdict)))
                consumer.acknowledge(message, types[verdict])
            confirmed: set[int] = set()
            try:
                results = await call(consumer.commit_sync, COMMIT_S) if ops else {}
                confirmed = {partition.partition for partition, error in results.items() if error is None}
            finally:
                for partition, op in ops:
                    recorder.settle("verdict", op, "ok" if partition in confirmed else "info")

    def _record_delivery(self, message: Any) -> dict[str, object]:
        """Record a delivery, and return the fields that identify it in the history."""
        recorder = self.load.recorder
        attempt = message.delivery_count()
        partition = message.partition()
        self.arrivals[key := (partition, message.offset(), attempt)] += 1
        about = {
            "queue": self.group,
            "client": self.name,
            "partition": self.load.partition_name(partition),
            "offset": message.offset(),
            "lease": attempt * LEASES_PER_COUNT + self.arrivals[key],
        }
        recorder.counts["deliver ok"] += 1
        recorder.write("deliver", **about, attempt=attempt, failures=0, value=decode(message.value()), key="", left=0)
        return about
