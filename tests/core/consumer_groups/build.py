"""Helpers that apply consumer group commands to a state machine, without Raft."""

from __future__ import annotations

from raftmq.core.consumer_groups.commands import Change, Changes, Join, encode, required_entry_version
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.state_machine import GroupsMachine, Result
from raftmq.core.consumer_groups.types import Assignor, Member, TopicMetadata, TopicPartition
from raftmq.errors import RaftmqError
from tests.node.coordinator.fakes import entry

GROUP = "billing"
ORDERS = TopicMetadata("orders", 7, 4)


def key(partition: int, topic_id: int = ORDERS.topic_id) -> TopicPartition:
    return TopicPartition(topic_id, partition)


def joining(member_id: str, *topics: TopicMetadata, instance_id: str = "", assignor: Assignor | None = None) -> Join:
    facts = topics or (ORDERS,)
    names = tuple(fact.name for fact in facts)
    return Join(Member(member_id, names, 30_000, 60_000, instance_id=instance_id), assignor, facts)


class Log:
    """A groups state machine and the entries that are applied to it."""

    def __init__(self, machine: GroupsMachine | None = None) -> None:
        self.machine = GroupsMachine() if machine is None else machine
        self.tick = 0

    @property
    def group(self) -> ConsumerGroup:
        return self.machine.groups[GROUP]

    def apply(self, *changes: Change, group: str = GROUP) -> list[Result]:
        """Apply all changes in one entry."""
        self.tick += 10
        command = Changes(tuple((group, change) for change in changes))
        return self.machine.apply(
            entry(self.machine, encode(command), tick=self.tick, version=required_entry_version(command))
        )

    def do(self, change: Change, group: str = GROUP) -> list[RaftmqError | None]:
        """Apply one change, which must be accepted."""
        (result,) = self.apply(change, group=group)
        assert not isinstance(result, RaftmqError), result
        return result or []

    def refused(self, change: Change, group: str = GROUP) -> RaftmqError:
        before = self.machine.all_rows()[1:]
        (result,) = self.apply(change, group=group)
        assert isinstance(result, RaftmqError)
        assert self.machine.all_rows()[1:] == before, "a refused change changes nothing"
        return result

    def assigned(self, member_id: str) -> set[int]:
        return {one.partition for one in self.group.assigned_partitions(member_id)}

    def revoking(self, member_id: str) -> set[int]:
        return {one.partition for one in self.group.partitions_to_revoke(member_id)}
