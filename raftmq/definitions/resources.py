"""A resource that a cluster should have, and the identities and settings by which it is compared."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import field, replace
from functools import partial
from hashlib import blake2b
from typing import Any, cast

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Rule, operation_names, rule_from_proto, rule_to_proto
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.rpc import AnyMethod
from raftmq.common.settings_schema import Value
from raftmq.definitions.passwords import Password
from raftmq.v1 import access_pb2, admin_pb2, exchanges_pb2, rules_pb2

Identity = tuple[object, ...]
"""Identifies a resource in a cluster. The first item is its kind."""
Existing = Mapping[Identity, Mapping[str, Value]]
"""The resources of a cluster, with their settings."""


@frozen
class Resource:
    title: str
    """The kind and the name, for users."""
    identity: Identity
    method: AnyMethod
    request: Callable[[], Any] = field(repr=False)
    """Builds the request that creates the resource. Hashing a password takes long, so this is called only if the
    resource is missing."""
    settings: Mapping[str, Value] = field(default_factory=dict)
    """The settings that the file states. Only these are compared with an existing resource."""
    conflict: Callable[[Collection[Identity]], str] | None = None
    """Returns why the resource must not be added to a cluster that has the given resources, or "" if it may be."""
    password: Password | None = None
    """A user's password, which only an update compares."""
    is_default: bool = False
    """Whether a cluster that lacks the resource behaves as it says, so that there is nothing to create."""
    fallback: tuple[int, Resource] | None = None
    """The cluster version that `request` needs, and the resource to create instead in an older cluster."""
    resolve: Callable[[Existing], Resource] | None = field(default=None, repr=False)
    """Returns the resource to apply instead, with what the file leaves open taken from the cluster."""
    obstacle: str = ""
    """Why the resource cannot be created."""

    @property
    def kind(self) -> str:
        return str(self.identity[0])

    @property
    def parts(self) -> Sequence[Identity]:
        """The identities of what can be deleted separately: each operation of ACLs, or else the whole resource."""
        if self.is_default:
            return []
        kind, *parts = self.identity
        return cast("list[Identity]", parts) if kind == "acls" else [self.identity]


def identity_digest(identity: Identity) -> str:
    """Return the digest by which the cluster remembers a resource. Clusters store it, so it must never change."""
    return blake2b(json.dumps(identity, default=bytes.hex).encode(), digest_size=16).hexdigest()


def constant_request_factory(request: object) -> Callable[[], Any]:
    return lambda: request


def user_resource(name: str, password: Password) -> Resource:
    request = partial(password.set_user_request, name)
    return Resource(f"user {name}", ("user", name), rpc_methods.SET_USER, request, password=password)


def passwordless_user_resource(name: str) -> Resource:
    """Return a user who must not have a password. It is only compared, because there is nothing to create."""
    request = access_pb2.SetUserRequest
    settings = {"has_password": False}
    return Resource(f"user {name}", ("user", name), rpc_methods.SET_USER, request, settings, is_default=True)


def acl_identities(rule: Rule) -> Iterator[Identity]:
    """Yield a comparison key for each operation, such as read or write, that an ACL rule allows or denies.

    Operations are compared one by one, because several rules for the same name add up.
    """
    for effect, operations in (("allow", rule.allow), ("deny", rule.deny)):
        yield from (("acl", rule.key, effect, operation) for operation in operation_names(operations))


def rules_among(identities: Iterable[Any], users: Container[str]) -> list[Rule]:
    """Return the ACL rules of `users` that ``acl_identities`` has turned into some of the `identities`."""
    rules: dict[object, Rule] = {}
    for _, key, effect, operation in (one for one in identities if one[0] == "acl" and one[1][0] in users):
        rule = rules.get(key) or Rule(*key)
        rules[key] = replace(rule, **{effect: getattr(rule, effect) | Operation[operation.upper()]})
    return list(rules.values())


def with_only_acls(resource: Resource, parts: Collection[Identity]) -> Resource:
    """Return a resource of ACLs that adds only the operations in `parts`."""
    wanted = frozenset(parts)

    def kept(rule: Rule, effect: str) -> int:
        return sum(bit for bit in Operation if ("acl", rule.key, effect, *operation_names(bit)) in wanted)

    def build_request() -> rules_pb2.AddRulesRequest:
        rules = (rule_from_proto(message, "acl") for message in resource.request().rules)
        narrowed = (replace(rule, allow=kept(rule, "allow"), deny=kept(rule, "deny")) for rule in rules)
        return rules_pb2.AddRulesRequest(rules=[rule_to_proto(rule) for rule in narrowed if rule.allow | rule.deny])

    return replace(resource, identity=("acls", *parts), request=build_request)


def policy_settings(policy: admin_pb2.Policy) -> dict[str, Value]:
    return {name: getattr(policy, name) for name in ("pattern", "definition", "apply_to", "priority")}


def exchange_settings(kind: exchanges_pb2.ExchangeKind.ValueType, alternate: str) -> dict[str, Value]:
    name = exchanges_pb2.ExchangeKind.Name(kind)
    return {"type": name.removeprefix("EXCHANGE_KIND_").lower(), "alternate": alternate}


def without_ignored_arguments(label: str) -> str:
    """Return the label of an AMQP queue or binding without the arguments that have no effect, for comparing it."""
    try:
        stored = json.loads(label)
        del stored["ignored"]
        return json.dumps(stored) if stored else ""
    except ValueError, TypeError, KeyError, RecursionError:  # users can write any label
        return label


def binding_identity(exchange: str, binding: exchanges_pb2.Binding) -> Identity:
    headers = sorted((header.name, header.value) for header in binding.headers)
    is_any = binding.match == exchanges_pb2.HEADER_MATCH_ANY
    label = without_ignored_arguments(binding.label)
    return "binding", exchange, binding.topic, binding.exchange, binding.routing_key, is_any, label, *headers
