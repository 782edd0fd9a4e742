"""CSV files from people and spreadsheets parse like plain CSV, or are rejected with a reason."""

from __future__ import annotations

import csv
import io
import string
from contextlib import suppress
from operator import length_hint

import pytest
from hypothesis import assume, example, given, seed, settings
from hypothesis import strategies as st

from raftmq.cli.input.csv_reader import CsvTable
from raftmq.cli.input.line_splitter import ReadOptions, RowError, split_lines

pytestmark = pytest.mark.extended

ORDERS = [{"id": "1", "name": "Müller, Jörg"}, {"id": "2", "name": "Ana"}]


def table(
    data: str | bytes, key: str | None = "id", delimiter: str | None = None, *, exact: bool = False
) -> list[dict[str, str]]:
    data = data.encode() if isinstance(data, str) else data
    lines = split_lines([data], ReadOptions(is_text=True, exact=exact), lambda _: None)
    return list(CsvTable(lines, key, delimiter, exact=exact))


@pytest.mark.parametrize("key", ["id", None])
@pytest.mark.parametrize(
    "text",
    [
        'id,name\n1,"Müller, Jörg"\n2,Ana\n',
        "id;name\n1;Müller, Jörg\n2;Ana",
        '"id";"name"\n"1";"Müller, Jörg"\n"2";"Ana"\n',
        "id\tname\r\n1\tMüller, Jörg\r\n2\tAna\r\n",
        "id|name\n1|Müller, Jörg\n2|Ana\n",
        "SEP=;\r\nid;name\r\n1;Müller, Jörg\r\n2;Ana\r\n",
        'sep=,\nid,name\n1,"Müller, Jörg"\n2,Ana\n',
        '\n\nid,name\n,\n1,"Müller, Jörg"\n  \n2,Ana\n,\n,\n',
        'id,name,\n1,"Müller, Jörg",\n2,Ana,\n',
        'id,name,,,\n1,"Müller, Jörg",,,\n2,Ana\n',
        'id,name\n1,"Müller, Jörg",,\n2,Ana,\n',
        'id , name\n1,"Müller, Jörg"\n2,Ana\n',
        'id, name\n1, "Müller, Jörg"\n2, Ana\n',
        ';\nid;name\n1;Müller, Jörg\n2;Ana\n',
        ',\nid, name\n1, "Müller, Jörg"\n2, Ana\n',
        'id,name\r\r\n1,"Müller, Jörg"\r\r\n2,Ana\r\r\n',
        'id,name\r1,"Müller, Jörg"\r2,Ana\r',
    ],
)  # fmt: skip
def test_every_csv_dialect_parses_to_the_same_rows(text: str, key: str | None) -> None:
    assert table(text, key) == ORDERS


@pytest.mark.parametrize(
    "above",
    ["Orders of November\n", "Orders of November,\n,\n", "Orders\n\nof November\n", 'Orders,,\n"of\nNovember",,\n'],
)
def test_title_line_above_the_csv_header_is_skipped_only_if_a_key_column_is_named(above: str) -> None:
    assert table(above + 'id,name\n1,"Müller, Jörg"\n2,Ana\n') == ORDERS
    with pytest.raises(RowError):
        table(above + 'id,name,city\n1,"Müller, Jörg",Köln\n', None)


@pytest.mark.parametrize(
    ("text", "rows"),
    [
        ("City, State\tPopulation\nAustin, TX\t961855\n", [("City, State", "Population"), ("Austin, TX", "961855")]),
        ("City, State;Population\nAustin, TX;961855\n", [("City, State", "Population"), ("Austin, TX", "961855")]),
        ("Item;Price, net;gross\nNut;0,80;0,95\n", [("Item", "Price, net", "gross"), ("Nut", "0,80", "0,95")]),
        ("If asked, to vote?\tWhy?\nYes\tNo, never\n", [("If asked, to vote?", "Why?"), ("Yes", "No, never")]),
        ("Item|Price (EUR, net)\nNut|0,80\n", [("Item", "Price (EUR, net)"), ("Nut", "0,80")]),
        ('City, State\t"Size\n(M)"\nReno, NV\t0.3\n', [("City, State", "Size\n(M)"), ("Reno, NV", "0.3")]),
        ("id,range [from;to]\n1,[0;5]\n", [("id", "range [from;to]"), ("1", "[0;5]")]),
        ("id,a;b\n1,x\n", [("id", "a;b"), ("1", "x")]),
    ],
)
def test_csv_delimiter_is_detected_despite_other_delimiters_in_fields(text: str, rows: list[tuple[str, ...]]) -> None:
    names, values = rows
    for key in (None, names[-1]):
        assert table(text, key) == [dict(zip(names, values, strict=True))]


def test_single_csv_column_that_may_be_a_table_below_a_title_gets_one_notice() -> None:
    lines = [b"Orders", b"of November", b"id;name", b"1;Ana"]
    notes: list[str] = []
    assert list(CsvTable(lines, note=notes.append)) == list(CsvTable(lines, None, ",", note=notes.append))
    (note,) = notes
    assert "single column, 'Orders', although line 3 contains semicolons; if that name is a title" in note


