"""This node's queue links to the leaders, and the requests that wait for a response on them.

A request needs no timeout. A leader answers every request when it has committed it or stops leading, a link is closed
if it does not answer a probe, and a request is given up soon after another node has become the leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from itertools import count

from raftmq.common.ids import GroupId, NodeId
from raftmq.core.metadata.feature_gates import QUEUE_LINKS
from raftmq.errors import RaftmqError
from raftmq.internal.v1.queue_links_pb2 import LinkRequest, LinkRequests, LinkResponse, LinkResponses
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.node.broker.dispatch.leader_change_watch import FORMER_LEADER_S
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.queue_links.frames import FrameWriter, Loopback
from raftmq.node.broker.queue_links.server import LinkServer
from raftmq.node.io_interfaces import AcceptDuplex, Duplex
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import current_flow

REOPEN_S = 1.0
"""A link to a node is opened at most this often."""
PROBE_EVERY_S = 10.0
"""The connection's own pings are faster, but a proxy answers them even if the link is broken behind it."""

OnResponse = Callable[[LinkResponse | None], None]
"""Gets each response to a request, or None if the last one will not come. It must only record the result."""
OpenDuplex = Callable[[NodeId, AcceptDuplex], Awaitable[None]]


class Link:
    """An open link to the node `leader`."""

    def __init__(self, leader: NodeId, duplex: Duplex, budget: MemoryBudget, on_closed: Callable[[Link], None]) -> None:
        self.leader = leader
        self._budget = budget
        self._duplex = duplex
        self._writer = FrameWriter(duplex, LinkRequests)
        self._on_closed = on_closed
        self._ids = count(1)
        self._waiting: dict[int, tuple[GroupId, OnResponse]] = {}
        self._has_responded = True

    @property
    def has_room(self) -> bool:
        return self._writer.has_room and self.has_memory()

    def has_memory(self) -> bool:
        """Return whether half of this node's budget is free. Pushes need that, because they have no reservation."""
        return 2 * self._budget.used_bytes < self._budget.allowed_bytes

    def begin(self, group: GroupId, on_response: OnResponse, size: int = 0) -> LinkRequest:
        """Return a new request of about `size` bytes for the leader of `group`, which the caller fills in."""
        request = self._writer.frame(size).requests.add(id=next(self._ids))
        if (flow := current_flow()) is not None:
            request.flow_user, request.flow_connection = flow.client
        self._waiting[request.id] = group, on_response
        return request

    def follow_up(self, number: int) -> LinkRequest:
        """Return a further request about the subscription with this id, which the caller fills in."""
        return self._writer.frame().requests.add(id=number)

    def give_up(self, is_hopeless: Callable[[GroupId], bool]) -> None:
        """Stop waiting for the requests of some Raft groups."""
        for number in [number for number, (group, _) in self._waiting.items() if is_hopeless(group)]:
            self.follow_up(number).cancel = True
            self._waiting.pop(number)[1](None)

    def on_message(self, message: bytes) -> None:
        self._has_responded = True
        waiting = self._waiting
        for response in LinkResponses.FromString(message).responses:
            request = waiting.get(response.id) if response.HasField("pushed") else waiting.pop(response.id, None)
            if request is not None:
                request[1](response)

    def on_closed(self) -> None:
        self._on_closed(self)
        self.give_up(lambda _: True)

    def probe(self) -> None:
        """Ask for a response, or close the link if none has come since the last call."""
        if self._has_responded:
            self._has_responded = False
            self._writer.frame().requests.add()
        else:
            self._duplex.close()


class QueueLinks:
    """Opens a link to a node when it is first needed. Until it is open, the callers make ordinary calls."""

    def __init__(self, view: MetadataView, local: LinkServer, open_duplex: OpenDuplex) -> None:
        self._view = view
        self._local = local
        self._open_duplex = open_duplex
        self._links: dict[NodeId, Link] = {}
        self._opening: set[NodeId] = set()
        self._tasks = BackgroundTasks("queue-link", log_task_failure)
        self._is_check_due = False
        self._probe_timer: asyncio.TimerHandle | None = None

    def to_leader(self, group: GroupId) -> Link | None:
        """Return the link to the leader of `group`, if it is open and can take a request now."""
        leader = self._view.replicas.leader_of(group)
        if leader is None:
            return None
        node = leader[0]
        if node not in self._links and node not in self._opening:
            self._open(node)
        link = self._links.get(node)
        return link if link is not None and link.has_room else None

    def on_leader_known(self) -> None:
        """Give up the requests to replaced leaders soon, because those may hang."""
        if self._links and not self._is_check_due:
            self._is_check_due = True
            asyncio.get_running_loop().call_later(FORMER_LEADER_S, self._give_up_former_leaders, context=Context())

    def _give_up_former_leaders(self) -> None:
        self._is_check_due = False
        for link in list(self._links.values()):
            link.give_up(partial(self._is_replaced, link.leader))

    def _is_replaced(self, node: NodeId, group: GroupId) -> bool:
        leader = self._view.replicas.leader_of(group)
        return leader is not None and leader[0] != node

    def _open(self, node: NodeId) -> None:
        if node == self._view.controller.node_id:
            Loopback.connect(partial(self._on_opened, node), partial(self._local.accept, node))
        elif self._view.image.cluster_version >= QUEUE_LINKS:
            self._opening.add(node)
            self._tasks.spawn(self._view.local_partitions.scheduler.background.task(self._dial(node)), Context())

    async def _dial(self, node: NodeId) -> None:
        try:
            with suppress(RaftmqError):  # The ordinary calls report it.
                await self._open_duplex(node, partial(self._on_opened, node))
            await asyncio.sleep(REOPEN_S)
        finally:
            self._opening.discard(node)

    def _on_opened(self, node: NodeId, duplex: Duplex) -> Link:
        link = self._links[node] = Link(node, duplex, self._view.local_partitions.budget, self._on_closed)
        if self._probe_timer is None:
            self._probe_links()
        return link

    def _probe_links(self) -> None:
        self._probe_timer = asyncio.get_running_loop().call_later(PROBE_EVERY_S, self._probe_links, context=Context())
        for link in list(self._links.values()):
            link.probe()

    def _on_closed(self, link: Link) -> None:
        del self._links[link.leader]
