"""Runs the quiet client and the health checks. They have a process of their own, so that the load cannot delay them."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple

from raftmq.cli.commands.bench import resource_usage
from raftmq.cli.commands.bench.load_processes import ControlChannel
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.polling import poll_until
from raftmq.testing.load.client import QUIET_USER, Client, Protocol
from raftmq.testing.load.connections.base import NUMBER_BYTES, Address, Queue, TrafficCounts
from raftmq.testing.load.tasks import run_in_background

PAUSE_SECONDS = 0.05
NORMAL_SENDS = 20
"""Latency is normal again when this many sends in a row are normal. As many sends measure it before the load."""
NORMAL_FACTOR = 5
NORMAL_SECONDS_MIN = 0.05
"""A send is normal if it takes at most `NORMAL_FACTOR` times the median before the load, or at most this long."""
RECOVERY_SECONDS_MAX = 15.0
_FIRST_NUMBER = 10 ** (NUMBER_BYTES - 1)
_HEALTH_CHECK = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


class Send(NamedTuple):
    """One send of the quiet client with all its retries, in monotonic seconds."""

    began: float
    ended: float


@dataclass(slots=True)
class ProbeResults:
    tally: TrafficCounts = field(default_factory=TrafficCounts)
    sends: list[Send] = field(default_factory=list)
    """The last send may have been unanswered when the probes ended."""
    health_check_cpu_seconds: float | None = None
    """The most CPU time that a node used while one health check waited."""
    recovery_seconds: float = 0.0
    """The time from the end of the load until latency was normal, or the time for which it was not."""

    def slowest_sends(self, fault_window: tuple[float, float] | None) -> tuple[float, float | None]:
        """Return the longest wait outside `fault_window`, and the slowest send that overlaps it."""
        if fault_window is None:
            return max(send.ended - send.began for send in self.sends), None
        start, end = fault_window
        outside = max(max(min(ended, start) - began, ended - max(began, end)) for began, ended in self.sends)
        return outside, max((ended - began for began, ended in self.sends if began < end and ended > start), default=0)


@frozen
class Probes:
    """A load for `load_processes`. The signal to end says that the backlog is gone."""

    protocol: Protocol
    queue: Queue
    health_checks: Mapping[int, Address]

    async def run(self, signals: ControlChannel) -> ProbeResults:
        results = ProbeResults()
        sends = results.sends
        with closing(Client(self.protocol, QUIET_USER, results.tally)) as client:
            for address in self.health_checks.values():
                await _check_health(address)  # the first request makes a node import its HTTP server
            async with run_in_background([self._run_quiet_client(client, sends)]) as tasks:
                await poll_until(lambda: len(sends) >= NORMAL_SENDS)
                usual = statistics.median(send.ended - send.began for send in sends)
                normal = max(NORMAL_FACTOR * usual, NORMAL_SECONDS_MIN)
                await signals.wait_for_start()
                sends.clear()
                tasks += [
                    asyncio.create_task(_watch_node_health(*check, results)) for check in self.health_checks.items()
                ]
                await signals.ending.wait()
                ended = time.monotonic()

                def has_recovered() -> bool:
                    last = sends[-NORMAL_SENDS:]
                    are_normal = all(send.began >= ended and send.ended - send.began <= normal for send in last)
                    return len(last) == NORMAL_SENDS and are_normal

                if await poll_until(has_recovered, RECOVERY_SECONDS_MAX):
                    slow = [send.ended for send in sends if send.ended - send.began > normal]
                    results.recovery_seconds = max([ended, *slow]) - ended
                else:
                    results.recovery_seconds = RECOVERY_SECONDS_MAX
        return results

    async def _run_quiet_client(self, client: Client, sends: list[Send]) -> None:
        for number in count(_FIRST_NUMBER):
            began = time.monotonic()
            try:
                await client.send(self.queue, [b"%d" % number])
            finally:
                sends.append(Send(began, time.monotonic()))
            await asyncio.sleep(PAUSE_SECONDS)


async def _watch_node_health(pid: int, address: Address, results: ProbeResults) -> None:
    """Check a node's health until it exits. A check lasts until it is answered, through any number of connections."""
    with suppress(OSError):
        while True:
            before = resource_usage.read(pid).cpu_seconds
            try:
                while not await _check_health(address):
                    resource_usage.read(pid)
                    await asyncio.sleep(PAUSE_SECONDS)
            finally:
                with suppress(OSError):
                    used = resource_usage.read(pid).cpu_seconds - before
                    results.health_check_cpu_seconds = max(results.health_check_cpu_seconds or 0.0, used)
            await asyncio.sleep(PAUSE_SECONDS)


async def _check_health(address: Address) -> bool:
    """Return whether the node answered, with any status."""
    try:
        source = (QUIET_USER.loopback_host, 0)
        reader, writer = await asyncio.open_connection(address.host, address.port, local_addr=source)
        with closing(writer):
            writer.write(_HEALTH_CHECK)
            return bool(await reader.read())
    except OSError:
        return False
