"""Previews and makes the changes that give an existing resource the settings in a definitions file.

Whatever can delete messages goes through the node's plans, so the preview has the same counts as in the console and in
``raftmq topic alter``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence

from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.settings_schema import Value
from raftmq.definitions.inventory import Call
from raftmq.definitions.resources import Resource
from raftmq.errors import PreconditionFailed
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS
from raftmq.v1 import access_pb2, admin_pb2, cluster_pb2, plans_pb2

_KEEPS_ITS_DECLARATION = "because clients that declare it again would fail"


@frozen
class Update:
    """The previewed update of one resource."""

    resource: Resource
    changes: Sequence[plans_pb2.MakePlanRequest]
    plans: Sequence[plans_pb2.Plan]
    """The plan of each change. A password or a default queue type has neither, because it cannot delete anything."""

    @property
    def description(self) -> str:
        lines = (line for plan in self.plans for line in plan.details or [plan.summary])
        return "; ".join(line.removesuffix(".") for line in lines)

    @property
    def deletes_messages(self) -> bool:
        """Whether it may delete existing messages, which includes that they could not be counted."""
        return any(
            plan.loses_data and (plan.removed_records or not plan.HasField("removed_records")) for plan in self.plans
        )

    async def apply(self, call: Call) -> None:
        """Make the changes. Raises RaftmqError, such as PlanOutdated if the resource has changed since the preview."""
        if not self.plans:
            request = await asyncio.to_thread(self.resource.request)
            if self.resource.password is not None:
                request.replace = True
            await call(self.resource.method, request)
            return
        await call(rpc_methods.APPLY_PLAN, plans_pb2.ApplyPlanRequest(plan_id=self.plans[0].plan_id))
        for change in self.changes[1:]:  # The first change may have added partitions, which this one must cover.
            plan = (await call(rpc_methods.MAKE_PLAN, change)).plan
            await call(rpc_methods.APPLY_PLAN, plans_pb2.ApplyPlanRequest(plan_id=plan.plan_id))


async def preview_update(call: Call, resource: Resource, changed: Mapping[str, Value]) -> Update:
    """Preview giving a resource the `changed` settings.

    Raises PreconditionFailed or InvalidArgument if one of them cannot be changed, and other RaftmqErrors.
    """
    changes = _changes(resource, dict(changed))
    return Update(resource, changes, [(await call(rpc_methods.MAKE_PLAN, change)).plan for change in changes])


def _changes(resource: Resource, changed: dict[str, Value]) -> list[plans_pb2.MakePlanRequest]:
    match resource.identity:
        case "topic", _ if "amqp_settings" in changed:
            raise PreconditionFailed(
                f"a queue's arguments cannot be changed, {_KEEPS_ITS_DECLARATION}: use a policy, or delete the queue"
            )
        case "exchange", _:
            raise PreconditionFailed(f"an exchange cannot be changed, {_KEEPS_ITS_DECLARATION}: delete it first")
        case "user", str(user) if "has_password" in changed:
            raise PreconditionFailed(
                f"the old password still works, and only 'raftmq user delete {user}' removes it. That also deletes the "
                "user's access keys and allow rules, so apply the file again afterwards"
            )
        case "topic", str(topic):
            partitions, replicas = (int(changed.pop(name, 0)) for name in ("partitions", "replicas"))
            changes = []
            if changed or partitions:
                settings = TOPIC_SETTINGS.format_assignments(changed)
                alteration = plans_pb2.TopicChange(name=topic, partitions=partitions, settings=settings)
                changes.append(plans_pb2.MakePlanRequest(alter_topic=alteration))
            if replicas:
                replication = cluster_pb2.ChangeReplicationFactorRequest(topic=topic, replication_factor=replicas)
                changes.append(plans_pb2.MakePlanRequest(change_replication_factor=replication))
            return changes
        case "group", str(topic), str(group):
            settings = QUEUE_GROUP_SETTINGS.format_assignments(changed)
            change = plans_pb2.QueueGroupChange(topic=topic, group=group, settings=settings)
            return [plans_pb2.MakePlanRequest(alter_queue_group=change)]
        case "policy", *_:
            return [plans_pb2.MakePlanRequest(set_policy=admin_pb2.SetPolicyRequest(policy=resource.request().policy))]
    return []


async def find_changed_passwords(call: Call, resources: Sequence[Resource]) -> set[str]:
    """Return the existing users whose password differs from that in `resources`. Raises RaftmqError.

    Setting a password ends the user's sessions and AMQP connections, so an equal one must be left alone.
    """
    passwords = {str(resource.identity[1]): resource.password for resource in resources if resource.password}
    if not passwords:
        return set()
    users = (await call(rpc_methods.LIST_USERS, access_pb2.ListUsersRequest(include_verifiers=True))).users
    return {
        user.name
        for user in users
        if user.name in passwords and not await asyncio.to_thread(passwords[user.name].is_that_of, user)
    }
