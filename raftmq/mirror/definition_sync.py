"""Keeps the definitions of the destination equal to those of a raftmq source, and reports where they are not."""

from __future__ import annotations

from collections.abc import Collection, Hashable
from contextlib import suppress
from itertools import groupby
from typing import Any, NamedTuple

from raftmq.common.auth.acl_rules import Resource
from raftmq.common.virtual_hosts import local_name, name_in_same_vhost, prefix_of
from raftmq.core.metadata.cross_protocol_queues import AMQP, DELAYED_MESSAGES
from raftmq.errors import NotFound, PermissionDenied, RaftmqError, UnknownBinding
from raftmq.mirror import state_catalog
from raftmq.mirror.access_comparison import compare_access
from raftmq.mirror.connection import MirrorConnection
from raftmq.mirror.definition_scope import Exported, Scope, SelectedTopics
from raftmq.mirror.definitions import DefinitionKind, VirtualHosts
from raftmq.mirror.findings import Finding, Kind
from raftmq.mirror.rpc_helpers import is_transient, map_concurrently

_ROUTING = (Kind.EXCHANGES, Kind.BINDINGS)
_LISTED = ((Resource.TOPIC, Kind.TOPICS, "topics"), (Resource.GROUP, Kind.OFFSETS, "consumer groups and queue groups"))
_IN_USE = "its virtual host has writable topics in this cluster, so the mirror leaves that to you"
Key = tuple[Kind, Hashable]


class Snapshot(NamedTuple):
    """The definitions of one cluster."""

    items: Exported
    errors: dict[Kind, str]
    """Why kinds could not be read, or only in part."""
    user: str
    """The mirror's user in the cluster."""
    hidden: set[Resource]
    """The kinds of resources of which that user may not see all."""


class _Change(NamedTuple):
    identity: Hashable
    wanted: Any
    """None if the item is to be removed."""
    present: Any
    """None if the item is to be created."""


