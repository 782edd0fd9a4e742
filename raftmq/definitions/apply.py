"""Compares the resources of a definitions file with a cluster, and creates or updates them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import replace
from enum import Enum

from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.settings_schema import Value
from raftmq.common.virtual_hosts import VirtualHost, prefix_of
from raftmq.definitions.bulk_creation import create_in_bulk, create_topics
from raftmq.definitions.inventory import Call, Inventory, find_cluster_version, list_existing_resources
from raftmq.definitions.resources import Resource, identity_digest, with_only_acls, without_ignored_arguments
from raftmq.definitions.updates import find_changed_passwords, preview_update
from raftmq.errors import AlreadyExists, InvalidArgument, PreconditionFailed, RaftmqError
from raftmq.settings import QUEUE_GROUP_SETTINGS
from raftmq.v1 import plans_pb2

_KINDS_TO_RESOLVE = {"binding": {"topic"}, "topic": {"vhost", "group"}}
"""The other kinds of resources that ``Resource.resolve`` looks up for each kind."""


class ResourceState(Enum):
    UNCHANGED = "unchanged"
    MISSING = "missing"
    CREATED = "created"
    DIFFERENT = "different"
    OUTDATED = "outdated"
    """The resource differs, and would be updated without a dry run."""
    UPDATED = "updated"
    FAILED = "failed"
    DELETED = "deleted"
    """The resource is missing, and stays so because the cluster has had it before."""


@frozen
class Result:
    resource: Resource
    state: ResourceState
    detail: str = ""
    """The differences, the changes, or the reason for the failure."""
    is_blocked: bool = False
    """Whether the resource is DIFFERENT because a conflict keeps it from being created."""
    error: RaftmqError | None = None
    """The error of the call that FAILED."""
    deletes_messages: bool = False
    """Whether creating or updating the resource may delete existing messages."""

    @property
    def is_new(self) -> bool:
        """Whether the resource was created, or would be without a dry run."""
        return self.state in (ResourceState.CREATED, ResourceState.MISSING)

    @property
    def exists(self) -> bool:
        return (
            self.state not in (ResourceState.MISSING, ResourceState.FAILED, ResourceState.DELETED)
            and not self.is_blocked
        )


async def apply_resources(
    call: Call,
    resources: Sequence[Resource],
    *,
    dry_run: bool = False,
    update: bool = False,
    may_delete_messages: Callable[[Resource], bool] = lambda _: False,
    in_bulk: bool = False,
    inventory: Inventory | None = None,
    applied: Container[str] = (),
    cluster_version: int = 0,
) -> list[Result]:
    """Create the missing resources, and return a result for each resource.

    One failure does not stop the others, except that a policy is not created without those that precede it in its
    virtual host. They have a higher priority, and may exempt queues from its limits.

    update: also change the resources that differ. One that cannot be changed as a whole stays DIFFERENT.
    may_delete_messages: whether a resource may be created or updated although that deletes existing messages.
    in_bulk: compare all resources first, and then create them in batches, which is much faster. A failure then leaves
    the resources of later batches MISSING. A dry run in bulk also has the cluster validate the new topics.
    inventory: the cluster's resources, if the caller has already listed them.
    applied: the digests of the identities that must not be created again.
    cluster_version: the cluster version, if the caller knows it.

    Raises RaftmqError if the cluster's resources cannot be listed.
    """
    if inventory is None:
        inventory = await list_existing_resources(call, _kinds_to_list(resources))
    resources = [resource.resolve(inventory) if resource.resolve else resource for resource in resources]
    if any(resource.fallback and resource.identity not in inventory for resource in resources):
        version = cluster_version or await find_cluster_version(call)
        resources = [one.fallback[1] if one.fallback and version < one.fallback[0] else one for one in resources]
    changed_passwords = await find_changed_passwords(call, resources) if update else set()
    results: list[Result] = []
    new_topics = set[object]()
    missing_policies: dict[object, Result] = {}
    for resource in resources:
        result = _compare_with_existing(resource, inventory)
        kind, name, *_ = resource.identity
        if result.state is ResourceState.MISSING and applied:
            result = _without_deleted_parts(resource, inventory, applied)
            resource = result.resource
        if kind == "user" and name in changed_passwords:
            result = Result(resource, ResourceState.DIFFERENT, "the password differs")
        if result.state is ResourceState.DIFFERENT and update:
            # The cluster rejects a setting that names a topic or an exchange before that has been created.
            awaited = {one.resource.identity[1] for one in results if one.is_new} if dry_run else set()
            result = await _update(call, result, inventory, may_delete_messages(resource), awaited, dry_run=dry_run)
        elif result.state is ResourceState.MISSING and kind == "policy" and (first := missing_policies.get(name)):
            result = Result(resource, first.state, f"{first.resource.title} must be created first", is_blocked=True)
        elif result.state is ResourceState.MISSING and resource.obstacle:
            result = Result(resource, ResourceState.DIFFERENT, resource.obstacle, is_blocked=True)
        elif result.state is ResourceState.MISSING and resource.conflict and (conflict := resource.conflict(inventory)):
            result = Result(resource, ResourceState.DIFFERENT, conflict, is_blocked=True)
        elif result.state is ResourceState.MISSING:
            result = await _check_for_deletion(call, resource, inventory, may_delete_messages(resource))
        # An update must not come between the count of what a new policy deletes and its creation.
        is_urgent = update and kind == "policy" and _has_topics(VirtualHost(str(name)), inventory)
        if result.state is ResourceState.MISSING and not dry_run and (is_urgent or not in_bulk):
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
    if dry_run and update:
        results = _with_combined_deletions(results, inventory)
    if in_bulk:
        return await _finish_in_bulk(call, results, inventory, dry_run=dry_run)
    return results


def raise_first_error(results: Iterable[Result]) -> None:
    for result in results:
        if result.error is not None:
            raise result.error


def _kinds_to_list(resources: Sequence[Resource]) -> set[str]:
    kinds = {resource.kind for resource in resources}
    if any(resource.conflict for resource in resources):
        kinds |= {"user", "acls", "group", "topic"}
    for kind in {resource.kind for resource in resources if resource.resolve}:
        kinds |= _KINDS_TO_RESOLVE.get(kind, set())
    return kinds


def _with_combined_deletions(previewed: Sequence[Result], inventory: Inventory) -> list[Result]:
    """Mark the policies that may delete more messages than a dry run has counted, because they follow another change.

    Each is counted against the cluster's present policies. That is an upper bound only while all changes add policies
    of one kind, because those can hide other policies but never uncover them.
    """
    results = [*previewed]
    changes_by_vhost = defaultdict[str, list[tuple[ResourceState, object]]](list)
    for at, result in enumerate(previewed):
        if result.resource.kind != "policy" or result.state not in (ResourceState.MISSING, ResourceState.OUTDATED):
            continue
        _, vhost, _, is_operator = result.resource.identity
        changes = changes_by_vhost[str(vhost)]
        changes.append((result.state, is_operator))
        is_counted = len(changes) == 1 or set(changes) == {(ResourceState.MISSING, is_operator)}
        if not is_counted and _has_topics(VirtualHost(str(vhost)), inventory):
            results[at] = _with_uncounted_deletion(result, "together with the other changes of policies")
    return results


def _with_uncounted_deletion(result: Result, when: str) -> Result:
    warning = f"{when}, it may delete existing messages that are not counted here"
    return replace(result, detail="; ".join(filter(None, (result.detail, warning))), deletes_messages=True)


async def _finish_in_bulk(call: Call, compared: list[Result], inventory: Inventory, *, dry_run: bool) -> list[Result]:
    """Create the MISSING resources, and return the updated results.

    A dry run only validates topics. It leaves out those of virtual hosts that the inventory lacks, which would fail.
    """
    missing = {at: result.resource for at, result in enumerate(compared) if result.state is ResourceState.MISSING}
    if dry_run:
        prefixes = {"", *(VirtualHost(str(identity[1])).prefix for identity in inventory if identity[0] == "vhost")}
        missing = {
            at: resource
            for at, resource in missing.items()
            if resource.kind == "topic" and prefix_of(str(resource.identity[1])) in prefixes
        }
        errors = await create_topics(call, [*missing.values()], validate_only=True)
    else:
        errors = await create_in_bulk(call, [*missing.values()])
    results = compared.copy()
    for (at, resource), error in zip(missing.items(), errors, strict=False):
        if error is not None:
            results[at] = Result(resource, ResourceState.FAILED, str(error), error=error)
        elif not dry_run:
            results[at] = Result(resource, ResourceState.CREATED)
    return results


def _without_deleted_parts(resource: Resource, inventory: Inventory, applied: Container[str]) -> Result:
    """Return what is left to create of a missing resource. An entry of ACLs may have gained an operation, which must
    not bring back those that were revoked."""
    missing = [part for part in resource.parts if part not in inventory]
    new = [part for part in missing if identity_digest(part) not in applied]
    if not new:
        return Result(resource, ResourceState.DELETED)
    return Result(resource if new == missing else with_only_acls(resource, new), ResourceState.MISSING)


async def _check_for_deletion(call: Call, resource: Resource, inventory: Inventory, may_delete: bool) -> Result:
    """Return the result of a missing resource. It is no longer MISSING if creating it would delete existing messages
    against the caller's will."""
    missing = Result(resource, ResourceState.MISSING)
    kind, name, *rest = resource.identity
    change = plans_pb2.MakePlanRequest()
    if kind == "policy" and _has_topics(VirtualHost(str(name)), inventory):
        change.set_policy.CopyFrom(resource.request())
    elif kind == "group" and ("topic", name) in inventory and resource.settings.get("retention", "log") != "log":
        settings = QUEUE_GROUP_SETTINGS.format_assignments(resource.settings)
        change.create_queue_group.CopyFrom(
            plans_pb2.QueueGroupChange(topic=str(name), group=str(rest[0]), settings=settings)
        )
    else:
        return missing
    try:
        plan = (await call(rpc_methods.MAKE_PLAN, change)).plan
    except AlreadyExists:
        return missing
    except RaftmqError as error:
        return Result(resource, ResourceState.FAILED, f"cannot tell whether it deletes messages: {error}", error=error)
    if plan.removed_records:
        counted = " ".join(detail for detail in plan.details if "existing" in detail)
        if may_delete:
            return replace(missing, detail=counted, deletes_messages=True)
        command = "policy set" if kind == "policy" else "queue create"
        detail = f"it could delete messages, so create it with 'raftmq {command}'. {counted}"
        return Result(resource, ResourceState.DIFFERENT, detail, is_blocked=True)
    if plan.loses_data and not plan.HasField("removed_records"):
        return Result(resource, ResourceState.FAILED, "the messages that it could delete cannot be counted")
    return missing


