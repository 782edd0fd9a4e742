"""Creates the queues, exchanges and other objects from a RabbitMQ export that the cluster does not have yet.

Nothing is removed, so a complete or partial import can be repeated. Existing objects are kept, and compared in the same
way as the AMQP listener compares declarations. One that differs is not the object that the file describes, so it gets
no bindings.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, cast

from raftmq.cli.commands.rabbitmq.policy_import import deletes_messages, import_policies
from raftmq.cli.commands.rabbitmq.vhost_selection import default_queue_types
from raftmq.client import Client
from raftmq.client.admin.exchanges import ExchangeDescription, ExchangeKindName
from raftmq.client.admin.topics import NewTopic
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.exchanges import Binding, BindingHeader
from raftmq.core.metadata.policy_definitions import ALTERNATE_EXCHANGE, CLASSIC
from raftmq.errors import AlreadyExists, InvalidArgument, Outcome, PermissionDenied, PreconditionFailed, RaftmqError
from raftmq.health.types import TopicDescription
from raftmq.protocols.amqp.declarations import (
    EXCHANGE_TYPES,
    GROUP,
    Declaration,
    parse_stored_declaration,
    require_equivalent,
    to_queue_group_settings,
)
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.server.definitions.rabbitmq.import_plan import LOOSE, Exchange, Plan, Queue, Remarks
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, QueueSettings

AT_ONCE = 64
"""The number of concurrent changes. The controller writes them in one batch."""
TOPICS_MS = 120_000
KINDS = ("vhosts", "policies", "queues", "exchanges", "bindings", "users", "acls")
Change = Callable[[], Awaitable[object]]


@dataclass
class ImportResult:
    """Counts the objects that a RabbitMQ import created, altered or found, by kind of object (see `KINDS`)."""

    made: Counter[str] = field(default_factory=Counter)
    altered: Counter[str] = field(default_factory=Counter)
    """Counts the objects that already existed and were given the settings of policies that could not be stored."""
    present: Counter[str] = field(default_factory=Counter)
    conflicts: Remarks = field(default_factory=Remarks)
    missing_vhosts: int = 0
    """Counts the virtual hosts that have queues or exchanges in the file, but could not be created."""


@frozen
class _ExistingTopology:
    """The topics, queue groups and exchanges that the cluster had before the import, keyed by their raftmq names."""

    topics: dict[str, TopicDescription]
    groups: dict[str, QueueSettings]
    exchanges: dict[str, ExchangeDescription]
    other_queues: list[str]
    """The topics that have a queue group of SQS or gRPC clients."""
    default_queue_types: dict[VirtualHost, str]


async def import_topology(
    client: Client, plans: Sequence[Plan], new_vhosts: Collection[VirtualHost], *, dry_run: bool
) -> ImportResult:
    """Create the queues, exchanges and other objects that `plans` list for a RabbitMQ import, and record which ones
    were skipped. Raises RaftmqError.
    """
    groups = await client.queues.list_groups()
    existing = _ExistingTopology(
        {topic.name: topic for topic in await client.admin.list_topics()},
        {group.topic: group.settings for group in groups if group.group == GROUP},
        {exchange.name: exchange for exchange in await client.exchanges.list()},
        [group.topic for group in groups if group.group != GROUP],
        await default_queue_types(client),
    )
    outcome = ImportResult()
    for plan in plans:
        await _TopologyImporter(client, plan, existing, outcome, dry_run).run(is_new_vhost=plan.vhost in new_vhosts)
    return outcome


class _TopologyImporter:
    def __init__(
        self, client: Client, plan: Plan, existing: _ExistingTopology, outcome: ImportResult, dry_run: bool
    ) -> None:
        self._client = client
        self._plan = plan
        self._dry_run = dry_run
        self._existing_topology = existing
        self._outcome = outcome
        self._conflicting_objects: set[tuple[str, str]] = set()
        """The kind and name of each existing object that differs from its definition."""

    async def run(self, *, is_new_vhost: bool) -> None:
        if is_new_vhost and not await self._create_vhost():
            return
        (self._outcome.made if is_new_vhost else self._outcome.present)["vhosts"] += 1
        await self._set_default_queue_type()
        made = self._outcome.made
        existing = self._outcome.present
        before = self._existing_topology
        await import_policies(
            self._client, self._plan, before.topics, before.other_queues, made, existing, self._dry_run
        )
        existing_exchanges = self._existing_topology.exchanges
        present = {key: existing_exchanges[key] for key in self._plan.exchanges if key in existing_exchanges}
        # Create queues first, so that a cluster that is too full for them fails before any binding exists.
        await self._import_queues(can_validate=not is_new_vhost)
        await self._import_exchanges(present)
        await self._import_bindings(present)

    async def _create_vhost(self) -> bool:
        """Create the virtual host. If that is not possible, report why and return False, so that the import can go on
        with the other virtual hosts.
        """
        plan = self._plan
        try:
            await self._apply_changes([partial(self._client.admin.create_virtual_host, plan.vhost.name)])
        except (AlreadyExists, InvalidArgument, PermissionDenied, PreconditionFailed) as error:
            plan.left_out.add("virtual hosts", error.message, "everything")
            self._outcome.missing_vhosts += bool(plan.queues or plan.exchanges)
            return False
        return True

    async def _set_default_queue_type(self) -> None:
        """Set the virtual host's default queue type, unless it has one."""
        plan = self._plan
        wanted = plan.default_queue_type
        present = self._existing_topology.default_queue_types.get(plan.vhost)
        if wanted in ("", present or CLASSIC):
            return
        if present:
            why = f"the virtual host already has the type {present}: change it with 'raftmq vhost alter'"
            plan.left_out.add("default queue types", why, wanted)
            return
        try:
            await self._apply_changes(
                [partial(self._client.admin.alter_virtual_host, plan.vhost.name, default_queue_type=wanted)]
            )
        except (PermissionDenied, PreconditionFailed) as error:
            plan.left_out.add("default queue types", error.message, wanted)

    async def _apply_changes(self, changes: list[Change]) -> None:
        for first in range(0, 0 if self._dry_run else len(changes), AT_ONCE):
            batch = (change() for change in changes[first : first + AT_ONCE])
            for result in await asyncio.gather(*batch, return_exceptions=True):
                if isinstance(result, BaseException):
                    raise result

    def _is_equivalent(self, kind: str, key: str, present: Declaration, wanted: Declaration) -> bool:
        try:
            require_equivalent(present, wanted, self._plan.vhost)
        except AmqpError as error:
            self._outcome.conflicts.add(kind, str(error).partition(" - ")[2], wanted.name)
            self._conflicting_objects.add((kind, key))
            return False
        return True

    async def _import_queues(self, *, can_validate: bool) -> None:
        topics = self._existing_topology.topics
        groups = self._existing_topology.groups
        outcome = self._outcome
        new: dict[str, Queue] = {}
        changes: list[Change] = []
        for key, queue in self._plan.queues.items():
            if (topic := topics.get(key)) is None:
                new[key] = queue
            elif self._is_equivalent(
                "queues", key, parse_stored_declaration(topic.amqp_settings) or Declaration(key), queue.declared
            ):
                lacking = await self._policy_changes(topic, groups.get(key), queue)
                (outcome.altered if lacking else outcome.present)["queues"] += 1
                changes += lacking
        outcome.made["queues"] += len(new)
        if self._dry_run and not can_validate:
            return
        await self._create_topics([_new_topic(key, queue) for key, queue in new.items()])
        await self._apply_changes(changes)

    async def _create_topics(self, topics: list[NewTopic]) -> None:
        """Create the topics in bulk. If the request times out while a new topic waits for its leader, continue with the
        topics after that one.
        """
        while topics:
            try:
                await self._client.admin.create_topics(
                    topics, exist_ok=True, validate_only=self._dry_run, timeout_ms=TOPICS_MS
                )
                return
            except RaftmqError as error:
                if error.outcome is not Outcome.APPLIED or "topic" not in error.metadata:
                    raise
                topics = topics[[topic.name for topic in topics].index(error.metadata["topic"]) + 1 :]

    async def _policy_changes(
        self, topic: TopicDescription, settings: QueueSettings | None, queue: Queue
    ) -> list[Change]:
        """Return the API calls that update an existing queue's settings to match the imported RabbitMQ policies."""
        if queue.governed == queue.declared:
            return []
        if queue.declared.is_stream:
            limits = queue.governed.retention
            if not (declared := parse_stored_declaration(topic.amqp_settings)) or declared.is_adopted:
                return []
            is_same = all(getattr(topic, name) == limit for name, limit in limits.items())
            if is_same or await self._would_delete_messages(topic.name, limits, {}):
                return []
            return [partial(self._client.admin.alter_topic, topic.name, **limits)]
        if settings is None or not topic.amqp_settings:  # a policy could remove other clients' messages
            self._plan.left_out.add(
                "policies",
                "a topic with this name exists, but it was not declared as an AMQP queue",
                f"for {topic.name}",
            )
            return []
        changes: list[Change] = []
        of_group: dict[str, Any] = {}
        of_topic: dict[str, Any] = {}
        if replace(settings, **queue.policy_overrides) != settings:
            of_group = queue.policy_overrides
            changes.append(partial(self._client.queues.alter_group, topic.name, GROUP, **of_group))
        if queue.unused_ms not in (topic.unused_ms, queue.declared.arguments.get("x-expires", 0)):
            of_topic = {"unused_ms": queue.unused_ms}
            changes.append(partial(self._client.admin.alter_topic, topic.name, **of_topic))
        return [] if await self._would_delete_messages(topic.name, of_topic, of_group) else changes

    async def _would_delete_messages(self, name: str, of_topic: dict[str, Any], of_group: dict[str, Any]) -> bool:
        """Return whether these settings may delete existing messages of a queue, and if so report them as skipped."""
        topic = {"name": name, "settings": TOPIC_SETTINGS.format_assignments(of_topic)}
        group = {"topic": name, "group": GROUP, "settings": QUEUE_GROUP_SETTINGS.format_assignments(of_group)}
        if (of_topic and await deletes_messages(self._client, alter_topic=topic)) or (
            of_group and await deletes_messages(self._client, alter_queue_group=group)
        ):
            why = "they could delete existing messages: set them with 'raftmq policy set'"
            self._plan.left_out.add("policies", why, f"for {name}")
            return True
        return False

    async def _import_exchanges(self, present: dict[str, ExchangeDescription]) -> None:
        changes: dict[str, Change] = {}
        for key, exchange in self._plan.exchanges.items():
            if key in present:
                self._compare_exchange(present[key], exchange)
                continue
            if exchange.alternate in changes:
                await self._apply_changes([*changes.values()])
                changes.clear()
            kind = cast(ExchangeKindName, exchange.declared.kind.name.lower())
            changes[key] = partial(
                self._client.exchanges.declare, key, kind, alternate=exchange.alternate, label=exchange.declared.label
            )
            self._outcome.made["exchanges"] += 1
        await self._apply_changes([*changes.values()])

    def _compare_exchange(self, present: ExchangeDescription, wanted: Exchange) -> None:
        types = {kind.name.lower(): name for kind, name in EXCHANGE_TYPES.items()}
        existing = parse_stored_declaration(present.label) or replace(
            wanted.declared, type=types.get(present.kind, present.kind)
        )
        if self._is_equivalent("exchanges", present.name, existing, wanted.declared):
            self._outcome.present["exchanges"] += 1
            is_named = bool(present.label) and ALTERNATE_EXCHANGE in existing.arguments
            if wanted.alternate not in ("", present.alternate) and not is_named:
                why = "an existing exchange keeps its alternate exchange: delete the exchange, and import again"
                self._plan.left_out.add("alternates", why, f"{wanted.alternate} for {wanted.declared.name}")

    async def _import_bindings(self, present: dict[str, ExchangeDescription]) -> None:
        existing_bindings = {
            (
                name,
                Binding(
                    described.topic,
                    described.exchange,
                    described.routing_key,
                    tuple(BindingHeader(*header) for header in described.headers),
                    described.match == "any",
                    described.label,
                ),
            )
            for name, exchange in present.items()
            for described in exchange.bindings
        }
        changes: list[Change] = []
        for (source, binding), bound in self._plan.bindings.items():
            if self._conflicting_objects & {
                ("exchanges", source),
                ("exchanges", binding.exchange),
                ("queues", binding.topic),
            }:
                self._plan.left_out.add("bindings", LOOSE, str(bound))
            elif (source, binding) in existing_bindings:
                self._outcome.present["bindings"] += 1
            else:
                changes.append(partial(self._bind, source, binding))
        self._outcome.made["bindings"] += len(changes)
        await self._apply_changes(changes)

    async def _bind(self, source: str, binding: Binding) -> None:
        await self._client.exchanges.bind(
            source,
            topic=binding.topic,
            to_exchange=binding.exchange,
            routing_key=binding.routing_key,
            headers=binding.headers,
            match="any" if binding.any else "all",
            label=binding.label,
            brief=True,
        )


def _new_topic(key: str, queue: Queue) -> NewTopic:
    settings: dict[str, Any] = {
        "max_batch_bytes": TOPIC_SETTINGS["max_batch_bytes"].high,
        "amqp_settings": queue.declared.label,
    }
    if queue.declared.is_stream:
        return NewTopic(key, partitions=1, settings=settings | queue.governed.retention)
    if queue.unused_ms:
        settings["unused_ms"] = queue.unused_ms
    return NewTopic(
        key, partitions=1, settings=settings, queue_groups={GROUP: to_queue_group_settings(queue.governed, queue.vhost)}
    )
