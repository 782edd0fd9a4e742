"""Reads where an AMQP declaration sends messages, from the label of its exchange or the ``amqp_settings`` of its topic.

The AMQP listener routes by these arguments, even if the settings of the exchange or queue group do not repeat them.
"""

from __future__ import annotations

import json

from raftmq.common.virtual_hosts import name_in_same_vhost

_NAME_BYTES_MAX = 255
"""The listener ignores a label that has a longer name."""


def name_argument(label: str, argument: str) -> str | None:
    """Return an argument that holds a name, or None if the label, which can be any text, has no such name."""
    try:
        value = json.loads(label)["arguments"][argument]
        return value if isinstance(value, str) and len(value.encode()) <= _NAME_BYTES_MAX else None
    except ValueError, TypeError, KeyError, RecursionError:
        return None


def declared_alternate(exchange: str, label: str) -> str:
    """Return the broker's name of the alternate exchange in an exchange's label, or "" if there is none."""
    return name_in_same_vhost(exchange, name_argument(label, "alternate-exchange") or "")
