"""The bulk workload, which fills the disks with large records and then keeps writing while retention removes them.

It has its own topic, because the checks of queues and transactions need every record of the main topic.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from collections.abc import Sequence
from functools import partial

from raftmq.client import Client, Producer, RecordReceipt
from raftmq.errors import RaftmqError
from raftmq.testing.chaos.experiment import BULK_TOPIC, StoragePlan
from raftmq.testing.chaos.workloads.shared_state import LoadContext, outcome_name
from raftmq.testing.clients.producer import track_send
from raftmq.testing.history.history import FOREIGN

TOPIC = BULK_TOPIC
RECORD_BYTES = 32 << 10
_BATCH = 4
"""The records per request after the fill. Each request costs CPU time on three nodes, the mirror and the standby."""
_NUMBER_BYTES = 8
_FILL_BUFFER_BYTES = 8 << 20
_TIMEOUT_MS = 60_000


def encode(value: int) -> bytes:
    """Return the payload for a number. It cannot be compressed, so it takes its full size on disk."""
    return value.to_bytes(_NUMBER_BYTES) + random.Random(value).randbytes(RECORD_BYTES - _NUMBER_BYTES)


def decode(data: bytes | None) -> int:
    """Return the number in a payload, or FOREIGN if any byte is wrong."""
    value = int.from_bytes((data or b"")[:_NUMBER_BYTES])
    return value if data == encode(value) else FOREIGN


def start(plan: StoragePlan, nodes: Sequence[int], first_value: int, load: LoadContext) -> None:
    """Start the load that follows the fill, which has used the values below `first_value`."""
    load.start(TOPIC, BulkTopic(plan, load, nodes, first_value).run())


class BulkTopic:
    """Writes to a topic that has a partition for each node, and records the offset of every acknowledged record."""

    def __init__(self, plan: StoragePlan, load: LoadContext, nodes: Sequence[int], first_value: int = 0) -> None:
        self._plan = plan
        self._load = load
        self._nodes = nodes
        self.next_value = first_value
        self._partitions = itertools.cycle(range(len(nodes)))
        self.retention_bytes = 0
        """The size of each partition, which is known after the fill."""

    async def fill(self, client: Client) -> None:
        """Write until every node holds the plan's size, and limit the topic to that. Raises RaftmqError."""
        topic = await client.admin.create_topic(TOPIC, partitions=len(self._nodes), timeout_ms=_TIMEOUT_MS)
        held = Counter(node for partition in topic.partitions for node in partition.replicas)
        records = -(-self._plan.fill_bytes // (RECORD_BYTES * min(held.values())))
        self.retention_bytes = records * RECORD_BYTES
        self._load.recorder.write("bulk-limit", records=records)
        async with client.producer(TOPIC, buffer_bytes=_FILL_BUFFER_BYTES) as producer:
            for _ in range(records * len(self._nodes)):
                await self._send(producer, 1)
        await client.admin.alter_topic(TOPIC, retention_bytes=self.retention_bytes, timeout_ms=_TIMEOUT_MS)

    async def run(self) -> None:
        load = self._load
        while not load.stopping.is_set():
            try:
                async with load.client() as client, client.producer(TOPIC, delivery_timeout_ms=_TIMEOUT_MS) as producer:
                    async for count in load.batches_due(self._plan.rate, _BATCH):
                        for _ in range(count):
                            await self._send(producer, _BATCH)
            except RaftmqError as error:
                await load.record_client_death(TOPIC, error)

    async def _send(self, producer: Producer, records: int) -> None:
        partition = next(self._partitions)
        self.next_value += records
        for value in range(self.next_value - records, self.next_value):
            enqueue = producer.enqueue(encode(value), None, partition)
            await track_send(enqueue, partial(self._record_success, partition, value), self._record_failure)

    def _record_failure(self, error: BaseException) -> None:
        self._load.recorder.counts[f"bulk {outcome_name(error)}"] += 1

    def _record_success(self, partition: int, value: int, receipt: RecordReceipt) -> None:
        self._load.recorder.counts["bulk ok"] += 1
        if (offset := receipt.offset) is not None:
            self._load.recorder.write("bulk", partition=f"{TOPIC}/{partition}", offset=offset, value=value)
