"""How ``raftmq bench overload`` judges its measurements, and which options it rejects."""

from __future__ import annotations

import pytest

from raftmq.cli.commands.bench.overload.probes import ProbeResults, Send
from raftmq.cli.commands.bench.overload.report import ScenarioResult
from raftmq.cli.commands.bench.overload.scenarios import Scenario
from raftmq.testing.load.client import Protocol
from tests.cli.conftest import Command

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("measurement", "at_goal", "beyond"),
    [
        ("elections", 0, 1),
        ("connections_closed", 0, 1),
        ("records_lost", 0, 1),
        ("health_check_cpu_seconds", 0.25, 0.26),
        ("quiet_send_seconds", 1.0, 1.01),
        ("memory_ratio", 1.1, 1.11),
        ("throughput_ratio", 0.8, 0.79),
        ("recovery_seconds", 10.0, 10.1),
    ],
)
def test_overload_benchmark_scenario_fails_and_names_a_measurement_beyond_its_threshold(
    measurement: str, at_goal: float, beyond: float
) -> None:
    assert ScenarioResult(Protocol.GRPC, Scenario.TENFOLD, **{measurement: at_goal}).passed
    cell = ScenarioResult(Protocol.GRPC, Scenario.TENFOLD, **{measurement: beyond})
    assert (cell.passed, cell.missed_goals) == (False, [measurement])


def test_overload_benchmark_scenario_that_recorded_an_error_does_not_pass() -> None:
    assert not ScenarioResult(Protocol.GRPC, Scenario.BURST, errors=["no answer"]).passed


def test_overload_benchmark_reports_the_slowest_send_with_and_without_the_fault_period() -> None:
    results = ProbeResults(sends=[Send(1, 1.5), Send(9.5, 20)])
    assert results.slowest_sends(None) == (10.5, None)
    assert results.slowest_sends((10, 13)) == (7, 10.5)
    assert results.slowest_sends((10, 21)) == (0.5, 10.5)


@pytest.mark.parametrize(
    ("arguments", "option"),
    [
        (("--kafka", "no-port"), "--kafka"),
        (("--amqp", "no-url"), "--amqp"),
        (("--pid", "1"), "--pid"),
    ],
)
async def test_bench_overload_rejects_and_names_an_invalid_option(
    raftmq_command: Command, arguments: tuple[str, ...], option: str
) -> None:
    ended = await raftmq_command("bench", "overload", *arguments)
    assert ended.code == 2
    assert option in ended.err
