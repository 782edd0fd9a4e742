"""Compares the resources of a definitions file with a cluster, and creates those that are missing."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Sequence
from enum import Enum

from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.definitions.inventory import Call, Inventory, list_existing_resources
from raftmq.definitions.resources import Resource, identity_digest, with_only_acls
from raftmq.errors import AlreadyExists, RaftmqError
from raftmq.settings import QUEUE_GROUP_SETTINGS
from raftmq.v1 import plans_pb2


class ResourceState(Enum):
    UNCHANGED = "unchanged"
    MISSING = "missing"
    CREATED = "created"
    DIFFERENT = "different"
    FAILED = "failed"
    DELETED = "deleted"
    """The resource is missing, and stays so because the cluster has had it before."""


@frozen
class Result:
    resource: Resource
    state: ResourceState
    detail: str = ""
    """The differences, or the reason for the failure."""
    is_blocked: bool = False
    """Whether the resource is DIFFERENT because a conflict keeps it from being created."""

    @property
    def exists(self) -> bool:
        return (
            self.state not in (ResourceState.MISSING, ResourceState.FAILED, ResourceState.DELETED)
            and not self.is_blocked
        )


async def apply_resources(
    call: Call, resources: Sequence[Resource], *, dry_run: bool = False, applied: Container[str] = ()
) -> list[Result]:
    """Create the missing resources, and return a result for each resource.

    One failure does not stop the others, except that a policy is not created without those that precede it in its
    virtual host. They have a higher priority, and may exempt queues from its limits.

    `applied` has the digests of the identities that must not be created again. Raises RaftmqError if the cluster's
    resources cannot be listed.
    """
    inventory = await list_existing_resources(call, resources)
    results = []
    new_topics = set[object]()
    missing_policies: dict[object, Result] = {}
    for resource in resources:
        result = _compare_with_existing(resource, inventory)
        kind, name, *_ = resource.identity
        if result.state is ResourceState.MISSING and applied:
            result = _without_deleted_parts(resource, inventory, applied)
            resource = result.resource
        if result.state is ResourceState.MISSING and kind == "policy" and (first := missing_policies.get(name)):
            result = Result(resource, first.state, f"{first.resource.title} must be created first", is_blocked=True)
        elif result.state is ResourceState.MISSING and resource.conflict and (conflict := resource.conflict(inventory)):
            result = Result(resource, ResourceState.DIFFERENT, conflict, is_blocked=True)
        elif result.state is ResourceState.MISSING and (failure := await _refuse_deletion(call, resource, inventory)):
            result = failure
        elif result.state is ResourceState.MISSING and not dry_run:
            if kind == "group" and name in new_topics:
                result = Result(resource, ResourceState.CREATED)
            else:
                result = await _create_resource(call, resource)
            if kind == "topic" and result.state is ResourceState.CREATED:
                new_topics.add(name)
        if (
            kind == "policy"
            and result.state in (ResourceState.FAILED, ResourceState.DIFFERENT)
            and resource.identity not in inventory
        ):
            missing_policies.setdefault(name, result)
        results.append(result)
    return results


def _without_deleted_parts(resource: Resource, inventory: Inventory, applied: Container[str]) -> Result:
    """Return what is left to create of a missing resource. An entry of ACLs may have gained an operation, which must
    not bring back those that were revoked."""
    missing = [part for part in resource.parts if part not in inventory]
    new = [part for part in missing if identity_digest(part) not in applied]
    if not new:
        return Result(resource, ResourceState.DELETED)
    return Result(resource if new == missing else with_only_acls(resource, new), ResourceState.MISSING)


async def _refuse_deletion(call: Call, resource: Resource, inventory: Inventory) -> Result | None:
    """Return the result of a missing resource whose creation may delete existing messages, or else None."""
    kind, name, *rest = resource.identity
    change = plans_pb2.MakePlanRequest()
    if kind == "policy" and any(
        other[0] == "topic" and VirtualHost(str(name)).contains(str(other[1])) for other in inventory
    ):
        change.set_policy.CopyFrom(resource.request())
    elif kind == "group" and ("topic", name) in inventory and resource.settings.get("retention", "log") != "log":
        settings = QUEUE_GROUP_SETTINGS.format_assignments(resource.settings)
        change.create_queue_group.CopyFrom(
            plans_pb2.QueueGroupChange(topic=str(name), group=str(rest[0]), settings=settings)
        )
    else:
        return None
    try:
        plan = (await call(rpc_methods.MAKE_PLAN, change)).plan
    except AlreadyExists:
        return None
    except RaftmqError as error:
        return Result(resource, ResourceState.FAILED, f"cannot tell whether it deletes messages: {error}")
    if plan.removed_records:
        counted = " ".join(detail for detail in plan.details if "existing" in detail)
        command = "policy set" if kind == "policy" else "queue create"
        detail = f"it could delete messages, so create it with 'raftmq {command}'. {counted}"
        return Result(resource, ResourceState.DIFFERENT, detail, is_blocked=True)
    if plan.loses_data and not plan.HasField("removed_records"):
        return Result(resource, ResourceState.FAILED, "the messages that it could delete cannot be counted")
    return None


async def _create_resource(call: Call, resource: Resource) -> Result:
    try:
        try:
            await call(resource.method, await asyncio.to_thread(resource.request))
        except AlreadyExists:
            # Another node applies the same file, or the node that listed the resources was behind.
            result = _compare_with_existing(resource, await list_existing_resources(call, [resource]))
            return Result(resource, ResourceState.UNCHANGED) if result.state is ResourceState.MISSING else result
    except RaftmqError as error:
        return Result(resource, ResourceState.FAILED, str(error))
    return Result(resource, ResourceState.CREATED)


def _compare_with_existing(resource: Resource, inventory: Inventory) -> Result:
    if resource.identity[0] == "acls":
        is_whole = all(part in inventory for part in resource.parts)
        return Result(resource, ResourceState.UNCHANGED if is_whole else ResourceState.MISSING)
    if (present := inventory.get(resource.identity)) is None:
        return Result(resource, ResourceState.MISSING)
    differences = [
        f"{name} is {present[name]!r}, but the file says {value!r}"
        for name, value in resource.settings.items()
        if present[name] != value
    ]
    return Result(resource, ResourceState.DIFFERENT if differences else ResourceState.UNCHANGED, "; ".join(differences))
