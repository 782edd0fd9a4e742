"""Creates the policies from a RabbitMQ export. If that is not possible, existing queues get their settings instead."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from raftmq.cli.commands.rabbitmq.import_run import ImportRun
from raftmq.client import Client
from raftmq.core.metadata.policies import validate_policy
from raftmq.definitions.apply import ResourceState, Result, raise_first_error
from raftmq.definitions.inventory import Inventory
from raftmq.errors import InvalidArgument, PermissionDenied, PreconditionFailed
from raftmq.protocols.amqp.declarations import GROUP, parse_stored_declaration
from raftmq.server.definitions.rabbitmq.import_plan import Plan
from raftmq.server.definitions.rabbitmq_resources import find_other_queue, policy_resource
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS

ONLY_IMPORTED = "they apply only to the imported queues and exchanges, and not to those declared later"
Change = Callable[[], Awaitable[object]]


async def import_policies(run: ImportRun, plan: Plan, inventory: Inventory) -> None:
    """Create the policies that the cluster does not have yet. An existing policy is never replaced.

    If they cannot be stored, the plan keeps their effects as the settings of its queues and exchanges, and says so.
    """
    if not plan.policies:
        return
    try:
        results = await _create_policies(run, plan, inventory | await run.list_existing("policy"))
    except (InvalidArgument, PermissionDenied, PreconditionFailed) as error:
        plan.changed.add("policies", f"{ONLY_IMPORTED}: {error.message}", *(policy.name for policy in plan.policies))
        return
    plan.undo_policy_effects()
    run.count("policies", results)
    for policy, result in zip(plan.policies, results, strict=True):
        if result.state is ResourceState.DIFFERENT:
            plan.left_out.add("policies", "the cluster has a different policy of this name", policy.name)


async def _create_policies(run: ImportRun, plan: Plan, inventory: Inventory) -> list[Result]:
    """Create no policy if one is invalid, would change a queue of SQS or gRPC clients, or could delete messages."""
    resources = [policy_resource(policy) for policy in plan.policies]
    new = [
        validate_policy(policy)
        for policy, resource in zip(plan.policies, resources, strict=True)
        if resource.identity not in inventory
    ]
    if topic := find_other_queue(plan, new, inventory):
        raise PreconditionFailed(
            f"the imported policies would also change {topic}, a queue of SQS or gRPC clients; "
            "to change it anyway, use 'raftmq policy set'"
        )
    results = await run.apply(resources, inventory, dry_run=True)
    _raise_first_rejection(plan, results)
    if not run.dry_run:
        results = await run.apply(resources, inventory)
        _raise_first_rejection(plan, results)
    return results


def _raise_first_rejection(plan: Plan, results: list[Result]) -> None:
    raise_first_error(results)
    for policy, result in zip(plan.policies, results, strict=True):
        if result.is_blocked or result.state is ResourceState.FAILED:
            raise PreconditionFailed(
                f"policy {policy.name} could delete existing messages; to set it anyway, use 'raftmq policy set'"
            )


async def policy_changes(client: Client, plan: Plan, key: str, inventory: Inventory) -> list[Change]:
    """Return the API calls that give the existing queue `key` the settings of policies that were not stored."""
    queue = plan.queues[key]
    topic = inventory["topic", key]
    if queue.governed == queue.declared:
        return []
    if queue.declared.is_stream:
        limits = queue.governed.retention
        if not (declared := parse_stored_declaration(str(topic["amqp_settings"]))) or declared.is_adopted:
            return []
        if limits.items() <= topic.items() or await _would_delete_messages(client, plan, key, limits, {}):
            return []
        return [partial(client.admin.alter_topic, key, **limits)]
    group = inventory.get(("group", key, GROUP))
    if group is None or not topic["amqp_settings"]:  # a policy could remove other clients' messages
        why = "a topic with this name exists, but it was not declared as an AMQP queue"
        plan.left_out.add("policies", why, f"for {key}")
        return []
    changes: list[Change] = []
    of_group: dict[str, Any] = {}
    of_topic: dict[str, Any] = {}
    if not queue.policy_overrides.items() <= group.items():
        of_group = queue.policy_overrides
        changes.append(partial(client.queues.alter_group, key, GROUP, **of_group))
    if queue.unused_ms not in (topic["unused_ms"], queue.declared.arguments.get("x-expires", 0)):
        of_topic = {"unused_ms": queue.unused_ms}
        changes.append(partial(client.admin.alter_topic, key, **of_topic))
    return [] if await _would_delete_messages(client, plan, key, of_topic, of_group) else changes


async def _would_delete_messages(
    client: Client, plan: Plan, name: str, of_topic: dict[str, Any], of_group: dict[str, Any]
) -> bool:
    """Return whether these settings may delete existing messages of a queue, and if so report them as skipped."""

    async def deletes_messages(**change: Any) -> bool:
        effect = await client.plans.make(**change)
        return effect.loses_data and effect.removed_records != 0

    topic = {"name": name, "settings": TOPIC_SETTINGS.format_assignments(of_topic)}
    group = {"topic": name, "group": GROUP, "settings": QUEUE_GROUP_SETTINGS.format_assignments(of_group)}
    if (of_topic and await deletes_messages(alter_topic=topic)) or (
        of_group and await deletes_messages(alter_queue_group=group)
    ):
        why = "they could delete existing messages: set them with 'raftmq policy set'"
        plan.left_out.add("policies", why, f"for {name}")
        return True
    return False
