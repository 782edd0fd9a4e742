"""Turns samples into Markdown tables, and puts them between their markers in a page."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from statistics import median

from tools.compare.brokers import BROKERS, RAFTMQ
from tools.compare.rounds import Samples
from tools.compare.tables import Row


def rounded(figure: float) -> str:
    """Keep three significant digits, or two below 10, which is more than the measurements are worth."""
    return f"{float(f'{figure:.{3 if figure >= 10 else 2}g}'):,.10g}"


def _median_and_range(figures: Sequence[float]) -> str:
    return f"{rounded(median(figures))} ({rounded(min(figures))} to {rounded(max(figures))})" if figures else ""


def _ratio(row: Row, by_column: Mapping[str, Sequence[float]]) -> str:
    """Divide raftmq's median by the best other one. The ratio is bold if raftmq is behind."""
    others = [median(figures) for column, figures in by_column.items() if column != RAFTMQ]
    ratio = median(by_column[RAFTMQ]) / (max(others) if row.is_rate else min(others))
    is_behind = ratio < 1 if row.is_rate else ratio > 1
    return f"**{rounded(ratio)}**" if is_behind else rounded(ratio)


def _line(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |\n"


def markdown_table(columns: Sequence[str], samples: Samples) -> str:
    """Only a table whose columns are brokers has ratios."""
    has_ratios = set(columns) <= set(BROKERS)
    headings = ["Workload", "Unit", *["Ratio"] * has_ratios, *columns]
    lines = [_line(headings), "|---" * len(headings) + "|\n"]
    for row, by_column in samples.items():
        ratios = [_ratio(row, by_column)] if has_ratios else []
        figures = [_median_and_range(by_column.get(column, ())) for column in columns]
        lines.append(_line([row.title, row.unit, *ratios, *figures]))
    return "".join(lines)


def caption(rounds: int) -> str:
    machine = f"{os.process_cpu_count()} {platform.machine()} cores and Python {platform.python_version()}"
    return f"Each cell has the median and the range of {rounds} rounds, with {machine}.\n"


def replace_section(page: Path, name: str, text: str) -> None:
    """Replace what stands between ``<!-- make compare: NAME -->`` and the next ``<!-- end -->``."""
    begin, end = f"<!-- make compare: {name} -->", "<!-- end -->"
    section = f"{re.escape(begin)}.*?{end}"
    content, count = re.subn(section, lambda _: f"{begin}\n\n{text}\n{end}", page.read_text(), flags=re.DOTALL)
    if count != 1:
        raise LookupError(f"{page} must have {begin} once, followed by {end}")
    page.write_text(content)
