"""The directory of all transient queues in the cluster: their nodes, bindings and consumers. This does no IO.

A *fact* is one directory entry. Each node has its own facts, which only it changes, and copies of the other nodes'
facts (see ``gossip``). No consensus or storage is needed, because a fact is useless once its node is gone.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from enum import IntEnum

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.common.virtual_hosts import local_name
from raftmq.core.exchanges.matching import Headers, Matcher
from raftmq.core.metadata.exchanges import Binding, BindingHeader, Bindings, ExchangeRecord
from raftmq.protocols.amqp.declarations import Declaration, parse_stored_declaration


class DirectoryEntryKind(IntEnum):
    """What an entry of the transient queue directory describes. The numbers are part of the peer protocol."""

    QUEUE = 1
    BINDING = 2
    CONSUMERS = 3


Key = tuple[int, str, str]
"""The kind of a fact, its queue, and the binding if it is one."""
_EXCLUSIVE = "exclusive"


@frozen
class QueueHome:
    """The node that holds a transient queue, and the queue's declaration."""

    node: NodeId
    born: int
    """The creation time in nanoseconds since 1970, by that node's clock. It distinguishes queues of the same name."""
    declared: Declaration
    vhost_incarnation: int = 0


@dataclass(slots=True)
class _PeerDirectoryCopy:
    incarnation: int
    version: int = 0
    facts: dict[Key, str] = field(default_factory=dict)


def _serialize_home(home: QueueHome) -> str:
    """Serialize a queue's fact."""
    incarnation = f"/{home.vhost_incarnation}" if home.vhost_incarnation else ""
    return f"{home.born}{incarnation} {home.declared.label}"


def _parse_home(text: str, node: NodeId, queue: str) -> QueueHome:
    numbers, _, label = text.partition(" ")
    born, _, incarnation = numbers.partition("/")
    return QueueHome(
        node, int(born), parse_stored_declaration(label) or Declaration(local_name(queue)), int(incarnation or 0)
    )


def serialize_binding(exchange: str, binding: Binding) -> str:
    """Serialize a transient queue's binding, without its destination queue, for gossip to the other nodes."""
    headers = [[name, value.hex()] for name, value in binding.headers]
    return json.dumps([exchange, binding.routing_key, headers, binding.any, binding.label])


def parse_binding(text: str, destination: str) -> tuple[str, Binding]:
    """Return the exchange of a serialized binding, and the binding with `destination` as its topic."""
    exchange, key, listed, any_of, label = json.loads(text)
    headers = tuple(BindingHeader(name, bytes.fromhex(value)) for name, value in listed)
    return exchange, Binding(destination, "", key, headers, any_of, label)


def exchange_of_binding(text: str) -> str:
    return str(json.loads(text)[0])


def split_destination(topic: str) -> tuple[NodeId, str] | None:
    """Split a binding destination of the form "NODE:QUEUE" into its node and queue, or return None if it names a
    topic."""
    node, colon, queue = topic.partition(":")
    return (NodeId(int(node)), queue) if colon else None


