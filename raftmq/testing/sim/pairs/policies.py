"""Sets, changes and deletes policies in a simulation of combined features, and checks that the partitions apply them.

The policies reject producers at a short queue length and never drop a message, so all other properties must still hold.
Each has its own delivery limit, which no message reaches, and by which a partition shows the policy that it follows.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from raftmq.common.ids import QueueId
from raftmq.core.metadata.policy_definitions import decode
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import NotFound
from raftmq.testing.sim.pairs.feature_catalog import DEPTH_RECORDS
from raftmq.testing.sim.pairs.feature_selection import TOPIC
from raftmq.testing.sim.pairs.shared_state import Context
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done

CHANGES = 4
_DELIVERY_LIMIT = 5_000


async def set_base_policy(context: Context, task: ClientTask) -> None:
    """Set the policy with the lowest priority. It exists before the topic, and is never deleted."""
    await retry_until_done(partial(_set, context, task, 0, _DELIVERY_LIMIT))


async def change(context: Context, task: ClientTask) -> None:
    """Set, replace and delete policies with higher priorities."""
    for _ in range(CHANGES):
        priority = task.rng.randint(1, 2)
        if task.rng.random() < 0.3:
            await retry_until_done(partial(_delete, context, task, priority))
        else:
            await retry_until_done(partial(_set, context, task, priority, _DELIVERY_LIMIT + task.rng.randint(1, 1_000)))
        await asyncio.sleep(task.rng.uniform(0, 0.1))


async def _set(context: Context, task: ClientTask, priority: int, delivery_limit: int) -> None:
    definition = {"max-length": 2 * DEPTH_RECORDS, "overflow": "reject-publish", "delivery-limit": delivery_limit}
    await task.client.policies.set(
        f"rank-{priority}", f"^{TOPIC}$", definition, priority=priority, timeout_ms=5 * context.timeout_ms
    )


async def _delete(context: Context, task: ClientTask, priority: int) -> None:
    with suppress(NotFound):
        await task.client.policies.delete(f"rank-{priority}", timeout_ms=5 * context.timeout_ms)


async def describe_unapplied_policies(context: Context) -> str:
    """Check that partitions apply the highest-priority policy, and that policies leave the settings configured on each
    work queue unchanged. Return a description of the first problem, or "".
    """
    image = context.cluster.checker.histories.metadata()
    own_settings = context.queue_groups()
    policy, topic = max(image.policies.values(), key=lambda policy: policy.priority), image.topics[TOPIC]
    wanted = decode(policy.definition)["delivery-limit"] + 1
    for group in image.queue_groups_of(topic.topic_id):
        if group.own_settings != own_settings[group.name]:
            return f"a policy has changed the own settings of queue group {group.name}"
        for partition in topic.partitions:
            for node in context.cluster.serving_leaders(partition.group):
                machine = node.core.replicas.groups[partition.group].machine
                assert isinstance(machine, PartitionMachine)
                queue = machine.queues.groups.get(QueueId(group.id))
                if queue is None or queue.settings.deliveries_max != wanted:
                    return f"queue group {group.name} does not follow {policy} in partition {partition.partition}"
                context.counts["partitions that follow a policy"] += 1
    return ""
