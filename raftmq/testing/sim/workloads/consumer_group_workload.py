"""The consumer group workload: member processes that run the real client, and the history of their requests.

A member joins, reads, commits, leaves, dies or misses its session timeout. A record is *processed* when the application
has finished with it. After the faults, all live members stay (one joins if there is none) until every partition has one
live owner and all offsets are committed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any

from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition as Position
from raftmq.client.types import ConsumedRecord
from raftmq.common.rpc import AnyMethod
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.errors import (
    DataLoss,
    FencedMember,
    NotFound,
    RaftmqError,
    UnknownGroup,
)
from raftmq.errors import Outcome as Applied
from raftmq.testing.clients.group_member import (
    OffsetCommit,
    RecordedOffsetCalls,
    set_member_id_factory,
    simulate_process_pause,
    try_commit,
)
from raftmq.testing.history.history import Commit, Group, OffsetSpan, PartitionOwnership, Read
from raftmq.testing.sim.models.client_history import Partition, partition_name
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.scenarios.consumer_group_scenario import GroupPlan, MemberLifetime, rack_of
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.process import Process
from raftmq.v1 import groups_pb2


@dataclass(slots=True)
class GroupHistory:
    """Records the history of one consumer group, whose topics exist for the whole run."""

    told: Group
    """The history that the properties check."""
    new_time: Callable[[], int]
    counts: Counter[str]
    note: Callable[[str, str], None]
    """Adds an event to the trace."""
    begins_at_most: Callable[[Partition], int]
    """The highest offset at which a group that begins now may begin."""
    is_timely: bool
    """Whether clocks are accurate in this run, so that members and coordinators agree on when sessions end."""
    alive: dict[str, set[str]] = field(default_factory=dict)
    """The live processes of each instance id."""
    rivals: set[str] = field(default_factory=set)
    """Processes that share or shared an instance id. Each of their joins replaces the other process."""

    def note_member_started(self, process: str, instance: str) -> None:
        self.counts["members started"] += 1
        if not instance:
            return
        alive = self.alive.setdefault(instance, set())
        alive.add(process)
        if len(alive) > 1:
            self.rivals |= alive

    def note_member_left(self, process: str, instance: str) -> None:
        """Record that a process has left the consumer group permanently."""
        if instance:
            self.alive[instance].discard(process)

    def note_assignment(self, member: str, epoch: int, partition: Partition) -> None:
        """Record that the coordinator assigned a partition to a member in `epoch`."""
        self.counts["partitions taken up"] += 1
        self.note(member, f"owns {partition_name(partition)} epoch {epoch}")
        self.told.owned.append(PartitionOwnership(self.new_time(), member, epoch, partition_name(partition)))

    def note_record_delivered(self, member: str, partition: Partition, offset: int) -> None:
        """Record that the consumer returned a record to the application."""
        is_timely = self.is_timely and member.rpartition(".")[0] not in self.rivals
        time = self.new_time()
        self.told.given.append(OffsetSpan(time, member, partition_name(partition), offset, offset + 1, is_timely))

    def note_processed(self, member: str, partition: Partition, offset: int) -> None:
        self.counts["records processed by members"] += 1
        self.told.processed.append(OffsetSpan(self.new_time(), member, partition_name(partition), offset, offset + 1))

    # -- commits -----------------------------------------------------------------------------------------------------

    def begin_commit(
        self, member: str, epoch: int, offsets: Mapping[Partition, int], starts: Collection[Partition] = ()
    ) -> list[Commit]:
        """Record a commit request.

        `starts` are the partitions for which it sets the group's starting offset before reading.
        """
        commits = []
        for partition, offset in sorted(offsets.items()):
            begins = partition in starts
            most = self.begins_at_most(partition) if begins else None
            commits.append(Commit(member, epoch, partition_name(partition), offset, self.new_time(), begins, most))
        self.told.commits += commits
        return commits

    def note_commit_result(self, commit: Commit, answer: Answer, reason: str = "") -> None:
        self.counts[f"group commits {answer.value}"] += 1
        self.note(commit.member, f"commits {commit.partition} {commit.offset}: {answer.value} {reason}")
        commit.returned, commit.outcome = self.new_time(), answer.outcome

    # -- questions ---------------------------------------------------------------------------------------------------

    def begin_offsets_request(self) -> int:
        """Record that a client requests the committed offsets, and return the time of the request."""
        return self.new_time()

    def note_offsets_response(self, since: int, asked: Collection[Partition], offsets: Mapping[Partition, int]) -> None:
        """Record the response. A partition that is missing from `offsets` has no committed offset."""
        self.counts["committed offsets answered"] += 1
        named_offsets = {partition_name(partition): offset for partition, offset in offsets.items()}
        self.told.reads.append(Read(since, self.new_time(), named_offsets, frozenset(map(partition_name, asked))))


RETRY_S = 0.2


class _RecordedOffsetCalls(RecordedOffsetCalls):
    """Records every offset commit and offset fetch of one member."""

    def __init__(self, consumer: GroupConsumer, history: GroupHistory) -> None:
        super().__init__(consumer)
        self._history = history

    async def call(self, method: AnyMethod, request: Any, **options: Any) -> Any:
        if isinstance(request, groups_pb2.FetchOffsetsRequest):
            question = self._history.begin_offsets_request()
            answer = await super().call(method, request, **options)
            offsets = {
                Partition(committed.topic, committed.partition): committed.offset for committed in answer.offsets
            }
            asked = [Partition(topic.topic, number) for topic in request.topics for number in topic.partitions]
            self._history.note_offsets_response(question, asked, offsets)
            return answer
        return await super().call(method, request, **options)

    @contextmanager
    def record_commit(self, commit: OffsetCommit) -> Iterator[None]:
        offsets = {Partition(*key): offset for key, offset in commit.offsets.items()}
        starts = {Partition(*key) for key in commit.starts}
        commits = self._history.begin_commit(commit.member_id, commit.epoch, offsets, starts)
        try:
            yield
        except RaftmqError as error:
            self._record_commit_results(commits, _outcome_of_error(error), error.reason)
            raise
        except asyncio.CancelledError:
            self._record_commit_results(commits, Answer.UNKNOWN, "CANCELLED")
            raise
        refused = {partition_name(Partition(*key)): reason for key, reason in commit.refused.items()}
        for recorded_commit in commits:
            if (reason := refused.get(recorded_commit.partition)) is None:
                self._history.note_commit_result(recorded_commit, Answer.OK)
            else:
                self._history.note_commit_result(
                    recorded_commit, Answer.UNKNOWN if commit.is_doubtful else Answer.FAILED, reason
                )

    def _record_commit_results(self, commits: Sequence[Commit], answer: Answer, reason: str) -> None:
        for commit in commits:
            self._history.note_commit_result(commit, answer, reason)


def _outcome_of_error(error: RaftmqError) -> Answer:
    return {Applied.NOT_APPLIED: Answer.FAILED, Applied.APPLIED: Answer.OK}.get(error.outcome, Answer.UNKNOWN)


class Member:
    def __init__(self, group: ConsumerGroupWorkload, life: MemberLifetime, name: str) -> None:
        self.life = life
        self.name = name
        self.consumer: GroupConsumer | None = None
        self.is_leaving = False
        self._group = group
        self._plan = group.plan
        self._history = group.history
        self.process, self._client = group.cluster.client(name)
        self._rng = Random(f"member {name} {group.cluster.plan.seed}")
        self._member_id_count = 0
        self._oversleeps = life.oversleeps
        self._is_processing = False
        self._assigned_event = asyncio.Event()
        self._lifetime_task: asyncio.Task[None] | None = None
        self._read_task: asyncio.Task[None] | None = None

    @property
    def is_alive(self) -> bool:
        return self.process.is_alive and self._lifetime_task is not None and not self._lifetime_task.done()

    def start(self) -> None:
        self._history.note_member_started(self.name, self.life.instance)
        self._lifetime_task = self._group.cluster.spawn(self.process, self._run_lifetime())

    def leave(self) -> None:
        """Finish the current record and leave the consumer group. Must be called on the member's event loop."""
        self.is_leaving = True
        if self._read_task is not None and not self._is_processing:
            self._read_task.cancel()

    async def visit(self) -> None:
        await retry_until_done(self._client.__aenter__)
        self.consumer = self._create_consumer()
        async with self.consumer as consumer:
            await self._assigned_event.wait()
            await consumer.commit()

    def _create_consumer(self) -> GroupConsumer:
        plan = self._plan
        consumer = self._client.group_consumer(
            sorted(self._group.cluster.plan.topics),
            plan.name,
            commit=plan.commit,
            commit_interval_ms=plan.commit_interval_ms,
            assignor=plan.assignor,
            instance_id=self.life.instance,
            session_timeout_ms=plan.session_ms,
            rebalance_timeout_ms=plan.rebalance_ms,
            client_id=self.name,
            max_bytes=plan.max_bytes,
            max_wait_ms=self._rng.choice((100, 500)),
            unavailable_timeout_ms=5_000,
            on_assigned=self._on_partitions_assigned,
            on_revoked=lambda partitions: None,
            on_lost=self._on_partitions_lost,
            rack=rack_of(self._group.cluster.plan, self.life.at),
        )
        set_member_id_factory(consumer, self._new_id)
        _RecordedOffsetCalls(consumer, self._history).install()
        return consumer

    def _on_partitions_assigned(self, partitions: Sequence[Position]) -> None:
        assert self.consumer is not None
        for topic, number in partitions:
            self._history.note_assignment(
                self.consumer.member_id, self.consumer._membership.epoch, Partition(topic, number)
            )
        self._assigned_event.set()

    def _on_partitions_lost(self, partitions: Sequence[Position]) -> None:
        self._history.counts["partitions lost"] += len(partitions)

    def _new_id(self) -> str:
        self._member_id_count += 1
        return f"{self.name}.{self._member_id_count}"

    # -- life --------------------------------------------------------------------------------------------------------

    async def _run_lifetime(self) -> None:
        await self._stay_in_group()
        self._history.note_member_left(self.name, self.life.instance)

    async def _stay_in_group(self) -> None:
        """Stay in the consumer group until the member has to leave or is fenced."""
        await retry_until_done(self._client.__aenter__)
        while not self.is_leaving:
            self.consumer = self._create_consumer()
            try:
                async with self.consumer as consumer:
                    await self._run_read_task(consumer)
            except FencedMember:
                self._history.counts["members fenced"] += 1
                return
            except RaftmqError as error:
                self._history.counts[f"member {error.reason}"] += 1
                if not error.retriable and not isinstance(error, (NotFound, DataLoss)):
                    raise
                await asyncio.sleep(RETRY_S)
            finally:
                self.consumer = None

    async def _run_read_task(self, consumer: GroupConsumer) -> None:
        if self.is_leaving:
            return
        self._is_processing = False
        self._read_task = asyncio.create_task(self._read(consumer))
        try:
            await asyncio.wait([self._read_task])
            if not self._read_task.cancelled():
                self._read_task.result()
        finally:
            self._read_task.cancel()
            self._read_task = None

    async def _read(self, consumer: GroupConsumer) -> None:
        if self.life.by_batches:
            async with aclosing(consumer.batches()) as batches:  # type: ignore[type-var]
                async for batch in batches:
                    await self._process(consumer, batch.records)
                    if self.is_leaving:
                        return
        async for record in consumer:
            await self._process(consumer, (record,))
            if self.is_leaving:
                return

    async def _process(self, consumer: GroupConsumer, records: Sequence[ConsumedRecord]) -> None:
        self._is_processing = True
        history = self._history
        plan = self._plan
        rng = self._rng
        member = consumer.member_id
        key = Partition(records[0].topic, records[0].partition)
        for record in records:
            history.note_record_delivered(member, key, record.offset)
        if plan.process_ms:
            await asyncio.sleep(rng.expovariate(1.0) * plan.process_ms / 1000)
        for record in records:
            history.note_processed(member, key, record.offset)
        if self._oversleeps and not self._group.is_over:
            length = self._oversleeps
            self._oversleeps = 0
            history.counts["members overslept"] += 1
            await simulate_process_pause(consumer, lambda: asyncio.sleep(length / 1_000_000))
        elif plan.commit == "manual" and (self._group.is_over or rng.random() < 0.5):
            await try_commit(consumer)
        self._is_processing = False


