"""Options of the commands that read or send records: how files are read, and what each record is given."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, NamedTuple

import typer

from raftmq.cli.input.line_splitter import Reading, bytes_of, encoding_of
from raftmq.cli.times import When, when_option
from raftmq.client import NewRecord

FilesArgument = Annotated[
    list[Path] | None, typer.Argument(metavar="FILE", help="Files of lines; none or '-': standard input.")
]
EncodingOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Of the files: cp1252 (Windows, western Europe), utf-16, ... They are sent as UTF-8. Unset: as their byte "
        "order mark says, or else UTF-8.",
    ),
]
KeySeparatorOption = Annotated[
    str,
    typer.Option(
        metavar="TEXT", help="In lines of text: what stands between key and value; '\\t' is a tab. Unset: no keys."
    ),
]
DelimiterOption = Annotated[
    str | None,
    typer.Option(
        metavar="CHARACTER",
        help="With CSV: what separates fields; '\\t' is a tab. Unset: a comma, or what the first rows show.",
    ),
]
ExactOption = Annotated[
    bool,
    typer.Option(
        "--exact",
        help="Take every byte for what it is: no byte order mark, CR LF, .gz, delimiter or blank is looked for.",
    ),
]


def reading_of(encoding: str | None, *, exact: bool = False, is_text: bool = False) -> Reading:
    """Make a `Reading` of the options. Raises BadParameter."""
    try:
        return Reading(None if encoding is None else encoding_of(encoding), exact=exact, is_text=is_text)
    except (LookupError, ValueError):
        raise typer.BadParameter(
            f"there is no encoding '{encoding}'; there are utf-8, utf-16, cp1252, cp1250, latin-1, shift_jis, ...",
            param_hint="--encoding",
        ) from None


def delimiter_of(text: str | None) -> str | None:
    """Parse --delimiter. Raises BadParameter."""
    if text is None:
        return None
    found = text.replace("\\t", "\t")
    if len(found) != 1 or found in ' "\r\n\0':
        raise typer.BadParameter("it must be one character, such as ';' or '\\t'", param_hint="--delimiter")
    return found


HeaderOption = Annotated[
    list[str] | None, typer.Option("--header", "-H", metavar="NAME=VALUE", help="May be given several times.")
]


class Extras(NamedTuple):
    """What each record is given besides its key and value."""

    headers: list[tuple[str, bytes]]
    deliver_at: When | None = None
    expires_at: When | None = None
    priority: int = 0

    def record(self, value: bytes | None, key: bytes | None, now_ms: int) -> NewRecord:
        """Make a record. `now_ms`: the cluster's time (``Client.time_ms``)."""
        return NewRecord(value, key, self.headers, None, *self.times(now_ms), self.priority)

    def times(self, now_ms: int) -> tuple[int, int]:
        """Return `deliver_at_ms` and `expires_at_ms`; 0: no such time."""
        deliver_at, expires_at = [0 if when is None else when.at(now_ms) for when in (self.deliver_at, self.expires_at)]
        return deliver_at, expires_at


@dataclass(frozen=True)
class ExtrasOptions:
    header: HeaderOption = None
    priority: Annotated[
        int, typer.Option(min=0, max=9, help="Queues hand out records of a higher one first.", show_default=False)
    ] = 0
    deliver_at: Annotated[
        str | None,
        typer.Option(
            metavar="TIME",
            help="Queues wait until then: 2026-01-31T08:00, or so far from now, by the cluster's clock: 90s, 15m, 2h.",
        ),
    ] = None
    expires_at: Annotated[
        str | None, typer.Option(metavar="TIME", help="Queues do not hand it out any more then; as --deliver-at.")
    ] = None

    def parsed(self) -> Extras:
        """Raises typer.BadParameter."""
        times = when_option(self.deliver_at, "--deliver-at"), when_option(self.expires_at, "--expires-at")
        return Extras(parse_headers(self.header), *times, self.priority)


def parse_headers(options: Iterable[str] | None) -> list[tuple[str, bytes]]:
    """Parse ``NAME=VALUE`` of --header. Raises typer.BadParameter."""
    pairs = []
    for text in options or ():
        name, separator, value = text.partition("=")
        if not name or not separator:
            raise typer.BadParameter(f"{text!r} is not NAME=VALUE", param_hint="--header")
        pairs.append((name, bytes_of(value)))
    return pairs
