"""A simulated cluster for tests of how consumer group offsets affect depth limits and retention."""

from __future__ import annotations

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import ANONYMOUS
from raftmq.common.ids import GroupId
from raftmq.core.consumer_groups.commands import Change, Commit
from raftmq.core.consumer_groups.types import Position, TopicPartition
from raftmq.core.metadata.image import TopicRecord
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.metadata.topics import GROUPS_TOPIC, INTERNAL_PARTITIONS, CreateTopic
from raftmq.core.records.batch import partition_for_key
from raftmq.node.partition.leader.append import Ack, Acks
from raftmq.settings import DepthLimit, QueueSettings, TopicSettings
from raftmq.v1 import cluster_pb2
from tests.limits import settings_for
from tests.node.controller.nodes import Nodes
from tests.support.replica.appends import append
from tests.support.replica.host import batch
from tests.support.replica.queue_calls import receive, settle, tokens_of

GROUP = GroupId(1)
LIMIT = DepthLimit(max_records=3)
NEWS_S = 8
"""Of virtual time: within it a leader has asked all coordinators, and looked what may go."""


class Cluster(Nodes):
    """A cluster with one single-partition topic, and the coordinators of consumer groups."""

    topic: TopicRecord

    def begin(self, depth: DepthLimit) -> None:
        leader = self.leader()
        wish = CreateTopic("orders", partitions=1, replication_factor=3, settings=TopicSettings(**settings_for(depth)))
        self.topic = self.do(leader, self.at(leader).create_topic(wish, 20_000))
        self.do(leader, self.at(leader).ensure_groups_topic(20_000))
        for coordinator in self.coordinators():
            self.leader(coordinator)
        self.pass_time(NEWS_S)

    def coordinators(self) -> list[GroupId]:
        return [partition.group for partition in self.image(self.leader()).topics[GROUPS_TOPIC].partitions]

    def coordinator_of(self, name: str) -> GroupId:
        return self.coordinators()[partition_for_key(name.encode(), INTERNAL_PARTITIONS)]

    def change(self, name: str, change: Change) -> None:
        at = self.coordinator_of(name)
        leader = self.leader(at)
        self.do(leader, self.node_core(leader).coordinator.change(at, name, change, 10_000))

    def commit(self, name: str, offset: int) -> None:
        key = TopicPartition(self.topic.topic_id, 0)
        self.change(name, Commit("", 0, ((key, Position(offset)),)))
        self.pass_time(NEWS_S)

    def produce(self, count: int, limit: DepthLimit = LIMIT) -> list[Ack]:
        lead = self.leader(GROUP)
        local_partitions = self.node_core(lead).local_partitions
        return [
            self.do(lead, append(local_partitions, GROUP, batch(b"v"), Acks.ALL, 2, 5_000, None, limit))
            for _ in range(count)
        ]

    def restraints(self) -> list[cluster_pb2.Restraint]:
        """Return the throttles of producers that the partition's leader reports."""
        lead = self.leader(GROUP)
        answer = self.do(
            lead, self.node_core(lead).dispatcher.serve(rpc_methods.DESCRIBE_CLUSTER.path, b"", 5_000, ANONYMOUS)
        )
        return list(cluster_pb2.DescribeClusterResponse.FromString(answer).view.restraints)

    def keep_for_all(self) -> None:
        """Add a queue group that deletes records once all groups have processed them."""
        leader = self.leader()
        wish = SetQueueGroup("orders", "workers", QueueSettings(retention="all_groups"))
        self.do(leader, self.at(leader).queue_groups.set(wish, 10_000))

    def work_off(self) -> int:
        """Receive and acknowledge the queue group's messages, and return their number."""
        lead = self.leader(GROUP)
        queues = self.node_core(lead).queues
        group = next(iter(self.image(lead).queue_groups.values()))
        received = self.do(lead, receive(queues, group))
        claims = tokens_of(received)
        self.do(lead, settle(queues, group, claims))
        return len(claims)

    def silence(self, coordinator: GroupId, monkeypatch: pytest.MonkeyPatch) -> None:
        """Make a coordinator unreachable for the topic's leader."""
        replicas = self.node_core(self.leader(GROUP)).replicas
        asked = replicas.leader_of
        monkeypatch.setattr(replicas, "leader_of", lambda group: None if group == coordinator else asked(group))

    def group_start(self) -> int:
        """Return the offset at which a new group starts."""
        lead = self.leader(GROUP)
        return self.do(lead, self.node_core(lead).local_partitions.bounds(GROUP, 5_000)).group_start_offset

    def log_start(self) -> int:
        return self.group(self.leader(GROUP), GROUP).machine.log_start_offset
