"""The files in which a failback saves records: JSON lines, in the format of ``raftmq consume --json``."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

from google.protobuf.json_format import MessageToDict

from raftmq.cli.commands.messages.consume import bytes_field
from raftmq.mirror.record_comparison import UnmatchedRecord
from raftmq.node.storage.atomic_file import atomic_file
from raftmq.node.storage.sync_checkpoint import sync_directory
from raftmq.v1 import exchanges_pb2

DIVERGED = "diverged.jsonl"
REMOVED = "removed.jsonl"
BINDINGS = "bindings.jsonl"
_Write = Callable[[dict[str, object]], None]


@dataclass
class SavedFile:
    topic: str
    path: Path
    count: int = 0


class FileArchive:
    """Saves into a new directory within `parent`, so that no run overwrites the files of another. The directory is
    created when it is first needed, and only its owner can read it. Methods raise OSError.
    """

    def __init__(self, parent: Path) -> None:
        self.files: list[SavedFile] = []
        self._parent = parent.absolute()
        self._directory: Path | None = None

    async def save_records(self, topic: str, records: AsyncIterator[UnmatchedRecord]) -> None:
        with ExitStack() as stack:
            writers: dict[str, _Write] = {}
            async for unmatched in records:
                name = DIVERGED if unmatched.has_diverged else REMOVED
                if name not in writers:
                    writers[name] = stack.enter_context(self._open_line_writer(topic, name))
                writers[name](_record_to_json(topic, unmatched))

    def save_bindings(self, topic: str, bindings: Sequence[exchanges_pb2.BindRequest]) -> None:
        if bindings:
            with self._open_line_writer(topic, BINDINGS) as write:
                for binding in bindings:
                    write(MessageToDict(binding, preserving_proto_field_name=True))

    @contextmanager
    def _open_line_writer(self, topic: str, name: str) -> Iterator[_Write]:
        """Yield a function that writes a line. The file is added to `files` once it is durable."""
        saved = SavedFile(topic, self._topic_directory(topic) / name)

        def write(document: dict[str, object]) -> None:
            file.write(json.dumps(document, ensure_ascii=False, separators=(",", ":")).encode() + b"\n")
            saved.count += 1

        with atomic_file(saved.path) as file:
            yield write
        self.files.append(saved)

    def _topic_directory(self, topic: str) -> Path:
        if self._directory is None:
            self._directory = Path(tempfile.mkdtemp(prefix=time.strftime("failback-%Y%m%d-%H%M%S-"), dir=self._parent))
            sync_directory(self._parent)
        folder = self._directory / quote(topic, safe="")
        folder.mkdir(exist_ok=True)
        sync_directory(self._directory)
        return folder


def _record_to_json(topic: str, unmatched: UnmatchedRecord) -> dict[str, object]:
    record = unmatched.record
    options = {name: getattr(record, name) for name in ("deliver_at_ms", "expires_at_ms", "priority")}
    return {
        "topic": topic,
        "partition": unmatched.partition,
        "offset": unmatched.offset,
        **bytes_field("key", record.key if record.HasField("key") else None),
        **bytes_field("value", record.value if record.HasField("value") else None),
        "headers": [
            {"name": header.name, **bytes_field("value", None if header.no_value else header.value)}
            for header in record.headers
        ],
        "timestamp_ms": record.timestamp_ms,
        "append_time_ms": record.source_append_time_ms,
        **{name: value for name, value in options.items() if value},
    }
