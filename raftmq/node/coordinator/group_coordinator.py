"""The consumer group coordinator. It responds to members from its state machine, and writes to the Raft log only for
changes: joins, leaves, confirmed revocations, expiries and offset commits.

    heartbeat ──> session renewed (in memory) ──> anything to write? ── no ──> respond from the applied state
                                                      └─ yes ──> Proposals ──> log ──> applied ──> respond
    run       ──> expired sessions, changed topics ──> Proposals
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import nsmallest

import structlog

from raftmq.common.aligned_timers import sleep_until_aligned
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.gathering import gather_results
from raftmq.common.ids import GroupId, Term, Tick
from raftmq.core.consumer_groups import commands
from raftmq.core.consumer_groups.commands import Change
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.state_machine import GROUPS_MAX, UNUSED_GROUP_MS, GroupsMachine
from raftmq.core.consumer_groups.types import Assignor, Member, TopicMetadata, TopicPartition
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.share_groups import share_group
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import InvalidArgument, NotReady, RaftmqError, StaleMember, UnknownGroup, UnknownMember
from raftmq.node.coordinator.new_partition_offsets import initial_offset_commits
from raftmq.node.coordinator.proposal_batching import COMMAND_TIMEOUT_MS, Proposals
from raftmq.node.coordinator.sessions import GRACE_MS, Sessions
from raftmq.node.io_interfaces import Clock
from raftmq.node.partition.leader.transactions import Enlistments, TransactionEnd
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.scheduling.scheduler import Scheduler, current_user

_log = structlog.get_logger(__name__)

GROUPS_KEPT_MAX = GROUPS_MAX * 9 // 10
"""Beyond this number of groups, unused ones expire although they have offsets."""
REST_LOOK_MS = 60_000
"""The interval between checks for groups without members."""
TIME_PASSES_MS = 3_600_000
"""While a group is empty, an entry is written this often to advance log time. A restarted leader knows only the time of
the last entry, so it loses at most this much."""
EXPIRING_RETRY_MS = 100
"""The retry delay for a member that is being expired."""
INTERVAL_S = 0.2
"""The interval between checks for expired sessions and changed topics."""


@frozen
class MemberHeartbeat:
    """The state that a member reports. An empty `member.topics` keeps the previous subscription."""

    member: Member
    epoch: int
    assignor: Assignor | None
    owned: frozenset[TopicPartition]
    leave: bool = False


@frozen
class HeartbeatResult:
    """The response to a heartbeat, with the member's current assignment."""

    epoch: int
    assigned: tuple[TopicPartition, ...]
    topics: dict[int, str]
    """Names of the topics in `assigned`, by id."""
    session_timeout_ms: int
    is_settled: bool
    """Whether the member owns its whole target assignment, and has nothing to revoke."""


def _encode_changes(changes: Sequence[tuple[str, Change]]) -> tuple[int, bytes]:
    command = commands.Changes(tuple(changes))
    return commands.required_entry_version(command), commands.encode(command)


def _last_use(group: ConsumerGroup) -> int:
    return max(group.resting_since, group.last_commit_tick)


def _dispensable_groups(unused: Sequence[ConsumerGroup], total: int) -> list[ConsumerGroup]:
    """Return the `unused` groups that have no offsets, and as many of the others, least recently used first, as a
    coordinator with `total` groups must give up to keep room for new ones.
    """
    empty = [group for group in unused if not group.offsets]
    excess = max(0, total - len(empty) - GROUPS_KEPT_MAX)
    evicted = nsmallest(excess, (group for group in unused if group.offsets), key=_last_use)
    for group in evicted:
        _log.warning("deleting an unused consumer group to make room for new ones", group=group.name)
    return empty + evicted


