"""Definitions in the form in which RabbitMQ exports them."""

from __future__ import annotations

import base64
import hashlib
from typing import Any

Part = dict[str, Any]


def queue(name: str, arguments: Part | None = None, **flags: object) -> Part:
    return {"name": name, "vhost": "/", "durable": True, "auto_delete": False, "arguments": arguments or {}} | flags


def exchange(name: str, kind: str, arguments: Part | None = None, **flags: object) -> Part:
    return queue(name, arguments, type=kind, **flags)


def binding(source: str, to: str, key: str = "", arguments: Part | None = None, kind: str = "queue") -> Part:
    ends = {"source": source, "destination": to, "destination_type": kind}
    return {"vhost": "/", **ends, "routing_key": key, "arguments": arguments or {}}


def policy(name: str, pattern: str, definition: Part, apply_to: str = "all", priority: int = 0) -> Part:
    named = {"vhost": "/", "name": name, "pattern": pattern}
    return named | {"apply-to": apply_to, "definition": definition, "priority": priority}


def user(name: str, password: str, algorithm: str = "sha256") -> Part:
    """Return a user with a password hash as RabbitMQ computes it, or with the password itself for "plain"."""
    if algorithm == "plain":
        return {"name": name, "password": password}
    salt = b"\x90\x8d\xc6\x0a"
    password_hash = base64.b64encode(salt + hashlib.new(algorithm, salt + password.encode()).digest()).decode()
    return {"name": name, "password_hash": password_hash, "hashing_algorithm": f"rabbit_password_hashing_{algorithm}"}


def permission(name: str, vhost: str = "/", configure: str = ".*", write: str = ".*", read: str = ".*") -> Part:
    return {"user": name, "vhost": vhost, "configure": configure, "write": write, "read": read}


SHOP: dict[str, Any] = {
    "rabbit_version": "3.10.8",
    "users": [{"name": "ann", "password_hash": "c2VjcmV0", "tags": []}],
    "vhosts": [{"name": "/"}, {"name": "staging"}],
    "permissions": [{"user": "ann", "vhost": "/", "configure": ".*", "read": ".*", "write": ".*"}],
    "queues": [
        queue("orders", {"x-queue-type": "quorum", "x-delivery-limit": 3}),
        queue("sizes@home", {"x-max-priority": 5}),
        queue("dead"),
        queue("rückruf", auto_delete=True),
        queue("trial", vhost="staging"),
    ],
    "exchanges": [
        exchange("shop", "topic"),
        exchange("by-size", "headers", {"alternate-exchange": "graveyard"}),
        exchange("graveyard", "fanout"),
    ],
    "bindings": [
        binding("shop", "orders", "order.#"),
        binding("shop", "by-size", "size.*", kind="exchange"),
        binding("by-size", "sizes@home", arguments={"x-match": "any", "size": 5, "unit": "m"}),
        binding("graveyard", "dead", "ignored"),
        binding("amq.direct", "orders", "urgent"),
    ],
    "policies": [
        policy("bury", "^orders$", {"dead-letter-exchange": "graveyard", "expires": 86_400_000}),
        policy("spare", "^shop$", {"alternate-exchange": "graveyard"}, "exchanges"),
    ],
}
