"""A coordinator replica that is behind the start of every log gets a snapshot and can then lead, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.consumer_groups.commands import Commit
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import Member, Position, TopicPartition
from raftmq.errors import StaleMember, UnknownMember
from raftmq.node.coordinator.group_coordinator import HeartbeatResult, MemberHeartbeat
from raftmq.settings import DepthLimit
from tests.node.controller.nodes import formed
from tests.support.coordinator.positions import Cluster

pytestmark = pytest.mark.extended

NAME = "readers"
SESSION_MS = 3_600_000


class Coordinators(Cluster):
    """The logs of groups are trimmed immediately, without waiting for a node that is down."""

    place: GroupId

    def begin_to_trim(self) -> None:
        self.begin(DepthLimit())
        self.place = self.coordinator_of(NAME)
        for number in self.nodes:
            upkeep = self.node_core(number).maintenance
            upkeep.tune(trim_interval=100, waited_for=100, reclaim_bytes=0, held_bytes_max=0)

    def machine(self, number: int) -> GroupsMachine:
        machine = self.group(number, self.place).machine
        assert isinstance(machine, GroupsMachine)
        return machine

    def known(self, number: int) -> ConsumerGroup:
        return self.machine(number).groups[NAME]

    def beat(self, member_id: str, epoch: int, *owned: int) -> HeartbeatResult:
        leader = self.leader(self.place)
        topics = ("orders",) if epoch == 0 else ()
        has = frozenset(TopicPartition(self.topic.topic_id, number) for number in owned)
        beat = MemberHeartbeat(Member(member_id, topics, SESSION_MS, SESSION_MS), epoch, None, has)
        return self.do(leader, self.node_core(leader).coordinator.heartbeat(self.place, NAME, beat, 0, 10_000))

    def commit_as(self, member_id: str, epoch: int, offset: int) -> None:
        self.change(NAME, Commit(member_id, epoch, ((self.key, Position(offset, "note")),)))

    @property
    def key(self) -> TopicPartition:
        return TopicPartition(self.topic.topic_id, 0)

    def offset(self, number: int) -> int:
        """Return the committed offset that this node knows, or 0 if there is none."""
        group = self.machine(number).groups.get(NAME)
        committed = None if group is None else group.offsets.get(self.key)
        return 0 if committed is None else committed.position.offset


@pytest.fixture
def cluster() -> Iterator[Coordinators]:
    with formed(Coordinators()) as cluster:
        cluster.begin_to_trim()
        yield cluster


def test_lagging_coordinator_replica_restores_groups_from_a_snapshot(cluster: Coordinators) -> None:
    joined = cluster.beat("a", 0)
    assert joined.assigned == (cluster.key,)
    cluster.commit_as("a", joined.epoch, 1)
    lead = cluster.leader(cluster.place)
    down = next(number for number in cluster.others(lead) if number != cluster.leader())
    cluster.until(lambda: cluster.offset(down) == 1)
    had = cluster.group(down, cluster.place).node.last_index
    before = cluster.group(down, cluster.place).row.generation
    cluster.stop(down)
    cluster.pass_time(2)
    waiting = cluster.beat("b", 0)  # there is nothing left for it, but it is a member
    assert waiting.assigned == ()
    for offset in range(2, 40):
        cluster.commit_as("a", waiting.epoch, offset)
    lead = cluster.leader(cluster.place)
    cluster.until(lambda: cluster.machine(lead).raft_start > had + 1)
    cluster.nodes[down].boot()
    applied = cluster.machine(lead).applied_index
    cluster.until(lambda: down in cluster.up() and cluster.machine(down).applied_index >= applied)
    assert cluster.group(down, cluster.place).row.generation != before, "it is another log, not the old one gone on"
    assert cluster.offset(down) == 39
    cluster.until(lambda: cluster.machine(down).applied_index == cluster.machine(lead).applied_index)
    assert cluster.machine(down).all_rows() == cluster.machine(lead).all_rows()

    replicas = cluster.node_core(lead).replicas
    cluster.until(lambda: down in replicas.in_sync(cluster.place))
    cluster.do(lead, _transfer(cluster, lead, down))
    cluster.until(lambda: cluster.group(down, cluster.place).can_serve())
    assert sorted(cluster.known(down).members) == ["a", "b"]
    assert cluster.beat("a", waiting.epoch, 0).assigned == (cluster.key,)
    assert cluster.beat("b", waiting.epoch).assigned == ()
    with pytest.raises(UnknownMember):
        cluster.commit_as("c", waiting.epoch, 50)
    with pytest.raises(StaleMember):
        cluster.beat("a", waiting.epoch + 1)
    cluster.commit_as("b", waiting.epoch, 50)
    assert cluster.offset(down) == 39, "it does not read the partition"
    cluster.commit_as("a", waiting.epoch, 40)
    assert cluster.offset(down) == 40


async def _transfer(cluster: Coordinators, source: int, target: int) -> None:
    cluster.node_core(source).replicas.transfer(cluster.place, NodeId(target))
