"""The state that the steps of ``raftmq rabbitmq import`` share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from raftmq.client import Client
from raftmq.client.admin.rpc_caller import RpcCaller
from raftmq.definitions.apply import Result, apply_resources, raise_first_error
from raftmq.definitions.inventory import Inventory, list_existing_resources
from raftmq.definitions.resources import Resource
from raftmq.server.definitions.rabbitmq.import_plan import Remarks

KINDS = ("vhosts", "policies", "queues", "exchanges", "bindings", "users", "acls")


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


@dataclass
class ImportRun:
    client: Client
    dry_run: bool
    result: ImportResult = field(default_factory=ImportResult)

    async def list_existing(self, *kinds: str) -> Inventory:
        return await list_existing_resources(RpcCaller(self.client._router).call, set(kinds))

    async def apply(
        self, resources: Iterable[Resource], inventory: Inventory, *, dry_run: bool = False
    ) -> list[Result]:
        call = RpcCaller(self.client._router).call
        return await apply_resources(
            call, [*resources], dry_run=dry_run or self.dry_run, in_bulk=True, inventory=inventory
        )

    def count(self, kind: str, results: list[Result]) -> None:
        """Count each resource as made or present. If one has failed, raise its error instead."""
        raise_first_error(results)
        for result in results:
            (self.result.made if result.is_new else self.result.present)[kind] += 1
