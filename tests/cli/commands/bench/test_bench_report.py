"""The output of a benchmark result: ratios, table, JSON, chart, and the README's table."""

from __future__ import annotations

import json
import os
from xml.etree import ElementTree

import pytest
from rich.console import Console

from raftmq.cli.commands.bench import markdown, resource_usage, suite
from raftmq.cli.commands.bench.resource_usage import ResourceReading, Usage
from raftmq.cli.commands.bench.result import Baseline, Check, Figure, Latency, Result, format_number
from raftmq.cli.exit_codes import CommandError
from raftmq.testing import charts
from raftmq.testing.charts import Line, Panel
from raftmq.testing.statistics import Percentiles

SVG = "{http://www.w3.org/2000/svg}"


def result(*, passed: bool = True) -> Result:
    return Result(
        benchmark="produce",
        setting="10 s | all",
        figures=(Figure("acknowledged", 1500, "records/s", Baseline("bare calls", 3000)),),
        latencies=(Latency("ack", Percentiles(0.004, 0.005, 0.006, 0.1), Baseline("echo", 0.002)),),
        usage=(
            Usage("node 1", 0.5, 1_000_000, 3_000_000, 2_000_000, 0.0, 400),
            Usage("node 2", 0.7, 1_000_000, 2_000_000, 2_000_000, 0.0, 500),
            Usage("producer 1", 0.9, 9_000_000, 9_000_000, 9_000_000, 0.0, 0),
        ),
        checks=(Check("counted", passed, "1 of 1"),),
        panels=(Panel("throughput", "records/s", (Line("acknowledged", [(0.0, 1.0)]),)),),
        payload_bytes=100,
    )


def rendered(found: Result) -> str:
    console = Console(width=200, record=True, file=open(os.devnull, "w"))  # noqa: SIM115
    console.print(found.render())
    console.file.close()
    return console.export_text()


def test_benchmark_throughput_and_latency_are_reported_as_ratios_to_the_machines_baseline() -> None:
    figure = result().figures[0]
    latency = result().latencies[0]
    assert (figure.baseline_ratio, latency.baseline_ratio) == (0.5, 2.0)
    assert figure.baseline_comparison == "0.50 of bare calls (3,000 records/s)"
    assert latency.baseline_comparison == "2.00 of echo (2 ms)"


def test_bench_figure_without_a_baseline_has_no_ratio() -> None:
    assert (Figure("x", 1, "s").baseline_ratio, Figure("x", 1, "s").baseline_comparison) == (None, "")
    assert Figure("x", 1, "s", Baseline("nothing", 0)).baseline_ratio is None
    assert Latency("x", Percentiles(1, 1, 1, 1)).baseline_comparison == ""


def test_bench_table_shows_figures_ratios_and_checks() -> None:
    text = rendered(result())
    assert "1,500 records/s" in text
    assert "0.50 of bare calls" in text
    assert "passed counted: 1 of 1" in text
    assert "FAILED counted" in rendered(result(passed=False))


def test_bench_json_includes_ratios_and_round_trips() -> None:
    document = json.loads(json.dumps(result().as_json()))
    assert document["passed"] is True
    assert document["figures"][0]["ratio"] == 0.5
    assert document["latencies"][0]["p99"] == 0.006
    assert document["latencies"][0]["ratio"] == 2.0
    assert document["usage"][0]["memory_max"] == 3_000_000
    assert json.loads(json.dumps(result(passed=False).as_json()))["passed"] is False


@pytest.mark.parametrize(
    ("value", "text"), [(0.0, "0"), (3.0, "3"), (1.234, "1.23"), (45.67, "45.7"), (12345.6, "12,346")]
)
def test_bench_numbers_are_rounded_to_significant_digits(value: float, text: str) -> None:
    assert format_number(value) == text


# -- chart -------------------------------------------------------------------------------------------------------


def test_bench_chart_is_valid_svg_with_one_line_per_series() -> None:
    panels = (
        Panel("throughput", "records/s", (Line("p50 & <p99>", [(0.0, 0.0), (10.0, 400.0)]), Line("b", [(0.0, 1.0)]))),
        Panel("nothing", "ms", (Line("empty", ()),)),
    )
    root = ElementTree.fromstring(charts.render("a < b", "with & " + "much " * 60, panels))
    assert root.findtext(f"{SVG}title") == "a < b"
    lines = root.findall(f".//{SVG}polyline")
    assert len(lines) == 2
    first, last = str(lines[0].get("points")).split()
    assert [float(x) for x in first.split(",")] == [charts.LEFT, charts.PANEL_HEIGHT - charts.BOTTOM]
    # 400 lies under a scale that ends at 500, at the right edge.
    assert float(last.split(",")[0]) == charts.WIDTH - charts.RIGHT
    height = charts.PANEL_HEIGHT - charts.BOTTOM - charts.TOP
    assert float(last.split(",")[1]) == pytest.approx(charts.TOP + height * 0.2)
    assert "nothing" not in charts.render("", "", panels)


def test_empty_bench_chart_says_nothing_was_measured() -> None:
    assert "nothing was measured" in charts.render("x", "", ())


