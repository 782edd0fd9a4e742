"""Detects whether the quotes in a tab-separated file enclose fields, or are ordinary characters.

Spreadsheets quote such files as they quote CSV. Databases and public data sets do not quote at all, so a field may
start with a quote that is never closed. Without quoting, every line has exactly the header's number of fields. A quoted
field with a line break or a delimiter breaks that pattern, unless it contains a whole row's worth of delimiters.
"""

from __future__ import annotations

import csv
from collections.abc import Sequence
from typing import Literal

from raftmq.cli.input.csv_dialect import IncompleteRow, feed_lines

Quoting = Literal["auto", "csv", "none"]

OFTEN_UNQUOTED = ("\t", "|")
"""The delimiters for which quoting is detected. Files with other delimiters follow RFC 4180."""
LOOKAHEAD_LINES = 40
"""A quote that is still open after this many complete rows is an ordinary character."""


def detect_quoting(lines: Sequence[str], delimiter: str, width: int, *, final: bool) -> Quoting | None:
    """Detect whether quotes are CSV quoting ("csv") or ordinary characters ("none").

    The first of `lines` contains a quote, and the header has `width` fields.

    Returns "auto" for a single line that is valid either way, and None if the next line is needed to decide.
    """
    if any(line.strip("\r\n") and line.count(delimiter) + 1 != width for line in lines):
        return "csv"
    try:
        next(csv.reader(feed_lines(lines), strict=True, delimiter=delimiter))
    except IncompleteRow:
        return "none" if final or len(lines) >= LOOKAHEAD_LINES else None
    except csv.Error:
        return "none"
    return "auto" if len(lines) == 1 else "none"