class DefinitionSync:
    """Copies the kinds of ``state_catalog`` that have a definition.

    Nothing in the destination says who created a definition, and no fence protects it. These rules keep a mirror from
    damaging what applications use:

    - In a virtual host with writable topics, it only adds exchanges and bindings, and removes bindings to read-only
      topics. A policy could delete the messages of such a topic, and replacing an exchange would delete its bindings.
    - It removes an item only if it has seen that item in the source. The exception is a binding to a read-only topic
      from an exchange that the source has too.
    - The item must be missing in two passes in a row, because a node of the source may lag.
    - It reads the destination before it checks which topics are read-only. So a mirror that was paused does not see,
      and cannot remove, what was created after a promotion.
    - It never changes its own user, or the ACLs of that user.
    """

    def __init__(self, source: MirrorConnection, destination: MirrorConnection, included: Collection[str]) -> None:
        self._source = source
        self._destination = destination
        self._included = included
        self._kinds_to_copy = state_catalog.copied_definitions(included)
        self._seen_in_source: set[Key] = set()
        """The items of the destination that the source has had."""
        self._previously_differing: set[Key] = set()
        """The items that differed in the previous pass."""

    async def read_destination(self) -> Snapshot:
        return await self._read(self._destination)

    async def _read(self, cluster: MirrorConnection) -> Snapshot:
        user = await cluster.user()
        snapshot = Snapshot({}, {}, user, await cluster.hidden_resource_kinds(user))
        for definition in self._kinds_to_copy:
            try:
                snapshot.items[definition.kind] = await definition.export(cluster)
            except RaftmqError as error:
                if is_transient(error):
                    raise
                snapshot.errors[definition.kind] = error.message
        if Resource.EXCHANGE in snapshot.hidden:
            snapshot.errors.update(dict.fromkeys(_ROUTING, f"user {user} may not describe all exchanges"))
        return snapshot

    async def create_virtual_host(self, topic: str, present: Snapshot) -> None:
        """Create the virtual host of a topic, unless the destination has it."""
        prefix = prefix_of(topic)
        vhosts = VirtualHosts()
        if prefix and all(vhost.prefix != prefix for vhost in present.items.get(vhosts.kind, {}).values()):
            for vhost in (await vhosts.export(self._source)).values():
                if vhost.prefix == prefix:
                    await vhosts.apply(self._destination, vhost, None)

    async def copy(self, present: Snapshot, selection: SelectedTopics) -> list[Finding]:
        """Apply the source's definitions, and return what still differs. `present` must be older than `selection`."""
        source = await self._read(self._source)
        scope = Scope(selection, source.items)
        findings = _unreadable_kind_findings(source, selection) + _omitted_binding_findings(source, scope)
        findings += await self._delayed_message_findings(source, scope, selection)
        if source.user and await self._are_both_secured(source.user, present.user):
            own_users = source.user, present.user
            findings += await compare_access(self._source, self._destination, self._included, own_users)
        seen = set[Key]()
        pending = set[Key]()
        for definition in self._kinds_to_copy:
            kind = definition.kind
            if kind not in source.items:
                continue
            wanted, existing = (
                {
                    identity: item
                    for identity, item in snapshot.items.get(kind, {}).items()
                    if scope.covers(kind, identity, item) and not _is_about_user(present.user, kind, item)
                }
                for snapshot in (source, present)
            )
            if kind not in present.items:
                if wanted:
                    findings.append(Finding(kind, f"they cannot be read in this cluster: {present.errors[kind]}"))
                continue
            seen |= {(kind, item_key) for item_key in wanted} | {
                (kind, item_key) for item_key in existing if (kind, item_key) in self._seen_in_source
            }
            changes = [
                _Change(item_key, item, existing.get(item_key))
                for item_key, item in wanted.items()
                if existing.get(item_key) != item
            ]
            if kind not in source.errors:
                changes += [
                    _Change(item_key, None, item)
                    for item_key, item in existing.items()
                    if item_key not in source.items[kind]
                ]
            pending |= {(kind, change.identity) for change in changes}
            findings += await self._apply_changes(definition, changes, source, selection)
        self._seen_in_source = seen
        self._previously_differing = pending
        return findings

    async def _are_both_secured(self, source_user: str, own_user: str) -> bool:
        return await self._source.enforces_acls(source_user) and await self._destination.enforces_acls(own_user)

    async def _delayed_message_findings(
        self, source: Snapshot, scope: Scope, selection: SelectedTopics
    ) -> list[Finding]:
        """Report the waiting messages of delayed exchanges, if the queue that holds them is not copied."""
        holding = {
            name_in_same_vhost(exchange.name, DELAYED_MESSAGES)
            for exchange in source.items.get(Kind.EXCHANGES, {}).values()
            if "x-delayed-type" in exchange.label and scope.covers(Kind.EXCHANGES, exchange.name, exchange)
        }
        findings = []
        for name in sorted(holding - selection.topics.keys()):
            text = f"delayed messages wait in topic {name}, which is not copied: add it to the mirror's topics"
            try:
                if any(counts.backlog for counts in (await self._source.client.queues.describe_group(name, AMQP))[1]):
                    findings.append(Finding(Kind.TOPICS, text))
            except NotFound:
                pass
            except PermissionDenied:
                findings.append(Finding(Kind.TOPICS, f"any {text}", is_limit=True))
        return findings

    async def _apply_changes(
        self, definition: DefinitionKind[Any], changes: list[_Change], source: Snapshot, selection: SelectedTopics
    ) -> list[Finding]:
        kind = definition.kind

        def depth(change: _Change) -> int:
            """Return the length of an exchange's chain of alternates, which must be declared before it."""
            count = 0
            item = change.wanted
            while kind is Kind.EXCHANGES and item is not None and item.alternate_exchange:
                count = count + 1
                item = source.items[kind].get(item.alternate_exchange)
            return count

        async def run(change: _Change) -> Finding | None:
            item = change.present if change.wanted is None else change.wanted
            try:
                problem = await self._apply_change_if_safe(definition, change, source, selection)
            except RaftmqError as error:
                problem = f"cannot be {'removed' if change.wanted is None else 'copied'}: {error.message}"
            topic = item.binding.topic if kind is Kind.BINDINGS else ""
            return Finding(kind, f"{definition.title(item)} {problem}", topic) if problem else None

        findings: list[Finding] = []
        for _, level in groupby(sorted(changes, key=depth), depth):
            findings += filter(None, await map_concurrently(level, run))
        return findings

    async def _apply_change_if_safe(
        self, definition: DefinitionKind[Any], change: _Change, source: Snapshot, selection: SelectedTopics
    ) -> str:
        """Make a change if that is safe. Return how the item may still differ, or "" if it does not."""
        kind, (identity, wanted, present) = definition.kind, change
        is_in_use = definition.prefix(present if wanted is None else wanted) in selection.writable_vhost_prefixes
        was_pending = (kind, identity) in self._previously_differing
        if wanted is not None:
            if is_in_use and (present is not None or kind is Kind.POLICIES):
                return f"{'is missing' if present is None else 'differs'}, but {_IN_USE}"
            if present is not None and kind is Kind.EXCHANGES and not was_pending:
                return "differs from the source's"  # An answer from a node that lags must not cost its bindings.
            await definition.apply(self._destination, wanted, present)
            return "differs from the source's" if present is not None or was_pending else ""
        was_seen = (kind, identity) in self._seen_in_source
        leads_to_copy = kind is Kind.BINDINGS and bool(present.binding.topic)
        if not (was_seen or (leads_to_copy and present.exchange in source.items.get(Kind.EXCHANGES, ()))):
            is_surplus = _is_surplus(definition, present, selection)
            return "exists only in this cluster: delete it here, or create it in the source" if is_surplus else ""
        if is_in_use and not leads_to_copy:
            return f"was deleted in the source, but {_IN_USE}"
        if not was_pending:
            return "was deleted in the source"
        with suppress(UnknownBinding):  # it went with its exchange
            await definition.remove(self._destination, present)
        return ""