def test_csv_key_column_city_is_reported_missing_if_the_header_is_city_comma_state() -> None:
    with pytest.raises(RowError, match="there is no column 'City' among 'City, State', Population"):
        table("City, State\tPopulation\nAustin, TX\t961855\n", "City")


@pytest.mark.parametrize(
    "rows",
    [
        ['1, Ann, "1,250.00"', "2, Bob, 7.25"],
        ["2, Bob, 7.25", '1, Ann, "1,250.00"'],
        ['1, Ann,"1,250.00"', "2, Bob, 7.25"],
        ['1,"Ann","1,250.00"', "2, Bob, 7.25"],
    ],
)
def test_spaces_after_csv_commas_are_skipped_whichever_field_is_quoted(rows: list[str]) -> None:
    found = table("\n".join(["id, customer, amount", *rows]))
    assert sorted(map(tuple, map(dict.values, found))) == [("1", "Ann", "1,250.00"), ("2", "Bob", "7.25")]


def test_spaces_after_csv_commas_are_skipped_after_a_quoted_comma_or_line_break() -> None:
    assert table('name, id\n"Müller,Jörg", 1\n') == [{"name": "Müller,Jörg", "id": "1"}]
    assert table('id, "amount\n(EUR)"\n1, 7\n') == [{"id": "1", "amount\n(EUR)": "7"}]


def test_repeated_header_of_concatenated_csv_files_is_skipped_after_a_bom() -> None:
    one = "\N{ZERO WIDTH NO-BREAK SPACE}id,name\n1,Ana\n"
    assert table(one * 2) == [{"id": "1", "name": "Ana"}] * 2
    assert table("id,name\n1,Ana\nid,name\n")[1] == {"id": "id", "name": "name"}, "nothing marks it"


def test_csv_row_is_returned_as_soon_as_its_line_is_read() -> None:
    for header, row in ((b"id,name", b"1,x"), (b"id;name", b"1;x"), (b"id, name", b"1, x"), (b"id", b"1")):
        for key in ("id", None):
            lines = iter((header, row, row))
            assert [length_hint(lines) for _ in CsvTable(lines, key)] == [1, 0], "the lines left unread at each row"


def test_csv_column_names_may_span_lines() -> None:
    for delimiter in ",;\t":
        row = {"id": "1", "amount\n(EUR)": "7"}
        assert table(f'id{delimiter}"amount\n(EUR)"\n1{delimiter}7\n', None) == [row]
        assert table(f'"amount\n(EUR)"{delimiter}id\n7{delimiter}1\n') == [row]


@pytest.mark.parametrize(
    ("text", "key", "row"),
    [
        ("note; remark\nhello\n", None, {"note; remark": "hello"}),
        (",id\n0,1\n", "id", {"": "0", "id": "1"}),
        ("id,\n1,x\n", "id", {"id": "1", "": "x"}),
        ("id,name\n1, x \n", "id", {"id": "1", "name": " x "}),
        ('id,name\n"",""\n', "id", {"id": "", "name": ""}),
        ("name\n  \n", None, {"name": "  "}),
        ("ID,id\n1,2\n", "id", {"ID": "1", "id": "2"}),
    ],
)
def test_plain_csv_parses_to_the_same_rows_with_and_without_dialect_detection(
    text: str, key: str | None, row: dict[str, str]
) -> None:
    assert table(text, key) == table(text, key, exact=True) == [row]


def test_csv_exact_mode_keeps_spaces_and_an_explicit_delimiter_overrides_detection() -> None:
    assert table("id, name \n1, x\n,\n", exact=True) == [{"id": "1", " name ": " x"}, {"id": "", " name ": ""}]
    assert table("id;a,b\n1;2,3\n", None, ";") == [{"id": "1", "a,b": "2,3"}]


@pytest.mark.parametrize(
    ("text", "key", "line", "expected_text"),
    [
        (
            "id;name\n1;2;3\n",
            None,
            2,
            "found 3 fields separated by semicolons, but the header has 2;",
        ),
        ("Orders,\nid,name\n", None, 2, "the header has only one column, 'Orders';"),
        ("Orders,,,\nid,name,city,\n", None, 1, "the header has only one column, 'Orders';"),
        (
            "id;amount,unit\n1;2,3\n4;5,6\n",
            None,
            1,
            "could be commas or semicolons: choose one with --del",
        ),
        ("id;name\n1;2\n", "k", 1, "there is no column 'k' among id, name"),
        ("Id,iD\n1,2\n", "id", 1, "there is no column 'id' among Id, iD"),
        ("id,name,,\n1,x,,\n2,x,y,\n", "id", 3, "the row has 4 fields, but the header has 2"),
        ("id,,,name\n1,2,3,4\n", "id", 1, "more than one column without a name"),
        ('sep=;\nid;name\n\n"1"x;2\n', "id", 4, "expected after"),
        ("id,name\n1,x\ry\n", "id", 2, "found a CR outside quotes"),
    ],
)
def test_ambiguous_or_invalid_csv_is_rejected_with_its_line(
    text: str, key: str | None, line: int, expected_text
) -> None:
    with pytest.raises(RowError, match=expected_text) as fault:
        table(text, key)
    assert fault.value.line == line


