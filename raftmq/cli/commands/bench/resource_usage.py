"""Samples the CPU time, memory and disk writes of processes once per second."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import psutil

from raftmq.common.frozen_dataclass import frozen
from raftmq.testing.statistics import slope

INTERVAL_SECONDS = 1.0


@frozen
class ResourceReading:
    """The resource counters of one process at one moment."""

    at: float
    cpu_seconds: float
    """The user and system CPU time of all threads since the process started."""
    memory_bytes: int
    """The resident memory in bytes."""
    written_bytes: int
    """The bytes written to the block layer since the process started, or 0 if the system does not report them."""


@frozen
class Usage:
    """The resources that one process used while it was monitored."""

    name: str
    cpu_share: float
    """The share of one core: 1.0 means that one core was busy all the time."""
    memory_first: int
    memory_max: int
    memory_last: int
    """The resident memory at the last reading, in bytes."""
    memory_slope: float
    """The memory growth after the warm-up in bytes per minute, from a least-squares fit."""
    written_bytes: int


def read(pid: int) -> ResourceReading:
    """Read the counters of a process. Raises OSError if it does not exist."""
    try:
        process = psutil.Process(pid)
        cpu = process.cpu_times()
        memory_bytes = process.memory_info().rss
    except psutil.Error as error:
        raise ProcessLookupError(str(error)) from error
    written_bytes = 0
    with suppress(psutil.Error, AttributeError):  # another user's process, or a system without this accounting
        written_bytes = process.io_counters().write_bytes
    return ResourceReading(time.monotonic(), cpu.user + cpu.system, memory_bytes, written_bytes)


def summarise(name: str, readings: Sequence[ResourceReading], warm_up: float = 0.0) -> Usage:
    """Summarize non-empty, chronological `readings`. Memory growth is measured after `warm_up` seconds."""
    first = readings[0]
    last = readings[-1]
    settled = [reading for reading in readings if reading.at >= first.at + warm_up]
    elapsed = last.at - first.at
    return Usage(
        name=name,
        cpu_share=(last.cpu_seconds - first.cpu_seconds) / elapsed if elapsed > 0 else 0.0,
        memory_first=first.memory_bytes,
        memory_max=max(reading.memory_bytes for reading in readings),
        memory_last=last.memory_bytes,
        memory_slope=slope([(reading.at, float(reading.memory_bytes)) for reading in settled]) * 60,
        written_bytes=last.written_bytes - first.written_bytes,
    )


class Watch:
    """Collects the readings of several processes. The readings of a process are kept after it exits."""

    def __init__(self, processes: Mapping[str, int], warm_up: float = 0.0) -> None:
        self._processes = dict(processes)
        self._warm_up = warm_up
        self._readings: dict[str, list[ResourceReading]] = {name: [] for name in processes}

    def sample(self) -> None:
        for name, pid in self._processes.items():
            with suppress(OSError):
                self._readings[name].append(read(pid))

    def usage(self) -> tuple[Usage, ...]:
        seen = ((name, readings) for name, readings in self._readings.items() if readings)
        return tuple(summarise(name, readings, self._warm_up) for name, readings in seen)


@asynccontextmanager
async def watch_processes(processes: Mapping[str, int], warm_up: float = 0.0) -> AsyncIterator[Watch]:
    """Sample processes (name and pid) at the start, every second, and at the end of the block.

    Memory growth excludes the first `warm_up` seconds.
    """
    watch = Watch(processes, warm_up)

    async def every_second() -> None:
        while True:
            watch.sample()
            await asyncio.sleep(INTERVAL_SECONDS)

    task = asyncio.create_task(every_second())
    try:
        yield watch
    finally:
        task.cancel()
        await asyncio.wait([task])
        watch.sample()
