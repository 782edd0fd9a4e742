"""Splits the bytes of a file into lines.

Lines in text formats (JSON and CSV) are converted to UTF-8. Plain lines may contain any bytes, and are left unchanged
except for two signs of text: a byte order mark, and CR LF after a first line of text. The user gets a notice of both.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice, repeat

from raftmq.cli.input.lookahead import ChunkStream, Lookahead, peek_signature
from raftmq.common.frozen_dataclass import frozen

LINE_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a line. It exceeds the largest record that any topic accepts."""
HEAD_CHARACTERS_MAX = 64 * 1024
"""How many characters are inspected to detect a file's format."""

SHOWN_MAX = 500
"""The maximum number of characters of a file that an error message quotes."""

UTF8_MARK = codecs.BOM_UTF8
_NO_TEXT = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f\x7f\ud800]")
"""The signs of binary data: `_UNDECODABLE`, and control characters except whitespace and the ESC of colour codes."""
_ARCHIVES = {b"PK\x03\x04": "a ZIP archive or an Excel workbook", b"\xd0\xcf\x11\xe0": "an Excel workbook"}
_UNFIT = {"idna", "punycode", "raw-unicode-escape", "undefined", "unicode-escape", "utf-7"}
"""The Python codecs that are not file encodings, or whose output cannot be encoded as UTF-8."""

_UNDECODABLE = "\ud800"
"""A character that no valid text contains. It marks undecodable bytes, and is followed by the codec's reason."""
_MARK_UNDECODABLE = "raftmq.mark_undecodable"
"""The codec error handler that inserts it. A strict codec would discard the valid lines that it had read ahead."""

Note = Callable[[str], None]
"""A callback that shows the user a notice about how a file is read."""


class RowError(ValueError):
    """A line cannot be parsed as a row. The message says why."""

    def __init__(self, message: str, line: int | None = None) -> None:
        super().__init__(message)
        self.line = line
        """The one-based line number, if the error concerns one line."""


@frozen
class ReadOptions:
    """The user's options for decoding input files."""

    encoding: str | None = None
    """The encoding, or None to take it from each file's byte order mark."""
    exact: bool = False
    """Whether to keep every byte, and detect no byte order mark, CR LF, gzip, delimiter or spaces."""
    is_text: bool = False
    """Whether the files have a text format, which is JSON or CSV."""


def canonical_encoding(name: str) -> str:
    """Return the canonical name of a text encoding. Raises LookupError if it is unknown or not a text encoding."""
    with contextlib.suppress(UnicodeError):
        b"x".decode(name)
    codec = codecs.lookup(name).name
    if codec.replace("_", "-") in _UNFIT:
        raise LookupError(name)
    return codec.removesuffix("-sig")


def argument_bytes(argument: str) -> bytes:
    """Return the original bytes of a command-line argument, undoing Python's surrogate escapes for invalid UTF-8."""
    return argument.encode(errors="surrogateescape")


def format_names(names: Iterable[str]) -> str:
    """Format column or field names for an error message.

    Names with commas or control characters are quoted and escaped, and the text is cut off after 500 characters.
    """
    text = ", ".join(name if name.isprintable() and "," not in name else repr(name) for name in names)
    return text if len(text) <= SHOWN_MAX else f"{text[:SHOWN_MAX]}..."


def decode_line(line: bytes, number: int | None = None, errors: str = "strict") -> str:
    """Decode a line as UTF-8. On failure, raise RowError that shows how the line reads in Windows cp1252."""
    try:
        return line.decode(errors=errors)
    except UnicodeDecodeError as error:
        begin = max(line.rfind(b" ", 0, error.start), error.start - 20, -1) + 1
        shown = line[begin : error.start + 20].decode("cp1252", errors="replace").strip()
        raise RowError(
            f"not valid UTF-8. With --encoding cp1252 (Windows, western Europe) it reads {shown!r}; other encodings: "
            "cp1250, cp1251, ...",
            number,
        ) from None