class Coordinator:
    """Coordinates the consumer groups in those partitions of the internal groups topic that this node leads. Each node
    has one instance.

    `image` returns this node's metadata, and `is_current` whether that is up to date. `offsets_retention_ms` is how
    long an empty group is kept; 0 means forever. With None, a group that has offsets is kept while there is room.
    """

    def __init__(
        self,
        replicas: LocalReplicas,
        scheduler: Scheduler,
        image: Callable[[], MetadataImage],
        is_current: Callable[[], bool],
        clock: Clock,
        offsets_retention_ms: int | None = 0,
    ) -> None:
        self.proposals = Proposals[Change, list[RaftmqError | None] | None](replicas, clock, _encode_changes)
        self.grace_ms = GRACE_MS
        """The extra time that a newly elected coordinator adds to each member's session."""
        self._replicas = replicas
        self._scheduler = scheduler
        self._image = image
        self._is_metadata_current = is_current
        self._clock = clock
        self._sessions: dict[GroupId, Sessions] = {}
        self._enlistments: dict[GroupId, tuple[Term, Enlistments]] = {}
        self._change_events: dict[tuple[GroupId, str], asyncio.Event] = {}
        self._offsets_retention_ms = offsets_retention_ms
        self._next_empty_group_check: dict[GroupId, Tick] = {}
        self._maintenance_tasks: dict[GroupId, asyncio.Task[None]] = {}
        self._last_topic_checks: dict[GroupId, tuple[MetadataImage, int]] = {}
        # The metadata image and the sum of all group epochs when every group last had current topic metadata.
        self._topics_with_initial_offsets: dict[GroupId, Mapping[str, TopicRecord]] = {}
        """The topics as of the last check that found no group without an offset in an added partition."""

    # -- reads -----------------------------------------------------------------------------------------------------

    def machine(self, raft_group: GroupId) -> GroupsMachine:
        """Return the consumer group state machine of `raft_group`. Raises NotLeader or NoLeader."""
        machine = self.proposals.require_leader(raft_group).machine
        assert isinstance(machine, GroupsMachine), f"Raft group {raft_group} is not a consumer group coordinator"
        return machine

    async def linearizable_state(self, raft_group: GroupId, timeout_ms: int) -> GroupsMachine:
        """Return the consumer group state machine of `raft_group`, after a read barrier that makes the read
        linearizable.
        """
        await self._replicas.barrier(raft_group, timeout_ms)
        return self.machine(raft_group)

    def group(self, raft_group: GroupId, name: str) -> ConsumerGroup:
        """Return a consumer group. Raises NotLeader, NoLeader or UnknownGroup."""
        group = self.machine(raft_group).groups.get(name)
        if group is None:
            raise UnknownGroup(f"there is no consumer group {name}", field="group")
        return group

    def led_groups(self) -> list[ConsumerGroup]:
        """Return the consumer groups that this node coordinates, sorted by name."""
        groups = (group for raft_group in self._led_raft_groups() for group in self.machine(raft_group).groups.values())
        return sorted(groups, key=lambda group: group.name)

    def silence_ms(self, raft_group: GroupId, name: str, member_id: str) -> int:
        """Return the milliseconds since the member's last heartbeat, or since this coordinator took over."""
        return self._current_sessions(raft_group).silence_ms(name, member_id, self._clock.tick())

    # -- changes ---------------------------------------------------------------------------------------------------

    async def change(self, raft_group: GroupId, name: str, change: Change, timeout_ms: int) -> list[RaftmqError | None]:
        """Replicate a change to the consumer group `name` through Raft, and return the result. A change that the
        current state already rules out is rejected without being proposed.
        """
        self._expect_valid_change(raft_group, name, change)
        try:
            return await self.proposals.change(raft_group, name, change, timeout_ms) or []
        finally:
            if not isinstance(change, commands.Commit):
                self._wake_waiting(raft_group, name)

    def _expect_valid_change(self, raft_group: GroupId, name: str, change: Change) -> None:
        """Reject a change that the group's state rules out, or that would give a share group's name to a new group."""
        machine = self.machine(raft_group)
        machine.validate_change(name, change)
        is_new = name not in machine.groups and not isinstance(change, commands.EndTransaction)
        if is_new and share_group(self._image(), name).exists:
            raise InvalidArgument(
                f"{name} is a Kafka share group, so a consumer group needs another name",
                field="group",
                metadata={"group_type": "share"},
            )

    async def heartbeat(
        self, raft_group: GroupId, name: str, heartbeat: MemberHeartbeat, wait_ms: int, timeout_ms: int
    ) -> HeartbeatResult:
        """Apply a member's heartbeat, and respond as soon as its assignment differs from the partitions that it reports
        owning.

        The wait ends after `wait_ms` or a third of the member's session, whichever is less, because a waiting member
        sends no heartbeats. Raises UnknownMember, FencedMember, StaleMember, PreconditionFailed, NotReady while the
        member is being expired, and the errors of ``change``.
        """
        member_id = heartbeat.member.member_id
        if heartbeat.leave:
            await self.change(raft_group, name, commands.Leave(member_id), timeout_ms)
            return HeartbeatResult(0, (), {}, heartbeat.member.session_timeout_ms, True)
        change = self._heartbeat_command(raft_group, name, heartbeat)
        if isinstance(change, commands.Join):
            for other, begun in self._new_partition_commits(raft_group):
                if other == name:
                    await self.change(raft_group, name, begun, timeout_ms)
        if change is not None:
            await self.change(raft_group, name, change, timeout_ms)
        member = self._member(raft_group, name, heartbeat)
        deadline = asyncio.get_running_loop().time() + min(wait_ms, member.session_timeout_ms // 3) / 1000
        self._expect_live_session(raft_group, name, member_id)
        self._current_sessions(raft_group).note_heartbeat(
            name, member_id, member.session_timeout_ms, self._clock.tick(), current_user()
        )
        while True:
            result = self._heartbeat_result(raft_group, name, heartbeat)
            self._expect_live_session(raft_group, name, member_id)
            left_s = deadline - asyncio.get_running_loop().time()
            is_changed = result.epoch != heartbeat.epoch or not heartbeat.owned.issuperset(result.assigned)
            if is_changed or left_s <= 0:
                return result
            await self._wait_for_group_change(raft_group, name, left_s)

    def _heartbeat_command(self, raft_group: GroupId, name: str, heartbeat: MemberHeartbeat) -> Change | None:
        """Return the command to replicate in response to a member's heartbeat (a join, a new subscription or a
        confirmed revocation), or None if the heartbeat changes nothing.
        """
        group = self.machine(raft_group).groups.get(name)
        member = heartbeat.member
        if heartbeat.epoch == 0:
            voter = replace(member, vote=heartbeat.assignor) if heartbeat.assignor else member
            return commands.Join(voter, None, self._topic_metadata(member.topics, group))
        existing_member = self._member(raft_group, name, heartbeat)
        assert group is not None
        if heartbeat.epoch > group.epoch:
            raise StaleMember(
                f"member epoch {heartbeat.epoch} is higher than the current epoch of consumer group {name}",
                field="member_epoch",
            )
        if member.topics and tuple(sorted(set(member.topics))) != existing_member.topics:
            return commands.Join(
                replace(existing_member, topics=member.topics), None, self._topic_metadata(member.topics, group)
            )
        given_up = tuple(
            key
            for key in group.partitions_to_revoke(existing_member.member_id)
            if key not in heartbeat.owned and group.owners[key].revoked <= heartbeat.epoch
        )
        return commands.ConfirmRevocation(existing_member.member_id, heartbeat.epoch, given_up) if given_up else None

    def _expect_live_session(self, raft_group: GroupId, name: str, member_id: str) -> None:
        if self._current_sessions(raft_group).is_expiring(name, member_id):
            raise NotReady(
                "the member's session has expired, and it is being removed from the group: call again shortly",
                field="member_id",
                retry_after_ms=EXPIRING_RETRY_MS,
            )

    def _member(self, raft_group: GroupId, name: str, heartbeat: MemberHeartbeat) -> Member:
        group = self.machine(raft_group).groups.get(name)
        if group is None:
            raise UnknownMember(f"consumer group {name} has no members", field="member_id")
        return group.member(heartbeat.member.member_id, heartbeat.member.instance_id)

    def _heartbeat_result(self, raft_group: GroupId, name: str, heartbeat: MemberHeartbeat) -> HeartbeatResult:
        member = self._member(raft_group, name, heartbeat)
        group = self.machine(raft_group).groups[name]
        assigned = group.assigned_partitions(member.member_id)
        names = {topic.topic_id: topic.name for topic in group.facts.values()}
        is_settled = group.is_settled(member.member_id)
        return HeartbeatResult(group.epoch, assigned, names, member.session_timeout_ms, is_settled)

    # -- transactions ----------------------------------------------------------------------------------------------

    async def commit_transactional_offsets(
        self,
        raft_group: GroupId,
        name: str,
        commit: commands.Commit,
        enlist: Callable[[], Awaitable[None]],
        timeout_ms: int,
    ) -> list[RaftmqError | None]:
        """Commit a consumer group's offsets as part of a transaction, after calling `enlist` to add the group to that
        transaction.

        This order ensures that the group is notified when the transaction commits or aborts, so that no offset stays
        pending forever.

        Raises NotReady if the transaction ended or the coordinator's term changed in between. The caller must then
        enlist again.
        """
        self._expect_valid_change(raft_group, name, commit)
        enlistments = self._enlistments_of(raft_group)
        enlistment = enlistments.begin(commit.producer_id)
        try:
            await enlist()
            self._enlistments_of(raft_group)  # voids the enlistment if the term has changed
            if enlistment.is_void:
                raise NotReady("the offsets were not committed, because the transaction may have just ended: try again")
            return await self.change(raft_group, name, commit, timeout_ms)
        finally:
            enlistments.end(enlistment)

    async def end_transaction(
        self, raft_group: GroupId, groups: Sequence[str], end: TransactionEnd, timeout_ms: int
    ) -> None:
        """Commit or abort the offsets that a producer's transaction has pending in the consumer groups `groups`.

        This is idempotent, and harmless for a group that no longer exists. Raises the errors of ``Proposals.change`` if
        the change cannot be replicated.
        """
        self._enlistments_of(raft_group).invalidate(end.producer_id)
        change = commands.EndTransaction(end.producer_id, end.epoch, end.commit, end.is_new_epoch, end.number)
        await asyncio.gather(*(self.proposals.change(raft_group, name, change, timeout_ms) for name in groups))

    def _enlistments_of(self, raft_group: GroupId) -> Enlistments:
        """Return the tracker of the transactional offset commits that are waiting for their consumer group to be added
        to a transaction. There is one tracker per Raft term.

        Those of earlier terms are invalidated. Raises NotLeader or NoLeader.
        """
        term = self.proposals.require_leader(raft_group).node.term
        known_term, enlistments = self._enlistments.get(raft_group, (term, None))
        if enlistments is None or known_term != term:
            if enlistments is not None:
                enlistments.invalidate_all()
            enlistments = Enlistments()
            self._enlistments[raft_group] = term, enlistments
        return enlistments

    # -- waiting ---------------------------------------------------------------------------------------------------

    async def _wait_for_group_change(self, raft_group: GroupId, name: str, wait_s: float) -> None:
        changed = self._change_events.setdefault((raft_group, name), asyncio.Event())
        try:
            async with asyncio.timeout(wait_s):
                await changed.wait()
        except TimeoutError:
            pass

    def _wake_waiting(self, raft_group: GroupId, name: str) -> None:
        changed = self._change_events.pop((raft_group, name), None)
        if changed is not None:
            changed.set()

    # -- maintenance -----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        try:
            while True:
                await sleep_until_aligned(INTERVAL_S)
                self.run_maintenance()
                if not (self._sessions or self._change_events or self._maintenance_tasks):
                    await self._replicas.wait_until_coordinating(GroupsMachine)
        finally:
            for task in self._maintenance_tasks.values():
                task.cancel()

    def run_maintenance(self) -> None:
        """Run periodic maintenance: expire members, apply topic changes, and wake callers whose consumer group has a
        new coordinator.

        Each Raft group gets its own task, so that one without a quorum does not delay the others.
        """
        now = self._clock.tick()
        led = self._led_raft_groups()
        for raft_group in self._sessions.keys() - set(led):
            del self._sessions[raft_group]
            self._last_topic_checks.pop(raft_group, None)
            self._topics_with_initial_offsets.pop(raft_group, None)
        for raft_group, name in list(self._change_events):
            if raft_group not in led:
                self._wake_waiting(raft_group, name)
        for raft_group, task in list(self._maintenance_tasks.items()):
            if task.done():
                del self._maintenance_tasks[raft_group]
                task.result()
        for raft_group in led:
            if (
                raft_group not in self._maintenance_tasks
                and self.machine(raft_group).groups
                and (due := self._due_commands(raft_group, now))
            ):
                self._maintenance_tasks[raft_group] = asyncio.create_task(
                    self._propose_due(raft_group, due), name=f"tend-groups-{raft_group}"
                )

    def _due_commands(self, raft_group: GroupId, now: Tick) -> list[tuple[str, Change]]:
        due: list[tuple[str, Change]] = []
        for name, member_id, why in self._current_sessions(raft_group).expired_members(
            now, self._scheduler.timeout_extension_s
        ):
            _log.info("group member expired", group=name, member=member_id, reason=why)
            due.append((name, commands.ExpireMember(member_id, why)))
        return (
            due
            + self._topic_refresh_commands(raft_group)
            + self._new_partition_commits(raft_group)
            + self._empty_group_commands(raft_group, now)
        )

    async def _propose_due(self, raft_group: GroupId, due: list[tuple[str, Change]]) -> None:
        """Propose the maintenance commands in `due`. Commands that are rejected or time out are retried later."""
        sessions = self._sessions.get(raft_group)
        changes = (self.change(raft_group, name, change, COMMAND_TIMEOUT_MS) for name, change in due)
        answers = await gather_results(changes)
        for (name, change), answer in zip(due, answers, strict=True):
            is_decided = not isinstance(answer, RaftmqError) or isinstance(answer, UnknownMember | UnknownGroup)
            if sessions is not None and isinstance(change, commands.ExpireMember) and is_decided:
                sessions.finish_expiry(name, change.member_id)

    def _led_raft_groups(self) -> list[GroupId]:
        led = self._replicas.led_internal_groups.items()
        return sorted(
            raft_group
            for raft_group, replica in led
            if isinstance(replica.machine, GroupsMachine) and replica.can_serve()
        )

    def _current_sessions(self, raft_group: GroupId) -> Sessions:
        """Return the member sessions of the current Raft term. All sessions restart when the term changes."""
        group = self.proposals.require_leader(raft_group)
        sessions = self._sessions.get(raft_group)
        if sessions is None or sessions.term != group.node.term:
            sessions = self._sessions[raft_group] = Sessions(
                group.node.term, self.machine(raft_group), self._clock.tick(), self.grace_ms
            )
        return sessions

    def _empty_group_commands(self, raft_group: GroupId, now: Tick) -> list[tuple[str, Change]]:
        """Return the commands that mark consumer groups without members as empty, and that expire them after the
        retention time.

        Retention uses log time, which advances only with entries, so an entry is written occasionally while a group is
        empty.
        """
        if now < self._next_empty_group_check.get(raft_group, Tick(0)):
            return []
        self._next_empty_group_check[raft_group] = Tick(now + REST_LOOK_MS)
        machine = self.machine(raft_group)
        retention = UNUSED_GROUP_MS if self._offsets_retention_ms is None else self._offsets_retention_ms
        log_tick = self.proposals.require_leader(raft_group).stamp(now, self._clock.wall_ms()).log_tick
        due: list[tuple[str, Change]] = []
        unused: list[ConsumerGroup] = []
        for name, group in sorted(machine.groups.items()):
            if group.members or group.classic is not None or group.pending or not retention:
                continue
            if not group.resting_since:
                due.append((name, commands.MarkEmpty()))
            elif log_tick - retention >= _last_use(group):
                unused.append(group)
            elif not due and log_tick - machine.log_tick >= TIME_PASSES_MS:
                due.append((name, commands.MarkEmpty()))
        if self._offsets_retention_ms is None:
            unused = _dispensable_groups(unused, len(machine.groups))
        return due + [(group.name, commands.ExpireGroup(group.resting_since, log_tick - retention)) for group in unused]

    def expect_topics_up_to_date(self, raft_group: GroupId, topic_ids: Iterable[int]) -> None:
        """Raise NotReady unless this node knows the topics `topic_ids`, and all consumer groups in `raft_group`
        have been updated with the current topic metadata.
        """
        has_heard = all(map(self._image().has_seen_topic_creation, topic_ids)) and self._is_metadata_current()
        if not has_heard or self._topic_refresh_commands(raft_group):
            raise NotReady("some consumer groups have not received the topic's metadata yet")

    def _new_partition_commits(self, raft_group: GroupId) -> list[tuple[str, Change]]:
        """Return the commits that start consumer groups at offset 0 in partitions that were added to their topics."""
        image = self._image()
        if self._topics_with_initial_offsets.get(raft_group) is image.topics or not self._is_metadata_current():
            return []
        changes = initial_offset_commits(self.machine(raft_group).groups.values(), image)
        if not changes:
            self._topics_with_initial_offsets[raft_group] = image.topics
        return changes

    def _topic_refresh_commands(self, raft_group: GroupId) -> list[tuple[str, Change]]:
        """Return commands that refresh outdated topic metadata in consumer groups, or none if this node's metadata may
        be stale.
        """
        image = self._image()
        machine = self.machine(raft_group)
        epochs = sum(group.epoch for group in machine.groups.values())
        checked, checked_epochs = self._last_topic_checks.get(raft_group, (None, 0))
        if (checked is image and checked_epochs == epochs) or not self._is_metadata_current():
            return []
        changes: list[tuple[str, Change]] = []
        for name, group in sorted(machine.groups.items()):
            facts = self._topic_metadata(
                sorted({topic for member in group.members.values() for topic in member.topics}), group
            )
            topic_ids = {key.topic_id for key in (*group.offsets, *group.owners, *group.pending)}
            deleted = tuple(
                sorted(
                    topic_id
                    for topic_id in topic_ids
                    if image.has_seen_topic_creation(topic_id) and topic_id not in image.topic_names
                )
            )
            if deleted or {topic.name: topic for topic in facts} != group.facts:
                changes.append((name, commands.TopicsChanged(facts, deleted)))
        if not changes:
            self._last_topic_checks[raft_group] = (image, epochs)
        return changes

    def _topic_metadata(self, names: Iterable[str], group: ConsumerGroup | None) -> tuple[TopicMetadata, ...]:
        """Return the metadata of the existing topics among `names`. If the consumer group has newer metadata for a
        topic than this node, stored by the previous coordinator, that version is used.
        """
        image = self._image()
        previous_facts = {} if group is None else group.facts
        facts: list[TopicMetadata] = []
        for name in names:
            topic = image.topics.get(name)
            if name in previous_facts and _has_newer_topic_metadata(previous_facts[name], topic, image):
                facts.append(previous_facts[name])
            elif topic is not None and topic.kind is TopicKind.RECORDS:
                facts.append(_to_topic_metadata(topic, image))
        return tuple(facts)


def _has_newer_topic_metadata(metadata: TopicMetadata, topic: TopicRecord | None, image: MetadataImage) -> bool:
    """Return whether a consumer group's copy of a topic's metadata (`metadata`) is newer than this node's (`image`): it
    has a later topic id, or more partitions. Topics never shrink.
    """
    if topic is not None and topic.topic_id == metadata.topic_id:
        return metadata.partitions > len(topic.partitions)
    return not image.has_seen_topic_creation(metadata.topic_id)


def _to_topic_metadata(topic: TopicRecord, image: MetadataImage) -> TopicMetadata:
    racks = tuple(
        frozenset(
            image.nodes[replica.node].rack
            for replica in partition.replicas
            if replica.node in image.nodes and image.nodes[replica.node].rack
        )
        for partition in topic.partitions
    )
    return TopicMetadata(topic.name, topic.topic_id, len(topic.partitions), racks if any(racks) else ())
