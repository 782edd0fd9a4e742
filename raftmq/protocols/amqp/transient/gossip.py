"""Keeps the nodes' directories alike: each tells every other one what has changed, many changes to a call.

    changed ──> the next call to each node ──> answered: whoever waits in ``told`` goes on
                                         └───> failed: nobody waits for that node until it answers again

A client hears that its queue is declared or bound when all nodes that answer know it, so that what it has published
through any of them next is routed by it. The same holds for changes of the cluster's metadata.

While a node has facts it speaks every `HEARTBEAT_S`. Those of one that was silent for `SILENCE_S`, or to which there is
no connection any more, are forgotten; should it come back, it tells them again. Without facts, nothing is sent.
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
from raftmq.protocols.amqp.context import Parts, Progress
from raftmq.protocols.amqp.transient.directory import Directory, Key

TELL = "raftmq.amqp/Tell"
TELL_MS = 3_000
METADATA_S = 1.0
"""How long a node that is told of newer metadata waits for it."""
HEARTBEAT_S = 2.0
SILENCE_S = 10.0


@dataclass(slots=True)
class _Link:
    changed: dict[Key, None] = field(default_factory=dict)
    """Since `version`."""
    version: int | None = None
    """That the node was told last. None: it is to be told all."""
    is_failing: bool = False
    progress: Progress = field(default_factory=Progress)
    wanted: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    silence: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        self.progress.begun += 1
        self.wanted.set()


class Telling:
    def __init__(self, parts: Parts, directory: Directory) -> None:
        self._parts = parts
        self._directory = directory
        self._incarnation = secrets.randbits(63)
        self._links: dict[NodeId, _Link] = {}
        self._metadata_version = 0
        self.on_all: Callable[[], None] = lambda: None
        """Called when a node has told all of its facts: it may have been cut off, and done things that others did, too.
        """
        self.on_metadata: Callable[[], None] = lambda: None
        """Called before a node is answered that has told of newer metadata."""
        directory.on_own = self._changed

    def set_nodes(self, nodes: Iterable[NodeId]) -> None:
        others = set(nodes) - {self._directory.me}
        for node in self._links.keys() - others:
            link = self._links.pop(node)
            link.progress.reach(link.progress.begun)
            assert link.task is not None
            link.task.cancel()
            self._directory.forget(node)
        for node in others - self._links.keys():
            link = self._links[node] = _Link()
            link.wake()
            link.task = self._parts.spawn(self._run(node, link))

    def _changed(self, key: Key) -> None:
        for link in self._links.values():
            if link.version is not None:
                link.changed[key] = None
            if not link.is_failing:
                link.wake()

    async def told(self, metadata_version: int = 0) -> None:
        """Return when all nodes that answer know this node's present facts, and this version of the metadata."""
        self._metadata_version = max(metadata_version, self._metadata_version)
        links = [link for link in self._links.values() if not link.is_failing]
        for link in links if metadata_version else ():
            link.wake()
        for link in links:
            if not link.is_failing:
                await link.progress.caught_up()

    async def look_for(self, node: NodeId) -> None:
        """Return when `node` has answered, or could not be asked. If it is gone, so are its facts then."""
        if (link := self._links.get(node)) is not None:
            link.wake()
            await link.progress.caught_up()

    async def _run(self, node: NodeId, link: _Link) -> None:
        while True:
            link.wanted.clear()
            begun = link.progress.begun
            try:
                while not await self._tell(node, link):
                    link.version = None
                link.is_failing = False
            except RaftmqError as error:
                link.version, link.changed, link.is_failing = None, {}, True
                begun = link.progress.begun
                if type(error) is Unavailable and not self._parts.is_connected(node):
                    self._directory.forget(node)
            link.progress.reach(begun)
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S if self._directory.own or link.is_failing else None):
                    await link.wanted.wait()

    async def _tell(self, node: NodeId, link: _Link) -> bool:
        """False: the node wants to be told all."""
        request = amqp_pb2.TellQueuesRequest(
            facts=self._facts(link.version, link.changed),
            wants_all=not self._directory.knows(node),
            metadata_version=self._metadata_version,
        )
        link.version, link.changed = self._directory.version, {}
        answer = await self._parts.forward(node, TELL, request.SerializeToString(), TELL_MS)
        response = amqp_pb2.TellQueuesResponse.FromString(answer)
        if response.HasField("facts"):
            self._hear(response.facts)
        return not response.wants_all

    def _facts(self, since: int | None, changed: Iterable[Key]) -> amqp_pb2.QueueFacts:
        directory = self._directory
        facts = amqp_pb2.QueueFacts(
            node=directory.me, incarnation=self._incarnation, since=since, version=directory.version
        )
        for key in directory.own if since is None else changed:
            facts.facts.add(kind=key[0], queue=key[1], detail=key[2], value=directory.own.get(key, ""))
        return facts

    async def answer(self, data: bytes) -> bytes:
        """What another node has told. Raises DecodeError."""
        request, cluster = amqp_pb2.TellQueuesRequest.FromString(data), self._parts.cluster
        is_heard = self._hear(request.facts)
        link = self._links.get(NodeId(request.facts.node))
        if link is not None and link.is_failing:
            link.is_failing = False
            link.wake()
        with suppress(TimeoutError):
            async with asyncio.timeout(METADATA_S):
                while cluster.image.version < request.metadata_version:
                    await cluster.change()
        self.on_metadata()
        facts = self._facts(None, ()) if request.wants_all else None
        return amqp_pb2.TellQueuesResponse(wants_all=not is_heard, facts=facts).SerializeToString()

    def _hear(self, told: amqp_pb2.QueueFacts) -> bool:
        node, since = NodeId(told.node), told.since if told.HasField("since") else None
        facts = (((fact.kind, fact.queue, fact.detail), fact.value) for fact in told.facts)
        if not self._directory.hear(node, told.incarnation, since, told.version, facts):
            return False
        if since is None:
            self.on_all()
        if (link := self._links.get(node)) is not None:
            if link.silence is not None:
                link.silence.cancel()
            if self._directory.has_facts_of(node):
                link.silence = asyncio.get_running_loop().call_later(SILENCE_S, self._directory.forget, node)
        return True
