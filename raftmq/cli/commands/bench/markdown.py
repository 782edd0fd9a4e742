"""Formats benchmark results as Markdown tables, and inserts them between two markers in a document."""

from __future__ import annotations

import os
import platform
from collections.abc import Iterable, Sequence
from importlib.metadata import version
from itertools import zip_longest
from pathlib import Path

from raftmq.cli.commands.bench.result import MEGABYTE, Result, format_milliseconds
from raftmq.cli.exit_codes import CommandError, ExitCode

BEGIN = "<!-- bench: begin, written by `make bench` -->"
END = "<!-- bench: end -->"
COLUMNS = ("Benchmark", "Setting", "Result", "Ratio to the bare machine", "Latency (p50/p99/max), ms", "Busiest node")
CELL_WORDS_MAX = 25


SUMMARY_COLUMNS = ("Benchmark", "Result", "Median / 99th percentile, ms")


def format_report(results: Sequence[Result], machine: str, note: str, day: str, version: str) -> str:
    """Format all benchmark results as a Markdown report for the documentation."""
    table = _table(COLUMNS, (part for result in results for part in split_row(row(result))))
    return f"These results of raftmq {version} were measured in one run on {day}, on {machine}; {note}.\n\n{table}"


def format_summary_table(results: Iterable[tuple[str, Result]], machine: str, note: str, day: str) -> str:
    """Format a Markdown table with one row per benchmark, for the README."""
    table = _table(SUMMARY_COLUMNS, (summary_row(name, result) for name, result in results))
    return f"{table}\n\nMeasured on {day}, in one run, on {machine}; {note}."


def summary_row(name: str, result: Result) -> tuple[str, ...]:
    """Return a benchmark's row in the summary table, with its first measured value and its first latency, if any."""
    spread = result.latencies[0].percentiles if result.latencies else None
    times = "" if spread is None else f"{format_milliseconds(spread.p50)} / {format_milliseconds(spread.p99)}"
    return (name, f"{result.figures[0].name} {result.figures[0]}", times)


def row(result: Result) -> tuple[str, ...]:
    ratios = [
        *(figure.baseline_comparison for figure in result.figures),
        *(latency.baseline_comparison for latency in result.latencies),
    ]
    return (
        result.benchmark,
        result.setting,
        "<br>".join(f"{figure.name} {figure}".strip() for figure in result.figures),
        "<br>".join(filter(None, ratios)),
        "<br>".join(
            f"{latency.name} {'/'.join(format_milliseconds(v) for v in (s.p50, s.p99, s.maximum))}"
            for latency in result.latencies
            for s in (latency.percentiles,)
        ),
        _format_peak_usage(result),
    )


def split_row(cells: Sequence[str]) -> list[tuple[str, ...]]:
    """Split a row into as many rows as it takes to keep each cell short. Cells are split only between their lines."""
    return list(zip_longest(*map(_split_cell, cells), fillvalue=""))


def _split_cell(cell: str) -> list[str]:
    parts: list[list[str]] = []
    for line in cell.split("<br>"):
        if parts and len(" ".join([*parts[-1], line]).split()) <= CELL_WORDS_MAX:
            parts[-1].append(line)
        else:
            parts.append([line])
    return ["<br>".join(lines) for lines in parts]


def insert(text: str, between: str) -> str:
    """Replace the text between the markers. Raises CommandError unless each marker appears once, in order."""
    begin = text.find(BEGIN)
    end = text.find(END)
    if not 0 <= begin < end or text.count(BEGIN) != 1 or text.count(END) != 1:
        raise CommandError(f"the document must contain {BEGIN} once, followed by {END} once", code=ExitCode.USAGE)
    return f"{text[: begin + len(BEGIN)]}\n\n{between}\n\n{text[end:]}"


def _table(columns: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [columns, ("---",) * len(columns), *rows]
    return "\n".join(f"| {' | '.join(cell.replace('|', '/') for cell in cells)} |" for cells in lines)


def _format_peak_usage(result: Result) -> str:
    nodes = [usage for usage in result.usage if usage.name.startswith("node ")]
    if not nodes:
        return ""
    cpu = max(node.cpu_share for node in nodes) * 100
    memory = max(node.memory_max for node in nodes) / MEGABYTE
    text = f"{cpu:.0f} % of a core, {memory:,.0f} MB"
    if result.payload_bytes:
        text += (
            f", {max(node.written_bytes for node in nodes) / result.payload_bytes:.1f} bytes written per payload byte"
        )
    return text


# -- the machine -------------------------------------------------------------------------------------------------------


GIBIBYTE = 1024**3


def describe_machine() -> str:
    """Describe the cores, CPU, memory, kernel, Python and key libraries in one sentence."""
    cores = len(os.sched_getaffinity(0))
    libraries = ", ".join(f"{name} {version(name)}" for name in ("grpcio", "rocksdict", "uvloop"))
    return (
        f"{cores} core{'' if cores == 1 else 's'} of {_cpu_model()}, {_memory_bytes() / GIBIBYTE:.0f} GiB memory, "
        f"Linux {platform.release()}, Python {platform.python_version()}, {libraries}"
    )


def _cpu_model() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, "") or platform.machine()


def _memory_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
