"""One invalid request, and the error that it must get."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from google.protobuf.duration_pb2 import Duration

from raftmq.v1 import broker_pb2
from tests.hostile.node import bodies


@dataclass(frozen=True)
class Row:
    """``messages`` to ``method`` end in ``reason``, which blames ``field``."""

    what: str
    method: str
    messages: tuple[bytes, ...]
    reason: str
    field: str = ""

    def __str__(self) -> str:
        return f"{self.method.rsplit('/', 1)[1]}-{self.what}".replace(" ", "_")


def row(method: str, what: str, message: Any, reason: str, field: str = "") -> Row:
    return Row(what, method, bodies([message]), reason, field)


def filled(kind: type[Any], values: dict[str, Any]) -> Any:
    """Build a message without type checks, so that values may have the wrong type and field names need not be Python
    identifiers."""
    return kind(**values)


BAD_DEPTHS = (
    ("a depth without end", "depth.max_records", broker_pb2.DepthLimit(max_records=2**64 - 1)),
    ("a size without end", "depth.max_bytes", broker_pb2.DepthLimit(max_bytes=2**64 - 1)),
    ("an age backwards", "depth.max_age", broker_pb2.DepthLimit(max_age=Duration(seconds=-1))),
    ("a policy of tomorrow", "depth.overflow", filled(broker_pb2.DepthLimit, {"overflow": 99})),
    ("a sample of everything", "depth.sample_one_in", broker_pb2.DepthLimit(sample_one_in=1)),
    ("a sample of nothing", "depth.sample_one_in", broker_pb2.DepthLimit(sample_one_in=2**32 - 1)),
)
"""What is wrong, which field is blamed, and the limit: of a topic, or of a queue group."""
BAD_CLEANUPS = (
    ("a policy of tomorrow", "cleanup_policy", 99),
    ("deletions that went before they came", "delete_retention", Duration(seconds=-1)),
    ("more than all of it", "min_dirty_percent", 101),
)
"""Of a compacted topic: what is wrong, the field that has it and is blamed, and its value."""
