"""A Kafka share consumer that competes with the other workers of a queue group in a simulation."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from raftmq.core.records import kafka_batch
from raftmq.protocols.kafka.share.share_acknowledgements import AcknowledgeType
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import reader, writer
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.testing.sim.models.keyed_records import Delivery, Message, write_id_from_headers
from raftmq.testing.sim.pairs.consumers import RETRY_PAUSE_S, WAIT_MS
from raftmq.testing.sim.pairs.feature_selection import TOPIC
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.node import FRONT_END_PORTS
from raftmq.testing.sim.world.process import Process
from raftmq.testing.sim.world.sockets import open_connection

FETCHES_MAX = 5
"""The number of fetches in a share session, after which the consumer drops the connection and tries another node."""


class ShareConsumer:
    """Each of its sessions fetches all partitions from a random node, which serves those that it leads."""

    def __init__(self, context: Context, task: ClientTask, group: str, process: Process) -> None:
        self._context = context
        self._task = task
        self._process = process
        self._identity_fields = {"group_id": group, "member_id": task.name}
        self._group = group

    async def run(self) -> None:
        """Work until the process is killed."""
        cluster = self._context.cluster
        while True:
            node = self._task.rng.choice(list(cluster.nodes))
            with suppress(OSError, EOFError):
                async with asyncio.timeout(self._context.timeout_ms / 1000):
                    port = FRONT_END_PORTS["kafka_port"] + node
                    self._reader, self._writer = await open_connection(cluster.network, self._process, node, port)
                try:
                    await self._run_session()
                finally:
                    self._writer.transport.abort()
            await asyncio.sleep(RETRY_PAUSE_S)

    async def _run_session(self) -> None:
        context = self._context
        rng = self._task.rng
        await self._call(ApiKey.FIND_COORDINATOR, coordinator_keys=[self._group])
        await self._call(ApiKey.SHARE_GROUP_HEARTBEAT, subscribed_topic_names=[TOPIC])
        (topic,) = (await self._call(ApiKey.METADATA, topics=[{"name": TOPIC}], allow_auto_topic_creation=False)).topics
        partitions = [{"partition_index": partition.partition_index} for partition in topic.partitions]
        topics = [{"topic_id": topic.topic_id, "partitions": partitions}]
        epoch = 0
        for _ in range(FETCHES_MAX):
            asked = context.now()
            limits = {"max_records": rng.choice((1, 4)), "max_wait_ms": WAIT_MS}
            response = await self._call(ApiKey.SHARE_FETCH, share_session_epoch=epoch, topics=topics, **limits)
            messages = list(_messages_in_response(response))
            epoch = epoch + 1
            context.oracle.deliveries += [Delivery(self._group, message, asked, context.now()) for message in messages]
            if not messages or (not self._task.should_stop() and rng.random() < 0.1):
                return
            for message in messages:
                await self._acknowledge(message, topic.topic_id, epoch)
                epoch += 1

    async def _acknowledge(self, message: Message, topic_id: object, epoch: int) -> None:
        context = self._context
        accepts = self._task.should_stop() or self._task.rng.random() < 0.8
        completion = context.oracle.begin_completion(self._group, message) if accepts else None
        kind = AcknowledgeType.ACCEPT if accepts else AcknowledgeType.RELEASE
        batch = {"first_offset": message.offset, "last_offset": message.offset, "acknowledge_types": [kind]}
        partitions = [{"partition_index": message.partition, "acknowledgement_batches": [batch]}]
        topics = [{"topic_id": topic_id, "partitions": partitions}]
        response = await self._call(ApiKey.SHARE_ACKNOWLEDGE, share_session_epoch=epoch, topics=topics)
        if completion and not (response.error_code or response.responses[0].partitions[0].error_code):
            completion.note_success(context.now())
            context.counts["records accepted by a share consumer"] += 1

    async def _call(self, key: ApiKey, **fields: Any) -> Any:
        """Send a request in its newest version. Raises OSError or EOFError if the node does not respond."""
        api = APIS[key]
        parts = [struct.pack(">hhihx", key, api.last, 0, 0)]
        writer(api.fields[0], api.last, flexible=True)(self._identity_fields | fields, parts)
        self._writer.write(struct.pack(">i", sum(map(len, parts))) + b"".join(parts))
        async with asyncio.timeout((WAIT_MS + self._context.timeout_ms) / 1000):
            data = await self._reader.readexactly(int.from_bytes(await self._reader.readexactly(4), "big"))
        return reader(api.fields[1], api.last, flexible=True)(data, 5)[0]


def _messages_in_response(response: Any) -> Iterator[Message]:
    for partition in (partition for topic in response.responses for partition in topic.partitions):
        for batch in kafka_batch.split_batches(partition.records):
            stored = kafka_batch.read_batch(batch)
            base_offset = int.from_bytes(batch[:8], "big")
            for position, record in enumerate(
                kafka_batch.decode_record_set(stored.records, stored.header.count).records
            ):
                number = write_id_from_headers((header.name, header.value) for header in record.headers)
                yield Message(number, partition.partition_index, base_offset + position, record.timestamp_ms // 1000)
