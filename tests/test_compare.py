"""``make compare`` reports what was measured, also where raftmq is behind."""

from __future__ import annotations

from xml.dom import minidom

import pytest

from tools.compare import chart, report
from tools.compare.__main__ import PAGE
from tools.compare.cluster import WrongResult, expect_each_once, value_of
from tools.compare.tables import TABLES, Row

pytestmark = pytest.mark.extended

SAMPLES = {
    Row("Produce", "records/s"): {"raftmq": [90_000, 123_456, 100_400], "Kafka": [50_000] * 3, "NATS": [20_000] * 3},
    Row("Latency <p50>", "ms"): {"raftmq": [6.04, 5, 7], "NATS": [1.5, 2, 3]},
}


def test_ratio_is_to_the_best_other_broker_and_bold_where_raftmq_is_behind():
    assert report.markdown_table(["raftmq", "Kafka", "NATS"], SAMPLES).splitlines()[2:] == [
        "| Produce | records/s | 2 | 100,000 (90,000 to 123,000) | 50,000 (50,000 to 50,000) "
        "| 20,000 (20,000 to 20,000) |",
        "| Latency <p50> | ms | **3** | 6 (5 to 7) |  | 2 (1.5 to 3) |",
    ]


def test_chart_shows_each_median():
    texts = [text.firstChild.data for text in minidom.parseString(chart.render(SAMPLES)).getElementsByTagName("text")]
    assert texts[-5:] == ["Latency <p50>, ms (lower is better)", "raftmq", "6", "NATS", "2"]


def test_each_table_replaces_only_its_own_section_of_the_page(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(before := PAGE.read_text())
    for name in TABLES:
        report.replace_section(page, name, f"new {name} \\1\n")
    lines = page.read_text().splitlines()
    assert {f"new {name} \\1" for name in TABLES} <= set(lines)
    assert [line for line in lines if line.startswith("#")] == [line for line in before.splitlines() if line[:1] == "#"]
    with pytest.raises(LookupError, match="make compare: unknown"):
        report.replace_section(page, "unknown", "")


@pytest.mark.parametrize("numbers", [[0, 1], [0, 1, 1], [0, 1, 2, 2]])
def test_lost_or_repeated_record_is_a_wrong_result(numbers):
    expect_each_once([value_of(2), value_of(0), value_of(1)], 3)
    with pytest.raises(WrongResult):
        expect_each_once(list(map(value_of, numbers)), 3)
