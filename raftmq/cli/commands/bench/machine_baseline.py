"""``raftmq bench floor`` measures the baseline of this machine: raw gRPC calls and raw disk syncs."""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from raftmq.cli.commands.bench.load_processes import ControlChannel, run_workers
from raftmq.cli.commands.bench.result import MEGABYTE, Baseline, Figure, Latency, Result
from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.cluster_launcher import free_ports
from raftmq.testing.statistics import Percentiles, percentiles

MESSAGE = 100
BATCH = 100_000
"""The sizes in bytes of a small record, and of a batch of a thousand of them."""
WRITES = (4_096, 100_000)
MANY = 64
STREAM_WINDOW = 8
"""The number of stream messages in flight, which equals a producer's default number of batches in flight."""


@frozen
class Baselines:
    """The baseline measurements of a machine. Latencies are in seconds, and rates are per second."""

    unary_one: Percentiles
    unary_many: float
    stream_small: float
    stream_large: float
    sync_small: Percentiles
    sync_large: Percentiles

    @property
    def calls(self) -> Baseline:
        return Baseline(f"bare unary echo, {MANY} in flight", self.unary_many)

    @property
    def stream(self) -> Baseline:
        return Baseline(f"bare stream echo of {MESSAGE} B, {STREAM_WINDOW} in flight", self.stream_small)

    @property
    def stream_megabyte_rate(self) -> Baseline:
        return Baseline("bare stream echo of 100 KB", self.stream_large * BATCH / MEGABYTE)

    @property
    def durable_write_latency(self) -> Baseline:
        """The lowest possible latency of a durable write on this machine: one gRPC round trip plus one fdatasync."""
        return Baseline("bare unary echo + fdatasync of 4 KB", self.unary_one.p50 + self.sync_small.p50)

    def result(self, directory: Path) -> Result:
        return Result(
            benchmark="floor",
            setting=f"two processes over loopback, grpc.aio with uvloop; files in {directory}",
            figures=(
                Figure(f"unary echo of {MESSAGE} B, {MANY} in flight", self.unary_many, "calls/s"),
                Figure(f"stream echo of {MESSAGE} B, {STREAM_WINDOW} in flight", self.stream_small, "messages/s"),
                Figure("stream echo of 100 KB", self.stream_large, "messages/s"),
                Figure("stream echo of 100 KB", self.stream_large * BATCH / MEGABYTE, "MB/s"),
            ),
            latencies=(
                Latency(f"unary echo of {MESSAGE} B, one in flight", self.unary_one),
                Latency("fdatasync after 4 KB", self.sync_small),
                Latency("fdatasync after 100 KB", self.sync_large),
            ),
        )


async def measure(directory: Path, seconds: float) -> Baselines:
    """Measure this machine's raw gRPC latency, gRPC throughput and disk sync latency.

    The six measurements run one after another, for `seconds` each. Files are created in `directory`.
    """
    (port,) = free_ports(1)
    async with run_workers([EchoServer(port)]) as (server,):
        server.begin()
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=OPTIONS) as channel:
            unary = channel.unary_unary(UNARY, None, None)
            await unary(b"", wait_for_ready=True)
            sequential = await _time_unary_calls(unary, 1, seconds)
            many = await _time_unary_calls(unary, MANY, seconds)
            small = await _measure_stream_rate(channel, MESSAGE, seconds)
            large = await _measure_stream_rate(channel, BATCH, seconds)
    sync_small, sync_large = [
        await asyncio.to_thread(_measure_fsync_latency, directory, size, seconds) for size in WRITES
    ]
    return Baselines(percentiles(sequential), len(many) / seconds, small, large, sync_small, sync_large)


async def _time_unary_calls(call: Callable[[bytes], Awaitable[bytes]], in_flight: int, seconds: float) -> list[float]:
    """Make unary calls for `seconds`, and return the latency of each."""
    latencies: list[float] = []
    end = time.monotonic() + seconds
    message = os.urandom(MESSAGE)

    async def caller() -> None:
        while (began := time.monotonic()) < end or not latencies:
            await call(message)
            latencies.append(time.monotonic() - began)

    await asyncio.gather(*(caller() for _ in range(in_flight)))
    return latencies


async def _measure_stream_rate(channel: grpc.aio.Channel, size: int, seconds: float) -> float:
    """Echo messages on a stream for `seconds`, and return the messages per second."""
    message = os.urandom(size)
    stream = channel.stream_stream(STREAM, None, None)(None)
    window = asyncio.Semaphore(STREAM_WINDOW)
    began = time.monotonic()

    async def send() -> None:
        while time.monotonic() - began < seconds:
            await window.acquire()
            await stream.write(message)
        await stream.done_writing()

    sending = asyncio.ensure_future(send())
    received = 0
    async for _ in stream:
        received += 1
        window.release()
    await sending
    return received / (time.monotonic() - began)


def _measure_fsync_latency(directory: Path, size: int, seconds: float) -> Percentiles:
    """Measure the latency of appending `size` bytes to a file and syncing it."""
    content = os.urandom(size)
    latencies: list[float] = []
    with tempfile.TemporaryFile(dir=directory) as file:
        end = time.monotonic() + seconds
        while (began := time.monotonic()) < end or not latencies:
            os.write(file.fileno(), content)
            os.fdatasync(file.fileno())
            latencies.append(time.monotonic() - began)
    return percentiles(latencies)


# -- the echo server ---------------------------------------------------------------------------------------------------

# A bare gRPC server in a separate process, which shows the minimum cost of a call to a broker.


UNARY = "/bench.Echo/Unary"
STREAM = "/bench.Echo/Stream"
OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", 16 * 1024 * 1024),
    ("grpc.max_send_message_length", 16 * 1024 * 1024),
    ("grpc.enable_http_proxy", 0),
    ("grpc.so_reuseport", 0),
)


@frozen
class EchoServer:
    """A benchmark workload that runs a gRPC echo server on a loopback port until it is told to stop."""

    port: int

    async def run(self, signals: ControlChannel) -> None:
        server = grpc.aio.server(options=OPTIONS)
        methods = {
            "Unary": grpc.unary_unary_rpc_method_handler(_echo),
            "Stream": grpc.stream_stream_rpc_method_handler(_echo_stream),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.Echo", methods),))
        server.add_insecure_port(f"127.0.0.1:{self.port}")
        await server.start()
        await signals.wait_for_start()
        await signals.ending.wait()
        await server.stop(None)


async def _echo(request: bytes, _context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
    return request


async def _echo_stream(
    requests: AsyncIterator[bytes], _context: grpc.aio.ServicerContext[Any, Any]
) -> AsyncIterator[bytes]:
    async for request in requests:
        yield request
