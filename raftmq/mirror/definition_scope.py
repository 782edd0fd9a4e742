"""Decides which definitions belong to the topics that a mirror copies."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from raftmq.common.virtual_hosts import VirtualHost, prefix_of
from raftmq.core.metadata.policy_definitions import ALTERNATE_EXCHANGE, DEAD_LETTER_EXCHANGE, decode
from raftmq.mirror.findings import Kind
from raftmq.mirror.source import SourceTopic

Exported = dict[Kind, dict[Hashable, Any]]
"""The definitions of a cluster, by kind and identity. A kind that could not be read is missing."""


@dataclass(frozen=True)
class SelectedTopics:
    """The topics of a mirror in one pass."""

    topics: Mapping[str, SourceTopic]
    """The source's topics that have a read-only copy."""
    is_everything: bool
    """Whether the mirror was started for '*'."""
    writable: Collection[str]
    """The writable topics of the destination."""

    @cached_property
    def vhost_prefixes(self) -> set[str]:
        """The prefixes of the virtual hosts of `topics`."""
        return set(map(prefix_of, self.topics))

    @cached_property
    def writable_vhost_prefixes(self) -> set[str]:
        """The prefixes of the virtual hosts of `writable`."""
        return set(map(prefix_of, self.writable))


class Scope:
    """A mirror of '*' copies all definitions. Any other mirror copies those that affect its topics: their virtual
    hosts and policies, the exchanges that lead to them, and those that get their dead letters.
    """

    def __init__(self, selection: SelectedTopics, source: Exported) -> None:
        self._selection = selection
        topics = selection.topics.values()
        self._policies = {(prefix_of(topic.name), *policy) for topic in topics for policy in topic.policies}
        self._exchanges = set() if selection.is_everything else self._find_exchanges_to_copy(source)
        self._exchange_vhost_prefixes = {prefix_of(name) for name in self._exchanges}

    def _find_exchanges_to_copy(self, source: Exported) -> set[str]:
        feeders: dict[str, list[str]] = {}
        alternates: dict[str, list[str]] = {}
        dead_letter_exchanges = {
            group.dead_letter_exchange
            for topic in self._selection.topics.values()
            for group in topic.queue_groups.values()
        }
        for exchange in source.get(Kind.EXCHANGES, {}).values():
            if exchange.alternate_exchange:
                feeders.setdefault(exchange.alternate_exchange, []).append(exchange.name)
                alternates[exchange.name] = [exchange.alternate_exchange]
        bound = set[str]()
        for item in source.get(Kind.BINDINGS, {}).values():
            if item.binding.exchange:
                feeders.setdefault(item.binding.exchange, []).append(item.exchange)
            elif item.binding.topic in self._selection.topics:
                bound.add(item.exchange)
        for identity, policy in source.get(Kind.POLICIES, {}).items():
            if identity in self._policies:
                dead_letter_exchanges.add(
                    VirtualHost(policy.vhost).broker_name(decode(policy.definition).get(DEAD_LETTER_EXCHANGE, ""))
                )
        return _reachable((dead_letter_exchanges - {""}) | _reachable(bound, feeders), alternates)

    def covers(self, kind: Kind, identity: Hashable, item: Any) -> bool:
        is_everything = self._selection.is_everything
        match kind:
            case Kind.BINDINGS if item.binding.topic:
                return item.binding.topic in self._selection.topics
            case Kind.BINDINGS:
                return is_everything or {item.exchange, item.binding.exchange} <= self._exchanges
            case Kind.EXCHANGES:
                return is_everything or item.name in self._exchanges
            case Kind.VIRTUAL_HOSTS:
                return is_everything or item.prefix in self._selection.vhost_prefixes
            case Kind.POLICIES:
                may_route = VirtualHost(item.vhost).prefix in self._exchange_vhost_prefixes
                return (
                    is_everything
                    or identity in self._policies
                    or (may_route and ALTERNATE_EXCHANGE in decode(item.definition))
                )
        return True

    def omits_binding(self, item: Any) -> bool:
        """Return whether a binding of the source is left out, although its exchange is copied."""
        is_copied = self._selection.is_everything or item.exchange in self._exchanges
        is_taken_over = item.binding.topic in self._selection.writable
        return is_copied and not (is_taken_over or self.covers(Kind.BINDINGS, None, item))


def _reachable(starts: Iterable[str], edges: Mapping[str, list[str]]) -> set[str]:
    reached = set(starts)
    waiting = list(reached)
    while waiting:
        new = set(edges.get(waiting.pop(), ())) - reached
        reached |= new
        waiting += new
    return reached
