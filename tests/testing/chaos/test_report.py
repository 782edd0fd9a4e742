"""Tests the data behind the report's charts, and that its page is self-contained."""

from __future__ import annotations

from html.parser import HTMLParser
from pathlib import Path

from raftmq.testing.chaos.experiment import parse
from raftmq.testing.chaos.report import charts, evidence, page, summary
from raftmq.testing.chaos.report.charts import TimeSpan
from raftmq.testing.chaos.verdict import judge
from raftmq.testing.history.jsonl_recorder import history_from_events
from tests.support.chaos.verdict import FIRED
from tests.testing.history.events import P, good, history, observe, send

FAULT = FIRED | {"name": "kill <node> 1", "evidence": {"killed": {"1": 77}}}


def test_chaos_chart_counts_acked_failed_and_unknown_sends_per_completion_time_bucket() -> None:
    found = charts.time_buckets(history_from_events(history(*good())), 50)
    assert [bucket.acknowledged for bucket in found[:3]] == [3, 0, 1]
    assert (found[1].unknown, found[1].failed) == (1, 2)
    assert found[0].latency_percentile(0.5) == 0.015


def test_empty_chart_bucket_has_no_percentile() -> None:
    assert charts.TimeBucket().latency_percentile(0.5) is None


def test_chaos_chart_ends_a_leadership_bar_when_the_node_last_reported_being_leader() -> None:
    events = [*observe(1, 10, term=3), *observe(1, 500, term=3), {"t": 900, "f": "observe", "node": 1, "leads": {}}]
    assert charts.leadership_spans(history_from_events(events)) == {P: [TimeSpan(10, 500, 1, 3)]}


def test_chaos_chart_ignores_a_stale_leaders_reports_once_a_later_term_has_a_leader() -> None:
    events = [*observe(1, 10, term=3), *observe(2, 500, term=4), *observe(1, 600, term=3), *observe(2, 700, term=4)]
    assert charts.leadership_spans(history_from_events(events)) == {
        P: [TimeSpan(10, 10, 1, 3), TimeSpan(500, 700, 2, 4)]
    }


def test_chaos_chart_splits_a_leadership_bar_while_the_leader_does_not_respond() -> None:
    events = [*observe(1, 10, term=3), *observe(1, 5_000_000, term=3)]
    assert charts.leadership_spans(history_from_events(events)) == {
        P: [TimeSpan(10, 10, 1, 3), TimeSpan(5_000_000, 5_000_000, 1, 3)]
    }


def test_chaos_chart_marks_a_gap_as_an_unresponsive_leader_only_within_one_raft_term() -> None:
    before = TimeSpan(10, 10, 1, 3)
    after = TimeSpan(5_000_000, 5_000_000, 1, 3)
    assert charts.unresponsive_leader_gaps([before, after, TimeSpan(6_000_000, 7_000_000, 1, 4)]) == [(before, after)]


def test_chart_shows_a_partition_as_unavailable_while_a_send_waits() -> None:
    second = 1_000_000
    events = history(
        send(1, 10, t=0, until=10, offset=0),
        send(2, 11, t=second, until=4 * second, offset=1),
        send(3, 12, t=9 * second, until=9 * second + 5, offset=2),
    )
    assert charts.unavailability_spans(history_from_events(events)) == {P: [TimeSpan(second, 4 * second)]}


class Reader(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.outside: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in ("meta", "line", "circle", "path", "br"):
            self.open.append(tag)
        self.outside += [
            f"{tag} {n}" for n, v in attrs if n in ("src", "href") or ("http:" in (v or "") and n != "xmlns")
        ]

    def handle_endtag(self, tag: str) -> None:
        if tag in ("line", "circle", "path"):
            return
        assert self.open.pop() == tag


def test_html_report_is_self_contained_and_escapes_its_text(tmp_path: Path) -> None:
    plan = parse("name: x\nshows: a < b\nfaults: [{fault: kill, at: 1}]", source="x")
    events = history_from_events(history(*good()))
    verdict = judge(plan, events, [FAULT])
    page.write(tmp_path / "report.html", plan, verdict, events, seed=5)
    text = (tmp_path / "report.html").read_text()
    reader = Reader()
    reader.feed(text)
    assert reader.open == []
    assert reader.outside == []
    assert "a &lt; b" in text
    assert "kill &lt;node&gt; 1" in text
    assert text.count("<svg") == 3
    assert "seed 5" in text


def test_evidence_is_shown_in_words_and_escaped():
    seen = {"partition": "orders/3", "latest_term": 7, "leading": {"2": 7}}
    observed = {"killed": {"2": 41}, "during": {"answered_ms": None, "connected": True}, "links": ["<a>", "b_c"]}
    text = evidence.render({"evidence": observed, "role_proof": {"role": "leader", "nodes": [2], "seen": seen}})
    assert all(part in text for part in ("node 2: 41", "answered (ms): none", "connected: yes", "&lt;a&gt;, b_c"))
    assert "orders/3" in text
    assert not set("{}[]") & set(text)


def test_html_report_is_written_for_a_run_without_events(tmp_path: Path) -> None:
    plan = parse("name: x\nshows: y", source="x")
    page.write(
        tmp_path / "report.html", plan, judge(plan, history_from_events([]), []), history_from_events([]), seed=5
    )
    assert "INVALID" in (tmp_path / "report.html").read_text()


def test_terminal_summary_renders_for_a_passing_run(tmp_path: Path) -> None:
    plan = parse("name: x\nshows: y\nfaults: [{fault: kill, at: 1}]", source="x")
    assert summary.render(judge(plan, history_from_events(history(*good())), [FAULT]), tmp_path)
