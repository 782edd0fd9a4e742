"""Holds the results of a benchmark, and renders them as a table or as JSON."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, field
from typing import NamedTuple

from rich.console import RenderableType
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.commands.bench.resource_usage import Usage
from raftmq.common.frozen_dataclass import frozen
from raftmq.testing import statistics
from raftmq.testing.charts import Line, Panel
from raftmq.testing.statistics import Percentiles, Sample

MEGABYTE = 1_000_000


class Check(NamedTuple):
    """The result of one correctness check on a benchmark run."""

    name: str
    passed: bool
    evidence: str


@frozen
class Baseline:
    """A baseline measurement, such as raw gRPC or disk performance, to which a benchmark's result is compared."""

    name: str
    value: float
    """The baseline value, in the same unit as the figure."""


@frozen
class Figure:
    """One value that a benchmark measured, such as a throughput, with its name, unit and optional baseline."""

    name: str
    value: float
    unit: str
    """The unit: ``ms`` or ``s``, ``MB`` or ``MB/s`` (1,000,000 bytes), ``%`` of a core, or the thing counted."""
    floor: Baseline | None = None

    @property
    def baseline_ratio(self) -> float | None:
        """The measured value divided by the machine's baseline, or None if it has no baseline."""
        return self.value / self.floor.value if self.floor is not None and self.floor.value else None

    def __str__(self) -> str:
        return f"{format_number(self.value)} {self.unit}".rstrip()

    @property
    def baseline_comparison(self) -> str:
        """Describes the value relative to the machine's baseline, as in "0.50 of NAME (2 ms)", or is "" without one."""
        if self.floor is None or self.baseline_ratio is None:
            return ""
        return f"{self.baseline_ratio:.2f} of {self.floor.name} ({format_number(self.floor.value)} {self.unit})"


@frozen
class Latency:
    """A measured latency distribution."""

    name: str
    percentiles: Percentiles
    floor: Baseline | None = None
    """The baseline for the median, in seconds."""

    @property
    def baseline_ratio(self) -> float | None:
        return self.percentiles.p50 / self.floor.value if self.floor is not None and self.floor.value else None

    @property
    def baseline_comparison(self) -> str:
        if self.floor is None or self.baseline_ratio is None:
            return ""
        return f"{self.baseline_ratio:.2f} of {self.floor.name} ({format_milliseconds(self.floor.value)} ms)"


@frozen
class Result:
    """Everything that one benchmark run measured and checked."""

    benchmark: str
    setting: str
    """A description of all parameters that are needed to repeat the benchmark."""
    figures: Sequence[Figure]
    """The measured figures. The first one represents the benchmark in a summary."""
    latencies: Sequence[Latency] = ()
    usage: Sequence[Usage] = ()
    checks: Sequence[Check] = ()
    panels: Sequence[Panel] = ()
    payload_bytes: int = 0
    """The size of the keys and values acknowledged while `usage` was measured, or 0 if that does not apply."""
    notes: Sequence[str] = field(default=())

    @property
    def passed(self) -> bool:
        return all(check.passed for check in self.checks)

    def as_json(self) -> dict[str, object]:
        document = asdict(self)
        document["checks"] = [check._asdict() for check in self.checks]
        document["figures"] = [{**asdict(figure), "ratio": figure.baseline_ratio} for figure in self.figures]
        document["latencies"] = [
            {
                "name": latency.name,
                **latency.percentiles._asdict(),
                "floor": None if latency.floor is None else asdict(latency.floor),
                "ratio": latency.baseline_ratio,
            }
            for latency in self.latencies
        ]
        return {**document, "passed": self.passed}

    def render(self) -> RenderableType:
        return output.stack_vertically(*self._report_sections())

    def _report_sections(self) -> Iterator[RenderableType]:
        title = f"{self.benchmark}: {self.setting}"
        rows = [(figure.name, str(figure), figure.baseline_comparison) for figure in self.figures]
        yield Text(title, style="bold")
        yield output.table("", ("", "#figure", "ratio to the baseline"), rows)
        if self.latencies:
            yield output.table("", ("ms", "#p50", "#p99", "#max", "median's ratio"), map(_latency_row, self.latencies))
        if self.usage:
            columns = ["process", "#% of a core", "#MB first", "#MB max", "#MB last", "#MB per minute", "#MB written"]
            if self.payload_bytes:
                columns.append("#written per payload byte")
            yield output.table("", columns, (self._usage_row(usage) for usage in self.usage))
        for check in self.checks:
            style, word = ("green", "passed") if check.passed else ("bold red", "FAILED")
            yield Text.assemble((word, style), f" {check.name}: {check.evidence}")
        for note in self.notes:
            yield Text(note, style="dim")

    def _usage_row(self, usage: Usage) -> tuple[str, ...]:
        sizes = (usage.memory_first, usage.memory_max, usage.memory_last, usage.memory_slope, usage.written_bytes)
        row = (usage.name, f"{usage.cpu_share * 100:.0f}", *(f"{size / MEGABYTE:,.0f}" for size in sizes))
        if not self.payload_bytes:
            return row
        return (*row, f"{usage.written_bytes / self.payload_bytes:.1f}")


def latency_panel(title: str, samples: Sequence[Sample], began: float) -> Panel:
    median, tail = statistics.latency_over_time(samples, began)
    return Panel(title, "ms", (Line("p50", median), Line("p99", tail)))


def format_number(value: float) -> str:
    """Format a number with three significant digits, or fewer if it has no more."""
    if value == int(value):
        return f"{int(value):,}"
    if abs(value) < 10:
        return f"{value:.2f}"
    return f"{value:,.1f}" if abs(value) < 100 else f"{value:,.0f}"


def format_milliseconds(seconds: float) -> str:
    return format_number(seconds * 1000)


def _latency_row(latency: Latency) -> tuple[str, ...]:
    spread = latency.percentiles
    times = (format_milliseconds(value) for value in (spread.p50, spread.p99, spread.maximum))
    return (latency.name, *times, latency.baseline_comparison)
