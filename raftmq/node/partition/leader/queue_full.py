"""Builds QUEUE_FULL errors from their metadata, so that a group can be hidden from a caller without editing text."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.grpc_status import MAX_METADATA_VALUE_BYTES
from raftmq.errors import QueueFull

RETRY_AFTER_MS = 100
CONSUMER_GROUP = "consumer group"
QUEUE_GROUP = "queue group"
_HIDDEN = "a group"
_GROUP_KEYS = ("queue_group", "behind", "behind_kind")
_UNCUT_BYTES_MAX = MAX_METADATA_VALUE_BYTES - 4
"""A longer value may have been cut on its way from another node, at the boundary of a character of up to four bytes."""


@frozen
class NamedGroup:
    """A consumer group or a queue group, which `kind` tells apart. The name may contain spaces."""

    kind: str
    name: str

    def __str__(self) -> str:
        return f"{self.kind} {self.name}"


def slowest_group_metadata(group: NamedGroup | None) -> dict[str, str]:
    """Return the metadata that names the group which is furthest behind.

    ``behind`` holds the kind and the name, and ``behind_kind`` delimits them. The name has no key of its own, because a
    node of an earlier release removes only ``behind``, and would pass that key on to a caller who may not see it.
    """
    return {} if group is None else {"behind": str(group), "behind_kind": group.kind}


def build_queue_full_error(metadata: Mapping[str, str]) -> QueueFull:
    """Return the error for the metadata that `QueueFull` documents."""
    return QueueFull(_build_message(metadata, is_hidden=False), retry_after_ms=RETRY_AFTER_MS, metadata=metadata)


def redact_group_name(error: QueueFull, is_visible: Callable[[str], bool]) -> QueueFull:
    """Return `error` without the group that it names, unless the group's exact name is known and `is_visible`."""
    if error.metadata.keys().isdisjoint(_GROUP_KEYS):
        return error
    name = _group_name_from_metadata(error.metadata)
    if name is not None and is_visible(name):
        return error
    return QueueFull(
        _build_message(error.metadata, is_hidden=True),
        outcome=error.outcome,
        field=error.field,
        retry_after_ms=error.retry_after_ms,
        metadata={key: value for key, value in error.metadata.items() if key not in _GROUP_KEYS},
    )


def _group_name_from_metadata(metadata: Mapping[str, str]) -> str | None:
    if "queue_group" in metadata:
        return metadata["queue_group"]
    if "behind_kind" not in metadata or len(metadata["behind"].encode()) > _UNCUT_BYTES_MAX:
        return None
    return metadata["behind"][len(metadata["behind_kind"]) + 1 :]


def _build_message(metadata: Mapping[str, str], *, is_hidden: bool) -> str:
    if "waiting" in metadata:
        return "the partition is full, and other requests are already waiting for space"
    depth = f"{metadata['depth']} {metadata['measure']}"
    if "queue_group" in metadata:
        group = _HIDDEN if is_hidden else NamedGroup(QUEUE_GROUP, metadata["queue_group"])
        return f"with this batch {group} would have {depth} in its backlog (limit {metadata['limit']})"
    message = f"with this batch the partition would have {depth}, but its topic allows {metadata['limit']}"
    if "behind" in metadata:
        return f"{message}; {_HIDDEN if is_hidden else metadata['behind']} is furthest behind"
    return message