@pytest.mark.parametrize(
    ("value", "top"), [(0, 1), (0.3, 0.5), (1, 1), (1.1, 2), (230, 250), (251, 500), (9000, 10000)]
)
def test_benchmark_chart_axis_maximum_is_rounded_up_to_a_round_number(value: float, top: float) -> None:
    assert charts.round_up_axis_limit(value) == pytest.approx(top)


# -- README ------------------------------------------------------------------------------------------------------


def test_bench_table_replaces_the_text_between_the_markdown_markers() -> None:
    text = f"before\n\n{markdown.BEGIN}\n\nold\n\n{markdown.END}\n\nafter\n"
    once = markdown.insert(text, "new")
    assert once == f"before\n\n{markdown.BEGIN}\n\nnew\n\n{markdown.END}\n\nafter\n"
    assert markdown.insert(once, "new") == once


@pytest.mark.parametrize(
    "text", ["", markdown.BEGIN, markdown.END, f"{markdown.END}{markdown.BEGIN}", f"{markdown.BEGIN * 2}{markdown.END}"]
)
def test_markdown_document_without_bench_markers_is_rejected(text: str) -> None:
    with pytest.raises(CommandError, match=r"the document must contain .* once, followed by"):
        markdown.insert(text, "new")


def test_bench_summary_has_one_row_per_benchmark() -> None:
    lines = markdown.format_summary_table([("produce", result())], "a machine", "a note", "a day").splitlines()
    assert lines[2] == "| produce | acknowledged 1,500 records/s | 4 / 6 |"
    assert lines[-1] == "Measured on a day, in one run, on a machine; a note."


def test_bench_markdown_row_shows_throughput_ratios_latency_and_node_resource_usage() -> None:
    assert len(markdown.row(result())) == len(markdown.COLUMNS)
    assert markdown.row(result())[2:] == (
        "acknowledged 1,500 records/s",
        "0.50 of bare calls (3,000 records/s)<br>2.00 of echo (2 ms)",
        "ack 4/6/100",
        "70 % of a core, 3 MB, 5.0 bytes written per payload byte",
    )


def test_bench_markdown_table_escapes_pipes_in_cells() -> None:
    lines = markdown.format_report([result()], "a machine", "a note", "a day", "1.0").splitlines()
    assert lines[0] == "These results of raftmq 1.0 were measured in one run on a day, on a machine; a note."
    assert {line.count("|") for line in lines[2:]} == {len(markdown.COLUMNS) + 1}


def test_long_bench_markdown_table_cell_is_split_over_two_rows() -> None:
    line = " ".join(["word"] * 10)
    assert markdown.split_row(("name", "<br>".join([line] * 3))) == [("name", f"{line}<br>{line}"), ("", line)]


def test_bench_machine_description_names_python_and_the_core_count() -> None:
    assert "Python" in markdown.describe_machine()
    assert f"{len(os.sched_getaffinity(0))} core" in markdown.describe_machine()


def test_bench_suite_includes_every_kind_of_benchmark() -> None:
    names = [name for name, _ in suite.suite_benchmarks(20, 30, 1000, 1000)]
    assert len(names) == len(set(names))
    for family in ("1 KB", "concurrent", "backlog", "one record", "callers", "queue", "killed", "idle", "restart"):
        assert any(family in name for name in names)


# -- usage -------------------------------------------------------------------------------------------------------


def test_resource_usage_reads_cpu_and_memory_of_a_process() -> None:
    reading = resource_usage.read(os.getpid())
    assert reading.cpu_seconds > 0
    assert reading.memory_bytes > 1_000_000


def test_bench_resource_samples_are_summarized_as_cpu_share_memory_and_bytes_written() -> None:
    readings = [ResourceReading(10, 1.0, 100, 5), ResourceReading(12, 2.0, 300, 5), ResourceReading(14, 3.0, 200, 25)]
    found = resource_usage.summarise("node 1", readings)
    assert (found.cpu_share, found.memory_first, found.memory_max, found.memory_last) == (0.5, 100, 300, 200)
    assert found.written_bytes == 20
    assert found.memory_slope == pytest.approx(25 * 60)
    assert resource_usage.summarise("x", readings[:1]).cpu_share == 0


def test_benchmark_memory_growth_rate_ignores_samples_from_the_warm_up_period() -> None:
    sizes = [100, 200, 300, 310, 320, 330]
    readings = [ResourceReading(10.0 + at, at, size, 0) for at, size in enumerate(sizes)]
    found = resource_usage.summarise("node 1", readings, warm_up=2.0)
    assert found.memory_slope == pytest.approx(10 * 60)
    assert (found.memory_first, found.memory_last, found.cpu_share) == (100, 330, 1.0)
    assert resource_usage.summarise("node 1", readings, warm_up=60.0).memory_slope == 0


async def test_bench_resource_monitor_reports_memory_of_a_live_pid_and_omits_a_missing_pid() -> None:
    async with resource_usage.watch_processes({"me": os.getpid(), "nobody": 2**22 + 1}) as watch:
        pass
    (mine,) = watch.usage()
    assert mine.name == "me"
    assert mine.memory_max >= mine.memory_first > 0
