"""Computes time series from a history and draws them as SVG charts, which share one time axis."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from html import escape
from itertools import pairwise
from typing import NamedTuple

from raftmq.testing import statistics
from raftmq.testing.charts import round_up_axis_limit
from raftmq.testing.history.history import NEVER, FaultWindow, History, Outcome
from raftmq.testing.history.properties import availability

SILENT_US = 2_500_000
"""After this time without a report, a node is no longer shown as the leader."""
GAP_US = 1_000_000
"""A partition with pending records counts as unavailable after this time without an acknowledgement."""


@dataclass(slots=True)
class TimeBucket:
    """The operations that ended in one time step. Latencies are in milliseconds, and cover acknowledged records."""

    acknowledged: int = 0
    failed: int = 0
    unknown: int = 0
    latencies_ms: list[float] = field(default_factory=list)

    def latency_percentile(self, part: float) -> float | None:
        return statistics.percentile(self.latencies_ms, part) if self.latencies_ms else None


class TimeSpan(NamedTuple):
    """A period of leadership or unavailability, in microseconds. ``node`` is the leader, or 0 if there is none."""

    begin: int
    end: int
    node: int = 0
    term: int = 0


def time_buckets(history: History, step_us: int) -> list[TimeBucket]:
    """Return one bucket per time step of the run."""
    buckets = [TimeBucket() for _ in range(history.end // step_us + 1)]
    sends = history.sends
    for invoked, returned, outcome in zip(sends.invoked, sends.returned, sends.outcome, strict=True):
        if returned == NEVER:
            continue
        bucket = buckets[returned // step_us]
        if outcome == Outcome.OK:
            bucket.acknowledged += 1
            bucket.latencies_ms.append((returned - invoked) / 1000)
        elif outcome == Outcome.FAIL:
            bucket.failed += 1
        else:
            bucket.unknown += 1
    return buckets


def leadership_spans(history: History) -> dict[str, list[TimeSpan]]:
    """Return the leaders of each partition over time, as the nodes reported them."""
    spans: dict[str, list[TimeSpan]] = {}
    present: dict[str, TimeSpan] = {}
    for time, node, leads in history.observations:
        for partition, (term, *_) in leads.items():
            now = present.get(partition)
            if now is not None and (now.node, now.term) == (node, term) and time - now.end <= SILENT_US:
                present[partition] = now._replace(end=time)
            elif now is None or term >= now.term:
                _close_span(spans, present, partition)
                present[partition] = TimeSpan(time, time, node, term)
        for partition in [p for p, now in present.items() if now.node == node and p not in leads]:
            _close_span(spans, present, partition)
    for partition in list(present):
        _close_span(spans, present, partition)
    return dict(sorted(spans.items()))


def _close_span(spans: dict[str, list[TimeSpan]], present: dict[str, TimeSpan], partition: str) -> None:
    span = present.pop(partition, None)
    if span is not None:
        spans.setdefault(partition, []).append(span)


def unavailability_spans(history: History) -> dict[str, list[TimeSpan]]:
    """Return each partition's periods without an acknowledgement while a send was pending."""
    outages = availability.outages(history, GAP_US)
    return {history.name(partition): [TimeSpan(*outage) for outage in spans] for partition, spans in outages.items()}


# -- drawing -----------------------------------------------------------------------------------------------------------


WIDTH = 1080
LEFT = 92
RIGHT = 12
PLOT = WIDTH - LEFT - RIGHT
LANE = 24
AXIS_HEIGHT = 22
HEAD, NAME_ROW = 32, 12
"""The height of the area for fault names, and of one row in it."""
NODE_CLASSES = 7
NAME_MAX = 40
Scale = Callable[[float], float]


class TimeAxis:
    """Maps times in microseconds to x coordinates."""

    def __init__(self, end_us: int) -> None:
        self.end_us = max(end_us, 1)

    def x(self, time_us: float) -> float:
        return round(LEFT + PLOT * min(time_us, self.end_us) / self.end_us, 1)

    def ticks(self) -> list[int]:
        """Return about ten tick positions at whole seconds."""
        seconds = self.end_us / 1e6
        step = next((s for s in (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600) if seconds / s <= 14), 7200)
        return list(range(0, int(seconds) + 1, step))


def svg(height: int, label: str, body: Sequence[str]) -> str:
    return (
        f'<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="{escape(label)}" '
        f'xmlns="http://www.w3.org/2000/svg">{"".join(body)}</svg>'
    )


