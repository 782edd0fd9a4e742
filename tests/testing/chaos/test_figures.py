"""Tests the figures that a run reports beside its verdict, and how they are measured."""

from __future__ import annotations

import asyncio
import os
from typing import Any, cast

import pytest

from raftmq.common.ids import NodeId
from raftmq.testing.chaos import cluster_monitor, verdict
from raftmq.testing.cluster_launcher import NodeProcesses
from raftmq.testing.history.jsonl_recorder import Recorder, history_from_events
from tests.testing.history.events import Events, fault, history, machine, poll, resources, send

pytestmark = pytest.mark.extended

SECOND = 1_000_000


def acknowledged(begin_s: float, count: int, took_ms: int, first_op: int) -> Events:
    """Return acknowledged sends that are ten milliseconds apart."""
    rows = (
        send(first_op + i, first_op + i, t=at - took_ms * 1000, until=at, offset=first_op + i)
        for i in range(count)
        for at in (round(begin_s * SECOND) + i * 10_000,)
    )
    return [event for row in rows for event in row]


def test_chaos_report_gives_the_time_until_p99_latency_recovered_after_a_fault() -> None:
    events = history_from_events(
        history(
            acknowledged(1.9, 2, 900, 5000),  # they waited for connections
            acknowledged(4, 100, 30, 1),
            fault(6 * SECOND, 8 * SECOND),
            acknowledged(9, 300, 900, 1001),
            acknowledged(14, 400, 50, 2001),
        )
    )
    figures = verdict.latency_figures(events)
    assert (figures["p99_before_ms"], figures["p99_at_the_end_ms"]) == (30.0, 50.0)
    # 900 ms is too slow, 50 ms is not: from a window in which there are none of the slow ones any more.
    assert figures["p99_back_after_s"] == 4.5


def test_chaos_report_gives_no_recovery_time_if_p99_latency_stays_high() -> None:
    events = history_from_events(
        history(acknowledged(4, 100, 30, 1), fault(6 * SECOND, 8 * SECOND), acknowledged(9, 300, 900, 1001))
    )
    assert verdict.latency_figures(events)["p99_back_after_s"] is None


def test_one_stall_before_the_faults_does_not_raise_the_latency_that_counts_as_recovered():
    before = acknowledged(1, 1900, 30, 1), acknowledged(10, 100, 2000, 3001)
    figures = verdict.latency_figures(
        history_from_events(history(*before, fault(20 * SECOND, 22 * SECOND), acknowledged(23, 300, 900, 4001)))
    )
    assert (figures["p99_before_ms"], figures["p99_limit_ms"], figures["p99_back_after_s"]) == (30, 500, None)


@pytest.mark.parametrize(("next_fault_s", "normal_ms"), [(20, 30), (11, 900), (9, 900)])
def test_normal_latency_is_that_of_the_last_rate_if_it_ran_undisturbed_before_a_fault(next_fault_s, normal_ms):
    capacity = {"f": "capacity", "workload": "w", "process": 0, "rate": 100, "multiple": 0.5, "cpu_share": 0.1}
    measurements = [capacity | {"t": at * SECOND} for at in (1, 10)]
    later = [event | {"fault": 1} for event in fault(next_fault_s * SECOND, (next_fault_s + 1) * SECOND)]
    sends = acknowledged(2, 400, 900, 1), acknowledged(10, 1500, 30, 1001)
    events = history_from_events(history(measurements, *sends, fault(6 * SECOND, 7 * SECOND), later))
    assert verdict.latency_figures(events)["p99_before_ms"] == normal_ms


def test_chaos_report_counts_an_operation_during_two_overlapping_faults_once() -> None:
    later = [event | {"fault": 1} for event in fault(15, 40)]
    events = history_from_events(
        history(fault(10, 20), later, *(send(i, i, t=i, until=50, offset=i) for i in range(5, 45)), poll(0, 1, t=30))
    )
    assert verdict.count_during_faults(events, events.sends.invoked) == 30
    assert verdict.count_during_faults(events, events.polls.time) == 1


def test_chaos_report_gives_each_nodes_first_and_last_thread_file_and_memory_usage() -> None:
    events = history_from_events(history(resources(1, 5), resources(1, 900, threads=24, memory=200 << 20)))
    assert verdict.resources(events) == {"1": [[20, 50, 85], [24, 50, 200]]}


def test_chaos_report_computes_test_machine_stall_time_as_event_loop_lag_plus_cpu_wait() -> None:
    events = history_from_events(
        history(machine(2 * SECOND, lag=300_000, waited=100_000), machine(9 * SECOND, lag=0, waited=500_000))
    )
    assert events.cpu_stall_seconds(0, 10 * SECOND) == 0.8
    assert events.cpu_stall_seconds(0, 5 * SECOND) == 0.3


class OwnProcess:
    """Presents the test process as a node."""

    nodes = (NodeId(1),)

    def pid(self, node: NodeId) -> int:
        return os.getpid()


class MemoryRecorder:
    """A recorder that keeps its events in memory."""

    def __init__(self) -> None:
        self.lines: list[dict[str, Any]] = []
        self.any = asyncio.Event()

    def write(self, f: str, **fields: Any) -> None:
        self.lines.append({"t": 1, "f": f, **fields})
        self.any.set()


async def test_monitor_records_the_threads_files_and_memory_of_a_process() -> None:
    written = MemoryRecorder()
    cluster_monitor.record_resource_usage(cast(NodeProcesses, OwnProcess()), cast(Recorder, written))
    (held,) = history_from_events(written.lines).resources
    assert held.threads >= 1
    assert held.files >= 3
    assert held.memory_bytes > 1 << 20


async def test_monitor_records_event_loop_lag_and_cpu_wait() -> None:
    written = MemoryRecorder()
    watching = asyncio.create_task(
        cluster_monitor.watch_cpu_contention(cast(NodeProcesses, OwnProcess()), cast(Recorder, written))
    )
    async with asyncio.timeout(60):
        await written.any.wait()
    watching.cancel()
    assert set(written.lines[0]["waited"]) == {str(os.getpid())}
    assert history_from_events(written.lines).strain[0].lag >= 0
