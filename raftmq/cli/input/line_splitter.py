"""Splits the bytes of a file into lines, detecting byte order marks, encodings and line endings.

Lines in text formats (JSON and CSV) are converted to UTF-8. Plain lines may contain any bytes, and are left unchanged
except for two signs of text: a byte order mark, and CR LF after a first line of text. Every such detection is reported
to the user.
"""

from __future__ import annotations

import codecs
import contextlib
import json
import re
from collections.abc import Callable, Iterable, Iterator

from raftmq.common.frozen_dataclass import frozen

LINE_BYTES_MAX = 8 * 1024 * 1024
"""The maximum size of a line. It exceeds the largest record that any topic accepts."""
HEAD_BYTES_MAX = 64 * 1024
"""How many bytes after a byte order mark are searched for the first line end."""

SHOWN_MAX = 500
"""The maximum number of characters of a file that an error message quotes."""

UTF8_MARK = codecs.BOM_UTF8
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    UTF8_MARK: "utf-8",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
"""The encodings, keyed by byte order mark. Longer marks come first, since a UTF-32 mark begins with a UTF-16 one."""
_NO_TEXT = re.compile(r"[\x00-\x08\x0e-\x1a\x1c-\x1f\x7f]")
"""The control characters that indicate binary data: all except whitespace and ESC, which colour codes use."""
_CR_OR_LF = re.compile(rb"\n|\r+")
_ARCHIVES = {b"PK\x03\x04": "a ZIP archive or an Excel workbook", b"\xd0\xcf\x11\xe0": "an Excel workbook"}
_UNFIT = {"idna", "punycode", "raw-unicode-escape", "undefined", "unicode-escape", "utf-7"}
"""The Python codecs that are not file encodings, or whose output cannot be encoded as UTF-8."""


Note = Callable[[str], None]
"""A callback that shows the user a notice about how a file is read."""


class RowError(ValueError):
    """A line cannot be parsed as a row. The message says why."""

    def __init__(self, message: str, line: int | None = None) -> None:
        super().__init__(message)
        self.line = line
        """The one-based line number, or None for the line that was read last."""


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


def decode_line(line: bytes) -> str:
    """Decode a line as UTF-8. On failure, raise RowError that shows how the line reads in Windows cp1252."""
    try:
        return line.decode()
    except UnicodeDecodeError as error:
        begin = max(line.rfind(b" ", 0, error.start), error.start - 20, -1) + 1
        shown = line[begin : error.start + 20].decode("cp1252", errors="replace").strip()
        raise RowError(
            f"not valid UTF-8. With --encoding cp1252 (Windows, western Europe) it reads {shown!r}; other encodings: "
            "cp1250, cp1251, ..."
        ) from None


def check_utf8(lines: list[bytes], before: int) -> None:
    """Raise RowError for the first line that is not valid UTF-8. `before` is the number of preceding lines."""
    try:
        # JSON may have surrogates, which old programs write.
        b"\n".join(lines).decode(errors="surrogatepass")
    except UnicodeDecodeError as error:
        at = error.object.count(b"\n", 0, error.start)
        try:
            decode_line(lines[at])
        except RowError as fault:
            fault.line = before + at + 1
            raise


