"""Creates the policies from a RabbitMQ export in the raftmq cluster."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection

from raftmq.client import Client
from raftmq.common.virtual_hosts import local_name
from raftmq.core.metadata.policies import validate_policy
from raftmq.core.metadata.policy_definitions import QUORUM
from raftmq.errors import InvalidArgument, PermissionDenied, PreconditionFailed, Unimplemented
from raftmq.server.definitions.rabbitmq.import_plan import Plan

ONLY_IMPORTED = "they apply only to the imported queues and exchanges, and not to those declared later"


async def import_policies(
    client: Client, plan: Plan, other_queues: Collection[str], made: Counter[str], present: Counter[str], dry_run: bool
) -> None:
    """Create the policies that the cluster does not have yet. An existing policy is never replaced.

    If they cannot be stored, the plan keeps their effects as the settings of its queues and exchanges, and says so.
    `other_queues` are the topics that SQS or gRPC clients consume as queues: an import must not limit those.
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
    except (InvalidArgument, PermissionDenied, PreconditionFailed, Unimplemented) as error:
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
