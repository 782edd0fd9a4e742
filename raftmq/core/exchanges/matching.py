"""Matches a record against the bindings of one exchange, using an index so that not every binding is tested.

    DIRECT    a dictionary by routing key
    FANOUT    no matching needed
    TOPIC     a trie of words, walked once with the set of trie nodes that the key has reached so far
    HEADERS   a dictionary by header, which yields the few bindings that are then tested

A consistent-hash exchange scores all its bindings: see ``consistent_hash``.

The pattern of a topic exchange consists of words separated by dots. ``*`` matches one word, and ``#`` matches zero or
more. The empty key has no words (AMQP 0-9-1, 3.1.3.3). The set of reached nodes is never larger than the trie, so no
key can provoke backtracking.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count

from raftmq.core.exchanges import consistent_hash
from raftmq.core.metadata.exchanges import Binding, Bindings, ExchangeKind, ExchangeRecord

ONE = "*"
ANY_NUMBER = "#"

Headers = Mapping[str, Collection[bytes]]
"""A record's headers: the values of each name."""


def split_routing_key(key: str) -> Sequence[str]:
    return key.split(".") if key else ()


class Matcher:
    def __init__(self, exchange: ExchangeRecord) -> None:
        self.exchange = exchange
        self._bindings_by_routing_key: dict[str, dict[Binding, None]] = {}
        self._trie_root = _TrieNode()
        self._by_header = _HeaderIndex()
        self._position_counter = count()
        for binding in exchange.bindings:
            self._add(binding)

    def for_new_version(self, exchange: ExchangeRecord) -> Matcher:
        """Return a binding matcher for a newer version of `exchange`. If the added and removed bindings are known, this
        matcher is updated in place and returned instead of being rebuilt.
        """
        before = self.exchange.bindings
        bindings = exchange.bindings
        touched = bindings.changed_since(before) if isinstance(bindings, Bindings) else None
        if touched is None or exchange.kind is not self.exchange.kind:
            return Matcher(exchange)
        self.exchange = exchange
        for binding in touched:
            if binding in before:
                self._remove(binding)
            if binding in bindings:
                self._add(binding)
        return self

    def matching_bindings(self, routing_key: str, headers: Headers) -> Collection[Binding]:
        """Return the matching bindings, in the order in which they were added."""
        match self.exchange.kind:
            case ExchangeKind.DIRECT:
                return list(self._bindings_by_routing_key.get(routing_key, ()))
            case ExchangeKind.FANOUT:
                return list(self.exchange.bindings)
            case ExchangeKind.TOPIC:
                return [
                    binding
                    for _, binding in sorted(_matching_bindings(self._trie_root, split_routing_key(routing_key)))
                ]
            case ExchangeKind.HEADERS:
                return self._by_header.matching_bindings(headers)
            case ExchangeKind.CONSISTENT_HASH:
                return consistent_hash.choose_binding(self.exchange, self.exchange.bindings, routing_key, headers)

    def _add(self, binding: Binding) -> None:
        if self.exchange.kind is ExchangeKind.DIRECT:
            self._bindings_by_routing_key.setdefault(binding.routing_key, {})[binding] = None
        elif self.exchange.kind is ExchangeKind.TOPIC:
            self._trie_root.add(binding, next(self._position_counter))
        elif self.exchange.kind is ExchangeKind.HEADERS:
            self._by_header.add(binding, next(self._position_counter))

    def _remove(self, binding: Binding) -> None:
        if self.exchange.kind is ExchangeKind.DIRECT:
            del self._bindings_by_routing_key[binding.routing_key][binding]
            if not self._bindings_by_routing_key[binding.routing_key]:
                del self._bindings_by_routing_key[binding.routing_key]
        elif self.exchange.kind is ExchangeKind.TOPIC:
            self._trie_root.remove(binding, split_routing_key(binding.routing_key))
        elif self.exchange.kind is ExchangeKind.HEADERS:
            self._by_header.remove(binding)


