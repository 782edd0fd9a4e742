"""Translates RabbitMQ's users and permissions into raftmq's users and ACL rules. This module does no I/O.

    RabbitMQ             raftmq
    configure            create and delete on topics and exchanges
    write                write on exchanges, and on the destinations of bindings
    write, amq.default   write on every topic of the virtual host, because the default exchange reaches them all
    read                 read on topics and on the group "amqp", and on the sources of bindings

A permission that ACL rules cannot express is narrowed and reported. It is never widened.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from raftmq.common.auth import rabbitmq_passwords
from raftmq.common.auth.acl_rules import ALL_OPERATIONS, Operation, Resource, Rule
from raftmq.common.auth.principals import user_name_problem
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.users import check_name
from raftmq.definitions.passwords import Password
from raftmq.errors import InvalidArgument
from raftmq.protocols.amqp.declarations import BUILT_IN, DEFAULT_EXCHANGE, GROUP
from raftmq.server.definitions.rabbitmq.export_schema import Definitions, Permission, TopicPermission, User
from raftmq.server.definitions.rabbitmq.import_plan import Remarks, default_target_vhost
from raftmq.server.definitions.rabbitmq.name_patterns import NameSet, compile_matcher, expand_to_name_set

READ, WRITE, CREATE, ALTER, DELETE, DESCRIBE = map(int, Operation)
_GRANTS: Mapping[str, Mapping[Resource, int]] = {
    "configure": {Resource.TOPIC: CREATE | DELETE, Resource.EXCHANGE: CREATE | DELETE},
    "write": {Resource.TOPIC: DESCRIBE, Resource.EXCHANGE: WRITE, Resource.BINDING: WRITE},
    "read": {Resource.TOPIC: READ, Resource.EXCHANGE: DESCRIBE, Resource.BINDING: READ},
}
_FULL_ACCESS = {Resource.TOPIC: READ | WRITE | CREATE | DELETE, Resource.EXCHANGE: WRITE | CREATE | ALTER | DELETE}
_ALGORITHMS = {
    hashlib.new(name).digest_size + rabbitmq_passwords.SALT_BYTES: name
    for name in rabbitmq_passwords.MECHANISMS.values()
}
"""The hash function that yields a password hash of each length, for files that do not name it."""
_GUEST = "guest"
NARROWED = (
    "ACLs match only names and prefixes, so the pattern was narrowed: it covers the matching names in the file, but "
    "may miss later ones; add those with 'raftmq acl allow'"
)
ESCAPES_DENIED = (
    "raftmq stores a name such as app@host as app_x40_host, so a prefix that ends in '_' was imported with a rule that "
    "denies the names that continue with 'x'"
)
NO_PURGE = "purging needs 'delete' on the queue and 'alter' on the group amqp, which would allow more"
_ESCAPE = re.compile(r"_x([0-9a-f]+_|[0-9a-f]*$)")
"""Matches an escape sequence in a prefix, or the beginning of one at its end."""


@dataclass
class PlannedUser:
    """A RabbitMQ user to import, with its ACL rules."""

    password: Password | None = None
    is_administrator: bool = False
    """Whether the user has RabbitMQ's tag "administrator", and could therefore give itself any permission there."""
    rules: dict[tuple[Resource, str], Rule] = field(default_factory=dict)
    has_blank_password: bool = False
    """Whether the file turns password logins off, instead of only omitting the password."""


@dataclass
class AccessPlan:
    """The users to import with their ACL rules, keyed by user name."""

    users: dict[str, PlannedUser] = field(default_factory=dict)
    left_out: Remarks = field(default_factory=Remarks)
    changed: Remarks = field(default_factory=Remarks)


def access_plan_of(definitions: Definitions, vhosts: Mapping[str, VirtualHost], *, all_users: bool) -> AccessPlan:
    """Plan the users and ACL rules to import for `vhosts`, which maps exported virtual hosts to the cluster's.

    Without `all_users`, users who have no permission in them are omitted.
    """
    return _AccessPlanner(definitions, vhosts).plan(all_users)


