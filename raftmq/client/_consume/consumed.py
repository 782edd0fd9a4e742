"""What a member of a group reads while a transaction of its program is open.

Its records are done when the transaction is committed, and come again when it is not. So until then the member does not
commit them by itself, and keeps their partitions for as long as a rebalance can wait.
"""

from __future__ import annotations

from raftmq.client._consume.commits import Owned
from raftmq.client._consume.membership import Partition
from raftmq.errors import StaleMember


class Consumed:
    """The records that the program gets, with the one that it had in hand when the transaction began."""

    def __init__(self) -> None:
        self.ends: dict[Partition, int] = {}
        """The offset after the last record, by partition."""
        self._read: list[Owned] = []

    def add(self, owned: Owned, after: int) -> None:
        """The program gets records of `owned` below the offset `after`."""
        if owned.held is None:
            owned.held = owned.done
            self._read.append(owned)
        self.ends[owned.key] = after

    def check(self) -> None:
        """Raises StaleMember where a partition may be another member's by now: its records come again, and a
        transaction with their results must not be committed."""
        if lost := sorted(owned.key for owned in self._read if owned.is_lost):
            names = ", ".join(f"{topic}/{number}" for topic, number in lost)
            raise StaleMember(f"records of this transaction may be others' by now, and come again: {names}")

    def end(self, *, is_committed: bool) -> None:
        """The transaction has ended. If it is not committed, or nobody knows, the member is to begin its partitions
        anew, where the group has committed them."""
        for owned in self._read:
            assert owned.held is not None
            if not is_committed:
                owned.done, owned.is_leaving = owned.held, True
            owned.held = None
