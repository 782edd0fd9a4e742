"""Validation helpers for metadata requests (names and ranges) and for replayed metadata events."""

from __future__ import annotations

import re
from typing import cast

from raftmq.common.auth.acl_rules import is_internal_topic_name
from raftmq.common.virtual_hosts import local_name
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import InvalidArgument

_NAME = re.compile(r"[a-zA-Z0-9._:-]{1,249}")
BROKER_NAME = re.compile(r"(?=.{1,249}$)([\w.-]+~)?[\w.-]+", re.ASCII)
"""Matches the name of a topic or an exchange, which may begin with the prefix of a virtual host."""

TOPIC = "a topic"
"""Only topics may have names that begin with "__", because some Kafka applications use such names."""
GROUP = "a group"
"""Groups do not belong to virtual hosts, so their names have no prefix."""


def require_consistent(condition: bool, event: object) -> None:
    """Raise PoisonEntry unless `condition`, which says that `event` is consistent with the metadata, is true.

    A committed event that contradicts this node's image was decided by a leader with another image, so this node must
    stop the controller's group.
    """
    if not condition:
        raise PoisonEntry(f"the event contradicts the current cluster metadata: {event}")


def require_present[ValueT](value: ValueT | None, event: object) -> ValueT:
    """Return the object that `event` refers to, or raise PoisonEntry if the lookup found none."""
    require_consistent(value is not None, event)
    return cast(ValueT, value)


def check_name(name: str, field: str = "name", of: str = TOPIC) -> None:
    """Raise InvalidArgument if the name is malformed or reserved."""
    if not (_NAME if of == GROUP else BROKER_NAME).fullmatch(name) or local_name(name) in (".", ".."):
        signs = "'.', ':', '_' and '-'" if of == GROUP else "'.', '_' and '-'"
        raise InvalidArgument(
            f"the name of {of} must have 1 to 249 characters from a-z, A-Z, 0-9, {signs}, and must not be '.' or '..'",
            field=field,
        )
    if (
        is_internal_topic_name(name)
        or is_internal_topic_name(local_name(name))
        or (of != TOPIC and name.startswith("__"))
    ):
        raise InvalidArgument(f"the name {name[:50]} is reserved for raftmq's internal use", field=field)


def check_range(value: int, low: int, high: int, field: str) -> None:
    """Raise InvalidArgument unless `value` is between `low` and `high`, inclusive."""
    if not low <= value <= high:
        raise InvalidArgument(f"{field} must be between {low} and {high}, not {value}", field=field)
