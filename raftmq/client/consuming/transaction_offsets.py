"""Tracks the records that a consumer group member consumes while a transaction is open.

They count as processed when the transaction commits, and are redelivered otherwise. Until then, the member does not
auto-commit them, and keeps their partitions for as long as a rebalance can wait.
"""

from __future__ import annotations

from raftmq.client.consuming.commits import OwnedPartition
from raftmq.client.consuming.membership import Partition
from raftmq.errors import StaleMember


class TransactionReads:
    """The records that a transaction has consumed, including the one being processed when it began."""

    def __init__(self) -> None:
        self.ends: dict[Partition, int] = {}
        """The offset after the last consumed record, by partition."""
        self._read: list[OwnedPartition] = []

    def add(self, owned: OwnedPartition, after: int) -> None:
        """Record that the application has consumed a partition (`owned`) up to the offset `after`, exclusive, in this
        transaction.
        """
        if owned.held is None:
            owned.held = owned.done
            self._read.append(owned)
        self.ends[owned.key] = after

    def check(self) -> None:
        """Check that this member still owns all consumed partitions. Raises StaleMember otherwise.

        The records of a lost partition are redelivered, so a transaction with their results must not commit.
        """
        if lost := sorted(owned.key for owned in self._read if owned.is_lost):
            names = ", ".join(f"{topic}/{number}" for topic, number in lost)
            raise StaleMember(
                "this transaction read from partitions that may have been reassigned to other consumers, so their "
                f"records will be redelivered: {names}"
            )

    def end(self, *, is_committed: bool) -> None:
        """End the transaction. If it was aborted or its outcome is unknown, the member restarts its partitions from the
        consumer group's committed offsets.
        """
        for owned in self._read:
            assert owned.held is not None
            if not is_committed:
                owned.done = owned.held
                owned.is_leaving = True
            owned.held = None
