"""Chooses between the plain and the traced class of a producer, consumer or worker."""

from __future__ import annotations

from typing import TypeVar, cast

from raftmq.client.tracing import find

Plain = TypeVar("Plain")


def traced_class(plain: type[Plain]) -> type[Plain]:
    """Return the traced subclass of `plain` if the application uses OpenTelemetry, and `plain` itself otherwise."""
    if find() is None:
        return plain
    from raftmq.client.traced import CLASSES  # imported lazily, so that other applications start faster

    return cast("type[Plain]", CLASSES[plain])