def draw_background(axis: TimeAxis, windows: Sequence[FaultWindow], plot: int) -> list[str]:
    """Draw the fault periods and the time axis of a chart whose plot is `plot` pixels high."""
    return [*_draw_fault_periods(axis, windows, plot), *_draw_time_axis(axis, plot, plot + AXIS_HEIGHT)]


def draw_lane_label(name: str, top: int) -> str:
    return f'<text class="tick" x="{LEFT - 8}" y="{top + 15}" text-anchor="end">{escape(name)}</text>'


def _draw_fault_periods(axis: TimeAxis, windows: Sequence[FaultWindow], height: int) -> list[str]:
    """Draw the periods with an active fault as a shaded background."""
    return [
        f'<rect class="fault" x="{axis.x(w.injected)}" y="0" '
        f'width="{max(2.0, axis.x(_fault_end_us(axis, w)) - axis.x(w.injected)):.1f}" height="{height}">'
        f"<title>{escape(w.name)}: {w.injected / 1e6:.1f} s to {_fault_end_us(axis, w) / 1e6:.1f} s</title></rect>"
        for w in windows
    ]


def _draw_fault_names(axis: TimeAxis, windows: Sequence[FaultWindow]) -> list[str]:
    """Draw the names of the faults in two rows above their shading, omitting names that would overlap."""
    parts = []
    free = [0.0, 0.0]
    for window in sorted(windows, key=lambda window: window.injected):
        x = axis.x(window.injected)
        row = next((row for row, until in enumerate(free) if x >= until), None)
        if row is not None:
            name = window.name if len(window.name) <= NAME_MAX else window.name[: NAME_MAX - 1] + "…"
            parts.append(f'<text class="tick" x="{x + 4}" y="{11 + NAME_ROW * row}">{escape(name)}</text>')
            free[row] = x + 4 + 6.2 * len(name) + 8
    return parts


def _fault_end_us(axis: TimeAxis, window: FaultWindow) -> int:
    return axis.end_us if window.healed == NEVER else window.healed


def _draw_time_axis(axis: TimeAxis, top: int, height: int) -> list[str]:
    parts = []
    for second in axis.ticks():
        x = axis.x(second * 1e6)
        parts.append(f'<line class="grid" x1="{x}" y1="0" x2="{x}" y2="{top}"/>')
        parts.append(f'<text class="tick" x="{x}" y="{height - 4}" text-anchor="middle">{second} s</text>')
    return parts


def _draw_line(points: Sequence[tuple[float, float] | None], css: str) -> str:
    """Draw a line with gaps where there is no data. An isolated point becomes a dot."""
    pieces: list[list[tuple[float, float]]] = [[]]
    for point in points:
        if point is None:
            pieces.append([])
        else:
            pieces[-1].append(point)
    drawn = []
    for piece in pieces:
        if len(piece) == 1:
            drawn.append(f'<circle class="{css} dot" cx="{piece[0][0]:.1f}" cy="{piece[0][1]:.1f}" r="1.6"/>')
        elif piece:
            steps = " L".join(f"{x:.1f} {y:.1f}" for x, y in piece)
            drawn.append(f'<path class="{css}" d="M{steps}"/>')
    return "".join(drawn)


def throughput(axis: TimeAxis, buckets: Sequence[TimeBucket], step_us: int, windows: Sequence[FaultWindow]) -> str:
    """Draw stacked bars of acknowledged, failed and unknown operations."""
    plot = 162
    height = 184
    per_second = 1e6 / step_us
    top = max((b.acknowledged + b.failed + b.unknown for b in buckets), default=1) * per_second or 1
    top = round_up_axis_limit(top)
    parts = draw_background(axis, windows, plot)
    for share in (0.0, 0.5, 1.0):
        y = plot - share * (plot - HEAD)
        parts.append(f'<line class="grid" x1="{LEFT}" y1="{y:.1f}" x2="{LEFT + PLOT}" y2="{y:.1f}"/>')
        parts.append(f'<text class="tick" x="{LEFT - 8}" y="{y + 4:.1f}" text-anchor="end">{top * share:,g}/s</text>')
    parts += _draw_fault_names(axis, windows)
    width = max(1.0, PLOT * step_us / axis.end_us - 0.6)
    for position, bucket in enumerate(buckets):
        y = float(plot)
        for count, css in ((bucket.acknowledged, "ok"), (bucket.unknown, "unknown"), (bucket.failed, "failed")):
            tall = count * per_second / top * (plot - HEAD)
            if count:
                y -= tall
                x = axis.x(position * step_us)
                parts.append(f'<rect class="{css}" x="{x}" y="{y:.1f}" width="{width:.1f}" height="{tall:.1f}"/>')
    return svg(height, "records per second over time", parts)


