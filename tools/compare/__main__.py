"""Measure raftmq beside other brokers, print each table, and write it into the manual. Use an idle machine."""

from __future__ import annotations

import argparse
import asyncio

from tools.compare import chart, report, rounds
from tools.compare.install import ROOT
from tools.compare.tables import OVERVIEW, TABLES, Table

PAGE = ROOT / "docs/reference/speed.md"
CHART = ROOT / "docs/diagrams/comparison.svg"
ROUNDS_MIN = 3
"""The results of fewer rounds are only printed."""


async def compare(table: Table, round_count: int) -> None:
    samples = await rounds.measure(table, round_count)
    text = f"{report.markdown_table(table.columns, samples)}\n{report.caption(round_count)}"
    print(text, flush=True)
    if round_count < ROUNDS_MIN:
        return
    report.replace_section(PAGE, table.name, text)
    if table is OVERVIEW:
        CHART.write_text(chart.render(samples))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.compare", description=__doc__)
    parser.add_argument("tables", nargs="*", choices=TABLES, help="the tables to measure (default: all)")
    parser.add_argument("--rounds", type=int, default=ROUNDS_MIN, help=f"fewer than {ROUNDS_MIN} change no file")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    for name in options.tables or TABLES:
        asyncio.run(compare(TABLES[name], options.rounds))


if __name__ == "__main__":
    main()
