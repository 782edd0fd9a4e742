"""Draws samples as an SVG file: a bar for each median, with a line for its range."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from html import escape
from statistics import median

from raftmq.testing.charts import COLOURS
from tools.compare.brokers import RAFTMQ
from tools.compare.report import rounded
from tools.compare.rounds import Samples
from tools.compare.tables import Row

WIDTH = 720
BARS_LEFT, BARS_WIDTH = 100, 520
LINE_HEIGHT = 22
OTHERS_COLOUR = "#b0b0b0"


def render(samples: Samples) -> str:
    parts, top = [], LINE_HEIGHT
    for row, by_column in samples.items():
        parts += [f'<g transform="translate(0 {top})">', *_panel(row, by_column), "</g>"]
        top += LINE_HEIGHT * (len(by_column) + 2)
    height = top - LINE_HEIGHT
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" '
        'role="img" font-family="system-ui, sans-serif" font-size="13" fill="#333">',
        "<title>raftmq beside Kafka, NATS and RabbitMQ</title>",
        f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
    )
    return "\n".join([*head, *parts, "</svg>\n"])


def _panel(row: Row, by_column: Mapping[str, Sequence[float]]) -> Iterator[str]:
    heading = f"{row.title}, {row.unit} ({'higher' if row.is_rate else 'lower'} is better)"
    yield f'<text x="12" y="4" font-weight="600">{escape(heading)}</text>'
    scale = BARS_WIDTH / max(map(max, by_column.values()))
    for position, (column, figures) in enumerate(by_column.items(), 1):
        y = position * LINE_HEIGHT
        low, high = (BARS_LEFT + scale * figure for figure in (min(figures), max(figures)))
        colour = COLOURS[0] if column == RAFTMQ else OTHERS_COLOUR
        yield f'<text x="{BARS_LEFT - 8}" y="{y + 4}" text-anchor="end">{escape(column)}</text>'
        yield f'<rect x="{BARS_LEFT}" y="{y - 8}" width="{scale * median(figures):.1f}" height="16" fill="{colour}"/>'
        yield f'<path d="M{low:.1f} {y - 4}v8m0 -4H{high:.1f}m0 -4v8" fill="none" stroke="#333"/>'
        yield f'<text x="{high + 8:.1f}" y="{y + 4}">{rounded(median(figures))}</text>'
