"""The part of a client context that is the same for all clients of a node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress

from raftmq.common.auth.principals import NODE
from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.node.broker.dispatch.cut_off_watch import LOST_AFTER_TIMEOUTS
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.leader_change_watch import LeaderWatch
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queue_links.client import Link
from raftmq.node.broker.queues.receive import release_undelivered_messages
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.client_context.interfaces import (
    ClusterMetadata,
    CoordinatedGroups,
    Leadership,
    LedPartitions,
    LedQueues,
)
from raftmq.node.controller.share_groups import compare_and_set_group
from raftmq.settings import QueueSettings
from raftmq.v1 import queue_pb2

ELECTION_POLL_S = 0.1


class NodeAccess:
    """Everything that a front end may use without a broker call. Only a ``ClientContext`` makes calls."""

    def __init__(
        self,
        view: MetadataView,
        dispatcher: CallDispatcher,
        groups: CoordinatedGroups,
        link_to_leader: Callable[[GroupId], Link | None] = lambda _: None,
    ) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._link_to_leader = link_to_leader

        self.cluster: ClusterMetadata = view.controller
        self.topic = view.topic
        self.partition = view.partition
        self.topic_name = dispatcher.topic_name
        self.routing = view.routing
        self.wall_ms = view.local_partitions.wall_ms

        self.leadership: Leadership = view.replicas
        self.partitions: LedPartitions = view.local_partitions
        self.queues: LedQueues = view.queues
        self.groups = groups
        self.readers = dispatcher.readers

        self.authenticator = dispatcher.authenticator
        self.is_admitted = dispatcher.is_admitted
        self.quotas = dispatcher.quotas
        self.budget = dispatcher.budget
        self.scheduler = dispatcher.scheduler
        self.blocked_writes = dispatcher.blocked_writes

    @property
    def authorizer(self) -> Authorizer | None:
        return self._dispatcher.authorizer

    @property
    def has_access_checks(self) -> bool:
        return self._dispatcher.has_access_checks

    @property
    def is_out_of_touch(self) -> bool:
        """Whether this node has lost the controller's majority and leads nothing, so it may miss new leaders."""
        replicas = self._view.replicas
        return self._dispatcher.has_lost_quorum(CONTROLLER_GROUP) and not any(map(replicas.leads, replicas.groups))

    @property
    def restored_ms(self) -> int:
        """When the cluster was restored from a backup, or 0."""
        return self._view.replicas.restored_ms

    def find_queue_group(self, topic: str, name: str) -> QueueGroupRecord | None:
        return self._view.controller.queue_groups.find_group(topic, name)

    def new_leader_watch(self) -> LeaderWatch:
        return LeaderWatch(self._view.replicas)

    async def wait_until_replayed(self, timeout_ms: int) -> None:
        """Wait until the metadata has all that was committed when this node started. Raises NotReady."""
        await self._view.wait_until_replayed(CallContext.for_new_call(timeout_ms, NODE))

    async def wait_for_leader(self, group: GroupId) -> None:
        """Wait until this node knows a leader of a Raft group that can serve, but no longer than it takes a node to
        find out that it is cut off.
        """
        replicas = self._view.replicas
        if replicas.leads(group):
            return
        timeouts = replicas.adaptive_timeout
        limit_ms = max(
            LOST_AFTER_TIMEOUTS * timeouts.timeout_for_leader(None), timeouts.timeout_for_leader(replicas.me)
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_ms / 1000):
                while replicas.leader_of(group) is None or not replicas.in_sync(group):  # noqa: ASYNC110
                    await asyncio.sleep(ELECTION_POLL_S)

    async def allocate_producer_id(self, timeout_ms: int) -> int:
        return await self._view.controller.producer_ids.allocate(1, timeout_ms)

    async def compare_and_set_share_group(
        self,
        expected: ShareGroupSet,
        group: ShareGroupSet,
        new_queue_groups: Mapping[str, QueueSettings],
        timeout_ms: int,
    ) -> bool:
        return await compare_and_set_group(self._view.controller, expected, group, new_queue_groups, timeout_ms)

    def release_undelivered_messages(
        self, request: queue_pb2.ReceiveRequest, response: queue_pb2.ReceiveResponse | None
    ) -> None:
        release_undelivered_messages(self._dispatcher, request, response)
