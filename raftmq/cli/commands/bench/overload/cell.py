"""Runs one scenario in one protocol, and measures its effects."""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path

from raftmq.cli.commands.bench import resource_usage
from raftmq.cli.commands.bench.load_processes import Worker, run_workers
from raftmq.cli.commands.bench.overload.broker import Broker
from raftmq.cli.commands.bench.overload.own_cluster import OwnCluster
from raftmq.cli.commands.bench.overload.probes import RECOVERY_SECONDS_MAX, ProbeResults, Probes
from raftmq.cli.commands.bench.overload.report import ScenarioResult
from raftmq.cli.commands.bench.overload.scenarios import SCENARIOS, ScenarioContext
from raftmq.cli.exit_codes import CommandError
from raftmq.errors import RaftmqError
from raftmq.testing.load.connections.base import Closed, Rejected, TrafficCounts
from raftmq.testing.load.traffic import Traffic

SCENARIO_SECONDS_MAX = 240.0
"""The limit for a scenario with its set-up. Its load has a much shorter limit of its own."""
STEP_SECONDS_MAX = 90.0


async def measure(cell: ScenarioResult, broker: Broker, *, is_small: bool) -> None:
    """Fill in `cell`. A step that fails or takes too long adds an error, and leaves its measurements empty."""
    name = f"bench-overload-{secrets.token_hex(3)}"
    traffic = Traffic(cell.protocol)
    probes: list[Worker[ProbeResults]] = []
    cpu_before: dict[int, float] = {}
    quiet = TrafficCounts()
    async with AsyncExitStack() as stack:

        async def begin() -> None:
            load = Probes(cell.protocol, quiet_queue, broker.health_checks)
            workers = await stack.enter_async_context(run_workers([load]))
            await broker.start_counting_elections()
            cpu_before.update(_cpu_seconds(broker.pids))
            probes.extend(workers)
            probes[0].begin()

        async with _time_limited_step(cell, "the scenario", SCENARIO_SECONDS_MAX):
            (quiet_queue,) = await broker.create(f"{name}-quiet", 1)
            stage = ScenarioContext(broker, traffic, name, quiet_queue, is_small, begin)
            await SCENARIOS[cell.scenario](stage)
            cell.load = stage.load
            cell.throughput_ratio = stage.throughput_ratio
        if not probes:
            return
        async with _time_limited_step(cell, "the quiet client", RECOVERY_SECONDS_MAX + STEP_SECONDS_MAX):
            probes[0].end()
            results = await probes[0].outcome()
            quiet = results.tally
            cell.quiet_send_seconds, cell.quiet_send_at_fault_seconds = results.slowest_sends(broker.fault_window)
            cell.health_check_cpu_seconds = results.health_check_cpu_seconds
            cell.recovery_seconds = results.recovery_seconds
    _note_resource_usage(cell, broker, cpu_before)
    _note_failures(cell, traffic.tally, quiet)
    async with _time_limited_step(cell, "counting elections", STEP_SECONDS_MAX):
        if isinstance(broker, OwnCluster):
            broker.check_running()
        cell.elections = await broker.count_elections()
    async with _time_limited_step(cell, "reading the messages back", STEP_SECONDS_MAX):
        await broker.read_back(stage.queues, traffic.tally)
        await broker.read_back([quiet_queue], quiet)
        cell.records_lost = sum(len(tally.acknowledged - tally.read) for tally in (traffic.tally, quiet))


@asynccontextmanager
async def _time_limited_step(cell: ScenarioResult, what: str, seconds: float) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError as error:
        cell.errors.append(f"{what} did not finish: {str(error) or f'it took over {seconds:g} s'}")
    except (Closed, Rejected, RaftmqError, CommandError) as error:
        cell.errors.append(f"{what} failed: {error}")


def _note_failures(cell: ScenarioResult, load: TrafficCounts, quiet: TrafficCounts) -> None:
    cell.connections_closed = load.closed + quiet.closed
    for who, tally in (("the load", load), ("the quiet client", quiet)):
        if tally.closed:
            cell.notes.append(f"connections of {who} that were closed: {tally.closed:,} (first: {tally.first_close})")
        if tally.rejected:
            cell.notes.append(f"requests of {who} that failed: {tally.rejected:,} (first: {tally.first_rejection})")


def _note_resource_usage(cell: ScenarioResult, broker: Broker, cpu_before: dict[int, float]) -> None:
    if used := [seconds - cpu_before[pid] for pid, seconds in _cpu_seconds(broker.pids).items()]:
        cell.cpu_seconds = sum(used)
    for pid in broker.pids:
        with suppress(OSError):
            if peak := re.search(r"VmHWM:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text()):
                cell.memory_peak_bytes = max(cell.memory_peak_bytes or 0, int(peak[1]) * 1024)
    if cell.memory_peak_bytes and broker.memory_limit_bytes:
        cell.memory_ratio = cell.memory_peak_bytes / broker.memory_limit_bytes


def _cpu_seconds(pids: Sequence[int]) -> dict[int, float]:
    """Return the CPU time of each process that still runs."""
    cpu_seconds = {}
    for pid in pids:
        with suppress(OSError):
            cpu_seconds[pid] = resource_usage.read(pid).cpu_seconds
    return cpu_seconds
