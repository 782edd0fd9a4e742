"""A message as a queue holds it and delivers it to a consumer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftmq.protocols.amqp.wire.message_envelope import Envelope


@dataclass(slots=True, eq=False)
class Message:
    """A message in one queue."""

    envelope: Envelope
    body: bytes
    deliveries: int = 0
    """The number of earlier deliveries."""
    token: bytes = b""
    """The token that identifies its lease."""
    place: Any = None
    """Per-message state that only the message's queue uses."""
    too_late: Callable[[], None] | None = None
    """This is called if its acknowledgement arrived after the lease had expired."""
