"""Produces records in the hand-driven clusters of the backup tests."""

from __future__ import annotations

from raftmq.node.partition.leader.append import Ack
from tests.node.backup.cluster import (
    Running,
)


def produce(source: Running, *values: bytes, sequence: int | None = None, message_id: str = "") -> None:
    """Produce one batch, and wait for its acknowledgement."""
    producer = (0, 0, 0) if sequence is None else (7, 0, sequence)
    answers = source.world.produce(source.world.elect(), *values, producer=producer, message_id=message_id)
    assert source.world.run(5_000, lambda: bool(answers))
    assert isinstance(answers[0], Ack)