class _AccessPlanner:
    def __init__(self, definitions: Definitions, vhosts: Mapping[str, VirtualHost]) -> None:
        self._definitions = definitions
        self._vhosts = dict[str | None, VirtualHost](vhosts.items())
        self._vhosts[None] = default_target_vhost(vhosts)
        self._plan = AccessPlan()
        self._resource_names_by_vhost = defaultdict[str | None, set[str]](lambda: {DEFAULT_EXCHANGE, *BUILT_IN})
        for resource in (*definitions.queues, *definitions.exchanges):
            self._resource_names_by_vhost[resource.vhost].update([resource.name] if resource.name else ())
        self._users_without_purge = {
            permission.user for permission in definitions.permissions if not _may_alter_group(permission)
        }

    def plan(self, all_users: bool) -> AccessPlan:
        permissions = [permission for permission in self._definitions.permissions if permission.vhost in self._vhosts]
        # A user with permissions but no entry exists already, or is authenticated in some other way.
        users = {permission.user: User(name=permission.user) for permission in permissions}
        listed = {user.name: user for user in self._definitions.users if all_users or user.name in users}
        for user in (users | listed).values():
            self._plan_user(user, is_listed=user.name in listed)
        # As in RabbitMQ, the last entry for a user and a virtual host replaces earlier ones.
        for permission in {(permission.user, permission.vhost): permission for permission in permissions}.values():
            self._plan.left_out.add_unused_keys(permission, f"a permission of {permission.user}")
            if permission.user in self._plan.users:
                self._plan_permission(permission)
        for restriction in (
            permission for permission in self._definitions.topic_permissions if permission.vhost in self._vhosts
        ):
            self._plan.left_out.add_unused_keys(restriction, f"a topic permission of {restriction.user}")
            if restriction.user in self._plan.users:
                self._plan_topic_permission(restriction)
            else:
                self._plan.left_out.add("topic permissions", "their user is not imported", restriction.user)
        return self._plan

    def _plan_user(self, user: User, *, is_listed: bool) -> None:
        plan = self._plan
        try:
            password = _password_of(user)
        except (ValueError, InvalidArgument) as error:
            plan.left_out.add("users", str(error), user.name)
            return
        is_blank = password is None and (user.password_hash is not None or user.password is not None)
        plan.users[user.name] = PlannedUser(password, "administrator" in user.tags, has_blank_password=is_blank)
        plan.left_out.add_unused_keys(user, f"user {user.name}")
        if password is None and is_listed:
            given = "their password is blank" if is_blank else "they have no password in the file"
            plan.changed.add("users", f"{given}, so those who are new need a client certificate", user.name)
        elif password is not None and user.name == _GUEST:
            plan.changed.add("users", "RabbitMQ may limit this user to localhost, but raftmq does not", user.name)
        tags = (f"{tag} of {user.name}" for tag in user.tags)
        plan.left_out.add("user tags", "raftmq has roles instead: grant one with 'raftmq acl grant'", *tags)

    def _add_rule(self, user: str, resource: Resource, name: str, allow: int = 0, deny: int = 0) -> None:
        rules = self._plan.users[user].rules
        existing_rule = rules.get((resource, name), Rule(user, resource, name))
        rules[resource, name] = Rule(user, resource, name, existing_rule.allow | allow, existing_rule.deny | deny)

    def _plan_permission(self, permission: Permission) -> None:
        user = permission.user
        vhost = self._vhosts[permission.vhost]
        names = {}
        denied = {}
        for verb in _GRANTS:
            names[verb], denied[verb] = self._pattern_to_acl_names(permission, verb)
        if all(resource_names == [vhost.acl_wildcard] for resource_names in names.values()):
            for resource, operations in _FULL_ACCESS.items():
                self._add_rule(user, resource, vhost.acl_wildcard, operations)
        else:
            # Denying `describe` would hide the names that another pattern allows, unless all patterns are the same.
            deniable = ALL_OPERATIONS if _has_identical_patterns(permission) else ALL_OPERATIONS & ~DESCRIBE
            for verb, grants in _GRANTS.items():
                for resource, operations in grants.items():
                    for name in names[verb]:
                        self._add_rule(user, resource, name, operations)
                    for name in denied[verb] if operations & deniable else ():
                        self._add_rule(user, resource, name, deny=operations & deniable)
        if compile_matcher(permission.write)(DEFAULT_EXCHANGE):
            self._add_rule(user, Resource.TOPIC, vhost.acl_wildcard, WRITE)
        if names["read"] and user in self._users_without_purge:
            self._add_rule(user, Resource.GROUP, GROUP, READ)
            self._plan.left_out.add("permissions to purge queues", NO_PURGE, user)
        elif names["read"]:
            self._add_rule(user, Resource.GROUP, GROUP, READ | ALTER)

    def _pattern_to_acl_names(self, permission: Permission, verb: str) -> tuple[list[str], list[str]]:
        """Translate one regular expression of a RabbitMQ permission (configure, read or write) to ACL resource names.
        Return the names and prefixes to allow, and the prefixes to deny.

        The prefix ``app_`` also matches ``app_x40_host``, the broker's name for ``app@host``, so ``app_x`` is denied.
        If that would deny a name that the pattern is known to match, the prefix is replaced by the known names.
        """
        pattern = getattr(permission, verb)
        vhost = self._vhosts[permission.vhost]
        expansion = expand_to_name_set(pattern)
        if expansion.matches_everything:
            return [vhost.acl_wildcard], []
        matched = {*expansion.names, *filter(compile_matcher(pattern), self._resource_names_by_vhost[permission.vhost])}
        shortest = {
            prefix for prefix in expansion.prefixes if not prefix.startswith(tuple(expansion.prefixes - {prefix}))
        }
        needed = [vhost.broker_name(name) for name in (*matched, *shortest)]
        prefixes: dict[str, str] = {}
        denied = []
        for prefix in sorted(shortest):
            if not (escaped := _escaped_prefix(vhost, prefix)):
                continue
            if prefix.endswith("_"):
                if any(name.startswith(f"{escaped}x") for name in needed):
                    continue
                denied.append(f"{escaped}x*")
            prefixes[prefix] = f"{escaped}*"
        where = f"{verb} {pattern!r} of {permission.user} in {permission.vhost or '/'}"
        if not expansion.is_complete or len(prefixes) < len(shortest):
            self._plan.changed.add("permissions", NARROWED, where)
        if denied:
            self._plan.changed.add("permissions", ESCAPES_DENIED, where)
        covered = NameSet(prefixes=frozenset(prefixes))
        exact = (name for name in matched if name not in covered)
        return sorted({*prefixes.values(), *map(vhost.broker_name, exact)}), denied

    def _plan_topic_permission(self, restriction: TopicPermission) -> None:
        """Translate a RabbitMQ topic permission. ACLs cannot name routing keys, so an operation that is limited to
        certain keys is denied on the whole exchange.
        """
        exchange = self._vhosts[restriction.vhost].broker_name(restriction.exchange)
        for verb, operation, action in (("write", WRITE, "publishing to"), ("read", ALTER, "binding to")):
            pattern = getattr(restriction, verb)
            # A routing key may be empty, unlike a name, so ".+" is a restriction.
            if exchange and not (expand_to_name_set(pattern).matches_everything and compile_matcher(pattern)("")):
                self._add_rule(restriction.user, Resource.EXCHANGE, exchange, deny=operation)
                why = f"ACLs cannot limit routing keys, so {action} the exchange is denied altogether"
                self._plan.left_out.add("topic permissions", why, f"{verb} of {restriction.user} on {exchange}")