class TransientQueueDirectory:
    """One node's copy of the cluster-wide directory of transient queues, keyed by their escaped raftmq names.

    `on_own` is called with each fact of this node that changes, and `on_others` with each queue about which another
    node's facts have changed. `vhost_incarnation` returns the current incarnation of a queue's virtual host.
    """

    def __init__(
        self,
        me: NodeId,
        *,
        on_own: Callable[[Key], None] = lambda _: None,
        on_others: Callable[[str], None] = lambda _: None,
        vhost_incarnation: Callable[[str], int | None] = lambda _: 0,
    ) -> None:
        self.me = me
        self.own: dict[Key, str] = {}
        self.version = 0
        """The version of `own`."""
        self.routes_version = 0
        """This changes whenever a message could be routed differently than before."""
        self._on_local_change = on_own
        self._on_remote_change = on_others
        self._vhost_incarnation = vhost_incarnation
        self._copies_by_peer: dict[NodeId, _PeerDirectoryCopy] = {}
        self._homes_by_queue: dict[str, dict[NodeId, QueueHome]] = {}
        self._consumer_counts_by_queue: dict[str, dict[NodeId, str]] = {}
        self._bindings: dict[str, Bindings] = {}
        self._matchers: dict[str, Matcher] = {}

    # -- queries -----------------------------------------------------------------------------------------------------

    def home(self, queue: str) -> QueueHome | None:
        """Return the node and declaration of a transient queue on another node, or None if there is none.

        If several nodes have a queue of this name, the newest queue wins. A queue in another incarnation of its
        virtual host does not count: its node, or this one, has not yet learned that the virtual host was replaced.
        """
        if (homes := self._homes_by_queue.get(queue)) is None:
            return None
        current = self._vhost_incarnation(queue)
        candidates = (home for home in homes.values() if home.node != self.me and home.vhost_incarnation == current)
        return max(candidates, key=lambda home: (home.born, home.node), default=None)

    def is_announced(self, queue: str) -> bool:
        """Return whether any node has announced a queue of this name, in whichever incarnation of its virtual host."""
        return queue in self._homes_by_queue

    def consumers(self, queue: str) -> int:
        """Return the number of consumers that `queue` has on other nodes."""
        counts = self._consumer_counts_by_queue.get(queue, {}).items()
        return sum(1 if value == _EXCLUSIVE else int(value) for node, value in counts if node != self.me)

    def has_exclusive_consumer(self, queue: str) -> bool:
        return _EXCLUSIVE in (
            value for node, value in self._consumer_counts_by_queue.get(queue, {}).items() if node != self.me
        )

    def has_bindings(self, exchange: str) -> bool:
        return exchange in self._bindings

    def matching_bindings(self, exchange: ExchangeRecord, key: str, headers: Headers) -> Collection[Binding]:
        bindings = self._bindings.get(exchange.name)
        if bindings is None:
            return ()
        matcher = self._matchers.get(exchange.name)
        if (
            matcher is None
            or matcher.exchange.bindings is not bindings
            or (matcher.exchange.kind, matcher.exchange.label) != (exchange.kind, exchange.label)
        ):
            record = ExchangeRecord(exchange.name, exchange.kind, label=exchange.label, bindings=bindings)
            matcher = self._matchers[exchange.name] = (
                Matcher(record) if matcher is None else matcher.for_new_version(record)
            )
        return matcher.matching_bindings(key, headers)

    def bindings(self) -> Iterator[tuple[str, Binding]]:
        """Yield the bindings of all transient queues with their exchanges. The directory may change meanwhile."""
        for exchange, bindings in [*self._bindings.items()]:
            for binding in bindings:
                yield exchange, replace(binding, topic=binding.topic.partition(":")[2])

    def bound_exchanges(self) -> Iterator[str]:
        return iter(self._bindings)

    def knows_node(self, node: NodeId) -> bool:
        return node in self._copies_by_peer

    def has_queue_state_from(self, node: NodeId) -> bool:
        return node in self._copies_by_peer and bool(self._copies_by_peer[node].facts)

    # -- this node's facts -------------------------------------------------------------------------------------------

    def set_queue(self, queue: str, home: QueueHome | None) -> None:
        self._set_own_entry((DirectoryEntryKind.QUEUE, queue, ""), "" if home is None else _serialize_home(home))

    def set_binding(self, queue: str, text: str, *, is_bound: bool) -> None:
        self._set_own_entry((DirectoryEntryKind.BINDING, queue, text), "1" if is_bound else "")

    def set_consumer_count(self, queue: str, count: int, *, is_exclusive: bool) -> None:
        if not count:
            consumers = ""
        elif is_exclusive:
            consumers = _EXCLUSIVE
        else:
            consumers = str(count)
        self._set_own_entry((DirectoryEntryKind.CONSUMERS, queue, ""), consumers)

    def _set_own_entry(self, key: Key, value: str) -> None:
        if self._apply_entry(self.me, self.own, key, value):
            self.version += 1
            self._on_local_change(key)

    # -- other nodes' facts ------------------------------------------------------------------------------------------

    def merge_peer_update(
        self, node: NodeId, incarnation: int, since: int | None, version: int, facts: Iterable[tuple[Key, str]]
    ) -> bool:
        """Update the local copy of another node's transient queues, bindings and consumer counts. `facts` holds all its
        entries if `since` is None, and otherwise the changes after version `since`.

        Return False, and merge nothing, if earlier changes are missing. Updates may be duplicated or reordered. Each
        fact carries its whole value, so an update that begins before the known version is harmless, and one that ends
        before it is ignored.
        """
        copy = self._copies_by_peer.get(node)
        if since is not None and (copy is None or copy.incarnation != incarnation or copy.version < since):
            return False
        if copy is not None and copy.incarnation == incarnation and copy.version > version:
            return True
        copy = self._copies_by_peer.setdefault(node, _PeerDirectoryCopy(incarnation))
        copy.incarnation = incarnation
        copy.version = version
        self._apply_peer_changes(
            node, copy, dict(facts) if since is not None else dict.fromkeys(copy.facts, "") | dict(facts)
        )
        return True

    def forget(self, node: NodeId) -> None:
        if (copy := self._copies_by_peer.pop(node, None)) is not None:
            self._apply_peer_changes(node, copy, dict.fromkeys(copy.facts, ""))

    def _apply_peer_changes(self, node: NodeId, copy: _PeerDirectoryCopy, changes: dict[Key, str]) -> None:
        changed = {key[1]: None for key, value in changes.items() if self._apply_entry(node, copy.facts, key, value)}
        for queue in changed:
            self._on_remote_change(queue)

    def _apply_entry(self, node: NodeId, facts: dict[Key, str], key: Key, value: str) -> bool:
        if facts.get(key, "") == value:
            return False
        if value:
            facts[key] = value
        else:
            del facts[key]
        kind, queue, detail = key
        if kind == DirectoryEntryKind.CONSUMERS:
            _set_or_remove_in_index(self._consumer_counts_by_queue, queue, node, value or None)
            return True
        self.routes_version += 1
        if kind == DirectoryEntryKind.QUEUE:
            _set_or_remove_in_index(
                self._homes_by_queue, queue, node, _parse_home(value, node, queue) if value else None
            )
        elif kind == DirectoryEntryKind.BINDING:
            self._update_binding_index(node, queue, detail, is_bound=bool(value))
        return True

    def _update_binding_index(self, node: NodeId, queue: str, text: str, *, is_bound: bool) -> None:
        exchange, binding = parse_binding(text, f"{node}:{queue}")
        before = self._bindings.get(exchange) or Bindings()
        self._bindings[exchange] = (
            before.with_changes(added=[binding]) if is_bound else before.with_changes(removed=[binding])
        )
        if not self._bindings[exchange]:
            del self._bindings[exchange]
            self._matchers.pop(exchange, None)


def _set_or_remove_in_index[T](index: dict[str, dict[NodeId, T]], queue: str, node: NodeId, value: T | None) -> None:
    if value is not None:
        index.setdefault(queue, {})[node] = value
    elif index[queue].pop(node) is not None and not index[queue]:
        del index[queue]
