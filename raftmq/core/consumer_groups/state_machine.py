"""The state machine of a group coordinator, which derives consumer groups by applying its committed log in order."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups import commands, state_codec
from raftmq.core.consumer_groups.commands import Change
from raftmq.core.consumer_groups.coordinator_machine import CoordinatorMachine
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.pending_offsets import EXPIRY_MS, ProducerEpoch
from raftmq.core.consumer_groups.types import TopicMetadata, TopicPartition
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.state_machine import StateKind
from raftmq.errors import PreconditionFailed, RaftmqError, UnknownGroup, UnknownMember

GROUPS_MAX = 10_000
"""The maximum number of groups per coordinator. Every replica holds them in memory."""
UNUSED_GROUP_MS = 7 * 86_400_000
"""By default, a group that has nothing to remember expires after this long without use."""

StateRow = tuple[StateKind, bytes, bytes | None]
Result = RaftmqError | list[RaftmqError | None] | None
"""The result of a change: an error, an error or None for each offset of a commit, or None for success."""


class GroupsMachine(CoordinatorMachine):
    """The state machine that holds the consumer groups of one group coordinator."""

    def __init__(self) -> None:
        super().__init__()
        self.groups: dict[str, ConsumerGroup] = {}
        self.producers: dict[tuple[str, ProducerId], ProducerEpoch] = {}
        """The producers whose transactions commit offsets in a group, in order of last use. They outlive the group,
        because a late commit would otherwise recreate it.
        """
        self._dirty: set[str] = set()
        self._dirty_offsets: set[tuple[str, TopicPartition]] = set()
        self._dirty_producers: set[tuple[str, ProducerId]] = set()

    # -- rows ------------------------------------------------------------------------------------------------------

    def _restore(self, stored: Iterable[tuple[StateKind, bytes, bytes]]) -> None:
        offsets: list[tuple[bytes, bytes]] = []
        producers: list[tuple[bytes, bytes]] = []
        for kind, key, value in stored:
            if kind is StateKind.CONSUMER_GROUP:
                group = state_codec.decode_group(key, value)
                self.groups[group.name] = group
            elif kind is StateKind.COMMITTED_OFFSET:
                offsets.append((key, value))
            elif kind is StateKind.PENDING_OFFSETS:
                producers.append((key, value))
            else:
                self._restore_applied_row(kind, key, value)
        rest = offsets or producers
        assert self.applied_index > 0 or not (self.groups or rest), "consumer groups without an applied row"
        for key, value in offsets:
            name, partition = state_codec.decode_offset_key(key)
            self.groups[name].offsets[partition] = state_codec.decode_offset(value)
        self._restore_producers(producers)

    def _restore_producers(self, stored: Iterable[tuple[bytes, bytes]]) -> None:
        restored: list[tuple[int, tuple[str, ProducerId], ProducerEpoch]] = []
        for key, value in stored:
            name, producer_id = state_codec.decode_producer_key(key)
            producer, offsets = state_codec.decode_producer(value)
            restored.append((producer.log_tick, (name, producer_id), producer))
            for partition, position in offsets:
                self.groups[name].pending.put(producer_id, partition, position)
        self.producers = {
            producer_key: producer for _, producer_key, producer in sorted(restored, key=lambda item: item[:2])
        }
        for group in self.groups.values():
            group.pending.changed.clear()

    def take_changed_rows(self) -> list[StateRow]:
        """Return the key-value pairs of persisted state that changed since the last call, in key order. They must be
        written to disk atomically.
        """
        if self._taken_index == self.applied_index:
            return []
        self._taken_index = self.applied_index
        taken: list[StateRow] = [self._applied_row()]
        for name in sorted(self._dirty):
            group = self.groups.get(name)
            value = None if group is None else state_codec.encode_group(group)
            taken.append((StateKind.CONSUMER_GROUP, state_codec.group_key(name), value))
        offsets: list[StateRow] = []
        for name, partition in self._dirty_offsets:
            group = self.groups.get(name)
            committed = None if group is None else group.offsets.get(partition)
            value = None if committed is None else state_codec.encode_offset(committed)
            offsets.append((StateKind.COMMITTED_OFFSET, state_codec.offset_key(name, partition), value))
        taken += sorted(offsets, key=lambda row: row[1])
        producers: list[StateRow] = [
            (StateKind.PENDING_OFFSETS, state_codec.producer_key(*producer_key), self._encode_producer(producer_key))
            for producer_key in self._dirty_producers
        ]
        taken += sorted(producers, key=lambda row: row[1])
        self._dirty.clear()
        self._dirty_offsets.clear()
        self._dirty_producers.clear()
        return taken

    def _encode_producer(self, producer_key: tuple[str, ProducerId]) -> bytes | None:
        """Encode a transactional producer's state in one consumer group for storage, or return None if that state is
        gone.
        """
        producer = self.producers.get(producer_key)
        group = self.groups.get(producer_key[0])
        if producer is None:
            return None
        return state_codec.encode_producer(
            producer, {} if group is None else group.pending.for_producer(producer_key[1])
        )

    def all_rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        """Return the whole state as key-value pairs for storage, sorted by (kind, key). ``restore`` rebuilds exactly
        this state from them.
        """
        groups = sorted((state_codec.group_key(name), group) for name, group in self.groups.items())
        offsets = [
            (state_codec.offset_key(name, partition), state_codec.encode_offset(committed))
            for name, group in self.groups.items()
            for partition, committed in group.offsets.items()
        ]
        producers = [
            (state_codec.producer_key(*producer_key), self._encode_producer(producer_key) or b"")
            for producer_key in self.producers
        ]
        return [
            self._applied_row(),
            *((StateKind.CONSUMER_GROUP, key, state_codec.encode_group(group)) for key, group in groups),
            *((StateKind.COMMITTED_OFFSET, key, value) for key, value in sorted(offsets)),
            *((StateKind.PENDING_OFFSETS, key, value) for key, value in sorted(producers)),
        ]

    # -- applying --------------------------------------------------------------------------------------------------

    def apply(self, entry: LogEntry) -> list[Result]:
        """Apply a committed entry and return the result of each consumer group change in it. If it raises PoisonEntry,
        nothing changed.
        """
        command = self._command_of(entry, commands.decode)
        # Nothing below can fail.
        self._forget_expired_producers(entry.log_tick)
        results: list[Result] = []
        match command:
            case commands.TrimRaftLog(index):
                self._trim(index, entry)
            case commands.Changes(changes):
                results = [self._apply_change(name, change, entry) for name, change in changes]
        self._mark_applied(entry)
        return results

    def _apply_change(self, name: str, change: Change, entry: LogEntry) -> Result:
        """Apply one consumer group change. A rejected change leaves the state as it was."""
        if isinstance(change, commands.EndTransaction):
            self._end_transaction(name, change, entry)
            return None
        try:
            self._check_producer_epoch(name, change)
            group = self._get_or_create_group(name, change)
            result = self._dispatch_change(group, change, entry)
        except RaftmqError as error:
            return error
        self.groups[name] = group
        if not isinstance(change, commands.Commit | commands.SetOffsets) or group.is_new:
            self._dirty.add(name)
        group.is_new = False
        self._mark_dirty_or_drop(name, group)
        return result

    def _mark_dirty_or_drop(self, name: str, group: ConsumerGroup) -> None:
        """Mark the consumer group's changes to be written to disk, and drop the group if it has no members and no
        offsets.
        """
        self._dirty_producers.update((name, producer_id) for producer_id in group.pending.changed)
        group.pending.changed.clear()
        if group.is_forgettable:
            del self.groups[name]
            self._dirty.add(name)

    # -- transactions ----------------------------------------------------------------------------------------------

    def _check_producer_epoch(self, name: str, change: Change) -> None:
        """Reject a transactional offset commit from a stale producer epoch (FencedProducer), or one that arrives before
        the producer's previous transaction has ended in this consumer group (NotReady).
        """
        if not isinstance(change, commands.Commit) or not change.producer_id:
            return
        producer = self.producers.get((name, change.producer_id))
        if producer is not None:
            producer.check_may_commit(
                change.producer_epoch, is_open=self._has_open_transaction(name, change.producer_id)
            )

    def _has_open_transaction(self, name: str, producer_id: ProducerId) -> bool:
        group = self.groups.get(name)
        return group is not None and bool(group.pending.for_producer(producer_id))

    def _note_producer_activity(
        self, name: str, producer_id: ProducerId, epoch: int, entry: LogEntry, number: int = 0
    ) -> None:
        """Update a transactional producer's epoch and time of last activity in the consumer group `name`. If the entry
        commits or aborts a transaction, `number` is the sequence number of that transaction marker.
        """
        producer = self.producers.pop((name, producer_id), None)
        last_end = producer.last_end if producer is not None and producer.epoch == epoch else 0
        self.producers[name, producer_id] = ProducerEpoch(epoch, entry.log_tick, number or last_end)
        self._dirty_producers.add((name, producer_id))

    def _end_transaction(self, name: str, end: commands.EndTransaction, entry: LogEntry) -> None:
        """Apply a transaction's commit or abort, unless it was applied already.

        The producer is remembered even if the group is gone.
        """
        producer_id = end.producer_id
        group = self.groups.get(name)
        producer = self.producers.get((name, producer_id))
        is_open = self._has_open_transaction(name, producer_id)
        if producer and producer.has_applied_marker(
            end.producer_epoch, is_new_epoch=end.is_new_epoch, number=end.number, is_open=is_open
        ):
            return
        self._note_producer_activity(name, producer_id, end.producer_epoch, entry, end.number)
        if group is not None:
            counting = group.end_transaction(producer_id, entry.log_tick, entry.wall_ms, commit=end.commit)
            self._dirty_offsets.update((name, key) for key in counting)
            self._mark_dirty_or_drop(name, group)

    def _forget_expired_producers(self, log_tick: int) -> None:
        """Forget expired producers that have no open transaction."""
        gone: list[tuple[str, ProducerId]] = []
        for producer_key, producer in self.producers.items():
            if log_tick - producer.log_tick < EXPIRY_MS:
                break
            if not self._has_open_transaction(*producer_key):
                gone.append(producer_key)
        for producer_key in gone:
            del self.producers[producer_key]
            self._dirty_producers.add(producer_key)

    # -- groups ----------------------------------------------------------------------------------------------------

    def _get_or_create_group(self, name: str, change: Change) -> ConsumerGroup:
        group = self.groups.get(name)
        if group is not None:
            return group
        match change:
            case commands.Join() | commands.SetOffsets() | commands.SetClassicMembers() | commands.Commit(member_id=""):
                if len(self.groups) >= GROUPS_MAX:
                    raise PreconditionFailed(
                        f"the group coordinator has reached the limit of {GROUPS_MAX} consumer groups", field="group"
                    )
                return ConsumerGroup(name)
            case commands.Commit() | commands.ConfirmRevocation() | commands.Leave():
                raise UnknownMember(f"consumer group {name} has no members", field="member_id")
            case _:
                raise UnknownGroup(f"there is no consumer group {name}", field="group")

    def validate_change(self, name: str, change: Change) -> None:
        """Validate a consumer group change before it is proposed, by raising the error that applying it would cause.

        This also checks the limits on what replicas hold. The coordinator enforces those, not the log, so concurrent
        requests may exceed them together.
        """
        if isinstance(change, commands.EndTransaction):
            return
        self._check_producer_epoch(name, change)
        group = self._get_or_create_group(name, change)
        match change:
            case commands.Join(member):
                group.check_subscription_limit(member)
            case commands.Leave(member_id) | commands.ExpireMember(member_id) | commands.ConfirmRevocation(member_id):
                group.member(member_id)
            case commands.Commit(member_id, _, offsets):
                group.check_may_commit(member_id)
                group.check_offset_metadata_limit(offsets)
            case commands.SetOffsets(offsets):
                group.check_empty()
                group.check_offset_metadata_limit(offsets)
            case commands.DeleteOffsets(_, unread_in):
                group.check_no_new_readers(unread_in)
            case commands.DeleteGroup() | commands.MarkEmpty() | commands.ExpireGroup():
                group.check_empty()
                if not isinstance(change, commands.MarkEmpty):
                    group.check_no_pending_offsets()

    def _dispatch_change(self, group: ConsumerGroup, change: Change, entry: LogEntry) -> Result:
        match change:
            case commands.Join(member, assignor, facts):
                before = dict(group.facts)
                group.join(member, assignor, facts)
                self._start_new_partitions_at_zero(group, before, entry)
            case commands.Leave(member_id) | commands.ExpireMember(member_id):
                group.leave(member_id)
            case commands.ConfirmRevocation(member_id, epoch, partitions):
                group.confirm(member_id, epoch, partitions)
            case commands.Commit():
                return self._commit_offsets(group, change, entry)
            case commands.TopicsChanged(facts, deleted):
                before = dict(group.facts)
                lost = group.on_topics_changed(facts, deleted)
                self._dirty_offsets.update((group.name, key) for key in lost)
                self._start_new_partitions_at_zero(group, before, entry)
            case commands.SetOffsets(offsets):
                group.set_offsets(offsets, entry.log_tick, entry.wall_ms)
                self._dirty_offsets.update((group.name, key) for key, _ in offsets)
            case commands.DeleteOffsets(partitions, unread_in):
                group.delete_offsets(partitions, unread_in)
                self._dirty_offsets.update((group.name, key) for key in partitions)
            case commands.SetClassicMembers(members):
                group.set_classic_members(members)
            case commands.MarkEmpty():
                group.start_expiry_timer(entry.log_tick)
            case commands.DeleteGroup() | commands.ExpireGroup():
                group.check_empty()
                group.check_no_pending_offsets()
                if isinstance(change, commands.ExpireGroup):
                    group.check_may_expire(change.resting_since, change.as_of)
                self._dirty_offsets.update((group.name, key) for key in group.offsets)
                group.offsets.clear()
        return None

    def _commit_offsets(self, group: ConsumerGroup, change: commands.Commit, entry: LogEntry) -> Result:
        results = group.commit(change, entry.log_tick, entry.wall_ms)
        committed = [key for (key, _), error in zip(change.offsets, results, strict=True) if error is None]
        if not change.producer_id:
            self._dirty_offsets.update((group.name, key) for key in committed)
        elif committed:
            self._note_producer_activity(group.name, change.producer_id, change.producer_epoch, entry)
        return results

    def _start_new_partitions_at_zero(
        self, group: ConsumerGroup, before: Mapping[str, TopicMetadata], entry: LogEntry
    ) -> None:
        added = group.start_new_partitions_at_zero(before, entry.log_tick, entry.wall_ms)
        self._dirty_offsets.update((group.name, key) for key in added)
