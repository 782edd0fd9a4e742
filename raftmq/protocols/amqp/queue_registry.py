"""Resolves queue names, and owns the transient queues of this node.

A name is looked up among the topics, then in this node's memory, and then on other nodes. The directory says which node
has a queue, and a server-generated name also contains its node.

A topic cannot be created with the name of a transient queue, because the controller's leader looks the name up here
first. Only if both are created at the same moment, or their nodes cannot reach each other, does the topic win. The
exception is the topic for a durable queue that has been in memory so far, which takes over its messages and consumers.

To claim a name, a node announces it to the others and then checks for a competing claim. Of two concurrent claims, at
least one node sees the other's: each node records a claim before it responds, and checks only after all responses. A
node that sees a competing claim withdraws. Nodes that cannot reach each other may both keep the name. When they
reconnect, the older queue is deleted, because its clients have most likely moved to the newer one.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from weakref import WeakValueDictionary

import structlog

from raftmq.common.ids import NodeId
from raftmq.common.virtual_hosts import local_name
from raftmq.core.metadata import incarnations, virtual_hosts
from raftmq.core.metadata.exchanges import ExchangeKind
from raftmq.core.metadata.feature_gates import DURABLE_AUTO_DELETE
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.records.state_machine import TopicKind
from raftmq.errors import NotFound, PreconditionFailed, Unavailable
from raftmq.node.client_context import TransientSample, names_per_batch
from raftmq.node.scheduling.scheduler import pause
from raftmq.protocols.amqp.declarations import HOLDING_QUEUE, Declaration, parse_stored_declaration
from raftmq.protocols.amqp.durable.durable_queues import Topic
from raftmq.protocols.amqp.effective_arguments import with_matching_policy
from raftmq.protocols.amqp.match_spellings import all_spellings
from raftmq.protocols.amqp.queues.leased_delivery import LeasedQueue
from raftmq.protocols.amqp.queues.queue_interface import ELSEWHERE, Queue
from raftmq.protocols.amqp.shared_state import AmqpContext
from raftmq.protocols.amqp.streams.stream_delivery import Stream
from raftmq.protocols.amqp.transient.cluster_registry import (
    QueueHome,
    TransientQueueDirectory,
    exchange_of_binding,
    parse_binding,
    serialize_binding,
)
from raftmq.protocols.amqp.transient.gossip import DirectoryGossip
from raftmq.protocols.amqp.transient.queue import DeadLetterHandler, MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import PeerPublisher, RemoteQueue
from raftmq.v1 import queue_pb2

_log = structlog.get_logger(__name__)

GENERATED = "amq.gen-"
REPLIES = "amq.rabbitmq.reply-to"
_GENERATED_NAME = re.compile(r"(?:amq\.gen-|amq\.rabbitmq\.reply-to\.)([0-9]{1,10})-[0-9a-f]{32}")
_HIDDEN = 26
"""The number of trailing characters of a generated name that listings hide."""
QUEUES_MAX = 100_000
"""The maximum number of transient queues per node."""
FACTS_MAX = 300_000
"""The limit for a node's queues, bindings and consumed queues together, so that they fit into one gossip message."""
CATCH_UP_MS = 1_000


def is_generated_name(name: str) -> bool:
    """Return whether this is a server-generated queue name. Such names are random and cannot be guessed."""
    return _GENERATED_NAME.fullmatch(local_name(name)) is not None


def redact_name(name: str) -> str:
    """Return a queue's name for listings. A generated name is shortened, because knowing it grants access."""
    return f"{name[:-_HIDDEN]}..." if is_generated_name(name) else name


def _stores(source: Topic | MemoryQueue | RemoteQueue | None, queue: Queue) -> bool:
    """Return whether `source` is the topic that was created for the in-memory `queue`."""
    return isinstance(source, Topic) and queue.declared.is_durable and source.label == queue.declared.label


