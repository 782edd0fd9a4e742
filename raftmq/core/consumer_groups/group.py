"""One consumer group, and the incremental rebalancing that never lets two members read the same partition.

Each partition has a *target*, the member that is to read it, and at most one *owner*, the member that may read it now.

    change of members or topics ──> epoch + 1, new targets
    owner is the target             it reads on, and notices nothing
    owner is not the target         it has to give the partition up: it stops, then confirms ──> no owner
    no owner                        the target owns it at once, since this epoch

A member waits only for members that own part of its target. Members learn of changes through heartbeats, which write
nothing to the log.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups.assignors import Assignment, assign
from raftmq.core.consumer_groups.classic_subscriptions import has_subscriber
from raftmq.core.consumer_groups.commands import Commit
from raftmq.core.consumer_groups.pending_offsets import PendingOffsets
from raftmq.core.consumer_groups.types import (
    Assignor,
    ClassicMembers,
    Member,
    OffsetAndMetadata,
    Ownership,
    Position,
    TopicMetadata,
    TopicPartition,
)
from raftmq.errors import (
    FencedMember,
    GroupNotEmpty,
    NotReady,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownMember,
)

MEMBERS_MAX = 1_000
OFFSETS_MAX = 20_000
SUBSCRIPTIONS_MAX = 100_000
"""The maximum number of subscriptions over all members. All are rewritten whenever a member joins or leaves."""
METADATA_BYTES_MAX = 4 << 20
"""The limit on offset metadata per group. Every replica holds it in memory."""


class ConsumerGroup:
    """The members, assignment and committed offsets of one consumer group.

    It is not thread-safe. A method that raises has changed nothing.

    Invariants: `owners` and `target` name only members; a partition has at most one owner; and once no member has
    anything to give up, the owners equal the targets.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_new = True
        """Whether no change has been applied to the group yet."""
        self.epoch = 0
        """The group epoch, which rises whenever the target assignment changes."""
        self.resting_since = 0
        """The log tick since which the group is known to be empty, or 0 if it is not."""
        self.assignor = Assignor.STICKY
        self.facts: dict[str, TopicMetadata] = {}
        """The metadata of the existing topics that members subscribe to, by name."""
        self.members: dict[str, Member] = {}
        self.classic: ClassicMembers | None = None
        """The members that use Kafka's classic protocol and assign partitions themselves. A group has either these or
        `members`.
        """
        self.owners: dict[TopicPartition, Ownership] = {}
        self.target: Assignment = {}
        self.offsets: dict[TopicPartition, OffsetAndMetadata] = {}
        self.pending = PendingOffsets()
        """The offsets committed in open transactions, which have not taken effect yet."""
        self._views: dict[str, tuple[tuple[TopicPartition, ...], tuple[TopicPartition, ...]]] = {}
        self._shares: Counter[str] = Counter()
        """The number of partitions in each member's target assignment, as of `_views`."""

    @property
    def is_forgettable(self) -> bool:
        """Whether the consumer group has no members and no offsets, so that it can be dropped."""
        return not self.members and not self.offsets and not self.pending and self.classic is None

    @property
    def size(self) -> int:
        """The number of members in the consumer group, whether they use gRPC or Kafka's protocol."""
        return len(self.members) if self.classic is None else len(self.classic.member_ids)

    @property
    def generation(self) -> int:
        """A number that changes whenever a member joins, leaves or changes its subscriptions."""
        return self.epoch if self.classic is None else self.classic.generation

    def uses_topic(self, topic_id: int, name: str) -> bool:
        """Whether a member subscribes to the topic, or has yet to give up a partition of it."""
        if self.classic is not None:
            return has_subscriber(self.classic, name)
        is_owned = any(key.topic_id == topic_id for key in self.owners)
        return is_owned or any(name in member.topics for member in self.members.values())

    def reads_topic(self, topic_id: int, name: str) -> bool:
        """Whether the group uses the topic now, or has an offset in it at which it may resume."""
        return self.uses_topic(topic_id, name) or any(key.topic_id == topic_id for key in self.offsets)

    # -- assignments ------------------------------------------------------------------------------------------------

    def assigned_partitions(self, member_id: str) -> tuple[TopicPartition, ...]:
        """Return the partitions that the member may read."""
        return self._assigned_and_revoked(member_id)[0]

    def partitions_to_revoke(self, member_id: str) -> tuple[TopicPartition, ...]:
        """Return the partitions that the member must give up and has not confirmed yet."""
        return self._assigned_and_revoked(member_id)[1]

    def is_settled(self, member_id: str) -> bool:
        """Return whether the member has finished rebalancing: it has its full target assignment and nothing
        to give up.
        """
        assigned, revoking = self._assigned_and_revoked(member_id)
        return len(assigned) == self._shares[member_id] and not revoking

    def member(self, member_id: str, instance_id: str = "") -> Member:
        """Return a member. Raises UnknownMember, or FencedMember if another member has taken over `instance_id`."""
        existing_member = self.members.get(member_id)
        if existing_member is not None:
            return existing_member
        if instance_id and any(member.instance_id == instance_id for member in self.members.values()):
            raise FencedMember(
                f"another member of consumer group {self.name} has taken over this static instance id",
                field="instance_id",
            )
        raise UnknownMember(
            f"consumer group {self.name} has no such member: its session expired, or it left. Join the group again",
            field="member_id",
        )

    def _assigned_and_revoked(self, member_id: str) -> tuple[tuple[TopicPartition, ...], tuple[TopicPartition, ...]]:
        if not self._views:
            partitions_by_member: dict[str, tuple[list[TopicPartition], list[TopicPartition]]] = {}
            for key, owner in sorted(self.owners.items()):
                keeps, gives_up = partitions_by_member.setdefault(owner.member_id, ([], []))
                (keeps if self.target.get(key) == owner.member_id else gives_up).append(key)
            self._views = {
                member: (tuple(keeps), tuple(gives_up)) for member, (keeps, gives_up) in partitions_by_member.items()
            }
            self._shares = Counter(self.target.values())
        return self._views.get(member_id, ((), ()))

    # -- members ---------------------------------------------------------------------------------------------------

    def join(self, member: Member, assignor: Assignor | None, facts: Iterable[TopicMetadata]) -> None:
        """Add `member` to the group, or update an existing member's topics or settings. `assignor` replaces the
        group's assignor, unless members vote for one.

        A member with an instance id replaces the member that has the same one. Raises PreconditionFailed if the group
        is full, or has members that use Kafka's protocol.
        """
        if self.classic is not None:
            raise PreconditionFailed(
                f"consumer group {self.name} has members that use Kafka's protocol, so gRPC members cannot join it",
                field="group",
            )
        existing_member = self.members.get(member.member_id)
        holder = existing_member or self._static_member(member.instance_id)
        if holder is None and len(self.members) >= MEMBERS_MAX:
            raise PreconditionFailed(
                f"consumer group {self.name} has reached the limit of {MEMBERS_MAX} members", field="group"
            )
        joined = self.epoch + 1 if existing_member is None else existing_member.joined_epoch
        member = replace(member, topics=tuple(sorted(set(member.topics))), joined_epoch=joined)
        chosen = assignor or self.assignor
        before = dict(self.facts)
        self._store_topic_metadata(facts)
        if existing_member == member and chosen is self.assignor and self.facts == before:
            return
        self.resting_since = 0
        if member.vote and self.assignor is not Assignor.STICKY and not self._count_assignor_votes():
            # The present members may have chosen it before there were votes.
            self.members = {name: replace(other, vote=self.assignor) for name, other in self.members.items()}
        if holder is not None and existing_member is None:
            self._replace_member(holder.member_id, member.member_id)
        self.members[member.member_id] = member
        self.assignor = chosen
        self._elect_assignor(holder)
        self._compute_target_assignment()

    def _count_assignor_votes(self) -> Counter[int]:
        """Count the members that ask for each assignor, beginning with the newest member."""
        voters = sorted((other.joined_epoch, name, other.vote) for name, other in self.members.items() if other.vote)
        return Counter(vote for _, _, vote in reversed(voters))

    def _elect_assignor(self, gone: Member | None) -> None:
        """Use the assignor that most members ask for, and let the newest member break a tie. If the member that is
        `gone` or replaced had the last vote, return to the default.
        """
        if votes := self._count_assignor_votes():
            self.assignor = Assignor(votes.most_common(1)[0][0])
        elif gone is not None and gone.vote:
            self.assignor = Assignor.STICKY

    def check_subscription_limit(self, member: Member) -> None:
        """Raise PreconditionFailed if adding `member` would exceed the group's limit on topic subscriptions."""
        others = sum(len(member_.topics) for name, member_ in self.members.items() if name != member.member_id)
        if others + len(member.topics) > SUBSCRIPTIONS_MAX:
            raise PreconditionFailed(
                f"the members of consumer group {self.name} have {others} topic subscriptions, and "
                f"{len(member.topics)} more would exceed the limit of {SUBSCRIPTIONS_MAX}",
                field="topics",
            )

    def leave(self, member_id: str) -> None:
        """Remove a member that has left or expired. Raises UnknownMember."""
        member = self.member(member_id)
        del self.members[member_id]
        self._elect_assignor(member)
        self._compute_target_assignment()

    def confirm(self, member_id: str, epoch: int, partitions: Iterable[TopicPartition]) -> None:
        """Record that a member has stopped reading the revoked `partitions`, so that they can be reassigned. `epoch` is
        the latest member epoch that it has seen. Raises UnknownMember.

        Partitions that are not being revoked are ignored. So are those revoked in a later epoch, because the member may
        have got them back in between.
        """
        self.member(member_id)
        revoking = set(self.partitions_to_revoke(member_id))
        for key in partitions:
            if key in revoking and self.owners[key].revoked <= epoch:
                revoking.discard(key)
                del self.owners[key]
        self._reconcile_ownership()

    def on_topics_changed(self, facts: Iterable[TopicMetadata], deleted: Iterable[int]) -> list[TopicPartition]:
        """Update the metadata of the subscribed topics, and drop the committed offsets of the `deleted` topics. Return
        the partitions whose offsets were dropped.
        """
        before = dict(self.facts)
        self.facts = {}
        self._store_topic_metadata(facts)
        gone = set(deleted)
        lost = sorted(key for key in self.offsets if key.topic_id in gone)
        for key in lost:
            del self.offsets[key]
        self.pending.forget([key for key in self.pending if key.topic_id in gone])
        self.owners = {key: owner for key, owner in self.owners.items() if key.topic_id not in gone}
        self._views = {}  # a topic without readers has no metadata here, but may still have an owner
        if self.facts != before:
            self._compute_target_assignment()
        return lost

    def start_new_partitions_at_zero(
        self, before: Mapping[str, TopicMetadata], log_tick: int, wall_ms: int
    ) -> list[TopicPartition]:
        """Commit offset 0 for each new partition of a topic that the group already read, and return those partitions.

        With start "latest", a member would otherwise skip the records that were sent to these partitions before they
        were assigned. Partitions can be added only from cluster version 8 on, so older nodes, which lack this rule,
        never have to apply it.
        """
        added = [
            key
            for name, topic in self.facts.items()
            if (previous := before.get(name)) is not None and previous.topic_id == topic.topic_id
            for key in topic.all_partitions()[previous.partitions :]
            if key not in self.offsets
        ]
        for key in added:
            self.offsets[key] = OffsetAndMetadata(Position(0), log_tick, wall_ms)
        return added

    def _static_member(self, instance_id: str) -> Member | None:
        """Return the member with this static membership id (Kafka's ``group.instance.id``).

        A member that rejoins may take the instance id of another. The lowest member id wins then, because the order of
        `members` differs between replicas.
        """
        held = (member for member in self.members.values() if member.instance_id == instance_id)
        return min(held, key=lambda member: member.member_id, default=None) if instance_id else None

    def _replace_member(self, old: str, new: str) -> None:
        """Replace the member `old` with `new`, which takes over its partitions."""
        del self.members[old]
        since = self.epoch + 1
        for key, owner in self.owners.items():
            if owner.member_id == old:
                self.owners[key] = Ownership(new, since)
        for key, member_id in self.target.items():
            if member_id == old:
                self.target[key] = new

    def _store_topic_metadata(self, facts: Iterable[TopicMetadata]) -> None:
        for topic in facts:
            self.facts[topic.name] = topic

    def _compute_target_assignment(self) -> None:
        """Start a new group epoch and compute the target assignment, after the members or topics changed."""
        self.epoch += 1
        read = {name for member in self.members.values() for name in member.topics}
        self.facts = {name: topic for name, topic in sorted(self.facts.items()) if name in read}
        members = [member for _, member in sorted(self.members.items())]
        # Start from the current owners, and from the targets of unowned partitions, so that assignments stay sticky.
        before = {**self.target, **{key: owner.member_id for key, owner in self.owners.items()}}
        self.target = assign(self.assignor, members, self.facts.values(), before)
        self._reconcile_ownership()

    def _reconcile_ownership(self) -> None:
        """Release the partitions of departed members, and give each unowned partition to the member that has it in the
        target assignment.
        """
        kept: dict[TopicPartition, Ownership] = {}
        for key, owner in self.owners.items():
            if owner.member_id not in self.members:
                continue
            if self.target.get(key) == owner.member_id:
                kept[key] = owner if owner.revoked == 0 else replace(owner, revoked=0)
            else:
                kept[key] = owner if owner.revoked else replace(owner, revoked=self.epoch)
        for key, member_id in sorted(self.target.items()):
            if key not in kept:
                kept[key] = Ownership(member_id, self.epoch)
        self.owners = kept
        self._views = {}

    # -- offsets ---------------------------------------------------------------------------------------------------

    def commit(self, change: Commit, log_tick: int, wall_ms: int) -> list[RaftmqError | None]:
        """Commit offsets, and return None or an error for each.

        Raises UnknownMember, StaleMember or GroupNotEmpty if the whole commit is rejected.
        """
        member_id = change.member_id
        epoch = change.epoch
        producer_id = change.producer_id
        self.check_may_commit(member_id)
        if self.classic is None and member_id and epoch > self.epoch:
            raise StaleMember(
                f"member epoch {epoch} is newer than the current epoch of consumer group {self.name}",
                field="member_epoch",
            )
        rewind = change.rewind or (self.classic is not None and not change.forbids_rewind)
        results: list[RaftmqError | None] = []
        for key, position in change.offsets:
            error = self._commit_error(member_id, epoch, key)
            if error is None:
                committed = self.offsets.get(key)
                current = self.pending.for_producer(producer_id).get(key) or (
                    None if committed is None else committed.position
                )
                error = self._overwrite_error(key, current, position, rewind=rewind)
            if error is None and producer_id:
                self.pending.put(producer_id, key, position)
            elif error is None:
                self._count(key, position, log_tick, wall_ms)
            results.append(error)
        return results

    def _count(self, key: TopicPartition, position: Position, log_tick: int, wall_ms: int) -> None:
        self.offsets[key] = OffsetAndMetadata(position, log_tick, wall_ms)
        if self.pending:
            self.pending.note_committed(key, position.offset)

    def end_transaction(
        self, producer_id: ProducerId, log_tick: int, wall_ms: int, *, commit: bool
    ) -> list[TopicPartition]:
        """Apply or discard the offsets of this producer's transaction, and return the partitions that changed."""
        taken = self.pending.take(producer_id)
        if not commit:
            return []
        for key, position in taken:
            self._count(key, position, log_tick, wall_ms)
        return [key for key, _ in taken]

    def check_may_commit(self, member_id: str) -> None:
        """Raise UnknownMember or GroupNotEmpty unless `member_id` may commit offsets. An empty id stands for a consumer
        outside the group.
        """
        if member_id:
            if self.classic is None or member_id not in self.classic.member_ids:
                self.member(member_id)
        elif self.members or self.classic is not None:
            raise GroupNotEmpty(
                f"consumer group {self.name} has active members, so only a member may commit offsets", field="member_id"
            )

    def check_owns_partitions(self, member_id: str, epoch: int, keys: Iterable[TopicPartition]) -> None:
        """Raise UnknownMember or StaleMember unless the member, at member epoch `epoch`, may commit offsets for all of
        these partitions.
        """
        self.check_may_commit(member_id)
        for key in keys:
            if (error := self._commit_error(member_id, epoch, key)) is not None:
                raise error

    def check_offset_metadata_limit(self, wanted: Sequence[tuple[TopicPartition, Position]]) -> None:
        """Raise PreconditionFailed if committing the `wanted` offsets would exceed the limit on the total size of the
        metadata strings that are stored with the group's offsets.
        """
        more = sum(len(position.metadata) for _, position in wanted)
        if not more:
            return
        replaced = {key for key, _ in wanted}
        kept = sum(len(offset.position.metadata) for key, offset in self.offsets.items() if key not in replaced)
        kept += self.pending.metadata_size()
        if kept + more > METADATA_BYTES_MAX:
            raise PreconditionFailed(
                f"the offsets of consumer group {self.name} have {kept} characters of metadata, and {more} more "
                f"would exceed the limit of {METADATA_BYTES_MAX}",
                field="offsets",
            )

    def _commit_error(self, member_id: str, epoch: int, key: TopicPartition) -> RaftmqError | None:
        """Return the error that bars the member from committing to this partition, if any."""
        if self.classic is not None:
            if epoch != self.classic.generation:
                return StaleMember(f"generation {epoch} is not the group's current generation", field="member_epoch")
        elif member_id:
            owner = self.owners.get(key)
            if owner is None or owner.member_id != member_id:
                return StaleMember("this partition is not currently assigned to the member", field="partition")
            if epoch < owner.since:
                return StaleMember(
                    f"the member was assigned this partition in epoch {owner.since}, so epoch {epoch} is stale",
                    field="member_epoch",
                )
        return None

    def _overwrite_error(
        self, key: TopicPartition, current: Position | None, position: Position, *, rewind: bool
    ) -> RaftmqError | None:
        """Return the error that prevents replacing the committed offset `current` with `position`, or None."""
        if current is None:
            may_be_full = len(self.offsets) + len(self.pending) >= OFFSETS_MAX  # some may be in both
            if may_be_full and key not in self.pending and len(self._partitions_with_offsets()) >= OFFSETS_MAX:
                return PreconditionFailed(
                    f"consumer group {self.name} has reached the limit of {OFFSETS_MAX} committed offsets"
                )
            return None
        if position.offset < current.offset and not rewind:
            return PreconditionFailed(
                f"offset {current.offset} is already committed: reset the offsets to move to an earlier one",
                field="offset",
                metadata={"committed_offset": str(current.offset)},
            )
        return None

    def _partitions_with_offsets(self) -> Collection[TopicPartition]:
        """Return the partitions with a committed offset, including offsets of open transactions."""
        return self.offsets.keys() | set(self.pending) if self.pending else self.offsets.keys()

    def set_offsets(self, wanted: Sequence[tuple[TopicPartition, Position]], log_tick: int, wall_ms: int) -> None:
        """Reset offsets, overriding earlier commits and open transactions. Raises GroupNotEmpty or
        PreconditionFailed.
        """
        self.check_empty()
        if len({*self._partitions_with_offsets(), *(key for key, _ in wanted)}) > OFFSETS_MAX:
            raise PreconditionFailed(f"consumer group {self.name} can have at most {OFFSETS_MAX} committed offsets")
        self.pending.forget(key for key, _ in wanted)
        for key, position in wanted:
            self.offsets[key] = OffsetAndMetadata(position, log_tick, wall_ms)

    def delete_offsets(self, partitions: Collection[TopicPartition], unread_in: int = 0) -> None:
        """Delete committed and pending offsets. Raises GroupNotEmpty."""
        self.check_no_new_readers(unread_in)
        for key in partitions:
            self.offsets.pop(key, None)
        self.pending.forget(partitions)

    def start_expiry_timer(self, log_tick: int) -> None:
        """Start the expiry timer of an empty consumer group, unless it is running. Raises GroupNotEmpty."""
        self.check_empty()
        self.resting_since = self.resting_since or max(1, log_tick)

    def check_may_expire(self, resting_since: int, as_of: int) -> None:
        """Check that the consumer group may be expired: it has been empty since `resting_since`, and has had no offset
        commit after `as_of`. Raises GroupNotEmpty or PreconditionFailed otherwise.
        """
        self.check_empty()
        if self.resting_since != resting_since or self.last_commit_tick > as_of:
            raise PreconditionFailed(
                f"consumer group {self.name} cannot be expired because a member has joined or offsets were committed "
                "since it became idle",
                field="group",
            )

    @property
    def last_commit_tick(self) -> int:
        """The time of the consumer group's latest offset commit, on the monotonic clock that log entries carry, or 0 if
        it has no committed offsets.
        """
        return max((committed.log_tick for committed in self.offsets.values()), default=0)

    def check_no_new_readers(self, unread_in: int) -> None:
        """Check that no consumer can have started reading a topic whose offsets are about to be deleted. `unread_in` is
        the consumer group generation in which no member read the topic. Raises GroupNotEmpty if the generation has
        changed since then and the group has members.
        """
        if unread_in != self.generation:
            self.check_empty()

    def check_no_pending_offsets(self) -> None:
        """Raise NotReady while an open transaction has committed offsets in this consumer group."""
        if self.pending:
            raise NotReady(
                f"consumer group {self.name} has pending offsets in an open transaction: retry when it has ended",
                field="group",
            )

    def check_empty(self) -> None:
        """Raise GroupNotEmpty if the consumer group has members."""
        if self.size:
            raise GroupNotEmpty(f"consumer group {self.name} has {self.size} members: stop them first", field="group")

    def set_classic_members(self, members: ClassicMembers | None) -> None:
        """Set the members that use Kafka's protocol. Raises GroupNotEmpty if the group has gRPC members."""
        if self.members:
            raise GroupNotEmpty(
                f"consumer group {self.name} has gRPC members, so Kafka clients cannot join it", field="group"
            )
        self.classic = members
        self.resting_since = 0