@dataclass(slots=True, eq=False)
class _TrieNode:
    """A node in the trie of binding patterns, with its children by next word and the bindings that end at it."""

    next: dict[str, _TrieNode] = field(default_factory=dict)
    ends: dict[Binding, int] = field(default_factory=dict)
    """The bindings that end here, each with a number that gives the order in which they were added."""
    repeats: bool = False
    """Whether the node follows a ``#``, so that any word leads back to it."""

    def add(self, binding: Binding, position: int) -> None:
        place = self
        for word in split_routing_key(binding.routing_key):
            place = place.next.setdefault(word, _TrieNode(repeats=word == ANY_NUMBER))
        place.ends[binding] = position

    def remove(self, binding: Binding, words: Sequence[str]) -> None:
        """Remove `binding`, whose remaining pattern is `words`, and prune the trie nodes that become empty."""
        if not words:
            del self.ends[binding]
            return
        behind = self.next[words[0]]
        behind.remove(binding, words[1:])
        if not behind.ends and not behind.next:
            del self.next[words[0]]


def _matching_bindings(root: _TrieNode, words: Iterable[str]) -> list[tuple[int, Binding]]:
    """Return the bindings whose wildcard patterns match a routing key, given as its dot-separated `words`. Each comes
    with its position in the order in which the bindings were added.
    """
    places = _with_empty_matches(dict.fromkeys((root,)))
    for word in words:
        following: dict[_TrieNode, None] = {}
        for place in places:
            if place.repeats:
                following[place] = None
            # Wildcards have no special meaning in a routing key.
            for step in (word, ONE) if word not in (ONE, ANY_NUMBER) else (ONE,):
                if step in place.next:
                    following[place.next[step]] = None
        places = _with_empty_matches(following)
    return [(position, binding) for place in places for binding, position in place.ends.items()]


def _with_empty_matches(places: dict[_TrieNode, None]) -> dict[_TrieNode, None]:
    """Extend the set of trie nodes `places` with those that a ``#`` wildcard reaches by matching zero words. The set is
    stored as a dict to keep its order stable.
    """
    waiting = list(places)
    while waiting:
        behind = waiting.pop().next.get(ANY_NUMBER)
        if behind is not None and behind not in places:
            places[behind] = None
            waiting.append(behind)
    return places


class _HeaderIndex:
    """The bindings of a headers exchange, by the name and value of a header that a matching record must have.

    A binding that needs any of its headers is listed under each. One that needs all is listed under the one with the
    fewest bindings so far, so that a header that all bindings share does not make each a candidate.
    """

    def __init__(self) -> None:
        self._bindings_by_header: dict[tuple[str, bytes] | None, dict[Binding, int]] = {}
        """Bindings with their positions. Those without headers are under None."""

    def add(self, binding: Binding, position: int) -> None:
        keys: Sequence[tuple[str, bytes] | None] = binding.headers or (None,)
        if not binding.any:
            keys = [min(keys, key=lambda key: len(self._bindings_by_header.get(key, ())))]
        for key in keys:
            self._bindings_by_header.setdefault(key, {})[binding] = position

    def remove(self, binding: Binding) -> None:
        for key in binding.headers or (None,):
            if (listed := self._bindings_by_header.get(key)) is not None:
                listed.pop(binding, None)
                if not listed:
                    del self._bindings_by_header[key]

    def matching_bindings(self, headers: Headers) -> list[Binding]:
        candidates = dict(self._bindings_by_header.get(None, {}))
        for name, values in headers.items():
            for value in (b"", *values):
                candidates.update(self._bindings_by_header.get((name, value), ()))
        return sorted(
            (binding for binding in candidates if _matches_headers(headers, binding)), key=candidates.__getitem__
        )


def _matches_headers(headers: Headers, binding: Binding) -> bool:
    matches = (name in headers and (not value or value in headers[name]) for name, value in binding.headers)
    return any(matches) if binding.any else all(matches)
