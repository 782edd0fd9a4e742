"""Helpers that write and damage a data directory, and list the errors that verification finds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raftmq.node.storage.rocksdb_store import RocksStore
from raftmq.node.storage.verify import Report, Severity
from tests.node.storage.build import NODE


def errors(report: Report) -> list[str]:
    return [f"{found.place}: {found.text}" for found in report.findings if found.severity is Severity.ERROR]


def flip(file: Path, at: int, bit: int = 0x10) -> None:
    content = bytearray(file.read_bytes())
    content[at] ^= bit
    file.write_bytes(content)


def write(path: Path, *ops: Any) -> None:
    store = RocksStore(path, node=NODE)
    store.write(list(ops))
    store.close()
