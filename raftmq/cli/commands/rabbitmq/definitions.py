"""Parses the definitions that ``rabbitmqctl export_definitions`` and the management UI write.

The file may cover one virtual host or all of them, and may have been re-encoded by a shell or an editor.
"""

from __future__ import annotations

import json
import re
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.input import line_reader
from raftmq.cli.input.line_splitter import RowError, decode_line
from raftmq.server.definitions.rabbitmq.export_schema import Definitions, validate_definitions

EXPORT = "create the file with 'rabbitmqctl export_definitions FILE'"
_BEGIN = re.compile(r"^[\s\ufeff]*?(?=\{\s*(?:[\"}]|$)|\[\s*[{\]])", re.MULTILINE)
"""Matches the start of the JSON, which may follow messages from rabbitmqctl and Erlang."""
_ERLANG_TERM = b"\x83"


def read(file: Path, encoding: str | None = None) -> Definitions:
    """Read the definitions from `file`, or from standard input if it is "-". Raises CommandError."""
    try:
        with nullcontext(sys.stdin.buffer) if file == line_reader.STDIN else file.open("rb") as opened:
            return parse(b"".join(line_reader.read_chunks(opened.read, unpacks=True)), encoding)
    except (*line_reader.Unreadable, RowError) as error:
        reason = getattr(error, "strerror", None) or error
        raise CommandError(f"{file}: {reason}", hint=EXPORT, code=ExitCode.USAGE) from None


def parse(data: bytes, encoding: str | None = None) -> Definitions:
    """Parse the contents of a definitions file. Raises RowError."""
    document = _parse_document(_decode_text(data, encoding))
    if not isinstance(document, dict) or not document.keys() & Definitions.model_fields.keys():
        raise RowError("the file contains no definitions: it must be a JSON object with queues, exchanges or bindings")
    try:
        return validate_definitions(document)
    except ValueError as error:
        raise RowError(str(error)) from None


def _decode_text(data: bytes, encoding: str | None) -> str:
    if data.startswith(_ERLANG_TERM):
        raise RowError("the file is in Erlang's term format: export it with --format json")
    codec = encoding or json.detect_encoding(data)
    try:
        return decode_line(data) if codec == "utf-8" else data.decode(codec)
    except UnicodeError as error:
        raise RowError(f"the file is not valid {codec.upper()}: {error}") from None


def _parse_document(text: str) -> Any:
    begin = _BEGIN.search(text)
    if begin is None:
        first = text.strip().partition("\n")[0].strip()
        raise RowError(f"the file contains no JSON; it begins with {first[:120]!r}" if first else "the file is empty")
    try:
        document, end = json.JSONDecoder().raw_decode(text, begin.end())
    except json.JSONDecodeError as error:
        if not text[error.pos :].strip() or error.msg.startswith("Unterminated"):
            raise RowError("the file is truncated: it ends in the middle of the JSON") from None
        raise RowError(f"line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None
    except (ValueError, RecursionError) as error:
        raise RowError(f"the file is not a valid RabbitMQ export: {error}") from None
    if _BEGIN.search(text[end:]):
        raise RowError("the file has more than one JSON document: put each in a separate file")
    return document