def _escaped_prefix(vhost: VirtualHost, prefix: str) -> str:
    """Convert a prefix of AMQP names to a prefix of the names under which raftmq stores them, in which special
    characters are escaped. Return "" if the prefix is too long or already looks escaped.
    """
    padded = vhost.broker_name(f"{prefix}zzz")
    return padded.removesuffix("zzz") if padded.endswith("zzz") and not _ESCAPE.search(prefix) else ""


def _may_alter_group(permission: Permission) -> bool:
    """Return whether a RabbitMQ permission lets its user delete and consume every queue that it makes visible.

    Only then does `alter` on the group "amqp", which applies to all visible queues, allow nothing new.
    """
    if (
        expand_to_name_set(permission.configure).matches_everything
        and expand_to_name_set(permission.read).matches_everything
    ):
        return True
    return _has_identical_patterns(permission)


def _has_identical_patterns(permission: Permission) -> bool:
    """Return whether a permission has one pattern for configure, read and write, and that pattern does not match the
    default exchange, which would let the user publish to any queue.
    """
    is_same = permission.configure == permission.read == permission.write
    return is_same and not compile_matcher(permission.write)(DEFAULT_EXCHANGE)


def _password_of(user: User) -> Password | None:
    """Return a user's password, or None if there is none.

    A blank password counts as none: RabbitMQ stores its hash, but never accepts it.

    Raises ValueError or InvalidArgument, whose message never contains the password or its hash.
    """
    if problem := user_name_problem(user.name):
        raise ValueError(problem)
    if not user.password_hash and not user.password:
        return None
    if user.password_hash and rabbitmq_passwords.is_hash_of(*_decoded_hash(user), ""):
        return None
    check_name(user.name, "")
    if user.password_hash:
        algorithm, password_hash = _decoded_hash(user)
        is_default = rabbitmq_passwords.is_hash_of(algorithm, password_hash, _GUEST)
        password = Password(algorithm=algorithm, salted_hash=password_hash)
    elif isinstance(user.password, str):
        is_default = user.password == _GUEST
        password = Password(user.password)
    else:
        raise ValueError("the password must be a string")
    if user.name == _GUEST and is_default:
        raise ValueError(
            "RabbitMQ accepts its default login guest/guest only from localhost, and raftmq has no such limit: "
            "give the user another password to import it"
        )
    return password


def _decoded_hash(user: User) -> tuple[str, bytes]:
    try:
        password_hash = base64.b64decode(user.password_hash, validate=True)
    except ValueError, TypeError:
        raise ValueError("the password hash must be in base64") from None
    algorithm = _ALGORITHMS.get(len(password_hash), "")
    named = str(user.hashing_algorithm or algorithm).lower().removeprefix("rabbit_password_hashing_")
    if not algorithm or named != algorithm:
        raise ValueError("the password hash must be a salted SHA-256, SHA-512 or MD5 hash, as hashing_algorithm says")
    return algorithm, password_hash