class Queues:
    """The registry of the durable and transient queues that this node knows, keyed by their broker names.

    `on_unbound` is called with the exchanges that have lost a binding.
    """

    def __init__(
        self,
        context: AmqpContext,
        directory: TransientQueueDirectory,
        gossip: DirectoryGossip,
        *,
        route_dead_letter: DeadLetterHandler,
        on_unbound: Callable[[Iterable[str]], Awaitable[None]],
    ) -> None:
        self.route_dead_letter = route_dead_letter
        self._on_exchanges_unbound = on_unbound
        self._context = context
        self._directory = directory
        self._gossip = gossip
        self.in_memory: dict[str, MemoryQueue] = {}
        self._image = MetadataImage()
        self._topics: dict[str, Topic] = {}
        self._nodes: dict[NodeId, PeerPublisher] = {}
        self._leased_queues: WeakValueDictionary[str, LeasedQueue | Stream] = WeakValueDictionary()
        """An entry lives as long as a consumer, a message or a task refers to it."""
        self.deletions: dict[str, asyncio.Task[None]] = {}
        """The tasks that delete stored auto-delete queues, by queue."""

    # -- finding -----------------------------------------------------------------------------------------------------

    def target(self, key: str) -> Topic | MemoryQueue | RemoteQueue | None:
        record = self._context.cluster.image.topics.get(key)
        if record is not None and record.kind is TopicKind.RECORDS:
            topic = self._topics.get(key)
            if topic is None or topic.identity != record.topic_id:
                topic = self._topics[key] = Topic(
                    self._context, record, partial(self._has_consumers, key), partial(self._may_have_credit, key)
                )
            return topic
        if (queue := self.in_memory.get(key)) is not None:
            return queue
        home = self._find_home_node(key)
        if home is None:
            return None
        if home.node not in self._nodes:
            self._nodes[home.node] = PeerPublisher(self._context, home.node, self._gossip.probe)
        remote = RemoteQueue(key, home, self._nodes[home.node])
        remote.declared = self._with_policy(key, home.declared)
        return remote

    def is_unstored(self, key: str) -> bool:
        """Return whether `key` is a durable queue that is in a node's memory, and can be stored.

        One with a generated name cannot, because its users need no ACLs while it is in memory.
        """
        image = self._context.cluster.image
        if key in image.topics or image.cluster_version < DURABLE_AUTO_DELETE:
            return False
        queue = self.in_memory.get(key) or self._directory.home(key)
        return queue is not None and queue.declared.is_durable and not is_generated_name(key)

    def transient_declaration(self, key: str) -> Declaration | None:
        """Return the declaration of a transient queue on any node, unless its name is generated and so a secret."""
        queue = None if is_generated_name(key) else self.in_memory.get(key) or self._directory.home(key)
        return None if queue is None else queue.declared.original

    def holding_topic(self, key: str) -> Topic | None:
        """Return the topic `key` if it holds a virtual host's delayed messages."""
        topic = self.target(key) if local_name(key) == HOLDING_QUEUE.name else None
        return topic if isinstance(topic, Topic) and parse_stored_declaration(topic.label) == HOLDING_QUEUE else None

    def _with_policy(self, key: str, declared: Declaration) -> Declaration:
        """Return a transient queue's declaration with its matching policy applied. Direct reply-to queues have no
        policy.
        """
        if local_name(key).startswith(REPLIES):
            return declared
        return with_matching_policy(self._context.cluster.image, key, declared)

    def _find_home_node(self, key: str) -> QueueHome | None:
        """Return the node that hosts the remote transient queue `key`, with the queue's declaration, or None if the
        queue is unknown.

        A reply queue may be needed before its node has announced it, so the node is also read from a generated name.
        """
        if (home := self._directory.home(key)) is not None:
            return home
        generated = _GENERATED_NAME.fullmatch(local_name(key))
        if generated is None or not self._directory.knows_node(node := NodeId(int(generated[1]))):
            return None
        incarnation = incarnations.virtual_host_incarnation(self._context.cluster.image, key)
        if incarnation is None or self._directory.is_announced(key):
            return None  # it belongs to another incarnation of its virtual host
        return QueueHome(node, 0, Declaration(local_name(key), durable=False, exclusive=True), incarnation)

    def find_local(self, key: str) -> Queue | None:
        """Look up a queue in this node's local state, without contacting other nodes."""
        source = self.target(key)
        if source is None or isinstance(source, MemoryQueue):
            return source
        self._end_leased_queue_if_stale(key)
        queue = self._leased_queues.get(key)
        if queue is None or queue.is_gone:
            if isinstance(source, Topic) and source.declared.is_stream:
                queue = Stream(self._context, key, self.on_consumers_changed, source)
            else:
                queue = LeasedQueue(self._context, key, source.declared, self.on_consumers_changed, source)
            self._leased_queues[key] = queue
            queue.owner = ELSEWHERE if source.declared.exclusive else None
        return queue

    async def find(self, key: str, *, is_expected: bool = True) -> Queue | None:
        """Look up a queue by name. For a transient queue on another node, ask that node whether it still exists.

        With `is_expected`, first catch up with the controller if the name is unknown, because a topic may just have
        been created.
        """
        if (deletion := self.deletions.get(key)) is not None:
            await asyncio.wait({deletion})
        if is_expected and self.target(key) is None:
            await self._context.cluster.catch_up(CATCH_UP_MS)
        while True:  # a claim that is withdrawn may be followed by another
            source = self.target(key)
            if isinstance(source, MemoryQueue) and not source.claimed.is_set():
                await source.claimed.wait()
            elif not isinstance(source, RemoteQueue) or await self._exists_on_home_node(key, source):
                return self.find_local(key)
            elif self._find_home_node(key) == source.home:
                return None

    async def _exists_on_home_node(self, key: str, queue: RemoteQueue) -> bool:
        try:
            await queue.count(is_use=False)
        except NotFound:
            return False
        except Unavailable:
            if self._find_home_node(key) == queue.home:
                raise
        return self._find_home_node(key) == queue.home

    def consumers(self, key: str) -> int:
        """Return the number of consumers of the queue `key`, summed over all nodes."""
        queue = self._leased_queues.get(key) or self.in_memory.get(key)
        return (0 if queue is None else queue.local_consumer_count()) + self._directory.consumers(key)

    def _has_consumers(self, key: str) -> bool:
        return self.consumers(key) > 0

    def _may_have_credit(self, key: str) -> bool:
        """Return whether a consumer may be able to take a message: a local one is below its prefetch limit, or another
        node has a consumer.
        """
        queue = self._leased_queues.get(key)
        return (queue is not None and queue.consumers.credit(1) > 0) or self._directory.consumers(key) > 0

    def is_in_exclusive_use(self, queue: Queue) -> bool:
        first = next(iter(queue.consumers), None)
        return (first is not None and first.is_exclusive) or self._directory.has_exclusive_consumer(queue.key)

    # -- this node's transient queues --------------------------------------------------------------------------------

    def list_transient(self) -> Iterator[tuple[str, queue_pb2.TemporaryQueue]]:
        for key, queue in self.in_memory.items():
            declared, (ready, ready_bytes) = queue.declared, queue.depth
            yield (
                key,
                queue_pb2.TemporaryQueue(
                    name=redact_name(declared.name),
                    vhost=virtual_hosts.of(self._context.cluster.image, key).name,
                    node_id=self._directory.me,
                    exclusive=declared.exclusive,
                    auto_delete=declared.auto_delete,
                    consumers=self.consumers(key),
                    ready=ready,
                    ready_bytes=ready_bytes,
                ),
            )

    def sample_transient(self, only: str) -> Iterator[TransientSample]:
        """Sample the transient queue with the key `only`, or all that are not idle if it is empty."""
        now_s = asyncio.get_running_loop().time()
        for key in [only] if only else [key for key, queue in self.in_memory.items() if not queue.is_idle(now_s)]:
            if (queue := self.in_memory.get(key)) is not None:
                name = redact_name(queue.declared.name)
                yield TransientSample(
                    key, queue.born, key if name == queue.declared.name else name, name, *queue.sample()
                )

    def generate_name(self, prefix: str) -> str:
        return f"{prefix}{self._directory.me}-{secrets.token_hex(16)}"

    def add(self, key: str, declared: Declaration, owner: object | None) -> MemoryQueue:
        """Create a transient queue that no other node knows yet. Raise PreconditionFailed at the node's limit."""
        self._require_capacity(len(self.in_memory) < QUEUES_MAX)
        queue = self.in_memory[key] = MemoryQueue(
            self._context, key, self._with_policy(key, declared), self, self.route_dead_letter
        )
        queue.owner = owner
        if local_name(key).startswith(REPLIES):
            self._directory.routes_version += 1
            queue.claimed.set()
        else:
            self._directory.set_queue(key, QueueHome(self._directory.me, queue.born, declared, queue.vhost_incarnation))
        return queue

    async def claim_name(self, queue: MemoryQueue) -> bool:
        """Reserve the name of a new transient queue across the cluster. If the name is taken or the queue was deleted
        meanwhile, remove the queue and return False.
        """
        try:
            if not (queue.declared.exclusive and is_generated_name(queue.key)):
                await self._gossip.sync()
            if self._directory.home(queue.key) is None and not queue.is_gone:
                queue.claimed.set()
                return True
        finally:
            if not queue.claimed.is_set():
                self._remove(queue)
        await self._gossip.sync()
        return False

    async def bind(self, queue: MemoryQueue, text: str, *, is_bound: bool) -> None:
        """Add (`is_bound`) or remove a binding of a transient queue, and announce that to the other nodes. `text` is
        the serialized binding.

        Raise PreconditionFailed at the node's limit.
        """
        exchange, binding = parse_binding(text, queue.key)
        record = self._context.cluster.image.exchanges.get(exchange)
        if record is not None and record.kind is ExchangeKind.HEADERS:
            texts = (serialize_binding(exchange, one) for one in all_spellings(binding))
            text = next((one for one in texts if one in queue.bindings), text)
        if queue.is_gone or (text in queue.bindings) == is_bound:
            await self._gossip.sync()
            return
        if is_bound:
            self._require_capacity(True)
            queue.bindings[text] = incarnations.exchange_incarnation(
                self._context.cluster.image, exchange_of_binding(text)
            )
        else:
            del queue.bindings[text]
        self._directory.set_binding(queue.key, text, is_bound=is_bound)
        await (self._gossip.sync() if is_bound else self._announce_removed_bindings([text]))

    def _require_capacity(self, has_capacity: bool) -> None:
        if not has_capacity or len(self._directory.own) >= FACTS_MAX:
            raise PreconditionFailed(
                f"a node can have at most {QUEUES_MAX} transient queues, and {FACTS_MAX} queues and bindings in total"
            )

    async def delete(self, *queues: MemoryQueue) -> None:
        """Delete transient queues, and wait until all reachable nodes have been notified."""
        await self._announce_removed_bindings([text for queue in queues for text in self._remove(queue)])

    def delete_now(self, queue: MemoryQueue) -> None:
        if bindings := self._remove(queue):
            self._context.spawn(self._announce_removed_bindings(bindings))

    async def _announce_removed_bindings(self, bindings: Iterable[str]) -> None:
        await self._gossip.sync()
        await self._on_exchanges_unbound(set(map(exchange_of_binding, bindings)))

    def _remove(self, queue: MemoryQueue) -> Iterable[str]:
        """Remove a queue, and return its bindings."""
        if queue.is_gone:
            return ()
        del self.in_memory[queue.key]
        queue.end()
        self._directory.routes_version += 1
        self._directory.set_queue(queue.key, None)
        if queue.successor is None:
            self._directory.set_consumer_count(queue.key, 0, is_exclusive=False)
        for text in queue.bindings:
            self._directory.set_binding(queue.key, text, is_bound=False)
        return queue.bindings

    # -- events ------------------------------------------------------------------------------------------------------

    def on_consumers_changed(self, queue: Queue) -> None:
        if queue.successor is not None:
            return
        is_here = isinstance(queue, MemoryQueue)
        if not queue.declared.exclusive and not (is_here and queue.is_gone):
            first = next(iter(queue.consumers), None)
            is_exclusive = first is not None and first.is_exclusive
            self._directory.set_consumer_count(queue.key, queue.local_consumer_count(), is_exclusive=is_exclusive)
        if isinstance(queue, MemoryQueue):
            self._auto_delete_if_abandoned(queue)

    def _auto_delete_if_abandoned(self, queue: MemoryQueue) -> None:
        if queue.is_gone or queue.successor is not None:
            return
        if queue.local_consumer_count() or self._directory.consumers(queue.key):
            queue.had_consumers = True
        elif queue.had_consumers and queue.declared.auto_delete:
            self.delete_now(queue)
        elif queue.had_consumers:
            queue.touch()

    def on_queue_unused(self, queue: MemoryQueue) -> None:
        if not self._has_consumers(queue.key):
            self.delete_now(queue)

    def on_remote_change(self, key: str) -> None:
        """Handle a change that another node has announced for a queue."""
        if (queue := self.in_memory.get(key)) is not None:
            self._auto_delete_if_abandoned(queue)
        self._end_leased_queue_if_stale(key)

    def _end_leased_queue_if_stale(self, key: str) -> None:
        if (queue := self._leased_queues.get(key)) is not None and not queue.is_gone:
            source = self.target(key)
            if source is None or isinstance(source, MemoryQueue) or source.identity != queue.source.identity:
                if isinstance(queue.source, RemoteQueue) and _stores(source, queue):
                    del self._leased_queues[key]
                    queue.successor = self.find_local(key)
                queue.end()

    def resolve_name_conflicts(self) -> None:
        """Delete each transient queue for which another node has a newer queue of the same name."""
        for queue in list(self.in_memory.values()):
            home = self._directory.home(queue.key)
            if (
                home is not None
                and queue.claimed.is_set()
                and (home.born, home.node) > (queue.born, self._directory.me)
            ):
                self._delete_on_name_conflict(queue, f"a newer queue on node {home.node}")

    def _delete_on_name_conflict(self, queue: MemoryQueue, to: str) -> None:
        _log.warning("amqp queue gives way to another of its name", queue=queue.key, to=to)
        self.delete_now(queue)

    async def _apply_policies(self) -> None:
        """Apply changed policies to the transient queues that this node has or consumes, a few at a time."""
        size = names_per_batch(self._context.cluster.image.ranked_policies)
        for done, queue in enumerate([*self.in_memory.values(), *self._leased_queues.values()], 1):
            if not (queue.is_gone or queue.key in self._context.cluster.image.topics):
                declared = self._with_policy(queue.key, queue.declared)
                if not isinstance(queue, MemoryQueue):
                    queue.declared = declared
                elif declared != queue.declared:
                    queue.apply_policy(declared)
            if done % size == 0:
                self._directory.routes_version += 1
                await pause()
        self._directory.routes_version += 1

    def follow_metadata(self) -> None:
        """Drop the queues and bindings that a change of the metadata has made obsolete."""
        before = self._image
        image = self._context.cluster.image
        self._image = image
        if image.virtual_hosts is not before.virtual_hosts:
            for queue in list(self.in_memory.values()):
                if incarnations.virtual_host_incarnation(image, queue.key) != queue.vhost_incarnation:
                    self.delete_now(queue)
        if image.ranked_policies is not before.ranked_policies:
            self._context.spawn(self._apply_policies())
        if image.topics is before.topics and image.exchanges is before.exchanges:
            return
        for key, topic in list(self._topics.items()):
            if (record := image.topics.get(key)) is None or record.topic_id != topic.identity:
                del self._topics[key]
                self._end_leased_queue_if_stale(key)
            elif record.settings.amqp_settings != topic.label:  # the queue was deleted or declared, and its topic stays
                del self._topics[key]
                if (leased := self._leased_queues.get(key)) is not None and not leased.is_gone:
                    leased.end()
            elif record.policy is not topic.policy:
                topic.apply_policy(record)
                self._directory.routes_version += 1
                if (leased := self._leased_queues.get(key)) is not None:
                    leased.declared = topic.declared
        for key, leased in list(self._leased_queues.items()):
            if isinstance(leased.source, RemoteQueue) and key in image.topics:
                self._end_leased_queue_if_stale(key)
        for queue in [queue for key, queue in self.in_memory.items() if key in image.topics and not queue.successor]:
            self._give_way_to_topic(queue)
        self._unbind_from_deleted_exchanges(before, image)

    def _give_way_to_topic(self, queue: MemoryQueue) -> None:
        topic = self.target(queue.key)
        if topic is None or not _stores(topic, queue) or (successor := self.find_local(queue.key)) is None:
            self._delete_on_name_conflict(queue, "a topic")
            return
        queue.hand_over(successor, topic)
        self._context.spawn(self._remove_when_all_nodes_know_its_topic(queue))

    async def _remove_when_all_nodes_know_its_topic(self, queue: MemoryQueue) -> None:
        """A node that found the queue gone before it knew the topic would cancel its consumers."""
        async with queue.storing:
            await self._gossip.sync(self._context.cluster.image.version)
            self._remove(queue)

    def _unbind_from_deleted_exchanges(self, before: MetadataImage, image: MetadataImage) -> None:
        """Remove the bindings to exchanges that were deleted, even if their names are in use again."""
        gone = {
            name
            for name in self._directory.bound_exchanges()
            if name not in image.exchanges
            or incarnations.exchange_incarnation(image, name) != incarnations.exchange_incarnation(before, name)
        }
        for queue in self.in_memory.values() if gone else ():
            for text, incarnation in list(queue.bindings.items()):
                name = exchange_of_binding(text)
                # A binding without an incarnation arrived from another node before its exchange did.
                is_replaced = incarnation not in (None, incarnations.exchange_incarnation(image, name))
                if name in gone and (is_replaced or name not in image.exchanges):
                    del queue.bindings[text]
                    self._directory.set_binding(queue.key, text, is_bound=False)
                elif incarnation is None:
                    queue.bindings[text] = incarnations.exchange_incarnation(image, name)