async def _update(
    call: Call, differing: Result, inventory: Inventory, may_delete: bool, awaited: Container[object], *, dry_run: bool
) -> Result:
    """Update a resource that is DIFFERENT. A change that names one of the `awaited` resources is not previewed."""
    resource = differing.resource

    def refused(reason: str) -> Result:
        return replace(differing, detail=f"{differing.detail}; {reason}")

    if resource.conflict and (conflict := resource.conflict(inventory.keys() - {resource.identity})):
        return refused(conflict)
    changed = _changed_settings(resource, inventory)
    if resource.kind == "group" and any(value in awaited for value in changed.values()):
        outdated = replace(differing, state=ResourceState.OUTDATED)
        if all(value in awaited for value in changed.values()):
            return outdated
        return _with_uncounted_deletion(outdated, "once its dead-letter destination exists")
    try:
        update = await preview_update(call, resource, changed)
        if update.deletes_messages and not may_delete:
            return refused(f"the change could delete messages: {update.description}")
        if not dry_run:
            await update.apply(call)
    except (InvalidArgument, PreconditionFailed) as error:
        return refused(error.message)
    except RaftmqError as error:
        return Result(resource, ResourceState.FAILED, str(error), error=error)
    state = ResourceState.OUTDATED if dry_run else ResourceState.UPDATED
    # The plan of a policy names only what its queues lose.
    lines = [differing.detail] if resource.kind not in ("topic", "group") else []
    lines += [update.description] if update.description else []
    return Result(resource, state, "; ".join(lines), deletes_messages=update.deletes_messages)


