"""Splitting input into lines, with the encodings and line endings of Windows, classic Mac OS and programs."""

from __future__ import annotations

from collections.abc import Iterator
from operator import length_hint

import pytest
from hypothesis import example, given, seed, settings
from hypothesis import strategies as st

from raftmq.cli.input.line_splitter import LINE_BYTES_MAX, ReadOptions, RowError, canonical_encoding, split_lines
from raftmq.cli.input.lookahead import Lookahead

PLAIN = ReadOptions()
TEXT = ReadOptions(is_text=True)
EXACT = ReadOptions(exact=True)
CITIES = ["Köln", "上海", "", "Dublin"]


def lines(data: bytes, reading: ReadOptions = PLAIN, size: int = 2**20) -> tuple[list[bytes], list[str]]:
    """The lines of a file that comes in chunks of a size, and what was noted."""
    notes: list[str] = []
    chunks = (data[at : at + size] for at in range(0, len(data), size))
    return list(split_lines(chunks, reading, notes.append)), notes


@pytest.mark.parametrize("reading", [PLAIN, TEXT], ids=["plain", "text"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_byte_order_marks_and_crlf_are_stripped_from_input_lines(reading: ReadOptions, encoding: str, end: str) -> None:
    mark = "\N{ZERO WIDTH NO-BREAK SPACE}" if encoding == "utf-16-be" else ""
    for size in (1, 2, 7, 1000):
        found, notes = lines((mark + end.join([*CITIES, "x"])).encode(encoding), reading, size)
        assert [line.removesuffix(b"\r") for line in found] == [city.encode() for city in [*CITIES, "x"]]
        assert reading.is_text or not any(line.endswith(b"\r") for line in found)
        if reading is PLAIN:
            assert len(notes) == (encoding != "utf-8") + (end == "\r\n")


@seed(1)
@settings(max_examples=300)
@given(
    st.binary(max_size=40) | st.text("a\r\n\0é上\N{ZERO WIDTH NO-BREAK SPACE}", max_size=12).map(str.encode),
    st.integers(1, 9),
)
@example(b"\xff\xfe\x00\n", 1)
@example(b"\xff\xfea\0\n\0\x00\xd8", 3)
@example(b"\xff\xfehello\nworld\n", 6)
def test_line_reader_splits_random_bytes_at_newlines_and_never_alters_them_without_a_warning(
    data: bytes, size: int
) -> None:
    expected = data.split(b"\n")
    if not expected[-1]:
        expected.pop()
    assert lines(data, EXACT, size)[0] == expected
    try:
        found, notes = lines(data, PLAIN, size)
    except RowError:
        assert data[:2] in (b"\xff\xfe", b"\xfe\xff", b"\0\0")
        return
    assert found == expected or notes
    assert lines(data, PLAIN) == (found, notes), "how the bytes come in makes no difference"


@pytest.mark.parametrize("first", [b"\x00\x01\r\n", b"one\nK\r\n", b"\xff\xfe\x00\x01\n"])
def test_binary_input_keeps_bytes_that_resemble_a_bom_or_crlf(first: bytes) -> None:
    data = first + b"two\r\n"
    assert lines(data) == (data.split(b"\n")[:-1], [])


def test_streamed_input_yields_each_line_immediately() -> None:
    for reading, data in ((PLAIN, b"x\n"), (PLAIN, b"\xff\n"), (TEXT, b"{}\n"), (TEXT, b'{"a":1}\r\n')):
        chunks = iter([data] * 3)
        found = [(line, length_hint(chunks)) for line in split_lines(chunks, reading, lambda _: None)]
        assert found == [(data[:-1], unread) for unread in (2, 1, 0)]


def test_cr_line_endings_split_text_input_but_not_raw_input() -> None:
    assert lines(b'a,b\r1,"x\r2"\r', TEXT)[0] == [b"a,b", b'1,"x', b'2"']
    assert lines(b'{"a":\r1}\n{"a":2}\n', TEXT) == ([b'{"a":\r1}', b'{"a":2}'], [])
    assert lines(b'{"a":1}\r{"a":2}\r', TEXT)[0] == [b'{"a":1}', b'{"a":2}']
    found, (note,) = lines(b"a\rb\r")
    assert found == [b"a\rb\r"], "a record of before"
    assert "if these are line endings" in note.lower()


def test_byte_order_marks_of_concatenated_files_are_all_stripped() -> None:
    one = "Köln\r\nx\r\n"
    for encoding in ("utf-8-sig", "utf-16"):
        assert lines(one.encode(encoding) * 2)[0] == ["Köln".encode(), b"x"] * 2


def test_piped_cli_input_keeps_carriage_returns_unless_it_has_a_bom_or_an_explicit_encoding() -> None:
    for reading, mark, expected in (
        (PLAIN, b"", b"x\r"), (PLAIN, b"\xef\xbb\xbf", b"x"), (ReadOptions("utf-8"), b"", b"x"), (EXACT, b"", b"x\r"),
    ):  # fmt: skip
        notes: list[str] = []
        assert list(split_lines([mark + b"x\r\n"], reading, notes.append, is_stream=True)) == [expected]
        assert bool(notes) == (reading is not EXACT)


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "shift_jis", "utf-8"])
def test_input_is_decoded_with_the_given_encoding(encoding: str) -> None:
    text = "ひ" if encoding == "shift_jis" else "Köln"
    reading = ReadOptions(canonical_encoding(encoding))
    assert lines(f"{text}\r\n{text}".encode(encoding), reading, 1)[0] == [text.encode()] * 2


