"""Builds plans (previews that can then be applied) for setting and deleting policies."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import reduce

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.virtual_hosts import VirtualHost, written_name
from raftmq.core.metadata import policies, policy_definitions, streams
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.policies import PolicyDeleted
from raftmq.core.metadata.policy_reconciliation import policy_update_events
from raftmq.errors import RaftmqError
from raftmq.health.assessment import count
from raftmq.node.broker.policies import policy_from_request
from raftmq.node.monitoring.plans import removals
from raftmq.node.monitoring.plans.plan_builder import Draft, PlanContext, command
from raftmq.node.monitoring.plans.removals import Removals
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.settings import TopicSettings
from raftmq.v1 import admin_pb2, queue_pb2

WARNINGS_SHOWN = 10


async def set_policy(planning: PlanContext, request: admin_pb2.SetPolicyRequest) -> Draft:
    await planning.authorize(rpc_methods.SET_POLICY, request)
    policy = policy_from_request(request)
    image = await planning.current_image()
    events = policies.set_policy(image, policy, only_new=request.only_new)
    removed = await _removals(planning, image, policy.vhost, events)
    return Draft(
        f"Policy {policy.name} will be set.",
        rpc_methods.SET_POLICY,
        [request],
        f"Set policy {policy.name}.",
        command(
            "policy set", policy.name, policy.pattern, policy.definition,
            vhost=policy.vhost, apply_to=policy.apply_to, priority=policy.priority, operator=policy.is_operator,
        ),
        removed.warnings,
        bool(removed.warnings),
        removed_records=removed.records,
    )  # fmt: skip


async def delete_policy(planning: PlanContext, request: admin_pb2.DeletePolicyRequest) -> Draft:
    await planning.authorize(rpc_methods.DELETE_POLICY, request)
    policy = PolicyDeleted(VirtualHost(request.vhost).name, request.name, request.is_operator)
    image = await planning.current_image()
    removed = await _removals(planning, image, policy.vhost, policies.delete_policy(image, policy))
    return Draft(
        f"Policy {policy.name} will be deleted. Its queues get the next matching policy, or their own settings.",
        rpc_methods.DELETE_POLICY,
        [request],
        f"Deleted policy {policy.name}.",
        command("policy delete", policy.name, vhost=policy.vhost, operator=policy.is_operator),
        removed.warnings,
        bool(removed.warnings),
        removed_records=removed.records,
    )


async def _removals(planning: PlanContext, before: MetadataImage, vhost: str, change: Iterable[Event]) -> Removals:
    """Return what the queues of `vhost` lose when they follow the policies after `change`."""
    changed = reduce(MetadataImage.replay, change, before)
    total = await _transient_removals(planning, before, changed, VirtualHost(vhost))
    async for name in iterate_with_pauses(sorted(filter(VirtualHost(vhost).contains, before.topics))):
        if not (updates := policy_update_events(changed, [name])):
            continue
        after = reduce(MetadataImage.replay, updates, changed)
        topic = before.topics[name]
        removed = await removals.of_topic(planning, name, _in_force(topic), _in_force(after.topics[name]))
        for group in before.queue_groups_of(topic.topic_id):
            settings = after.queue_groups[group.id].settings
            removed.add(await removals.of_queue_group(planning, name, group.name, group.settings, settings))
        label = written_name(name) if planning.visibility_filter(Resource.TOPIC, name) else "Another queue"
        warnings = [f"{label}: {warning}" for warning in removed.warnings]
        total.add(replace(removed, warnings=warnings))
    total.warnings.sort(key=lambda warning: "existing" not in warning)  # those with a count come first
    if (more := len(total.warnings) - WARNINGS_SHOWN) > 0:
        total.warnings[WARNINGS_SHOWN:] = [f"{more:,} more warnings are not shown."]
    return total


async def _transient_removals(
    planning: PlanContext, before: MetadataImage, after: MetadataImage, vhost: VirtualHost
) -> Removals:
    """Return what the transient AMQP queues lose, as far as their nodes respond."""
    queues: Iterable[queue_pb2.TemporaryQueue] = ()
    with suppress(RaftmqError):
        request = queue_pb2.ListTemporaryQueuesRequest()
        queues = (await planning.read_briefly(rpc_methods.LIST_TEMPORARY_QUEUES, request)).queues
    number = 0
    for queue in queues:
        if VirtualHost(queue.vhost or "/") == vhost:
            kept_before, kept = (_kept_messages(image, vhost, queue) for image in (before, after))
            number += queue.ready - kept if kept < kept_before else 0
    warning = f"Transient queues will drop messages. This affects up to {count(number, 'existing message')}."
    return Removals([warning] if number else [], number)


def _kept_messages(image: MetadataImage, vhost: VirtualHost, queue: queue_pb2.TemporaryQueue) -> int:
    """Return how many ready messages of a transient queue its policy is certain to leave."""
    policy = policies.matching_policies(image, vhost.prefix, queue.name, policy_definitions.CLASSIC)
    keys = {} if policy is None else policy_definitions.decode(policy.definition)
    drops_head = keys.get(policy_definitions.OVERFLOW, "drop-head") == "drop-head"
    is_too_large = drops_head and queue.ready_bytes > keys.get(policy_definitions.MAX_BYTES, queue.ready_bytes)
    if is_too_large or "message-ttl" in keys or policy_definitions.EXPIRES in keys:
        return 0
    return min(queue.ready, int(keys.get("max-length", queue.ready))) if drops_head else queue.ready


def _in_force(topic: TopicRecord) -> TopicSettings:
    """Return a topic's settings, with the limits that its policy gives it."""
    retention_ms, retention_bytes = streams.retention_of(topic)
    return replace(
        topic.settings, retention_ms=retention_ms, retention_bytes=retention_bytes, unused_ms=topic.unused_ms
    )
