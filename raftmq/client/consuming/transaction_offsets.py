"""Tracks the records that a group member has returned since its last transaction.

The next transaction covers all of them, also those that were returned before its block began. They count as processed
if it commits, and are redelivered otherwise. So from its first transaction on, a member commits nothing automatically,
and takes back what it has committed until then.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftmq.client.consuming.commits import OffsetCommitter, OwnedPartition, raise_first_rejection
from raftmq.client.consuming.membership import Partition
from raftmq.errors import NotFound, PreconditionFailed, StaleMember, UnknownMember
from raftmq.v1 import types_pb2


class TransactionOffsets:
    """The transactions' view of a member. `owned` is the member's own mapping of its partitions."""

    def __init__(self, owned: Mapping[Partition, OwnedPartition], committer: OffsetCommitter) -> None:
        self.is_used = False
        """Whether the member has ever been given to a transaction."""
        self.is_open = False
        self._owned = owned
        self._committer = committer
        self._ends: dict[OwnedPartition, int] = {}
        """The offsets that the open transaction commits."""
        self._dropped: set[Partition] = set()
        """The partitions that went to other members with records that the next transaction covers."""
        self._early_commits: dict[Partition, int] = {}
        """Where automatic commits must be rewound to."""
        self._is_too_late = False
        """Whether a partition has gone to another member after an automatic commit, which cannot be taken back."""

    def note_removed(self, owned: OwnedPartition) -> None:
        """Record that the member no longer reads a partition."""
        if owned.has_unconfirmed:
            self._dropped.add(owned.key)
        if not self.is_used and self._committer.committed.get(owned.key, -1) > owned.confirmed:
            self._is_too_late |= owned.has_unconfirmed

    def note_all_committed(self) -> None:
        """Record that the application has committed everything that was returned."""
        self._dropped.clear()
        self._is_too_late = False

    async def begin(self, *, has_committed_automatically: bool) -> None:
        """Begin a transaction. The caller must call `end`, also if this raises."""
        self.is_used = self.is_open = True
        self._ends = {}
        if has_committed_automatically:
            owned = self._owned.values()
            self._early_commits = {
                one.key: one.confirmed for one in owned if min(one.done, one.returned) > one.confirmed
            }
        await self.take_back_commits()
        if self._is_too_late:
            self._is_too_late = False
            raise PreconditionFailed(
                "before its first transaction, this consumer has committed records automatically and then given their "
                'partition away, so the transaction cannot cover them: create the consumer with commit="manual"',
                field="consumer",
            )

    async def take_back_commits(self) -> None:
        """Rewind the automatic commits from before the first transaction. After an error, call this again."""
        if self._early_commits:
            try:
                raise_first_rejection(await self._committer.commit(self._early_commits, rewind=True))
            except UnknownMember, StaleMember, NotFound:
                self._is_too_late = True
            self._early_commits = {}

    async def commit(self, transaction: types_pb2.Transaction) -> None:
        """Add the offsets to `transaction`. If this raises, as with StaleMember, the caller must abort."""
        self._ends = {owned: owned.returned_end for owned in self._owned.values() if owned.has_unconfirmed}
        self._check_still_owned()
        if self._ends:
            offsets = {owned.key: offset for owned, offset in self._ends.items()}
            await self._committer.commit_in_transaction(transaction, offsets)
            # Any member that has fetched the committed offsets in the meantime, including this one, starts before these
            # records. From now on, the coordinator withholds the offsets until the transaction ends.
            self._check_still_owned()

    def end(self, *, is_committed: bool) -> None:
        """End the transaction. If it was aborted or its outcome is unknown, the member restarts the partitions that it
        covered from the consumer group's committed offsets.
        """
        self.is_open = False
        self._dropped.clear()
        if is_committed:
            for owned, offset in self._ends.items():
                self._committer.committed[owned.key] = owned.confirmed = offset
            return
        for owned in self._owned.values():
            if owned.has_unconfirmed:
                owned.is_leaving = True
                owned.done = owned.returned = owned.confirmed

    def _check_still_owned(self) -> None:
        """Raise StaleMember if a partition was lost, because its records are redelivered to another member."""
        if lost := sorted(self._dropped | {owned.key for owned in self._ends if owned.is_lost}):
            names = ", ".join(f"{topic}/{number}" for topic, number in lost)
            raise StaleMember(
                "this transaction covers records from partitions that may have been reassigned to other consumers, so "
                f"they will be redelivered: {names}"
            )
