"""Speaks raftmq's gRPC API."""

from __future__ import annotations

import time
from collections.abc import Sequence

from raftmq.core.records.batch import make_batch
from raftmq.testing.load.connections.base import WORKER_GROUP, Queue
from raftmq.testing.load.connections.http2 import Http2Connection
from raftmq.testing.load.tasks import run_all
from raftmq.v1 import broker_pb2, exchanges_pb2, queue_pb2, types_pb2

_FETCH_BYTES = 1024 * 1024
_WAIT_S = 5
_LEASES_PER_CALL = 10_000


class GrpcConnection(Http2Connection):
    is_log = True

    async def send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> None:
        codec = types_pb2.CODEC_ZSTD if compress else types_pb2.CODEC_UNSPECIFIED
        batch = make_batch([types_pb2.Record(value=value) for value in values], codec=codec)
        if queue.exchange:
            publish = exchanges_pb2.PublishRequest(exchange=queue.exchange, batch=batch, acks=types_pb2.ACKS_ALL)
            await self._call("/raftmq.v1.Exchanges/Publish", publish.SerializeToString())
            return
        request = broker_pb2.ProduceRequest(
            topic=queue.name, partition=queue.partition, batch=batch, acks=types_pb2.ACKS_ALL
        )
        await self._call("/raftmq.v1.Broker/Produce", request.SerializeToString())

    async def consume(self, queues: Sequence[Queue], offsets: dict[Queue, int], *, decode: bool) -> None:
        """Fetch each partition separately. With `decode`, the node decompresses and decodes the batches."""

        async def fetch(queue: Queue) -> None:
            request = broker_pb2.FetchRequest(
                topic=queue.name, partition=queue.partition, max_bytes=_FETCH_BYTES, plain_records=decode
            )
            request.max_wait.seconds = _WAIT_S
            while True:
                request.offset = offsets.get(queue, 0)
                data = await self._call("/raftmq.v1.Broker/Fetch", request.SerializeToString())
                offsets[queue] = broker_pb2.FetchResponse.FromString(data).next_offset
                self._tally.deliveries += offsets[queue] - request.offset

        await run_all(fetch(queue) for queue in queues)

    async def request_backlog(self, queues: Sequence[Queue]) -> None:
        for queue in queues:
            subscription = broker_pb2.Subscription(topic=queue.name, partition=queue.partition, offset=0)
            request = broker_pb2.SubscribeRequest(subscription=subscription, bytes=2**30)
            self._start_stream("/raftmq.v1.Broker/Subscribe", request.SerializeToString())

    async def hold(self, queue: Queue, until: float) -> None:
        request = queue_pb2.ReceiveRequest(
            topic=queue.name, group=WORKER_GROUP, partition=queue.partition, max_messages=_LEASES_PER_CALL
        )
        request.max_wait.seconds = _WAIT_S
        while True:
            request.lease.FromMilliseconds(max(1000, int((until - time.monotonic()) * 1000)))
            data = await self._call("/raftmq.v1.Queue/Receive", request.SerializeToString())
            for message in queue_pb2.ReceiveResponse.FromString(data).messages:
                self._tally.note_delivery(message.record.value)
