"""A client that saturates node 1 until it is killed. Its arguments are its PEM file and a topic.

Its batches are cheap to send and to store, but the leader has to decompress and check each one. They are small
enough to be checked on its event loop.
"""

import asyncio
import sys
from pathlib import Path

import grpc

import raftmq
from raftmq.core.records.batch import make_batch
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2

ADDRESS = "mq1:9401"
RECORDS = 20_000
IN_FLIGHT = 500
RETRY_S = 3


async def flood(bundle: str, topic: str) -> None:
    async with raftmq.connect(ADDRESS, tls=bundle) as client:
        partitions = (await client.admin.describe_topic(topic)).partitions
    partition = next(one.partition for one in partitions if one.replicas[0] == 1)
    batch = make_batch([types_pb2.Record(value=b"x")] * RECORDS, codec=types_pb2.CODEC_ZSTD)
    request = broker_pb2.ProduceRequest(topic=topic, partition=partition, batch=batch, acks=types_pb2.ACKS_ALL)
    pem = await asyncio.to_thread(Path(bundle).read_bytes)
    async with grpc.aio.secure_channel(ADDRESS, grpc.ssl_channel_credentials(pem, pem, pem)) as channel:
        broker = broker_pb2_grpc.BrokerStub(channel)

        async def send() -> None:
            while True:
                try:
                    await broker.Produce(request)
                except grpc.aio.AioRpcError as error:
                    print(error.details(), flush=True)
                    await asyncio.sleep(RETRY_S)

        await asyncio.gather(*(send() for _ in range(IN_FLIGHT)))


if __name__ == "__main__":
    asyncio.run(flood(*sys.argv[1:]))
