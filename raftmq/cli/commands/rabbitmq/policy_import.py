"""Creates the policies from a RabbitMQ export in the raftmq cluster."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection
from dataclasses import asdict
from typing import Any

from raftmq.client import Client
from raftmq.common.virtual_hosts import local_name
from raftmq.core.metadata.policies import validate_policy
from raftmq.core.metadata.policy_definitions import QUORUM
from raftmq.errors import InvalidArgument, PermissionDenied, PreconditionFailed
from raftmq.server.definitions.rabbitmq.import_plan import Plan

ONLY_IMPORTED = "they apply only to the imported queues and exchanges, and not to those declared later"


async def deletes_messages(client: Client, **change: Any) -> bool:
    """Return whether a change may delete existing messages. `change` is as for ``Plans.make``."""
    plan = await client.plans.make(**change)
    return plan.loses_data and plan.removed_records != 0


async def import_policies(
    client: Client,
    plan: Plan,
    topics: Collection[str],
    other_queues: Collection[str],
    made: Counter[str],
    present: Counter[str],
    dry_run: bool,
) -> None:
    """Create the policies that the cluster does not have yet. An existing policy is never replaced.

    If they cannot be stored, the plan keeps their effects as the settings of its queues and exchanges, and says so.
    An import must delete no message of the existing `topics`, and must not limit `other_queues`, which are those that
    SQS or gRPC clients consume as queues.
    """
    if not plan.policies:
        return
    try:
        existing_policies = {
            (listed.name, listed.operator): listed for listed in await client.policies.list(plan.vhost.name)
        }
        new = [
            validate_policy(policy)
            for policy in plan.policies
            if (policy.name, policy.is_operator) not in existing_policies
        ]
        for key in filter(plan.vhost.contains, other_queues):
            applied = plan.policy_of(local_name(key), QUORUM)
            if applied is not None and any(policy.name in (applied.name, applied.operator_name) for policy in new):
                raise PreconditionFailed(
                    f"the imported policies would also change {key}, a queue of SQS or gRPC clients; "
                    "to change it anyway, use 'raftmq policy set'"
                )
        for policy in new if any(map(plan.vhost.contains, topics)) else ():
            if await deletes_messages(client, set_policy={"policy": asdict(policy)}):
                raise PreconditionFailed(
                    f"policy {policy.name} could delete existing messages; to set it anyway, use 'raftmq policy set'"
                )
        for policy in () if dry_run else new:
            await client.policies.set(
                policy.name,
                policy.pattern,
                json.loads(policy.definition),
                vhost=policy.vhost,
                apply_to=policy.apply_to,
                priority=policy.priority,
                operator=policy.is_operator,
            )
    except (InvalidArgument, PermissionDenied, PreconditionFailed) as error:
        plan.changed.add("policies", f"{ONLY_IMPORTED}: {error.message}", *(policy.name for policy in plan.policies))
        return
    plan.undo_policy_effects()
    made["policies"] += len(new)
    for policy in plan.policies:
        if (existing := existing_policies.get((policy.name, policy.is_operator))) is not None:
            present["policies"] += 1
            wanted = policy.pattern, json.loads(policy.definition), policy.apply_to, policy.priority
            if (existing.pattern, existing.definition, existing.apply_to, existing.priority) != wanted:
                plan.left_out.add("policies", "the cluster has a different policy of this name", policy.name)
