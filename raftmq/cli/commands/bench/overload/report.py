"""Compares the measurements of the cells with the goals, and formats them as a table or as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

from rich.console import RenderableType
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.commands.bench.overload.scenarios import Scenario
from raftmq.testing.load.client import Protocol


class Goal(NamedTuple):
    measurement: str
    """The name of a field of `ScenarioResult`."""
    heading: str
    limit: float
    format: str
    meaning: str
    is_minimum: bool = False

    def is_missed_by(self, value: float | None) -> bool:
        return value is not None and (value < self.limit if self.is_minimum else value > self.limit)

    def __str__(self) -> str:
        return f"{'≥' if self.is_minimum else '≤'} {self.format.format(self.limit)}" if self.limit else "0"


GOALS = (
    Goal("elections", "elections", 0, "{:,}", "elections that no fault caused"),
    Goal("connections_closed", "closed", 0, "{:,}", "connections that a node closed or refused"),
    Goal("records_lost", "lost", 0, "{:,}", "acknowledged records that could not be read back"),
    Goal("health_check_cpu_seconds", "health", 0.25, "{:.2f} s", "a node's CPU time while one health check waited"),
    Goal("quiet_send_seconds", "quiet send", 1.0, "{:.2f} s", "the slowest send of another user's quiet client"),
    Goal("memory_ratio", "memory", 1.1, "{:.2f}", "a node's peak resident memory, relative to its limit"),
    Goal("throughput_ratio", "throughput", 0.8, "{:.2f}", "at ten times the load, relative to the best", True),
    Goal("recovery_seconds", "recovery", 10.0, "{:.1f} s", "the time until latency was normal after the load"),
)


@dataclass
class ScenarioResult:
    """The result of one scenario in one protocol. A measurement is None if it was not made."""

    protocol: Protocol
    scenario: Scenario
    skipped: str | None = None
    """The reason why the cell did not run."""
    load: str = ""
    elections: int | None = None
    connections_closed: int | None = None
    records_lost: int | None = None
    health_check_cpu_seconds: float | None = None
    quiet_send_seconds: float | None = None
    quiet_send_at_fault_seconds: float | None = None
    """The slowest send while the faulty node could still count as an in-sync replica. It has no goal."""
    memory_peak_bytes: int | None = None
    memory_ratio: float | None = None
    throughput_ratio: float | None = None
    recovery_seconds: float | None = None
    cpu_seconds: float | None = None
    """The CPU time of all surviving nodes during the load and the recovery."""
    seconds: float = 0.0
    """The duration of the whole cell."""
    notes: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return f"{self.protocol} {self.scenario}"

    @property
    def missed_goals(self) -> list[str]:
        return [goal.measurement for goal in GOALS if goal.is_missed_by(getattr(self, goal.measurement))]

    @property
    def passed(self) -> bool:
        return not self.missed_goals and not self.errors

    @property
    def verdict(self) -> str:
        if self.skipped:
            return "skipped"
        if self.errors:
            return "ERROR"
        if self.missed_goals:
            return "MISSED"
        return "met"

    def details(self) -> list[str]:
        lines = [self.skipped or self.load, *self.notes, *self.errors]
        if self.quiet_send_at_fault_seconds is not None:
            lines.append(f"the slowest quiet send when the fault began took {self.quiet_send_at_fault_seconds:.2f} s")
        if self.memory_peak_bytes is not None and self.cpu_seconds is not None:
            peak = output.size(self.memory_peak_bytes)
            lines.append(f"the nodes used {self.cpu_seconds:.1f} s of CPU time, and the largest had {peak} at its peak")
        return [line for line in lines if line]


def as_json(cells: Sequence[ScenarioResult]) -> dict[str, object]:
    return {
        "benchmark": "overload",
        "passed": all(cell.passed for cell in cells),
        "goals": {goal.measurement: {"min" if goal.is_minimum else "max": goal.limit} for goal in GOALS},
        "cells": [{**asdict(cell), "misses": cell.missed_goals, "passed": cell.passed} for cell in cells],
    }


def render(cells: Sequence[ScenarioResult]) -> RenderableType:
    columns = ["cell", *(f"#{goal.heading}" for goal in GOALS), "goals"]
    rows = [[cell.name, *(_format_measurement(goal, cell) for goal in GOALS), cell.verdict] for cell in cells]
    table = output.table("raftmq bench overload", columns, [["goal", *map(str, GOALS), ""], *rows], markup=True)
    legend = ["! marks a missed goal.", *(f"{goal.heading}: {goal.meaning}" for goal in GOALS)]
    details = [f"{cell.name}: {line}" for cell in cells for line in cell.details()]
    return output.stack_vertically(table, Text("\n".join(legend), style="dim"), Text("\n" + "\n".join(details)))


def _format_measurement(goal: Goal, cell: ScenarioResult) -> str:
    value = getattr(cell, goal.measurement)
    if value is None:
        return ""
    text = goal.format.format(value)
    return f"[bold red]! {text}[/]" if goal.is_missed_by(value) else text
