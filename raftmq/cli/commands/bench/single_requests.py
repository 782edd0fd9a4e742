"""``raftmq bench calls`` measures single-record requests.

They are sent with the generated stubs, as unary calls or on a stream, or by concurrent callers of the Python client,
which batches them.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from typing import Annotated

import grpc.aio
import typer

import raftmq
from raftmq.cli.commands.bench import produce
from raftmq.cli.commands.bench.connection import connect, open_channels
from raftmq.cli.commands.bench.harness import AcksOption, PartitionsOption, SecondsOption, SizeOption
from raftmq.cli.commands.bench.load_generators import ProduceResults, merge_results
from raftmq.cli.commands.bench.load_processes import ControlChannel
from raftmq.cli.commands.bench.machine_baseline import MANY, Baselines
from raftmq.cli.commands.bench.result import Figure, Latency, Result
from raftmq.cli.commands.bench.target_cluster import BenchCluster
from raftmq.cli.commands.messages.produce import AcksName
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.output import format_count
from raftmq.client import Acks
from raftmq.common.frozen_dataclass import frozen
from raftmq.testing import statistics
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2

DEADLINE_SECONDS = 30.0


@dataclass(frozen=True)
class SingleRequestBenchmark:
    """Measure produce requests with one record each. With --packed, the Python client batches them instead."""

    seconds: SecondsOption = 10
    size: SizeOption = 100
    acks: AcksOption = AcksName.ALL
    partitions: PartitionsOption = 1
    concurrency: Annotated[int, typer.Option(min=1, help="Number of requests in flight per producer.")] = MANY
    producers: Annotated[int, typer.Option(min=1, help="Number of producer processes.")] = 1
    stream: Annotated[
        bool, typer.Option("--stream", help="Send produce requests on one gRPC stream instead of as unary calls.")
    ] = False
    packed: Annotated[
        bool,
        typer.Option(
            "--packed",
            help="Send through the Python client, which batches the records of concurrent callers on one gRPC stream.",
        ),
    ] = False

    def __str__(self) -> str:
        return (
            f"{self.seconds:g} s, {self.size:,} B, acks={self.acks.value}, "
            f"{format_count(self.partitions, 'partition')}, {format_count(self.producers, 'producer')}, "
            f"{self.concurrency} in flight {self._call_style_label}, to the leader"
        )

    @property
    def name(self) -> str:
        if self.packed:
            return "calls, batched on a stream"
        return "calls on a stream" if self.stream else "calls"

    @property
    def _call_style_label(self) -> str:
        if self.packed:
            return "from concurrent callers, batched by the client"
        return "on ProduceStream, one record per message" if self.stream else "in unary calls"

    @property
    def client_acks(self) -> Acks:
        return Acks[self.acks.name]

    async def __call__(self, cluster: BenchCluster, floors: Baselines) -> Result:
        topic = await cluster.create_topic("calls", self.partitions)
        load: DirectGrpcLoad | ClientLoad = ClientLoad(cluster.addresses, topic.name, self)
        if not self.packed:
            load = DirectGrpcLoad(topic.name, await cluster.leaders(topic), self)
        outcomes, usage = await cluster.run({f"caller {position}": load for position in range(1, self.producers + 1)})
        produced = merge_results(outcomes)
        if not produced.samples:
            raise CommandError(
                f"the benchmark failed because no record was acknowledged; errors: {dict(produced.failures)}"
            )
        checks = await produce.check_produced_records(cluster, topic.name, produced)
        await cluster.drop_topic(topic.name)
        floor = floors.stream if self.stream or self.packed else floors.calls
        figures = [Figure("acknowledged", statistics.rate(produced.samples, produced.began), "records/s", floor)]
        if self.packed:
            figures.append(Figure("packed", produced.acknowledged / produced.messages, "records per message"))
        return Result(
            benchmark=self.name,
            setting=str(self),
            figures=figures,
            latencies=(Latency("acknowledgement", statistics.latency_percentiles(produced.samples)),),
            usage=usage,
            checks=checks,
            panels=produce.panels(produced),
            payload_bytes=produced.acknowledged * self.size,
        )


@frozen
class DirectGrpcLoad:
    """A benchmark workload of concurrent callers that send directly to the partition leaders, each with one record in
    flight.
    """

    topic: str
    leaders: Mapping[int, str]
    """The address of each partition's leader."""
    setting: SingleRequestBenchmark

    async def run(self, signals: ControlChannel) -> ProduceResults:
        produced = ProduceResults()
        async with open_channels(set(self.leaders.values())) as channels:
            targets = [
                (partition, broker_pb2_grpc.BrokerStub(channels[address]))
                for partition, address in sorted(self.leaders.items())
            ]
            await signals.wait_for_start()
            produced.began = time.monotonic()
            if self.setting.stream:
                window = max(self.setting.concurrency // len(targets), 1)
                await asyncio.gather(*(self._stream(*target, produced, window) for target in targets))
            else:
                places = range(self.setting.concurrency)
                await asyncio.gather(
                    *(self._run_unary_caller(*targets[place % len(targets)], produced) for place in places)
                )
        return produced

    async def _run_unary_caller(
        self, partition: int, broker: broker_pb2_grpc.BrokerAsyncStub, produced: ProduceResults
    ) -> None:
        value = os.urandom(self.setting.size)
        while (began := time.monotonic()) - produced.began < self.setting.seconds:
            try:
                await broker.Produce(self._request(partition, value), timeout=DEADLINE_SECONDS)
            except grpc.aio.AioRpcError as error:
                produced.failures[error.code().name] += 1
                produced.unknown += 1
            else:
                produced.acknowledge(partition, 1, began)

    async def _stream(
        self, partition: int, broker: broker_pb2_grpc.BrokerAsyncStub, produced: ProduceResults, window: int
    ) -> None:
        """Produce on one stream, whose results may arrive in any order. The correlation id is the send time."""
        slots = asyncio.Semaphore(window)

        async def requests() -> AsyncIterator[broker_pb2.ProduceStreamRequest]:
            value = os.urandom(self.setting.size)
            while time.monotonic() - produced.began < self.setting.seconds:
                await slots.acquire()
                request = self._request(partition, value)
                yield broker_pb2.ProduceStreamRequest(
                    correlation_id=time.monotonic_ns(), produce=request, join_results=True
                )

        async for message in broker.ProduceStream(requests()):
            for response in (message, *message.more):
                slots.release()
                if response.HasField("response"):
                    produced.acknowledge(partition, 1, response.correlation_id / 1e9)
                else:
                    produced.failures[response.error.reason] += 1
                    produced.unknown += 1

    def _request(self, partition: int, value: bytes) -> broker_pb2.ProduceRequest:
        records = [types_pb2.Record(value=value)]
        return broker_pb2.ProduceRequest(
            topic=self.topic, partition=partition, records=records, acks=self.setting.client_acks.value, no_forward=True
        )


@frozen
class ClientLoad:
    """A benchmark workload of concurrent callers that share one producer of the Python client, each with one record in
    flight.

    While a batch is in flight, the producer collects the callers' records. They become the next batch, which is sent as
    one message.
    """

    addresses: str
    topic: str
    setting: SingleRequestBenchmark

    async def run(self, signals: ControlChannel) -> ProduceResults:
        produced = ProduceResults()
        async with (
            connect(self.addresses) as client,
            client.producer(self.topic, acks=self.setting.client_acks, stream=True) as producer,
        ):
            await signals.wait_for_start()
            produced.began = time.monotonic()
            partitions = (place % self.setting.partitions for place in range(self.setting.concurrency))
            await asyncio.gather(*(self._run_caller(producer, partition, produced) for partition in partitions))
        return produced

    async def _run_caller(self, producer: raftmq.Producer, partition: int, produced: ProduceResults) -> None:
        value = os.urandom(self.setting.size)
        while (began := time.monotonic()) - produced.began < self.setting.seconds:
            try:
                receipt = await producer.send(value, partition=partition)
            except raftmq.RaftmqError as error:
                produced.fail(error, 1)
            else:
                produced.messages += receipt.position == 0
                produced.acknowledge(partition, 1, began)