def _is_surplus(definition: DefinitionKind[Any], item: Any, selection: SelectedTopics) -> bool:
    """Return whether an item that only the destination has is a difference. It may have been deleted in the source
    while no mirror ran.

    It is none in a virtual host that the mirror does not take over. A mirror of '*' takes over all that have no
    writable topics, because queues may be declared there after the switch.
    """
    if definition.kind is Kind.EXCHANGES and local_name(item.name).startswith("amq."):
        return False  # every cluster has the built-in exchanges, and stores them when they are first used
    prefix = definition.prefix(item)
    return (
        prefix is None
        or prefix in selection.vhost_prefixes
        or (selection.is_everything and prefix not in selection.writable_vhost_prefixes)
    )


def _is_about_user(user: str, kind: Kind, item: Any) -> bool:
    return bool((kind is Kind.USERS and item.name == user) or (kind is Kind.ACLS and item.user == user))


def _unreadable_kind_findings(source: Snapshot, selection: SelectedTopics) -> list[Finding]:
    """Report the kinds that the mirror may not read in the source.

    If no topic belongs to an AMQP or SQS queue, the mirror's user need not read exchanges and policies, so that is only
    a limit.
    """
    has_queues = any(
        topic.settings.get("amqp_settings") or topic.settings.get("sqs_settings") for topic in selection.topics.values()
    )
    return [
        Finding(
            kind,
            f"they cannot be read in the source: {reason}",
            is_limit=not has_queues and kind not in state_catalog.OPTIONAL,
        )
        for kind, reason in source.errors.items()
    ] + [
        Finding(kind, f"{noun} that user {source.user} may not describe in the source are left out", is_limit=True)
        for resource, kind, noun in _LISTED
        if resource in source.hidden
    ]


def _omitted_binding_findings(source: Snapshot, scope: Scope) -> list[Finding]:
    """Name the copied exchanges that route to more in the source than this mirror copies."""
    names = {item.exchange for item in source.items.get(Kind.BINDINGS, {}).values() if scope.omits_binding(item)}
    return [
        Finding(
            Kind.BINDINGS,
            f"exchange {name} has bindings to topics that this mirror does not copy, and they are left out",
            is_limit=True,
        )
        for name in names
    ]