def test_csv_error_message_is_escaped_and_truncated() -> None:
    with pytest.raises(RowError, match=r"among a, .*x1b") as fault:
        table("a,\x1b[2J," + ",".join(map(str, range(9_999))) + "\n", "id")
    assert "\x1b" not in str(fault.value)
    assert len(str(fault.value)) < 600


CELL = st.text(string.ascii_letters + " ,;\t|\"'=\n0é上", max_size=8)


@seed(1)
@settings(max_examples=300)
@given(
    st.lists(st.tuples(st.integers(0, 99).map(str), CELL, CELL), min_size=1, max_size=5),
    st.sampled_from(",;\t|"), st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]), st.sampled_from(["\n", "\r\n", "\r"]),
    st.sampled_from([csv.QUOTE_ALL, csv.QUOTE_MINIMAL, csv.QUOTE_NONNUMERIC]), st.sampled_from(["id", "ID", None]),
)  # fmt: skip
def test_spreadsheet_csv_round_trips_in_any_delimiter_encoding_and_quoting(
    rows: list[tuple[str, str, str]], delimiter: str, encoding: str, end: str, quoting: int, key: str | None
) -> None:
    assume(end != "\r" or quoting == csv.QUOTE_ALL or "\n" not in "".join(map("".join, rows)))  # which csv leaves bare
    text = io.StringIO(newline="")
    writer = csv.writer(text, delimiter=delimiter, quoting=quoting, lineterminator=end)  # type: ignore[arg-type]
    writer.writerows([("id", "name", "city"), *rows])
    found = table(text.getvalue().encode(encoding), key)
    assert found == [dict(zip(("id", "name", "city"), row, strict=True)) for row in rows]


@seed(1)
@settings(max_examples=500)
@given(st.text('ab,;"\n\t ', max_size=30))
def test_csv_dialect_detection_never_changes_the_rows_of_plain_csv_without_a_warning_or_an_error(text: str) -> None:
    """Apart from spaces and empty rows, valid plain CSV gives the same rows, a notice or an error."""
    try:
        before = table(text, None, exact=True)
    except RowError:
        return
    assume(before and all(name.strip() for name in before[0]))
    notes: list[str] = []
    try:
        found = list(CsvTable(text.encode().split(b"\n"), note=notes.append))
    except RowError:
        return
    assert notes or [row for row in found if any(row.values())] == [row for row in before if any(row.values())]


@seed(1)
@settings(max_examples=1000)
@given(st.text('ab,;|"\r\n\t ', max_size=30), st.sampled_from(["a", None]))
@example('sep="\na\n', None)
@example('a, "b;"a\n', None)
@example('a, ",";a\na,b;a\n', None)
def test_any_text_gives_csv_rows_with_the_key_or_a_row_error(text: str, key: str | None) -> None:
    with suppress(RowError):
        assert all(key is None or key in map(str.strip, row) for row in table(text, key))


@pytest.mark.parametrize("delimiter", ["\t", "|"])
@pytest.mark.parametrize(
    "titles",
    [
        ["Dawn", '"Over the hills', "Noon", 'the fair"', '"Night"'],
        ["Dawn", '"Up" and away', "Rain"],
        ['"Never closed', "Rain"],
        ['"Never closed', *["Rain"] * 100],
        ['5" nails', '"Over the hills'],
    ],
)
def test_quotes_in_a_tsv_database_dump_are_literal(titles: list[str], delimiter: str) -> None:
    for names in (["id", "title"], ["id", "title", "year"], ["title", "id"]):
        rows = [{name: title if name == "title" else "1" for name in names} for title in titles]
        text = "".join(delimiter.join(fields) + "\n" for fields in (names, *(row.values() for row in rows)))
        assert table(text) == table(text, None, delimiter) == rows


def test_quotes_in_a_tab_separated_spreadsheet_export_enclose_fields() -> None:
    found = table('id\ttitle\n1\t"a ""b"""\n2\t"two\n\nlines"\n3\t"a\ttab"\n')
    assert [row["title"] for row in found] == ['a "b"', "two\n\nlines", "a\ttab"]


def test_inconsistent_tsv_quoting_needs_the_quoting_option() -> None:
    text = 'id\ttitle\n1\t"Up"\n2\t"Up" and away\n'
    with pytest.raises(RowError, match="quotes enclose a field in line 2;") as error:
        table(text)
    assert error.value.line == 3
    found = [row["title"] for row in CsvTable(text.encode().splitlines(), quoting="none")]
    assert found == ['"Up"', '"Up" and away']
