"""Draws the report's sections on the user's own application: its progress, and its output among the faults."""

from __future__ import annotations

from collections import defaultdict
from html import escape
from itertools import pairwise

from raftmq.testing.chaos.report import charts
from raftmq.testing.history.history import NEVER, History
from raftmq.testing.history.properties.application import resumed_at

ROWS_MAX = 2_000
LINES_AROUND_FAULTS = 10
"""The lines of output shown before and after the start and the end of each fault, if not all output fits."""
TOOLTIP_LINES = 5


def progress(history: History, step_us: int) -> list[charts.TimeBucket]:
    """Return the number of messages that the application processed in each time step."""
    buckets = [charts.TimeBucket() for _ in range(history.end // step_us + 1)]
    for samples in history.progress.values():
        for before, after in pairwise(samples):
            buckets[after.time // step_us].acknowledged += max(0, after.processed_count - before.processed_count)
    return buckets


def draw_output_lanes(axis: charts.TimeAxis, history: History) -> str:
    """Draw one timeline row per process, with a mark wherever it printed something. A mark's tooltip shows the
    lines."""
    marks: defaultdict[str, defaultdict[int, list[str]]] = defaultdict(lambda: defaultdict(list))
    for line in history.output:
        marks[line.process][int(axis.x(line.time)) // 3 * 3].append(line.text)
    plot = charts.LANE * len(marks)
    parts = charts.draw_background(axis, history.windows, plot)
    for position, (process, lines_at) in enumerate(marks.items()):
        top = position * charts.LANE
        parts.append(charts.draw_lane_label(process, top))
        parts += [
            f'<rect class="n1" x="{x}" y="{top + 5}" width="2.5" height="14">'
            f"<title>{escape(chr(10).join(lines[:TOOLTIP_LINES]))}</title></rect>"
            for x, lines in lines_at.items()
        ]
    return charts.svg(plot + charts.AXIS_HEIGHT, "output of the application over time", parts)


def timeline_table(history: History) -> str:
    """Return a table of the faults and the application's output in time order."""
    rows = [(line.time, "", line.process, line.text) for line in history.output]
    rows += [
        (event.time, "event", event.process, event.event + (f" with status {event.status}" if event.status else ""))
        for event in history.process_events
    ]
    for name, injected, healed in history.windows:
        rows += [
            (injected, "injected", "fault", name),
            (healed, "healed", "healed", name + _describe_resume_time(history, healed)),
        ]
    rows = sorted((row for row in rows if row[0] != NEVER), key=lambda row: row[0])
    note = ""
    if len(rows) > ROWS_MAX:
        anchors = [index for index, row in enumerate(rows) if row[1]]
        near = {index + step for index in anchors for step in range(-LINES_AROUND_FAULTS, LINES_AROUND_FAULTS + 1)}
        rows = [row for index, row in enumerate(rows) if index in near]
        note = '<p class="soft">Only the lines around faults are shown. The folder "application" has all output.</p>'
    cells = "".join(
        f'<tr class="{css}"><td class="num">{time / 1e6:.2f} s</td><td class="word">{escape(source)}</td>'
        f"<td><code>{escape(text)}</code></td></tr>"
        for time, css, source, text in rows
    )
    return f'{note}<div class="card log" tabindex="0"><table class="narrow">{cells}</table></div>'


def _describe_resume_time(history: History, healed: int) -> str:
    """Describe how long the slowest queue or consumer group took to resume after a fault."""
    times = [resumed_at(samples, healed) for samples in history.progress.values()]
    resumed = [time for time in times if time is not None]
    if len(resumed) < len(times):
        return " (processing did not resume)"
    return f" (processing resumed {(max(resumed) - healed) / 1e6:.1f} s later)" if resumed else ""
