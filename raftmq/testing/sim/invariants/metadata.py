"""Invariants of the controller's decisions and of the metadata that nodes hold."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import fields

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, LogIndex, NodeId, Term
from raftmq.core.metadata import events
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.state_machine import MetadataMachine
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry
from raftmq.testing.sim.invariants.base import FinalState, Invariant, ReplicaObservation
from raftmq.testing.sim.models.client_history import Operation, TopicChange
from raftmq.testing.sim.models.requests import Answer
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLogs
from raftmq.testing.sim.world.node import NodeProcess


class Topics(Invariant):
    """C2: each topic creation or deletion takes effect at most once, and topic and Raft group ids are never reused.

    One of several racing creations wins, and no id is reused, even after a deletion. A creation or deletion that was
    reported as successful happened exactly once, after it was requested. One that was reported as certainly failed did
    not happen. In the end, exactly the topics that were created and not deleted exist. No exception.
    """

    name = "C2 topics"

    def __init__(self, histories: CommittedLogs) -> None:
        self._history = histories.for_group(CONTROLLER_GROUP)
        self._last_replayed_index = LogIndex(0)
        self._creations_by_topic_id: dict[int, tuple[LogIndex, str]] = {}
        self._groups: dict[int, LogIndex] = {}
        self._live_topic_names: dict[int, str] = {}
        self._committed_change_indexes: dict[tuple[str, str], list[LogIndex]] = defaultdict(list)
        """The log indexes of each change, by action and topic name."""
        self._requested_changes: dict[tuple[str, str], list[tuple[LogIndex, TopicChange]]] = defaultdict(list)
        """The requests for each change, each with the last index that was committed before it."""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        if observation.group_id != CONTROLLER_GROUP:
            return
        for index in range(self._last_replayed_index + 1, observation.commit + 1):
            entry = self._history.entry(LogIndex(index))
            self._last_replayed_index = entry.index
            if entry.kind is EntryKind.COMMAND:
                self._replay(entry)

    def _replay(self, entry: LogEntry) -> None:
        for event in events.decode(entry.inline, entry.version):
            if isinstance(event, events.TopicCreated):
                self._check_created(event, entry.index)
            elif isinstance(event, events.PartitionsAdded):
                self._check_group_ids_unused(event.partitions, entry.index)
            elif isinstance(event, events.TopicDeleted):
                name = self._live_topic_names.pop(event.topic_id, None)
                self.require(
                    name is not None, f"topic id {event.topic_id} is deleted at index {entry.index}, but does not exist"
                )
                self._committed_change_indexes["delete", name or ""].append(entry.index)

    def _check_created(self, event: events.TopicCreated, index: LogIndex) -> None:
        first = self._creations_by_topic_id.setdefault(event.topic_id, (index, event.name))
        self.require(
            first == (index, event.name),
            f"topic id {event.topic_id} is assigned to {event.name} at index {index}, but was already assigned: "
            f"{first}",
        )
        self._check_group_ids_unused(event.partitions, index)
        self._live_topic_names[event.topic_id] = event.name
        self._committed_change_indexes["create", event.name].append(index)

    def _check_group_ids_unused(self, partitions: Iterable[events.PartitionAssigned], index: LogIndex) -> None:
        for partition in partitions:
            at = self._groups.setdefault(partition.group, index)
            self.require(
                at == index,
                f"group {partition.group} is created at index {index}, but was already created at index {at}",
            )

    def on_operation_ended(self, operation: Operation) -> None:
        if isinstance(operation, TopicChange) and operation.answer is Answer.PENDING:
            self._requested_changes[operation.action, operation.name].append((self._last_replayed_index, operation))

    def check_final(self, final: FinalState) -> None:
        for (action, name), asked in self._requested_changes.items():
            self._check_outcomes_match_log(action, name, asked)
        for node in final.nodes:
            node_topics = {topic.topic_id: topic.name for topic in node.core.controller.image.topics.values()}
            self.require(
                node_topics == self._live_topic_names,
                f"node {node.number} has the topics {node_topics}, but the log has {self._live_topic_names}",
            )

    def _check_outcomes_match_log(self, action: str, name: str, asked: list[tuple[LogIndex, TopicChange]]) -> None:
        happened = self._committed_change_indexes[action, name]
        answered = [(since, change) for since, change in asked if change.answer is Answer.OK]
        for since, change in answered:
            times = sum(at > since for at in happened)
            clients = sum(other >= since for other, _ in answered)
            self.require(
                times >= clients,
                f"{clients} clients that asked after entry {since} were told that '{action} {name}' succeeded, but it "
                f"happened {times} times",
            )
            self.require(
                not change.topic_id or self._creations_by_topic_id.get(change.topic_id, (0, ""))[1] == name,
                f"{name} was reported as created with topic id {change.topic_id}, but the log has no such creation",
            )
        possible = sum(change.answer is not Answer.FAILED for _, change in asked)
        self.require(
            len(happened) <= possible,
            f"'{action} {name}' happened at the indexes {happened}, but only {possible} requests can have succeeded",
        )


class ReportedLeadersAgree(Invariant):
    """C4: all nodes report the same, correct leader for a Raft group in a term, and a process never goes back to an
    older term.

    No exception.
    """

    name = "C4 reported leaders"

    def __init__(self) -> None:
        self._leaders: dict[tuple[GroupId, Term], NodeId] = {}
        self._highest_reported_terms: dict[tuple[str, GroupId], Term] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        node_core = observation.process.node_core
        assert node_core is not None
        answered = node_core.replicas.leader_of(observation.group_id)
        if answered is not None:
            node, term = answered
            first = self._leaders.setdefault((observation.group_id, term), node)
            if first != node:
                self.raise_violation(
                    f"group {observation.group_id}, term {term}: {observation.process.name} reports the leader {node}, "
                    f"but {first} "
                    "was reported before"
                )
            reporter = observation.process.name, observation.group_id
            newest = self._highest_reported_terms.get(reporter)
            if term != newest:
                self._highest_reported_terms[reporter] = term
                if newest is not None and term < newest:
                    self.raise_violation(
                        f"group {observation.group_id}: {observation.process.name} reports term {term}, after {newest}"
                    )


class DeletedTopicsStayDeleted(Invariant):
    """C5: a deleted topic stays deleted.

    Once the cluster is idle, no node holds a replica of a group that belongs to no topic, however long the node was
    down. No exception.
    """

    name = "C5 deleted stays deleted"

    def check_final(self, final: FinalState) -> None:
        for node in final.nodes:
            groups = node.core.controller.image.groups
            for group_id in node.core.replicas.groups:
                self.require(
                    group_id == CONTROLLER_GROUP or group_id in groups,
                    f"node {node.number} holds group {group_id}, which belongs to no topic",
                )


class UniqueProcessIdentity(Invariant):
    """C6: the node id, the disk and the boot count identify a process uniquely and permanently.

    In the end, the metadata names the disk of each node, and no boot count that the node has not reached. There is no
    exception, although a node reports a restart with a short delay.
    """

    name = "C6 incarnations"

    def __init__(self) -> None:
        self._processes: dict[tuple[int, int], NodeProcess] = {}
        """The processes, by disk and boot count."""

    def on_boot(self, process: NodeProcess) -> None:
        info = process.info
        first = self._processes.setdefault((info.store, info.boot), process)
        self.require(
            first is process,
            f"{process.name} has boot count {info.boot} on disk {info.store}, the same as {first.name}",
        )

    def check_final(self, final: FinalState) -> None:
        for node in final.nodes:
            node_record = node.core.controller.image.nodes[node.config.node_id]
            assert node.process is not None
            info = node.process.info
            self.require(
                node_record.id.store == info.store and node_record.boot_count <= info.boot,
                f"{node.process.name} has boot count {info.boot} on disk {info.store}, but the metadata has boot count "
                f"{node_record.boot_count} on disk {node_record.id.store}",
            )


class MetadataMatchesReplay(Invariant):
    """C7: each node's metadata equals a replay of the whole metadata log up to the node's applied index.

    This covers every field and index, whether the node replayed the log, loaded its stored rows, or installed a
    snapshot.
    """

    name = "C7 equal images"

    def __init__(self, histories: CommittedLogs) -> None:
        self._history = histories.for_group(CONTROLLER_GROUP)
        self._reference_machine = MetadataMachine()
        self._reference_images = [self._reference_machine.image]
        """The reference image after each entry, by log index."""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if not isinstance(machine, MetadataMachine) or not observation.has_applied_new_entries:
            return
        for index in range(len(self._reference_images), machine.applied_index + 1):
            self._reference_machine.apply(self._history.entry(LogIndex(index)))
            self._reference_images.append(self._reference_machine.image)
        image = machine.image
        expected = self._reference_images[machine.applied_index]
        if image != expected:
            names = [field.name for field in fields(MetadataImage)]
            differing = [name for name in names if getattr(image, name) != getattr(expected, name)]
            self.raise_violation(
                f"{observation} at entry {machine.applied_index}: {differing} differ from a replay of the log"
            )