def split_lines(
    chunks: Iterable[bytes], reading: ReadOptions, note: Note, *, is_stream: bool = False
) -> Iterator[bytes]:
    """Return the lines of one file, without their line endings, each as soon as it is complete.

    Plain lines in a stream lose their CR only with a byte order mark or an explicit encoding. An invalid line raises
    RowError after the earlier lines.
    """
    chunks = Lookahead(chunks)
    encoding = _select_encoding(chunks, reading, note)
    ending = _detect_line_ending(chunks, encoding, note) if reading.is_text and not reading.exact else "\n"
    if reading.is_text or encoding.codec is not None:
        lines = _read_text_lines(chunks, encoding, ending)
    else:
        lines = _read_binary_lines(chunks, encoding)
    if encoding.mark and not reading.is_text:  # concatenated files each have a byte order mark
        lines = (line.removeprefix(UTF8_MARK) for line in lines)
    if reading.is_text or reading.exact:
        return map(bytes.removesuffix, lines, repeat(ending.encode()))
    return _strip_plain_line_endings(lines, note, keeps_cr=is_stream and encoding == _Encoding())


# -- encodings ---------------------------------------------------------------------------------------------------------


@frozen
class _Encoding:
    """The encoding of one file."""

    codec: str | None = None
    """The codec, or None if the bytes need no conversion."""
    mark: bytes = b""
    """The byte order mark at the start of the file."""

    def open_binary(self, chunks: Iterator[bytes]) -> io.BufferedReader[ChunkStream]:
        stream = io.BufferedReader(ChunkStream(chunks))
        stream.read(len(self.mark))
        return stream

    def open_text(self, chunks: Iterator[bytes], newline: str) -> io.TextIOWrapper:
        errors = "surrogateescape" if self.codec is None else _MARK_UNDECODABLE
        return io.TextIOWrapper(self.open_binary(chunks), self.codec or "utf-8", errors, newline)


def _mark_undecodable(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeDecodeError)
    return f"{_UNDECODABLE}{error.reason}\n", error.end


codecs.register_error(_MARK_UNDECODABLE, _mark_undecodable)


def _select_encoding(chunks: Lookahead[bytes], reading: ReadOptions, note: Note) -> _Encoding:
    """Return the encoding that the user has named, or that the first bytes show. Raises RowError for an archive."""
    if reading.exact and reading.encoding is None:
        return _Encoding()
    head = peek_signature(chunks)
    codec = (reading.encoding or json.detect_encoding(head)).removesuffix("-sig")
    if codec in ("utf-16", "utf-32"):  # these codecs refuse a stream without a byte order mark
        codec += "-be" if head.startswith((codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)) else "-le"
    mark = "\N{BYTE ORDER MARK}".encode(codec, errors="ignore")
    encoding = _Encoding(codec, mark if head.startswith(mark) else b"")
    if reading.encoding is not None:
        return encoding
    if reading.is_text and head in _ARCHIVES:
        raise RowError(f"this is {_ARCHIVES[head]}, not text: save it as CSV (UTF-8), or extract it", 1)
    if not reading.is_text:
        if not encoding.mark or (codec != "utf-8" and not _begins_with_text(chunks, encoding)):
            return _Encoding()
        note(f"read as {codec.upper()}, as its byte order mark says; --exact leaves every byte as it is")
    elif codec != "utf-8":
        sign = ", as its byte order mark says" if encoding.mark else ": every other byte is 0"
        note(f"read as {codec.upper()}{sign}")
    return _Encoding(None, encoding.mark) if codec == "utf-8" else encoding


def _begins_with_text(chunks: Lookahead[bytes], encoding: _Encoding) -> bool:
    """Return whether a line of text follows the byte order mark. Binary data may begin with the same bytes."""
    text = encoding.open_text(chunks.peek(), "\n")
    for character in _read_head(text):
        if character == "\n" or _NO_TEXT.match(character):
            return character == "\n"
    return not text.read(1) and not b"".join(chunks.peek()).endswith(b"\n")