class ConsumerGroupWorkload:
    """All members of the consumer group in one simulation."""

    def __init__(self, cluster: SimCluster, plan: GroupPlan) -> None:
        self.plan = plan
        self.cluster = cluster
        oracle = cluster.checker.oracle
        group_record = oracle.record.groups[plan.name] = Group(plan.name, at_most_once=plan.commit == "before")
        self.history = GroupHistory(
            group_record,
            oracle.next_unique_time,
            oracle.counts,
            cluster.trace_event,
            self._max_start_offset,
            plan.is_timely,
        )
        self.is_over = False
        """Whether the faults are over."""
        self.partitions = cluster.plan.partitions
        self.members: list[Member] = []
        self._asked_to_leave: set[str] = set()
        """Members that were asked to leave. A paused member has not noticed yet."""
        self._offset_poller: tuple[Process, ClientTask, asyncio.Task[None]] | None = None

    def _max_start_offset(self, partition: Partition) -> int:
        """Return the highest offset at which the consumer group may start reading a partition.

        It is 0 unless queue groups have removed completed records, which they do without waiting for consumer groups
        that start later.
        """
        histories = self.cluster.checker.histories
        log = histories.of_partition(*partition)
        return 0 if log is None or not histories.metadata().queue_groups else log.end

    # -- the run -----------------------------------------------------------------------------------------------------

    def warm_up_coordinator(self, limit: int) -> None:
        """If the scenario asks for it, join and leave the consumer group once, so that it has a coordinator before
        faults begin."""
        if not self.plan.is_primed:
            return
        first = Member(self, MemberLifetime(0, 0, "leave"), "g-first")
        visited = self.cluster.spawn(first.process, first.visit())
        self.cluster.expect(limit, visited.done, "the first member of the consumer group did not finish")

    def start(self) -> None:
        for number, life in enumerate(self.plan.lives):
            self.cluster.agenda.after(life.at, self._start_member, life, f"g{number}")
        process, client = self.cluster.client("g-asks")
        task = ClientTask("g-asks", client, self.cluster.checker.oracle, Random(f"asks {self.cluster.plan.seed}"))
        self._offset_poller = process, task, self.cluster.spawn(process, self._poll_committed_offsets(task))

    def _start_member(self, life: MemberLifetime, name: str) -> None:
        if self.is_over:
            return
        member = Member(self, life, name)
        self.members.append(member)
        self.cluster.trace_event("members", f"{name} begins")
        member.start()
        after = self.cluster.agenda.after
        if life.nap[1]:
            after(max(0, life.nap[0] - life.at), self._pause_member, member, life.nap[1])
        if life.end != "stay":
            after(life.length, self._stop_member, member)

    def _pause_member(self, member: Member, length: int) -> None:
        if not self.is_over and member.is_alive:
            self.history.counts["members stopped for a while"] += 1
            member.process.pause()
            self.cluster.agenda.after(length, member.process.resume)

    def _stop_member(self, member: Member) -> None:
        if self.is_over or not member.is_alive:
            return
        self.cluster.trace_event("members", f"{member.name} {member.life.end}")
        if member.life.end == "kill":
            self.history.counts["members killed"] += 1
            member.process.kill()
            self.history.note_member_left(member.name, member.life.instance)
        else:
            self._asked_to_leave.add(member.name)
            member.process.post(member.leave)

    def heal(self) -> None:
        """Stop injecting faults into members, so that the live ones stay in the consumer group.

        A new member joins unless one without an instance id stays, because members that share an id may fence each
        other.
        """
        self.is_over = True
        for member in self.members:
            member.process.resume()
        staying = [
            member
            for member in self.members
            if member.is_alive and not member.is_leaving and member.name not in self._asked_to_leave
        ]
        if not any(not member.life.instance for member in staying):
            last = Member(self, MemberLifetime(0, 0, "stay"), "g-last")
            self.members.append(last)
            last.start()

    def end(self, limit: int) -> None:
        """Wait for the consumer group to recover, then let all members leave. Each step may take `limit`
        microseconds."""
        self.cluster.expect_well(limit, self.unrecovered_reason, "the consumer group did not recover")
        for member in self.members:
            if member.is_alive:
                member.process.post(member.leave)
        assert self._offset_poller is not None, "it has begun"
        process, task, asking = self._offset_poller
        process.post(task.end)
        self.cluster.expect(
            limit,
            lambda: asking.done() and not any(member.is_alive for member in self.members),
            "the consumer group's members did not finish",
        )

    # -- questions ---------------------------------------------------------------------------------------------------

    async def _poll_committed_offsets(self, task: ClientTask) -> None:
        await retry_until_done(task.client.__aenter__)
        while not task.should_stop():
            await task.rest(task.rng.uniform(0.05, 0.4))
            question = self.history.begin_offsets_request()
            try:
                committed_offsets = await task.client.groups.committed(self.plan.name, timeout_ms=3_000)
            except UnknownGroup:
                # A node that is cut off may not know the groups topic yet, so this error is counted but allowed.
                self.history.counts["groups denied"] += 1
                continue
            except RaftmqError as error:
                self.history.counts[f"committed {error.reason}"] += 1
                continue
            offsets = {Partition(*key): committed.offset for key, committed in committed_offsets.items()}
            self.history.note_offsets_response(question, self.partitions, offsets)

    # -- the end -----------------------------------------------------------------------------------------------------

    def unrecovered_reason(self) -> str:
        """Return why the consumer group has not recovered after the faults, or an empty string if it has."""
        assemblies = self.cluster.node_cores
        groups = [
            group
            for node_core in assemblies
            for group in node_core.coordinator.led_groups()
            if group.name == self.plan.name
        ]
        if len(groups) != 1:
            return f"{len(groups)} nodes coordinate the group"
        [group] = groups
        living = {
            member.consumer.member_id: member.consumer
            for member in self.members
            if member.is_alive and member.consumer is not None
        }
        if unknown := sorted(group.members.keys() - living.keys()):
            return f"{unknown} are still members, but their processes are not running"
        image = assemblies[0].controller.image
        for key in self.partitions:
            topic = image.topics[key.topic]
            position = TopicPartition(topic.topic_id, key.number)
            owner = group.owners.get(position)
            reads = sorted(name for name, consumer in living.items() if tuple(key) in consumer.assignment)
            if owner is None or reads != [owner.member_id]:
                return f"{key} is assigned to {owner}, but is read by {reads}"
            at = topic.partitions[key.number].group
            ends = [
                node_core.replicas.groups[at].machine.next_offset
                for node_core in assemblies
                if node_core.replicas.leads(at)
            ]
            committed = group.offsets.get(position)
            if len(ends) != 1 or committed is None or committed.position.offset != ends[0]:
                return f"{key}: the committed offset is {committed}, but the leaders' end offsets are {ends}"
        return ""
