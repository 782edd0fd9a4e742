"""Declares what workers and group members need from their client to send replies and dead letters."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Protocol

from raftmq.client.types import BatchReceipt, NewRecord
from raftmq.core.records.batch import generated_id


class Sender(Protocol):
    def time_ms(self) -> int: ...

    async def send_once(
        self, topic: str, records: Sequence[NewRecord], *, message_id: str, timeout_ms: int = ...
    ) -> tuple[BatchReceipt, ...]: ...


def new_message_id() -> str:
    """Return an id that guards only the retries of one call."""
    return generated_id(os.urandom(16).hex())
