"""The SQS attributes, tags and move tasks of a queue that have no raftmq setting. Together they are the queue's
*label*, which is stored as JSON in the topic's `sqs_settings`.

Anyone who may alter the topic can write anything there. An unreadable label counts as empty. This does no IO.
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


class _StoredModel(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, defer_build=True)


class Move(_StoredModel):
    """A message move task, which moves this queue's messages to other queues."""

    id: str
    status: Literal["RUNNING", "COMPLETED", "CANCELLED", "FAILED"]
    started_ms: Count
    until: tuple[Count, ...]
    """The end offset of each partition when the task started. Later messages are not moved."""
    destination: str = ""
    """The destination queue. If it is empty, each dead letter returns to its source queue."""
    per_s: Annotated[int, Field(ge=0, le=RATE_MAX)] = 0
    user: str = ""
    """The user with whose permissions the task runs."""
    seal: str = ""
    """An HMAC that proves that this user started the task."""
    to_move: Count = 0
    acked_before: Count = 0
    """The number of messages that the queue's group had acknowledged when the task started."""
    moved: Count = 0
    """The number of messages moved. It is set when the task ends."""
    failure: str = ""


class Label(_StoredModel):
    """The SQS attributes, tags and move tasks of one queue."""

    is_own: bool = False
    """Whether the topic was created for this queue, and is deleted with it unless others still need it."""
    was_deleted: bool = False
    """Whether an earlier queue of this topic was deleted. The controller sets it, and the next field."""
    suspended_receives: Count = 0
    """The `maxReceiveCount` of the redrive policy while its dead-letter queue does not exist."""
    created_s: Count = 0
    modified_s: Count = 0
    delay_s: Annotated[int, Field(ge=0, le=DELAY_S_MAX)] = 0
    """The delay of a queue that got it before cluster version 13. Newer ones have the group's `delay_ms`."""
    partitions: Annotated[int, Field(ge=1)] = 1
    """The number of partitions over which a FIFO queue spreads its message groups."""
    wait_s: Annotated[int, Field(ge=0, le=WAIT_S_MAX)] = 0
    message_bytes: Annotated[int, Field(ge=1, le=MESSAGE_BYTES_MAX)] = MESSAGE_BYTES_MAX
    texts: dict[str, str] = {}
    """The remaining attributes, by their SQS names."""
    tags: dict[str, str] = {}
    moves: tuple[Move, ...] = ()
    """The move tasks, newest first. Only the first can be running."""

    @property
    def text(self) -> str:
        return self.model_dump_json(exclude_defaults=True)

    @property
    def running_move(self) -> Move | None:
        return self.moves[0] if self.moves and self.moves[0].status == "RUNNING" else None


@lru_cache(1_024)
def parse_label(text: str) -> Label:
    try:
        return Label.model_validate_json(text)
    except ValidationError:
        return Label()