def _read_head(text: io.TextIOWrapper) -> Iterator[str]:
    """Read single characters, so that a pipe is not asked for more than the caller needs."""
    return islice(iter(partial(text.read, 1), ""), HEAD_CHARACTERS_MAX)


# -- lines -------------------------------------------------------------------------------------------------------------


def _read_binary_lines(chunks: Iterator[bytes], encoding: _Encoding) -> Iterator[bytes]:
    """Yield the lines with their LF. Raises RowError."""
    read_line = partial(encoding.open_binary(chunks).readline, LINE_BYTES_MAX + 1)
    for number, line in enumerate(iter(read_line, b""), start=1):
        if len(line) > LINE_BYTES_MAX:
            _check_size(line, "\n", number)
        yield line


def _read_text_lines(chunks: Iterator[bytes], encoding: _Encoding, ending: str) -> Iterator[bytes]:
    """Yield the lines in UTF-8, with their `ending`. Raises RowError."""
    read_line = partial(encoding.open_text(chunks, ending).readline, LINE_BYTES_MAX + 1)
    for number, text in enumerate(iter(read_line, ""), start=1):
        try:
            line = text.encode()
        except UnicodeEncodeError:
            line = _recover_bytes(text, encoding, number)
        if len(line) > LINE_BYTES_MAX:
            _check_size(line, ending, number)
        yield line


def _check_size(line: bytes, ending: str, number: int) -> None:
    if len(line.removesuffix(ending.encode())) > LINE_BYTES_MAX:
        raise RowError(f"the line has more than {LINE_BYTES_MAX:,} bytes", number)


def _recover_bytes(text: str, encoding: _Encoding, number: int) -> bytes:
    """Raise RowError for a line that could not be decoded, unless it is UTF-8 with surrogates, as in old JSON."""
    if encoding.codec is not None:
        reason = text.partition(_UNDECODABLE)[2].partition("\n")[0]
        raise RowError(f"not valid {encoding.codec.upper()}: {reason}; set the encoding with --encoding", number)
    line = text.encode(errors="surrogateescape")
    decode_line(line, number, errors="surrogatepass")
    return line


def _strip_plain_line_endings(lines: Iterator[bytes], note: Note, *, keeps_cr: bool) -> Iterator[bytes]:
    """Remove each line's LF, and also its CR if the first line is text that ends in CR LF."""
    first = list(islice(lines, 1))
    stripped = map(bytes.removesuffix, chain(first, lines), repeat(b"\n"))
    text = b"".join(first).decode("latin-1")
    if _NO_TEXT.search(text):
        return stripped
    if text.endswith("\r\n") and keeps_cr:
        note("its lines end in CR LF, and the CR is sent with them; --encoding utf-8 removes it")
    elif text.endswith("\r\n"):
        note("its lines end in CR LF, and are sent without the CR; --exact leaves every byte as it is")
        return map(bytes.removesuffix, stripped, repeat(b"\r"))
    elif "\r" in text[:-1] and not text.endswith("\n"):
        note(
            "the input is a single line that contains CR. If these are line endings, convert them to LF with tr or "
            "dos2unix -c mac"
        )
    return stripped


def _detect_line_ending(chunks: Lookahead[bytes], encoding: _Encoding, note: Note) -> str:
    """Detect the line ending (LF or CR) of a JSON or CSV file from its first line.

    A lone CR ends the line after a complete row, as on old Macs. Otherwise it belongs to a quoted field or to JSON
    whitespace, which universal newlines would split.
    """
    text = encoding.open_text(chunks.peek(), "")
    first = text.readline(LINE_BYTES_MAX + 1)
    if not first.endswith("\r"):
        return "\n"
    following = next((character for character in _read_head(text) if character != "\r"), "")
    if following == "\n" or not _is_complete_row(first):
        return "\n"
    note("its lines end in CR, as on old Macs")
    return "\r"


def _is_complete_row(row: str) -> bool:
    if not row.lstrip().startswith(("{", "[")):
        return row.count('"') % 2 == 0
    try:
        json.loads(row)
    except ValueError:
        return False
    return True
