"""Parsing input lines into records, for each format."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterable, Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.cli.input import csv_reader as module
from raftmq.cli.input.csv_reader import CsvTable
from raftmq.cli.input.line_splitter import RowError
from raftmq.cli.input.record_parser import Input, InputFormat

pytestmark = pytest.mark.extended


def rows(form: InputFormat, text: bytes, key: str | None = None) -> list[tuple[bytes | None, bytes]]:
    return list(Input(form, key).parse(text.split(b"\n")))


def test_json_lines_are_sent_verbatim_with_a_field_as_key() -> None:
    text = b'{"k": "a", "n": 1}\n\n  {"k":7}\n{"k":null}\n{"k":"\xc3\xa9"}\n{"k":[1,"x"]}\n'
    assert rows("json", text, "k") == [
        (b"a", b'{"k": "a", "n": 1}'),
        (b"7", b'{"k":7}'),
        (None, b'{"k":null}'),
        ("é".encode(), '{"k":"é"}'.encode()),
        (b'[1,"x"]', b'{"k":[1,"x"]}'),
    ]
    assert rows("json", b'{"k":1}') == [(None, b'{"k":1}')]


@pytest.mark.parametrize(
    ("line", "expected_text"),
    [
        (b"{", "invalid JSON"),
        (b"\0\0\0{abcd", "invalid JSON"),
        (b"[1]", "found an array, but each line must be a JSON object"),
        (b'{"a":1}', "there is no field 'k' among a"),
    ],
)
def test_invalid_json_line_is_rejected_with_the_reason(line: bytes, expected_text) -> None:
    with pytest.raises(RowError, match=expected_text):
        rows("json", line, "k")


def test_csv_rows_become_json_objects_with_a_column_as_key() -> None:
    text = b'\xef\xbb\xbfid,name\r\n1,"Smith, Jo"\r\n\r\n2,"two\nlines ""quoted"""\r\n3,\n'
    assert rows("csv", text, "id") == [
        (b"1", b'{"id":"1","name":"Smith, Jo"}'),
        (b"2", b'{"id":"2","name":"two\\nlines \\"quoted\\""}'),
        (b"3", b'{"id":"3","name":""}'),
    ]


def test_quote_inside_an_unquoted_csv_field_is_literal() -> None:
    text = b'size,what\n5" pipe,x\n,7"\n'
    assert rows("csv", text) == [(None, b'{"size":"5\\" pipe","what":"x"}'), (None, b'{"size":"","what":"7\\""}')]


def test_json_key_with_a_lone_surrogate_is_rejected() -> None:
    with pytest.raises(RowError, match=r'the key "\\ud800" is not valid Unicode'):
        rows("json", b'{"k":"\\ud800"}', "k")


TEXT = st.text(st.characters(exclude_characters="\r\0", exclude_categories=["Cs"]), max_size=6)


@given(st.lists(st.lists(TEXT, min_size=2, max_size=2), max_size=6))
def test_csv_parser_reads_the_output_of_csv_writer(table: list[list[str]]) -> None:
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_ALL, lineterminator="\n")
    writer.writerows([["a", "b"], *table])
    read = [json.loads(value) for _, value in rows("csv", text.getvalue().encode())]
    assert read == [{"a": a, "b": b} for a, b in table]


@pytest.mark.parametrize(
    ("text", "key", "expected_text"),
    [
        (b"a,b\n1,2,3", "a", "the row has 3 fields, but the header has 2"),
        (b"a,b\n1", None, "the row has 1 field, but the header has 2"),
        (b"a,b", "k", "there is no column 'k' among a, b"),
        (b"k\n\xff", "k", r"not valid UTF-8\. With --encoding cp1252"),
        (b'k\n"x"y,z', "k", "expected after '\"'; if quotes"),
        (b'k\n1\n"x\ny\nz"2', "k", "expected after '\"', in a row that begins in line 3; if quotes"),
        (b"id,a,a\n1,2,3", "id", "a column 'a' more than once"),
    ],
)
def test_invalid_csv_row_is_rejected_with_the_reason(text: bytes, key: str | None, expected_text) -> None:
    with pytest.raises(RowError, match=expected_text):
        rows("csv", text, key)


def test_unterminated_quoted_csv_field_is_rejected() -> None:
    with pytest.raises(RowError, match="ends within a quoted field, in a row that begins in line 2"):
        next(iter(CsvTable([b"a", b'"x', b"y"])))


def test_stray_csv_quote_is_detected_early_in_linear_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    read = 0

    def counted(lines: Iterable[str]) -> Iterator[str]:
        nonlocal read
        for line in lines:
            read += len(line)
            yield line

    reader = csv.reader
    monkeypatch.setattr(csv, "reader", lambda lines, *dialect, **options: reader(counted(lines), *dialect, **options))
    monkeypatch.setattr(module, "ROW_BYTES_MAX", 5_000)
    lines = iter([b"a,b", b'1,"x', *[b"1,2,3"] * 1000, b"unread"])
    with pytest.raises(RowError, match="more than 5,000 bytes within quotes, in a row that begins in line 2"):
        next(iter(CsvTable(lines)))
    assert list(lines) == [b"unread"]
    assert read < 10_000
