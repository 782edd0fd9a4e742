"""Detects whether the quotes in a tab-separated file enclose fields, or are ordinary characters.

Spreadsheets quote such files as they quote CSV. Databases and public data sets do not quote at all, so a field may
start with a quote that is never closed. Without quoting, every line has exactly the header's number of fields. A quoted
field with a line break or a delimiter breaks that pattern, unless it contains a whole row's worth of delimiters.
"""

from __future__ import annotations

import csv
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Literal

Quoting = Literal["auto", "csv", "none"]

OFTEN_UNQUOTED = ("\t", "|")
"""The delimiters for which quoting is detected. Files with other delimiters follow RFC 4180."""
LOOKAHEAD_LINES = 40
"""A quote that is still open after this many complete rows is an ordinary character."""


def detect_quoting(lines: Iterable[str], delimiter: str, width: int) -> Quoting:
    """Detect whether quotes are CSV quoting ("csv") or ordinary characters ("none").

    The first of `lines` contains a quote, and the header has `width` fields. The result is "auto" if that line is a
    valid row either way.
    """
    quoting: Quoting = "none"

    def complete_rows() -> Iterator[str]:
        nonlocal quoting
        for line in islice(lines, LOOKAHEAD_LINES):
            if line.strip("\r\n") and line.count(delimiter) + 1 != width:
                quoting = "csv"
                return
            yield line

    reader = csv.reader(complete_rows(), strict=True, delimiter=delimiter)
    with suppress(csv.Error):
        if next(reader, None) and reader.line_num == 1:
            return "auto"
    return quoting