class LineSplitter:
    """Splits the bytes of one file into lines, without their line endings. It buffers at most one line."""

    def __init__(self, reading: ReadOptions, note: Note, *, is_stream: bool = False) -> None:
        self._read_options = reading
        self._is_stream = is_stream
        """Whether the input is a stream. CR LF then loses its CR only with a byte order mark or --encoding."""
        self._has_bom = False
        self._print_notice = note
        self._is_encoding_known = False
        """Whether the encoding is known."""
        self._decoder: codecs.IncrementalDecoder | None = None
        self._codec = ""
        self._bytes_awaiting_encoding = b""
        """Bytes that came before the encoding was known."""
        self._partial_line = bytearray()
        """Bytes of the line that has not ended yet, in UTF-8."""
        self._searched_byte_count = 0
        """This many bytes of the first line are known to contain no line ending."""
        self._line_ending: bytes | None = b"\n" if reading.exact or not reading.is_text else None
        """The line ending, or None until it is detected from the first line."""
        self._drops_cr: bool | None = False if reading.exact or reading.is_text else None
        """Whether a trailing CR is removed from plain lines, or None until it is detected from the first line."""
        self._line_number = 0

    @property
    def is_new(self) -> bool:
        """Whether no input has been received yet."""
        return not self._is_encoding_known and not self._bytes_awaiting_encoding

    def feed(self, chunk: bytes) -> Iterator[list[bytes]]:
        """Yield the lines that a chunk completes. An invalid line raises RowError after the earlier lines."""
        if not self._is_encoding_known:
            self._bytes_awaiting_encoding += chunk
            if not self._select_encoding(final=False):
                return
            chunk = self._bytes_awaiting_encoding
            self._bytes_awaiting_encoding = b""
        yield from self._split_lines(chunk, final=False)

    def end(self) -> Iterator[list[bytes]]:
        """Yield the last line, at the end of the file, if it has no line end. Raises RowError."""
        if not self._is_encoding_known:
            self._select_encoding(final=True)
        yield from self._split_lines(self._bytes_awaiting_encoding, final=True)
        if self._partial_line:
            if self._line_number == 0 and not self._read_options.is_text and not self._read_options.exact:
                self._report_lone_cr()
            yield self._normalize_lines([bytes(self._partial_line)], final=True)

    # -- encoding ----------------------------------------------------------------------------------------------------

    def _select_encoding(self, *, final: bool) -> bool:
        """Find out the encoding, and remove the byte order mark. Returns False if that needs more bytes."""
        reading = self._read_options
        head = self._bytes_awaiting_encoding
        if reading.exact and reading.encoding is None:
            self._is_encoding_known = True
            return True
        is_short = len(head) < 4 and b"\n" not in head and reading.is_text
        if not final and (is_short or any(mark != head and mark.startswith(head) for mark in _MARKS)):
            return False
        mark = next((mark for mark in _MARKS if head.startswith(mark)), b"")
        codec = reading.encoding or _MARKS.get(mark, "")
        if reading.encoding is not None:
            if not _MARKS.get(mark, "?").startswith(codec):
                mark = b""  # in the user's encoding, these bytes are characters
            elif codec in ("utf-16", "utf-32"):
                codec = _MARKS[mark]
            codec = {"utf-16": "utf-16-le", "utf-32": "utf-32-le"}.get(codec, codec)
        elif reading.is_text:
            codec = codec or self._detect_encoding(head)
        elif mark and mark != UTF8_MARK:
            is_meant = _is_text(head[len(mark) :], codec, final=final)
            if is_meant is None:
                return False
            if not is_meant:
                mark = b""
                codec = ""
        if mark and reading.encoding is None and not (reading.is_text and mark == UTF8_MARK):
            kept = "" if reading.is_text else "; --exact leaves every byte as it is"
            self._print_notice(f"read as {codec.upper()}, as its byte order mark says{kept}")
        if codec and not (codec == "utf-8" and reading.encoding is None):
            self._decoder = codecs.getincrementaldecoder(codec)()
            self._codec = codec
        self._bytes_awaiting_encoding = head[len(mark) :]
        self._has_bom = bool(mark)
        self._is_encoding_known = True
        return True

    def _detect_encoding(self, head: bytes) -> str:
        """Detect the encoding of text without a byte order mark, with "" for UTF-8. Raises RowError for an archive.

        UTF-16 is recognized by its NUL bytes, since each Latin letter has one.
        """
        for begin, what in _ARCHIVES.items():
            if head.startswith(begin):
                raise RowError(f"this is {what}, not text: save it as CSV (UTF-8), or extract it", 1)
        codec = {(False, True): "utf-16-le", (True, False): "utf-16-be"}.get(
            (head[:1] == b"\0", head[1:2] == b"\0"), ""
        )
        if codec:
            self._print_notice(f"read as {codec.upper()}: every other byte is 0")
        return codec

    def _decode_chunk(self, chunk: bytes, *, final: bool) -> tuple[bytes, RowError | None]:
        """Return a chunk as UTF-8, up to the first bytes that cannot be decoded, and the error for these bytes."""
        if self._decoder is None:
            return chunk, None
        try:
            return self._decoder.decode(chunk, final).encode(), None
        except UnicodeDecodeError as error:
            good = error.object[: error.start].decode(self._codec, errors="ignore").encode()
            return good, RowError(f"not valid {self._codec.upper()}: {error.reason}; set the encoding with --encoding")

    # -- line ends ---------------------------------------------------------------------------------------------------

    def _split_lines(self, chunk: bytes, *, final: bool) -> Iterator[list[bytes]]:
        chunk, fault = self._decode_chunk(chunk, final=final)
        searched = len(self._partial_line)
        self._partial_line += chunk  # search only new bytes, because a long line arrives in many chunks
        if self._line_ending is None:
            self._line_ending = _detect_line_ending(
                self._partial_line, self._searched_byte_count, final=final or fault is not None
            )
            if kept := chunk.rstrip(b"\r"):
                self._searched_byte_count = searched + len(kept)
            searched = 0
            if self._line_ending == b"\r":
                self._print_notice("its lines end in CR, as on old Macs")
        if self._line_ending and self._partial_line.find(self._line_ending, searched) >= 0:
            *lines, rest = bytes(self._partial_line).split(self._line_ending)
            self._partial_line = bytearray(rest)
            finished = self._normalize_lines(lines)
            self._line_number += len(lines)
            yield finished
        if fault is not None:
            fault.line = self._line_number + 1
            raise fault
        if len(self._partial_line) > LINE_BYTES_MAX:
            raise RowError(f"the line has more than {LINE_BYTES_MAX:,} bytes", self._line_number + 1)

    def _normalize_lines(self, lines: list[bytes], *, final: bool = False) -> list[bytes]:
        if self._drops_cr is None and not final:
            self._drops_cr = self._is_cr_lf(lines[0])
        if self._has_bom and not self._read_options.is_text:  # concatenated files each have a byte order mark
            lines = [line.removeprefix(UTF8_MARK) for line in lines]
        return [line.removesuffix(b"\r") for line in lines] if self._drops_cr else lines

    def _is_cr_lf(self, first: bytes) -> bool:
        """Decide from the first line whether to strip CR LF line endings, and tell the user if the line has one."""
        if not first.endswith(b"\r") or _NO_TEXT.search(first[:-1].decode("latin-1")):
            return False
        if self._is_stream and not self._has_bom and self._read_options.encoding is None:
            self._print_notice("its lines end in CR LF, and the CR is sent with them; --encoding utf-8 removes it")
            return False
        self._print_notice("its lines end in CR LF, and are sent without the CR; --exact leaves every byte as it is")
        return True

    def _report_lone_cr(self) -> None:
        text = self._partial_line.decode("latin-1")
        if "\r" in text[:-1] and not _NO_TEXT.search(text):
            self._print_notice(
                "the input is a single line that contains CR. If these are line endings, convert them to LF with tr "
                "or dos2unix -c mac"
            )


