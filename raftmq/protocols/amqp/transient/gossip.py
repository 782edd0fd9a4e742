"""The gossip protocol through which every node learns the transient queues, bindings and consumers of the others.

Each node sends the changes to its directory of transient queues to every other node, in batches.

    change ──> next call to each node ──> success: callers of ``sync`` continue
                                     └──> failure: no caller waits for that node until it responds again

A declaration or binding is confirmed to the client when all reachable nodes know it, so that the client's next publish
is routed by it through any of them. The same holds for changes of the cluster's metadata.

A node with directory entries (facts) sends a heartbeat every `HEARTBEAT_S`, and one without facts sends nothing. A
node's facts are forgotten when it has been silent for `SILENCE_S` or no path leads to it. It sends them again when
it returns.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError, Unavailable
from raftmq.internal.v1 import amqp_pb2
from raftmq.node.scheduling.scheduler import WorkClass
from raftmq.protocols.amqp.shared_state import AmqpContext, OperationCounter
from raftmq.protocols.amqp.transient.cluster_registry import Key, TransientQueueDirectory

TELL = "raftmq.amqp/Tell"
TELL_MS = 3_000
METADATA_S = 1.0
"""The longest time that a node waits for a metadata version that a peer has announced."""
HEARTBEAT_S = 2.0
SILENCE_S = 10.0


@dataclass(slots=True)
class _PeerSyncState:
    changed: dict[Key, None] = field(default_factory=dict)
    """The facts that have changed since `version`."""
    version: int | None = None
    """The version that the peer received last. If it is None, the peer needs all facts."""
    is_failing: bool = False
    progress: OperationCounter = field(default_factory=OperationCounter)
    wanted: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    silence: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        self.progress.begun += 1
        self.wanted.set()


class DirectoryGossip:
    """Sends this node's directory changes to its peers, and merges theirs.

    `on_full_update` is called when a peer has sent all its facts. It may have been cut off, and hold conflicting
    queues. `on_metadata` is called before responding to a peer, once the metadata that it announced has arrived or
    timed out.
    """

    def __init__(
        self,
        context: AmqpContext,
        directory: TransientQueueDirectory,
        *,
        on_full_update: Callable[[], None],
        on_metadata: Callable[[], None],
    ) -> None:
        self._context = context
        self._directory = directory
        self._incarnation = secrets.randbits(63)
        self._links: dict[NodeId, _PeerSyncState] = {}
        self._metadata_version = 0
        self._on_full_update = on_full_update
        self._on_metadata = on_metadata

    def set_nodes(self, nodes: Iterable[NodeId]) -> None:
        others = set(nodes) - {self._directory.me}
        for node in self._links.keys() - others:
            link = self._links.pop(node)
            link.progress.advance_to(link.progress.begun)
            assert link.task is not None
            link.task.cancel()
            self._directory.forget(node)
        for node in others - self._links.keys():
            link = self._links[node] = _PeerSyncState()
            link.wake()
            link.task = self._context.spawn(
                self._sync_peer_forever(node, link), self._context.node.scheduler.background, WorkClass.RELEASING
            )

    def announce(self, key: Key) -> None:
        """Queue a changed entry of this node's transient queue directory for the next batch to all peers."""
        for link in self._links.values():
            if link.version is not None:
                link.changed[key] = None
            if not link.is_failing:
                link.wake()

    async def sync(self, metadata_version: int = 0) -> None:
        """Wait until all reachable nodes know this node's current transient queues and bindings, and have applied the
        cluster metadata up to `metadata_version`.
        """
        self._metadata_version = max(metadata_version, self._metadata_version)
        links = {node: link for node, link in self._links.items() if not link.is_failing}
        for link in links.values() if metadata_version else ():
            link.wake()
        for node, link in links.items():
            if not link.is_failing and not self._is_unreachable(node):
                await link.progress.wait_until_caught_up()

    def _is_unreachable(self, node: NodeId) -> bool:
        """Return whether `node` is known to be unreachable. An idle link would notice only after its next timeout."""
        return self._context.node.leadership.has_lost(node, TELL_MS)

    async def probe(self, node: NodeId) -> None:
        """Check whether `node` is up, and wait for the result. If it is down, its directory entries are removed by
        then."""
        if (link := self._links.get(node)) is not None:
            link.wake()
            await link.progress.wait_until_caught_up()

    async def _sync_peer_forever(self, node: NodeId, link: _PeerSyncState) -> None:
        while True:
            link.wanted.clear()
            begun = link.progress.begun
            try:
                while not await self._send_changes(node, link):
                    link.version = None
                link.is_failing = False
            except RaftmqError as error:
                link.version = None
                link.changed = {}
                link.is_failing = True
                begun = link.progress.begun
                if type(error) is Unavailable and not await self._context.is_reachable(node):
                    self._directory.forget(node)
            link.progress.advance_to(begun)
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S if self._directory.own or link.is_failing else None):
                    await link.wanted.wait()

    async def _send_changes(self, node: NodeId, link: _PeerSyncState) -> bool:
        """Send a peer the changes to this node's transient queue directory. Return False if it needs a full copy
        instead.
        """
        request = amqp_pb2.TellQueuesRequest(
            facts=self._build_update(link.version, link.changed),
            wants_all=not self._directory.knows_node(node),
            metadata_version=self._metadata_version,
        )
        link.version = self._directory.version
        link.changed = {}
        reply = await self._context.forward(node, TELL, request.SerializeToString(), TELL_MS)
        response = amqp_pb2.TellQueuesResponse.FromString(reply)
        if response.HasField("facts"):
            self._merge(response.facts)
        return not response.wants_all

    def _build_update(self, since: int | None, changed: Iterable[Key]) -> amqp_pb2.QueueFacts:
        directory = self._directory
        facts = amqp_pb2.QueueFacts(
            node=directory.me, incarnation=self._incarnation, since=since, version=directory.version
        )
        for key in directory.own if since is None else changed:
            facts.facts.add(kind=key[0], queue=key[1], detail=key[2], value=directory.own.get(key, ""))
        return facts

    async def answer(self, data: bytes) -> bytes:
        """Merge a peer's update, and return the response. This can raise DecodeError."""
        request = amqp_pb2.TellQueuesRequest.FromString(data)
        cluster = self._context.cluster
        is_merged = self._merge(request.facts)
        link = self._links.get(NodeId(request.facts.node))
        if link is not None and link.is_failing:
            link.is_failing = False
            link.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(METADATA_S):
                while cluster.image.version < request.metadata_version:
                    await cluster.change()
        self._on_metadata()
        facts = self._build_update(None, ()) if request.wants_all else None
        return amqp_pb2.TellQueuesResponse(wants_all=not is_merged, facts=facts).SerializeToString()

    def _merge(self, received: amqp_pb2.QueueFacts) -> bool:
        node = NodeId(received.node)
        since = received.since if received.HasField("since") else None
        facts = (((fact.kind, fact.queue, fact.detail), fact.value) for fact in received.facts)
        if not self._directory.merge_peer_update(node, received.incarnation, since, received.version, facts):
            return False
        if since is None:
            self._on_full_update()
        if (link := self._links.get(node)) is not None:
            if link.silence is not None:
                link.silence.cancel()
            if self._directory.has_queue_state_from(node):
                link.silence = asyncio.get_running_loop().call_later(SILENCE_S, self._directory.forget, node)
        return True
