"""What a queue has that raftmq has no setting for: JSON in the topic's setting `sqs_settings`. Pure.

Whoever may alter the topic may write anything there. What cannot be read counts as no label.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

MESSAGE_BYTES_MAX = 1024 * 1024
DELAY_S_MAX = 900
WAIT_S_MAX = 20
RATE_MAX = 500

Count = Annotated[int, Field(ge=0, le=2**63)]


class _Stored(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, defer_build=True)


class Move(_Stored):
    """A task that moves the messages of this queue to others."""

    id: str
    status: Literal["RUNNING", "COMPLETED", "CANCELLED", "FAILED"]
    started_ms: Count
    until: tuple[Count, ...]
    """For each partition: the first offset that came after the start, and stays."""
    destination: str = ""
    """Empty: each message goes to the queue whose dead letter it is."""
    per_s: Annotated[int, Field(ge=0, le=RATE_MAX)] = 0
    user: str = ""
    """Whose rights it has."""
    seal: str = ""
    """Proves that this user has started it."""
    to_move: Count = 0
    acked_before: Count = 0
    """How many messages the queue's group had acknowledged at the start."""
    moved: Count = 0
    """Once it has ended."""
    failure: str = ""


class Label(_Stored):
    is_own: bool = False
    """The topic was made for this queue, and ends with it."""
    created_s: Count = 0
    modified_s: Count = 0
    delay_s: Annotated[int, Field(ge=0, le=DELAY_S_MAX)] = 0
    wait_s: Annotated[int, Field(ge=0, le=WAIT_S_MAX)] = 0
    message_bytes: Annotated[int, Field(ge=1, le=MESSAGE_BYTES_MAX)] = MESSAGE_BYTES_MAX
    texts: dict[str, str] = {}
    """The other attributes, by SQS's names."""
    tags: dict[str, str] = {}
    moves: tuple[Move, ...] = ()
    """The newest first. No other one can be running."""

    @property
    def text(self) -> str:
        return self.model_dump_json(exclude_defaults=True)

    @property
    def running(self) -> Move | None:
        return self.moves[0] if self.moves and self.moves[0].status == "RUNNING" else None


@lru_cache(1_024)
def label_of(text: str) -> Label:
    try:
        return Label.model_validate_json(text)
    except ValidationError:
        return Label()
