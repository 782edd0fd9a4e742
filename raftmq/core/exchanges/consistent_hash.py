"""Chooses the binding of a consistent-hash exchange by weighted rendezvous hashing (Schindelhauer and Schomaker, 2005).

Each destination gets a score from its name, its weight and the record's key, and the highest score wins. The choice
does not depend on the order of the bindings, so it is the same on every node, after a restore and on a standby. Adding
or removing a destination moves only the keys that it gains or loses.

Changing the scores would move keys between queues during an upgrade, and break the order of their messages.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from functools import lru_cache
from hashlib import blake2b
from math import log

from raftmq.core.metadata.exchanges import Binding, ExchangeRecord, weight_of

HASH_HEADER, HASH_PROPERTY = "hash-header", "hash-property"
"""The AMQP arguments of an exchange that hashes a header or a message property instead of the routing key."""
PROPERTIES = {
    "message_id": ("amqp:message_id", "message-id"),
    "correlation_id": ("amqp:correlation_id", "raftmq-correlation-id"),
    "timestamp": ("amqp:timestamp",),
}
"""The headers in which the router looks for each property. The AMQP listener passes the first, and other publishers set
the second."""


@lru_cache(4_096)
def hashed_headers(label: str) -> tuple[str, ...]:
    """Return the names of the header that an exchange with this label hashes, or none if it hashes the routing key."""
    try:
        arguments = json.loads(label)["arguments"]
        return (str(arguments[HASH_HEADER]),) if HASH_HEADER in arguments else PROPERTIES[arguments[HASH_PROPERTY]]
    except ValueError, LookupError, TypeError, RecursionError:  # users can write any label
        return ()


def choose_binding(
    exchange: ExchangeRecord, bindings: Iterable[Binding], routing_key: str, headers: Mapping[str, Collection[bytes]]
) -> list[Binding]:
    """Return the one of `bindings` that gets a record, or none if there are none. All records that lack the hashed
    header get the same one.
    """
    key = routing_key.encode()
    if names := hashed_headers(exchange.label):
        key = next((value for name in names for value in headers.get(name, ())), b"")
    seeded = blake2b(blake2b(key, digest_size=16).digest(), digest_size=6)
    best = 0.0
    chosen = list[Binding]()
    for binding in bindings:
        # A transient queue is named "NODE:QUEUE", and keeps its keys if it is declared again on another node.
        digest = seeded.copy()
        digest.update((binding.topic.rpartition(":")[2] or f":{binding.exchange}").encode())
        uniform = (int.from_bytes(digest.digest(), "big") + 0.5) / 2**48
        if (score := weight_of(binding) / -log(uniform)) > best:
            best = score
            chosen = [binding]
    return chosen
