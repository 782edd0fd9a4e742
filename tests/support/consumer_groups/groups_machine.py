"""Builds commands for the state machine of consumer groups."""

from __future__ import annotations

from raftmq.core.consumer_groups.commands import (
    Commit,
)
from raftmq.core.consumer_groups.types import Position
from tests.core.consumer_groups.build import key


def commit(member_id: str, epoch: int, partition: int, offset: int) -> Commit:
    return Commit(member_id, epoch, ((key(partition), Position(offset)),))
