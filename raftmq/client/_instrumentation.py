"""Chooses between the plain and the traced class of a producer, consumer or worker."""

from __future__ import annotations

from typing import cast

from raftmq.client.tracing import find


def traced_class[Plain](plain: type[Plain]) -> type[Plain]:
    """Return the traced subclass of `plain` if the application uses OpenTelemetry, and `plain` itself otherwise."""
    if find() is None:
        return plain
    from raftmq.client.traced import CLASSES  # imported lazily, so that other applications start faster

    return cast("type[Plain]", CLASSES[plain])
