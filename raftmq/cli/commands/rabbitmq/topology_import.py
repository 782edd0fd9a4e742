"""Creates the queues, exchanges and other objects from a RabbitMQ export that the cluster does not have yet.

Nothing is removed, so a complete or partial import can be repeated. Existing objects are kept, and compared in the same
way as the AMQP listener compares declarations. One that differs is not the object that the file describes, so it gets
no bindings.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import batched

from raftmq.cli.commands.rabbitmq.import_run import ImportRun
from raftmq.cli.commands.rabbitmq.policy_import import Change, import_policies, policy_changes
from raftmq.core.metadata.policy_definitions import ALTERNATE_EXCHANGE
from raftmq.definitions.bulk_creation import CONCURRENT_REQUESTS
from raftmq.definitions.inventory import Inventory
from raftmq.definitions.resources import Resource
from raftmq.errors import AlreadyExists, InvalidArgument, PermissionDenied, PreconditionFailed
from raftmq.protocols.amqp.declarations import EXCHANGE_TYPES, Declaration, parse_stored_declaration, require_equivalent
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.server.definitions.rabbitmq.import_plan import LOOSE, Exchange, Plan
from raftmq.server.definitions.rabbitmq_resources import binding_resources, exchange_resources, queue_resources
from raftmq.server.definitions.resource_loader import vhost_resources


async def import_topology(run: ImportRun, plans: Sequence[Plan]) -> None:
    """Create the queues, exchanges and other objects that `plans` list for a RabbitMQ import, and record which ones
    were skipped. Raises RaftmqError.
    """
    inventory = await run.list_existing("vhost", "topic", "group", "exchange")
    for plan in plans:
        await _TopologyImporter(run, plan, inventory).import_all()


class _TopologyImporter:
    def __init__(self, run: ImportRun, plan: Plan, inventory: Inventory) -> None:
        self._run = run
        self._result = run.result
        self._plan = plan
        self._inventory = inventory
        """The resources that the cluster had before the import."""
        self._conflicting_objects: set[tuple[str, str]] = set()
        """The kind and name of each existing object that differs from its definition."""

    async def import_all(self) -> None:
        if await self._import_vhost():
            await import_policies(self._run, self._plan, self._inventory)
            # Create queues first, so that a cluster that is too full for them fails before any binding exists.
            await self._import_queues()
            await self._import_exchanges()
            await self._import_bindings()

    async def _import_vhost(self) -> bool:
        """Create the virtual host, and set its default queue type unless it has one.

        If it cannot be created, report why and return False, so that the import can go on with the other virtual hosts.
        """
        plan = self._plan
        wanted = plan.default_queue_type
        for result in await self._run.apply(vhost_resources(plan.vhost.name, wanted), self._inventory):
            match result.resource.kind, result.error:
                case "vhost", AlreadyExists() | InvalidArgument() | PermissionDenied() | PreconditionFailed() as error:
                    plan.left_out.add("virtual hosts", error.message, "everything")
                    self._result.missing_vhosts += bool(plan.queues or plan.exchanges)
                    return False
                case "default queue type", PermissionDenied() | PreconditionFailed() as error:
                    plan.left_out.add("default queue types", error.message, wanted)
                case _ if result.error is not None:
                    raise result.error
        is_present = ("vhost", plan.vhost.name) in self._inventory
        (self._result.present if is_present else self._result.made)["vhosts"] += 1
        present = self._inventory.get(("default queue type", plan.vhost.name), {}).get("default_queue_type")
        if present and wanted not in ("", present):
            why = f"the virtual host already has the type {present}: change it with 'raftmq vhost alter'"
            plan.left_out.add("default queue types", why, wanted)
        return True

    def _is_equivalent(self, kind: str, key: str, present: Declaration, wanted: Declaration) -> bool:
        try:
            require_equivalent(present, wanted, self._plan.vhost)
        except AmqpError as error:
            self._result.conflicts.add(kind, str(error).partition(" - ")[2], wanted.name)
            self._conflicting_objects.add((kind, key))
            return False
        return True

    async def _create_new(self, kind: str, resources: Iterable[Resource]) -> None:
        new = (resource for resource in resources if resource.identity not in self._inventory)
        self._run.count(kind, await self._run.apply(new, self._inventory))

    async def _import_queues(self) -> None:
        changes: list[Change] = []
        for key, queue in self._plan.queues.items():
            if (topic := self._inventory.get(("topic", key))) is None:
                continue
            present = parse_stored_declaration(str(topic["amqp_settings"])) or Declaration(key)
            if self._is_equivalent("queues", key, present, queue.declared):
                lacking = await policy_changes(self._run.client, self._plan, key, self._inventory)
                (self._result.altered if lacking else self._result.present)["queues"] += 1
                changes += lacking
        await self._create_new("queues", queue_resources(self._plan))
        for batch in () if self._run.dry_run else batched(changes, CONCURRENT_REQUESTS, strict=False):
            for outcome in await asyncio.gather(*(change() for change in batch), return_exceptions=True):
                if isinstance(outcome, BaseException):
                    raise outcome

    async def _import_exchanges(self) -> None:
        for key, exchange in self._plan.exchanges.items():
            if ("exchange", key) in self._inventory:
                self._compare_exchange(key, exchange)
        await self._create_new("exchanges", exchange_resources(self._plan))

    def _compare_exchange(self, key: str, wanted: Exchange) -> None:
        settings = self._inventory["exchange", key]
        label = str(settings["label"])
        kind = str(settings["type"])
        types = {kind.name.lower(): name for kind, name in EXCHANGE_TYPES.items()}
        present = parse_stored_declaration(label) or replace(wanted.declared, type=types.get(kind, kind))
        if self._is_equivalent("exchanges", key, present, wanted.declared):
            self._result.present["exchanges"] += 1
            is_named = bool(label) and ALTERNATE_EXCHANGE in present.arguments
            if wanted.alternate not in ("", settings["alternate"]) and not is_named:
                why = "an existing exchange keeps its alternate exchange: delete the exchange, and import again"
                self._plan.left_out.add("alternates", why, f"{wanted.alternate} for {wanted.declared.name}")

    async def _import_bindings(self) -> None:
        plan = self._plan
        for (source, binding), bound in list(plan.bindings.items()):
            ends = {("exchanges", source), ("exchanges", binding.exchange), ("queues", binding.topic)}
            if ends & self._conflicting_objects:
                plan.left_out.add("bindings", LOOSE, str(bound))
                del plan.bindings[source, binding]
        for bound in list(plan.external_bindings):
            named = ("exchanges", bound.source), (f"{bound.destination_type}s", bound.destination)
            if any((kind, plan.vhost.broker_name(name)) in self._conflicting_objects for kind, name in named):
                plan.left_out.add("bindings", LOOSE, str(bound))
                plan.external_bindings.remove(bound)
        results = await self._run.apply(binding_resources(plan), self._inventory)
        for result in results:
            if result.is_blocked:
                self._result.conflicts.add("bindings", result.detail, result.resource.title.removeprefix("binding "))
        self._run.count("bindings", [result for result in results if not result.is_blocked])
