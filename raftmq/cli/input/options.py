"""Defines the options that control how input files are read, and which headers and times records get."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from raftmq.cli.input.csv_quoting import Quoting
from raftmq.cli.input.line_splitter import ReadOptions, argument_bytes, canonical_encoding
from raftmq.cli.time_options import FutureTime, parse_future_time_option
from raftmq.client import NewRecord

FilesArgument = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="FILE", help="The input files, with one record per line. Give none, or '-', to read standard input."
    ),
]
EncodingOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="The encoding of the input files, such as cp1252 (Windows, western Europe) or utf-16. Records are "
        "sent as UTF-8. Default: what the byte order mark says, or else UTF-8.",
    ),
]
KeySeparatorOption = Annotated[
    str,
    typer.Option(
        metavar="TEXT",
        help="Split each text line into key and value at this separator. Use '\\t' for a tab. By default, records "
        "have no key.",
    ),
]
DelimiterOption = Annotated[
    str | None,
    typer.Option(
        metavar="CHARACTER",
        help="The CSV field delimiter. Use '\\t' for a tab. By default, it is detected from the first rows, or "
        "else a comma.",
    ),
]
QuotingOption = Annotated[
    Quoting,
    typer.Option(
        help="How to read quotes in CSV. csv: they enclose fields, as in RFC 4180. none: they are ordinary characters, "
        "as in most database dumps. auto: detect this in files separated by tabs or '|', and otherwise use csv."
    ),
]
ExactOption = Annotated[
    bool,
    typer.Option(
        "--exact",
        help="Read the input byte for byte. This turns off the detection of byte order marks, CR LF line endings, "
        "gzip, CSV delimiters and spaces after delimiters.",
    ),
]


def build_read_options(encoding: str | None, *, exact: bool = False, is_text: bool = False) -> ReadOptions:
    """Build `ReadOptions` from the command-line options. Raises BadParameter."""
    try:
        return ReadOptions(None if encoding is None else canonical_encoding(encoding), exact=exact, is_text=is_text)
    except LookupError, ValueError:
        raise typer.BadParameter(
            f"unknown encoding '{encoding}'; common ones are utf-8, utf-16, cp1252, cp1250, latin-1 and shift_jis",
            param_hint="--encoding",
        ) from None


def parse_delimiter(text: str | None) -> str | None:
    """Parse --delimiter. Raises BadParameter."""
    if text is None:
        return None
    delimiter = text.replace("\\t", "\t")
    if len(delimiter) != 1 or delimiter in ' "\r\n\0':
        raise typer.BadParameter("must be one character, such as ';' or '\\t'", param_hint="--delimiter")
    return delimiter


HeaderOption = Annotated[
    list[str] | None,
    typer.Option("--header", "-H", metavar="NAME=VALUE", help="A record header, as NAME=VALUE. Can be repeated."),
]


class RecordAttributes(NamedTuple):
    """The headers, times and priority that every record gets in addition to its key and value."""

    headers: list[tuple[str, bytes]]
    deliver_at: FutureTime | None = None
    expires_at: FutureTime | None = None
    priority: int = 0

    def record(self, value: bytes | None, key: bytes | None, now_ms: int) -> NewRecord:
        """Build a record. `now_ms` is the cluster's time (``Client.time_ms``)."""
        return NewRecord(value, key, self.headers, None, *self.times(now_ms), self.priority)

    def times(self, now_ms: int) -> tuple[int, int]:
        """Return `deliver_at_ms` and `expires_at_ms`, each of which is 0 if it is not set."""
        deliver_at, expires_at = [
            0 if when is None else when.to_unix_ms(now_ms) for when in (self.deliver_at, self.expires_at)
        ]
        return deliver_at, expires_at


@dataclass(frozen=True)
class RecordAttributeOptions:
    """These options set the headers, priority and delivery times of records."""

    header: HeaderOption = None
    priority: Annotated[
        int,
        typer.Option(
            min=0,
            max=255,
            help="Message priority. Work queues (queue groups) deliver records with a higher priority first.",
            show_default=False,
        ),
    ] = 0
    deliver_at: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Delay delivery to queue consumers until this time: 2026-01-31T08:00, or a delay on the cluster's "
            "clock, such as 90s, 15m or 2h.",
        ),
    ] = None
    expires_at: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Expire the records at this time, after which queue consumers no longer receive them: "
            "2026-01-31T08:00, or a duration from now such as 15m.",
        ),
    ] = None

    def parse(self) -> RecordAttributes:
        """Parse the options. Raises typer.BadParameter."""
        times = (
            parse_future_time_option(self.deliver_at, "--deliver-at"),
            parse_future_time_option(self.expires_at, "--expires-at"),
        )
        return RecordAttributes(parse_headers(self.header), *times, self.priority)


def parse_headers(options: Iterable[str] | None) -> list[tuple[str, bytes]]:
    """Parse ``NAME=VALUE`` of --header. Raises typer.BadParameter."""
    pairs = []
    for text in options or ():
        name, separator, value = text.partition("=")
        if not name or not separator:
            raise typer.BadParameter(f"{text!r} is not in the form NAME=VALUE", param_hint="--header")
        pairs.append((name, argument_bytes(value)))
    return pairs