def latency(axis: TimeAxis, buckets: Sequence[TimeBucket], step_us: int, windows: Sequence[FaultWindow]) -> str:
    """Draw the median and the 99th percentile on a logarithmic scale."""
    plot = 150
    height = 172
    worst = max((max(b.latencies_ms) for b in buckets if b.latencies_ms), default=10.0)
    low = 0
    high = max(2, math.ceil(math.log10(max(worst, 1.0))))

    def y(value: float) -> float:
        part = (math.log10(max(value, 1.0)) - low) / (high - low)
        return plot - part * (plot - 8)

    parts = draw_background(axis, windows, plot)
    for power in range(low, high + 1):
        text = f"{10**power:,} ms" if power < 3 else f"{10 ** (power - 3):,} s"
        at = y(10**power)
        parts.append(f'<line class="grid" x1="{LEFT}" y1="{at:.1f}" x2="{LEFT + PLOT}" y2="{at:.1f}"/>')
        parts.append(f'<text class="tick" x="{LEFT - 8}" y="{at + 4:.1f}" text-anchor="end">{text}</text>')
    for share, css in ((0.99, "p99"), (0.5, "p50")):
        points: list[tuple[float, float] | None] = []
        for position, bucket in enumerate(buckets):
            value = bucket.latency_percentile(share)
            points.append(None if value is None else (axis.x((position + 0.5) * step_us), y(value)))
        parts.append(_draw_line(points, css))
    return svg(height, "latency over time", parts)


def lanes(
    axis: TimeAxis, leaders: dict[str, list[TimeSpan]], gaps: dict[str, list[TimeSpan]], windows: Sequence[FaultWindow]
) -> str:
    """Draw one timeline row per partition, with its leader in the node's colour and its outages in red below."""
    names = sorted(set(leaders) | set(gaps), key=lambda name: (name != "/0", name))
    plot = LANE * len(names)
    height = plot + AXIS_HEIGHT
    parts = draw_background(axis, windows, plot)
    for position, name in enumerate(names):
        top = position * LANE
        shown = "controller" if name == "/0" else name
        parts.append(draw_lane_label(shown, top))
        spans = leaders.get(name, ())
        parts += [_draw_leader_gap(axis, before, after, top) for before, after in unresponsive_leader_gaps(spans)]
        parts += [_draw_leadership(axis, span, top) for span in spans]
        parts += [
            f'<rect class="gap" x="{axis.x(gap.begin)}" y="{top + 18}" '
            f'width="{max(1.5, axis.x(gap.end) - axis.x(gap.begin)):.1f}" height="4">'
            f"<title>nothing acknowledged for {(gap.end - gap.begin) / 1e6:.1f} s</title></rect>"
            for gap in gaps.get(name, ())
        ]
    return svg(height, "leaders over time", parts)


def _draw_leadership(axis: TimeAxis, span: TimeSpan, top: int) -> str:
    width = max(1.5, axis.x(span.end) - axis.x(span.begin))
    label = (
        f'<text class="node-label" x="{axis.x(span.begin) + 4}" y="{top + 14}">{span.node}</text>' if width > 16 else ""
    )
    return (
        f'<rect class="node n{span.node % NODE_CLASSES}" x="{axis.x(span.begin)}" y="{top + 3}" width="{width:.1f}" '
        f'height="14" rx="2"><title>node {span.node}, term {span.term}, {span.begin / 1e6:.1f} s to '
        f"{span.end / 1e6:.1f} s</title></rect>{label}"
    )


def unresponsive_leader_gaps(spans: Sequence[TimeSpan]) -> list[tuple[TimeSpan, TimeSpan]]:
    """Return the pairs of consecutive leadership periods with the same leader and term, between which the leader did
    not answer status polls.

    The node was still the leader during the gap, because its term did not change.
    """
    return [(a, b) for a, b in pairwise(spans) if (a.node, a.term) == (b.node, b.term)]


def _draw_leader_gap(axis: TimeAxis, before: TimeSpan, after: TimeSpan, top: int) -> str:
    begin = axis.x(before.end)
    end = axis.x(after.begin)
    return (
        f'<rect class="node unheard n{before.node % NODE_CLASSES}" x="{begin}" y="{top + 3}" width="{end - begin:.1f}" '
        f'height="14"><title>node {before.node} did not answer from {before.end / 1e6:.1f} s to '
        f"{after.begin / 1e6:.1f} s; it led term {before.term} before and after</title></rect>"
    )