def _has_topics(vhost: VirtualHost, inventory: Inventory) -> bool:
    return any(identity[0] == "topic" and vhost.contains(str(identity[1])) for identity in inventory)


async def _create_resource(call: Call, resource: Resource) -> Result:
    try:
        try:
            await call(resource.method, await asyncio.to_thread(resource.request))
        except AlreadyExists:
            # Another node applies the same file, or the node that listed the resources was behind.
            result = _compare_with_existing(resource, await list_existing_resources(call, {resource.kind}))
            return Result(resource, ResourceState.UNCHANGED) if result.state is ResourceState.MISSING else result
    except RaftmqError as error:
        return Result(resource, ResourceState.FAILED, str(error), error=error)
    return Result(resource, ResourceState.CREATED)


def _compare_with_existing(resource: Resource, inventory: Inventory) -> Result:
    if resource.kind == "acls":
        is_whole = all(part in inventory for part in resource.parts)
        return Result(resource, ResourceState.UNCHANGED if is_whole else ResourceState.MISSING)
    if (present := inventory.get(resource.identity)) is None:
        return Result(resource, ResourceState.UNCHANGED if resource.is_default else ResourceState.MISSING)
    differences = [
        f"{name} is {present[name]!r}, but the file says {value!r}"
        for name, value in _changed_settings(resource, inventory).items()
    ]
    return Result(resource, ResourceState.DIFFERENT if differences else ResourceState.UNCHANGED, "; ".join(differences))


def _changed_settings(resource: Resource, inventory: Inventory) -> dict[str, Value]:
    def compared(name: str, value: Value) -> Value:
        return without_ignored_arguments(str(value)) if name == "amqp_settings" else value

    present = inventory[resource.identity]
    return {
        name: value
        for name, value in resource.settings.items()
        if compared(name, present[name]) != compared(name, value)
    }
