"""Invariants of the consumer group state that coordinators hold."""

from __future__ import annotations

from raftmq.common.ids import GroupId, LogIndex
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.testing.sim.invariants.base import Invariant, ReplicaObservation

Offsets = dict[tuple[str, TopicPartition], int]


class MonotonicCommittedOffsets(Invariant):
    """O2: the committed offsets that a coordinator has applied never decrease.

    The exceptions are an offset reset and the deletion of the group or its topic, which no seed performs.
    """

    name = "O2 committed offsets only grow"

    def __init__(self) -> None:
        self._last_applied_offsets: dict[GroupId, tuple[LogIndex, Offsets]] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if not isinstance(machine, GroupsMachine):
            return
        index, before = self._last_applied_offsets.get(observation.group_id, (LogIndex(0), {}))
        if machine.applied_index <= index:
            return
        now: Offsets = {
            (name, key): committed.position.offset
            for name, group in machine.groups.items()
            for key, committed in group.offsets.items()
        }
        for (name, key), offset in before.items():
            self.require(
                now.get((name, key), offset) >= offset,
                f"{name}, {key}: the committed offset was {offset} at entry {index}, but is {now.get((name, key))} at "
                f"entry {machine.applied_index}",
            )
        self._last_applied_offsets[observation.group_id] = machine.applied_index, now


class OwnersAreMembers(Invariant):
    """O4: a coordinator records only members of the consumer group as owners or assignees of partitions. No
    exception."""

    name = "O4 one owner"

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if not isinstance(machine, GroupsMachine):
            return
        for name, group in machine.groups.items():
            for key, owner in group.owners.items():
                self.require(
                    owner.member_id in group.members and owner.since <= group.epoch,
                    f"{name}: {key} is owned by {owner}, but the group has the members {sorted(group.members)} in "
                    f"epoch {group.epoch}",
                )
            unknown = sorted({member for member in group.target.values() if member not in group.members})
            self.require(not unknown, f"{name}: the target assignment includes {unknown}, which are not members")


State = list[tuple[object, ...]]


class GroupCoordinatorsAgree(Invariant):
    """O6: coordinator replicas that have applied the same entries have the same consumer group state.

    A replica that loads the persisted state of another one reaches the same state and would persist the same data. No
    exception.
    """

    name = "O6 equal groups"

    def __init__(self) -> None:
        self._states: dict[GroupId, dict[LogIndex, State]] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if (
            not isinstance(machine, GroupsMachine)
            or machine.applied_index == 0
            or not observation.has_applied_new_entries
        ):
            return
        states = self._states.setdefault(observation.group_id, {})
        state = _comparable_state(machine)
        where = f"group {observation.group_id} at applied index {machine.applied_index}: {observation.group.me}"
        first = states.get(machine.applied_index)
        if first is None:
            states[machine.applied_index] = state
            rows = machine.all_rows()
            again = GroupsMachine()
            again.restore(rows)
            self.require(
                _comparable_state(again) == state and again.all_rows() == rows,
                f"{where} has a different state after saving and restoring it",
            )
        else:
            self.require(first == state, f"{where} has {state}, not {first}")


def _comparable_state(machine: GroupsMachine) -> State:
    """Return all state that affects how the next entry is applied."""
    producers = [
        (
            producer_key,
            producer,
            dict(machine.groups[producer_key[0]].pending.for_producer(producer_key[1]))
            if producer_key[0] in machine.groups
            else {},
        )
        for producer_key, producer in sorted(machine.producers.items(), key=lambda item: item[0])
    ]
    return producers + [
        (
            name,
            group.epoch,
            group.assignor,
            dict(group.facts),
            dict(group.members),
            dict(group.owners),
            dict(group.target),
            dict(group.offsets),
        )
        for name, group in sorted(machine.groups.items())
    ]
