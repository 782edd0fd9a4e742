"""Users with their passwords and access keys, and rules for what they may do."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from raftmq.client._net.convert import checked
from raftmq.client._net.router import DEFAULT_TIMEOUT_MS, ClientPart, Select
from raftmq.common.auth import roles
from raftmq.common.auth.roles import Role
from raftmq.common.auth.rules import (
    Operation,
    Resource,
    Rule,
    names,
    rights,
    rule_from_proto,
    rule_to_proto,
    with_rules,
)
from raftmq.common.auth.scram import make_verifiers
from raftmq.errors import AlreadyExists, InvalidArgument
from raftmq.v1 import access_pb2, rules_pb2

PASSWORD_CHARACTERS_MIN = 8
REQUEST_MAX = 1_000
"""Rules that a node takes at once."""
RESOURCES = tuple(resource.name.lower() for resource in Resource)
OPERATIONS = tuple(names(sum(Operation)))


@dataclass(frozen=True, slots=True)
class AccessRule:
    """What a user may do, and may not do, with what a name stands for."""

    user: str
    """"*": all users."""
    resource: str
    """topic, group (consumer groups and queue groups), exchange, or cluster."""
    name: str = "*"
    """A name, a prefix ("orders.*"), or all names ("*"). The cluster has none: "*"."""
    allow: Sequence[str] = ()
    """Of read, write, create, alter, delete and describe."""
    deny: Sequence[str] = ()
    """Denied whatever other rules allow."""


@dataclass(frozen=True, slots=True)
class AccessRules:
    rules: tuple[AccessRule, ...]
    """Sorted by user, resource and name."""
    are_enforced: bool
    """False: every client that can connect may do everything, as `cluster.yml` has no section ``permissions``."""
    administrators: tuple[str, ...]
    """Users that may do everything, by ``cluster.yml`` of the node that answered."""

    def allows(self, user: str, operation: str, resource: str, name: str = "*") -> bool:
        """Whether these rules let `user` do it. They must be all that are about this user."""
        if not self.are_enforced or user in self.administrators:
            return True
        asked = _to_rule(AccessRule(user, resource, name, [operation]))
        rules = with_rules({}, [_to_rule(rule) for rule in self.rules])
        found = rights(rules, user, asked.resource, "" if resource == "cluster" else name)
        return bool(found & asked.allow)


@dataclass(frozen=True, slots=True)
class AccessKey:
    """By which clients of SQS and SNS sign as `user`."""

    key_id: str
    user: str
    created_ms: int
    """Since 1970."""
    seed: int
    """Where its seed stands in the file of the node that answered, from 1. 0: that node cannot check the key."""
    secret: str = field(default="", repr=False)
    """Only of a key that was just made."""


class RuleAdmin(ClientPart):
    """The part of ``client.admin`` that is about rules."""

    async def add_rules(
        self, rules: Iterable[AccessRule], *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[AccessRule, ...]:
        """Allow and deny more than before. Returns the rules of the same users and names, as they are now.

        The rules hold when this returns, or a moment later on nodes whose metadata is behind. More than 1,000 take
        several requests: after an error, the first of them may hold.

        Raises InvalidArgument naming the field, PreconditionFailed where there are too many.
        """
        return await self._change(lambda node: node.access.AddRules, rules_pb2.AddRulesRequest, rules, timeout_ms)

    async def remove_rules(
        self, rules: Iterable[AccessRule], *, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> tuple[AccessRule, ...]:
        """Take back what `rules` allow and deny, if a rule with the same user and name says so. Returns what is left of
        such rules. Calls that wait for records, and streams, end where they are not allowed any more."""
        return await self._change(lambda node: node.access.RemoveRules, rules_pb2.RemoveRulesRequest, rules, timeout_ms)

    async def _change(
        self, select: Select[Any, Any], make: Callable[..., Any], rules: Iterable[AccessRule], timeout_ms: int
    ) -> tuple[AccessRule, ...]:
        wanted = [rule_to_proto(_to_rule(rule)) for rule in rules]
        found: list[AccessRule] = []
        for start in range(0, len(wanted) or 1, REQUEST_MAX):
            request = make(rules=wanted[start : start + REQUEST_MAX])
            found += _from_proto((await self._write(select, request, timeout_ms)).rules)
        return tuple(found)

    async def list_rules(self, user: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> AccessRules:
        """All rules, or those that are about `user`. Everybody may list their own."""
        answer = await self._read(
            lambda node: node.access.ListRules, checked(rules_pb2.ListRulesRequest)(user=user), timeout_ms
        )
        return AccessRules(_from_proto(answer.rules), answer.are_enforced, tuple(answer.administrators))

    async def grant_role(
        self,
        user: str,
        role: str,
        *,
        topics: Sequence[str] = (),
        groups: Sequence[str] = (),
        exchanges: Sequence[str] = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> tuple[AccessRule, ...]:
        """Add the rules that make `user` an administrator, operator, producer, consumer, or one for monitoring.
        Producers need `topics` or `exchanges`, consumers `topics` or `groups`; the others take no names."""
        try:
            rules = roles.rules_of(Role(role), user, topics, groups, exchanges)
        except ValueError as error:
            raise InvalidArgument(str(error), field="role") from None
        return await self.add_rules(map(from_rule, rules), timeout_ms=timeout_ms)


def from_rule(rule: Rule) -> AccessRule:
    resource = rule.resource.name.lower()
    return AccessRule(rule.user, resource, rule.name, tuple(names(rule.allow)), tuple(names(rule.deny)))


def _to_rule(rule: AccessRule) -> Rule:
    """Raises InvalidArgument."""
    if rule.resource not in RESOURCES:
        raise InvalidArgument(f"{rule.resource!r} is none of {', '.join(RESOURCES)}", field="resource")
    for operation in (*rule.allow, *rule.deny):
        if operation not in OPERATIONS:
            raise InvalidArgument(f"{operation!r} is none of {', '.join(OPERATIONS)}", field="operation")
    allow, deny = (sum(1 << OPERATIONS.index(word) for word in set(words)) for words in (rule.allow, rule.deny))
    return Rule(rule.user, Resource(RESOURCES.index(rule.resource) + 1), rule.name, allow, deny)


def _from_proto(rules: Iterable[rules_pb2.AccessRule]) -> tuple[AccessRule, ...]:
    return tuple(from_rule(rule_from_proto(rule, "rules")) for rule in rules)


def _key(key: access_pb2.AccessKey, secret: str = "") -> AccessKey:
    return AccessKey(key.key_id, key.user, key.created_at.ToMilliseconds(), key.seed, secret)


class Users(ClientPart):
    """Passwords do not leave this process: the cluster gets verifiers, which check a password, and do not tell it."""

    async def add(
        self, name: str, password: str, *, exist_ok: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS
    ) -> None:
        """Add a user. `name`: 1 to 128 of a-z, A-Z, 0-9 and ``._@+-``; `password`: at least 8 characters. `exist_ok`: a
        user who is there stays, with the password that it has; otherwise AlreadyExists is raised. Raises
        InvalidArgument naming the field."""
        try:
            await self._set(name, password, replace=False, timeout_ms=timeout_ms)
        except AlreadyExists:
            if not exist_ok:
                raise

    async def set_password(self, name: str, password: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Give a user another password. Its sessions end, a moment later on nodes that are behind. Raises NotFound."""
        await self._set(name, password, replace=True, timeout_ms=timeout_ms)

    async def _set(self, name: str, password: str, *, replace: bool, timeout_ms: int) -> None:
        if len(password) < PASSWORD_CHARACTERS_MIN:
            raise InvalidArgument(f"has at least {PASSWORD_CHARACTERS_MIN} characters", field="password")
        request = checked(access_pb2.SetUserRequest)(name=name, replace=replace)
        for one in await asyncio.to_thread(make_verifiers, password):  # takes some milliseconds, by design
            request.verifiers.add(
                mechanism=one.mechanism, salt=one.salt, iterations=one.iterations,
                stored_key=one.stored_key, server_key=one.server_key,
            )  # fmt: skip
        await self._write(lambda node: node.access.SetUser, request, timeout_ms)

    async def delete(self, name: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete a user, whose sessions and access keys end. Raises NotFound."""
        request = checked(access_pb2.DeleteUserRequest)(name=name)
        await self._write(lambda node: node.access.DeleteUser, request, timeout_ms)

    async def add_key(self, user: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> AccessKey:
        """Make an access key for `user`, who needs no password. Nothing tells its secret a second time. Raises
        PreconditionFailed if the user has ten, or the nodes have no seed."""
        request = checked(access_pb2.CreateAccessKeyRequest)(user=user)
        answer = await self._write(lambda node: node.access.CreateAccessKey, request, timeout_ms)
        return _key(answer.key, answer.secret)

    async def withdraw_key(self, key_id: str, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """End an access key, a moment later on nodes that are behind. Raises NotFound."""
        request = checked(access_pb2.DeleteAccessKeyRequest)(key_id=key_id)
        await self._write(lambda node: node.access.DeleteAccessKey, request, timeout_ms)

    async def list_keys(self, user: str = "", *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[AccessKey, ...]:
        """The access keys of `user`, or of all users, without secrets. Everybody may list their own."""
        request = checked(access_pb2.ListAccessKeysRequest)(user=user)
        answer = await self._read(lambda node: node.access.ListAccessKeys, request, timeout_ms)
        return tuple(map(_key, answer.keys))

    async def list(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[str, ...]:
        """The names of all users who have a password or an access key, sorted."""
        answer = await self._read(lambda node: node.access.ListUsers, access_pb2.ListUsersRequest(), timeout_ms)
        return tuple(user.name for user in answer.users)

    async def who_am_i(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> str:
        """As whom the cluster knows this client: the name of a user, or that in its certificate; "": as nobody."""
        answer = await self._read(lambda node: node.access.WhoAmI, access_pb2.WhoAmIRequest(), timeout_ms)
        return answer.user
