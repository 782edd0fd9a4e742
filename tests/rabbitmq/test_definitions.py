"""A RabbitMQ export parses the same however it was saved, and an unreadable one gets an error that names the cause."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest

from raftmq.cli.commands.rabbitmq.definitions import Definitions, parse, read
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.input.line_splitter import RowError
from tests.rabbitmq.exports import SHOP

TEXT = json.dumps(SHOP, ensure_ascii=False)
CHATTER = (
    'Exporting definitions in JSON to a file at "-" ...\r\n[warning] the locale {latin1} is odd\r\n{error,epmd}\r\n'
)
SAVED = {
    "mark": TEXT.encode("utf-8-sig"),
    "two marks": f"\ufeff{TEXT}".encode("utf-8-sig"),
    "utf-16": f"{TEXT}\r\n".encode("utf-16"),
    "utf-16 without a mark": TEXT.encode("utf-16-be"),
    "chatter": (CHATTER + TEXT + "\ndone.\n").encode(),
    "chatter in utf-16": (CHATTER + TEXT).encode("utf-16"),
    "indented": json.dumps(SHOP, indent=2).replace("\n", "\r\n").encode(),
    "packed": gzip.compress(TEXT.encode()),
    "empty tables as lists": TEXT.replace("{}", "[]").encode(),
}
REFUSED = {
    "the file is empty": b" \n",
    "begins with 'Error: unable to perform": b"Error: unable to perform an operation on node\n",
    "truncated": TEXT[:200].encode(),
    "line 2, column 13": b'said\n{"queues": [,]}',
    "Erlang's term format": b"\x83P\0\0",
    "no definitions": b'[{"name": "orders", "messages": 3}]',
    "--encoding cp1252": TEXT.encode("cp1252"),
    "not valid UTF-16": TEXT.encode("utf-16")[:-1],
    "more than one": f"{TEXT}\n{TEXT}".encode(),
    "queues[1].name: Field required": b'{"queues": [{"name": "a"}, {}]}',
    "unpaired surrogate": b'{"queues": [{"name": "\\ud800"}]}',
}


@pytest.mark.parametrize("way", SAVED)
def test_rabbitmq_export_parses_the_same_in_any_encoding_or_compression(way: str, tmp_path: Path) -> None:
    (file := tmp_path / "definitions.json").write_bytes(SAVED[way])
    assert read(file) == Definitions.model_validate(SHOP)


@pytest.mark.parametrize("cause", REFUSED)
def test_unreadable_rabbitmq_export_fails_with_its_cause(cause: str) -> None:
    with pytest.raises(RowError) as refused:
        parse(REFUSED[cause])
    assert cause in str(refused.value)


def test_cp1252_export_parses_with_an_explicit_encoding() -> None:
    assert parse(TEXT.encode("cp1252"), "cp1252").queues[3].name == "rückruf"


def test_error_for_a_missing_export_file_names_the_file(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match=r"nothing\.json: No such file"):
        read(tmp_path / "nothing.json")
