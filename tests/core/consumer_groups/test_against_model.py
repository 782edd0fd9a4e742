"""The invariants of a consumer group whose members join, confirm late or never, expire and return in any order.

Each member of the model behaves as a client does: it reads its last assignment until it confirms a revocation or
expires.
"""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, consumes, invariant, rule

from raftmq.core.consumer_groups.commands import Commit, ConfirmRevocation, ExpireMember, Join, Leave
from raftmq.core.consumer_groups.types import Assignor, Position, TopicMetadata, TopicPartition
from raftmq.errors import RaftmqError
from tests.core.consumer_groups.build import Log, joining
from tests.states import restarted

pytestmark = pytest.mark.extended

TOPICS = (TopicMetadata("orders", 7, 5), TopicMetadata("bills", 8, 2))
PARTITIONS = [key for topic in TOPICS for key in topic.all_partitions()]


class MemberView:
    """The state that a member's client holds."""

    def __init__(self) -> None:
        self.epoch = 0
        self.reads: set[TopicPartition] = set()
        self.is_alive = True
        """As the coordinator has it."""


class GroupAgainstModel(RuleBasedStateMachine):
    members = Bundle("members")

    def __init__(self) -> None:
        super().__init__()
        self.log = Log()
        self.known: dict[str, MemberView] = {}
        self.committed: dict[TopicPartition, int] = {}
        self.delayed: list[tuple[str, ConfirmRevocation | Commit]] = []

    @rule(
        target=members,
        topics=st.sets(st.sampled_from(TOPICS), min_size=1),
        assignor=st.sampled_from([None, *Assignor]),
    )
    def join(self, topics: set[TopicMetadata], assignor: Assignor | None) -> str:
        name = f"m{len(self.known)}"
        self.known[name] = MemberView()
        self.log.do(joining(name, *sorted(topics, key=lambda topic: topic.topic_id), assignor=assignor))
        return name

    @rule(name=members, topics=st.sets(st.sampled_from(TOPICS), min_size=1))
    def read_others(self, name: str, topics: set[TopicMetadata]) -> None:
        if self.known[name].is_alive:
            self.log.do(joining(name, *sorted(topics, key=lambda topic: topic.topic_id)))

    @rule(name=members)
    def hear(self, name: str) -> None:
        """Apply a heartbeat response: start reading the new partitions immediately, and revoke nothing yet."""
        member = self.known[name]
        if member.is_alive:
            member.epoch = self.log.group.epoch
            member.reads |= set(self.log.group.assigned_partitions(name))

    @rule(name=members, arrives=st.booleans())
    def stop_and_confirm(self, name: str, arrives: bool) -> None:
        """It stops what it was not told to read; the confirmation arrives now, or some time."""
        member = self.known[name]
        if not member.is_alive:
            return
        self.hear(name)
        keeps = set(self.log.group.assigned_partitions(name))
        gives_up = tuple(sorted((member.reads | set(self.log.group.partitions_to_revoke(name))) - keeps))
        member.reads &= keeps
        self.delayed.append((name, ConfirmRevocation(name, member.epoch, gives_up)))
        if arrives:
            self._arrive(len(self.delayed) - 1)

    @rule(
        name=members,
        partition=st.sampled_from([key for topic in TOPICS for key in topic.all_partitions()]),
        arrives=st.booleans(),
    )
    def commit(self, name: str, partition: TopicPartition, arrives: bool) -> None:
        offset = max(self.committed.values(), default=0) + 1
        sent = Commit(name, self.known[name].epoch, ((partition, Position(offset)),))
        self.delayed.append((name, sent))
        if arrives:
            self._arrive(len(self.delayed) - 1)

    @rule(at=st.integers(0, 50))
    def something_arrives(self, at: int) -> None:
        if self.delayed:
            self._arrive(at % len(self.delayed))

    def _arrive(self, at: int) -> None:
        name, change = self.delayed.pop(at)
        if "billing" not in self.log.machine.groups:
            return
        owners = dict(self.log.group.owners)
        (result,) = self.log.apply(change)
        if isinstance(change, Commit) and not isinstance(result, RaftmqError):
            ((partition, position),) = change.offsets
            assert result is not None
            if result[0] is None:
                assert owners[partition].member_id == name, "only its owner commits"
                assert change.epoch >= owners[partition].since
                assert position.offset >= self.committed.get(partition, 0)
                self.committed[partition] = position.offset

    @rule(name=consumes(members), leaves=st.booleans())
    def go(self, name: str, leaves: bool) -> None:
        """It leaves, having stopped; or it is taken for dead, and what it believes counts no more."""
        member = self.known[name]
        member.is_alive = False
        member.reads = set()
        self.log.do(Leave(name) if leaves else ExpireMember(name, "silent"))

    @rule()
    def start_over(self) -> None:
        """A replica that begins with the rows is the same."""
        self.log.machine = restarted(self.log.machine)

    @invariant()
    def nobody_reads_what_another_one_reads(self) -> None:
        readers = Counter(key for member in self.known.values() for key in member.reads)
        assert all(count == 1 for count in readers.values()), readers

    @invariant()
    def everything_that_is_read_has_a_target_and_an_owner(self) -> None:
        group = self.log.machine.groups.get("billing")
        if group is None:
            return
        read = {name for member in group.members.values() for name in member.topics}
        wanted = {key for topic in TOPICS if topic.name in read for key in topic.all_partitions()}
        assert group.target.keys() == wanted
        assert group.owners.keys() >= wanted

    @invariant()
    def committed_offsets_are_those_that_were_acknowledged(self) -> None:
        group = self.log.machine.groups.get("billing")
        found = {} if group is None else {key: offset.position.offset for key, offset in group.offsets.items()}
        assert found == self.committed

    def teardown(self) -> None:
        """Once all have stopped what they have to, everybody has what it should."""
        for _ in range(2):
            for name, member in self.known.items():
                if member.is_alive:
                    self.stop_and_confirm(name, True)
        group = self.log.machine.groups.get("billing")
        if group is not None:
            assert {key: owner.member_id for key, owner in group.owners.items()} == group.target


TestStorm = GroupAgainstModel.TestCase
TestStorm.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def test_member_is_assigned_only_topics_it_subscribes_to() -> None:
    log = Log()
    log.do(Join(joining("a", TOPICS[1]).member, None, TOPICS))
    assert {key.topic_id for key in log.group.assigned_partitions("a")} == {8}