def _is_text(head: bytes, codec: str, *, final: bool) -> bool | None:
    """Return whether the bytes after a byte order mark are text rather than binary data, or None if the first line is
    not complete yet.
    """
    is_whole = True
    try:
        text = codecs.getincrementaldecoder(codec)().decode(head, final)
    except UnicodeDecodeError as error:
        text = head[: error.start].decode(codec)
        is_whole = False
    line, end, _ = text.partition("\n")
    if _NO_TEXT.search(line) or not (end or is_whole):
        return False
    if end or (final and not head.endswith(b"\n")):
        return True
    return False if final or len(head) > HEAD_BYTES_MAX else None


def _detect_line_ending(text: bytearray, searched: int, *, final: bool) -> bytes | None:
    """Detect the line ending (LF or CR) of a JSON or CSV file from its first line, or return None if that is
    incomplete.

    A lone CR ends the line after a complete row, as on old Macs. Otherwise it belongs to a quoted field or to JSON
    whitespace. The first `searched` bytes are known to contain no line ending.
    """
    match = _CR_OR_LF.search(text, searched)
    if match is None or (match.end() == len(text) and match[0] != b"\n" and not final):
        return None
    if match[0] == b"\n" or text[match.end() : match.end() + 1] == b"\n":
        return b"\n"
    return b"\r" if _is_complete_row(bytes(text[: match.start()])) else b"\n"


def _is_complete_row(row: bytes) -> bool:
    if not row.lstrip().startswith((b"{", b"[")):
        return row.count(b'"') % 2 == 0
    try:
        json.loads(row)
    except ValueError:
        return False
    return True