def test_undecodable_line_is_reported_after_the_valid_lines_before_it() -> None:
    found = split_lines([b"one\ntwo\n\xff\n"], ReadOptions("utf-8"), lambda _: None)
    assert [next(found), next(found)] == [b"one", b"two"]
    with pytest.raises(RowError, match=r"not valid UTF-8: .*; set the encoding") as fault:
        next(found)
    assert fault.value.line == 3


def test_error_for_invalid_utf8_input_gives_the_line_number_and_the_text_decoded_as_cp1252() -> None:
    with pytest.raises(RowError, match="it reads 'Köln'; other encodings") as fault:
        lines(b"\n" * 10 + b"a\n" + "Köln".encode("cp1252"), TEXT)
    assert fault.value.line == 12


def test_excel_workbook_is_rejected_as_text_input() -> None:
    with pytest.raises(RowError, match="an Excel workbook, not text: save it as CSV"):
        lines(b"PK\x03\x04...", TEXT)


@pytest.mark.parametrize("reading", [PLAIN, TEXT, ReadOptions("cp1252")], ids=["plain", "text", "converted"])
def test_input_line_over_the_size_limit_is_rejected(reading: ReadOptions) -> None:
    longest = b"x" * LINE_BYTES_MAX
    chunks = iter([longest, b"\n", longest, b"x", b"unread"])
    found = split_lines(chunks, reading, lambda _: None)
    assert next(found) == longest
    with pytest.raises(RowError, match="the line has more than 8,388,608 bytes") as fault:
        next(found)
    assert (fault.value.line, list(chunks)) == (2, [b"unread"])


def test_long_first_input_line_is_scanned_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Twice the document takes twice the time."""
    searched = 0

    def counting_peek(chunks: Lookahead[bytes]) -> Iterator[bytes]:
        nonlocal searched
        for chunk in peek(chunks):
            searched += len(chunk)
            yield chunk

    peek = Lookahead.peek
    monkeypatch.setattr(Lookahead, "peek", counting_peek)
    document = b'{"text":"' + b"x" * 1_000_000 + b'"}\n{}\n'
    assert lines(document, TEXT, 10_000)[0] == [document[:-4], b"{}"]
    assert searched <= len(document) + 10_000


@pytest.mark.parametrize("name", ["rot13", "base64", "utf-7", "unicode_escape", "nonsense"])
def test_unknown_or_non_text_encoding_is_rejected(name: str) -> None:
    with pytest.raises(LookupError):
        canonical_encoding(name)
