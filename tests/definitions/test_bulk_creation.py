"""Creating resources in bulk keeps the order that they depend on, and reports the error of each."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.acl_rules import Operation, Rule
from raftmq.common.auth.acl_rules import Resource as ResourceType
from raftmq.common.rpc import AnyMethod
from raftmq.definitions.apply import apply_resources
from raftmq.definitions.resources import Resource
from raftmq.errors import AlreadyExists, DeadlineExceeded, Outcome, PermissionDenied, RaftmqError
from raftmq.server.definitions.rabbitmq.export_schema import Definitions
from raftmq.server.definitions.rabbitmq.import_plan import Plan, plan_vhost_import
from raftmq.server.definitions.rabbitmq_resources import (
    binding_resources,
    exchange_resources,
    policy_resource,
    queue_resources,
)
from raftmq.server.definitions.resource_loader import acl_resource, vhost_resources
from raftmq.v1 import admin_pb2
from tests.rabbitmq.exports import binding, exchange, policy, queue


@dataclass
class Broker:
    """Records requests, and fails those for the names in `errors`."""

    errors: dict[str, RaftmqError] = field(default_factory=dict)
    batches: list[list[Any]] = field(default_factory=list)
    """The requests, grouped by those that were in flight together."""
    in_flight: int = 0

    async def call(self, method: AnyMethod, request: Any) -> Any:
        if not self.in_flight:
            self.batches.append([])
        self.batches[-1].append(request)
        self.in_flight += 1
        await asyncio.to_thread(lambda: None)  # The other requests of the batch are built in threads too.
        self.in_flight -= 1
        if method is rpc_methods.CREATE_TOPICS:
            errors = (self.errors.get(topic.name) for topic in request.topics)
            results = ({"error": grpc_status.to_message(error)} if error else {"topic": {}} for error in errors)
            return admin_pb2.CreateTopicsResponse(results=results)
        if error := self.errors.get(getattr(request, "name", "")):
            raise error
        return method.response()

    async def apply(self, *resources: Resource, dry_run: bool = False) -> list[str]:
        results = await apply_resources(self.call, resources, dry_run=dry_run, in_bulk=True, inventory={})
        return [result.state.value for result in results]


def plan_of(vhost: str = "/", **parts: Any) -> Plan:
    return plan_vhost_import(Definitions.model_validate(parts), vhost)


async def test_bindings_are_created_although_a_new_topic_has_no_leader_yet_or_exists_already() -> None:
    plan = plan_of(queues=[queue("late"), queue("raced")], bindings=[binding("amq.direct", "late")])
    late = DeadlineExceeded("it has no leader yet", outcome=Outcome.APPLIED)
    broker = Broker({"late": late, "raced": AlreadyExists("it exists")})
    assert await broker.apply(*queue_resources(plan), *binding_resources(plan)) == ["created"] * 3


async def test_a_failed_topic_stops_later_kinds_but_no_other_topic() -> None:
    plan = plan_of(queues=[queue(f"q{number}") for number in range(201)], bindings=[binding("amq.direct", "q1")])
    broker = Broker({"q0": PermissionDenied("no")})
    states = await broker.apply(*queue_resources(plan), *binding_resources(plan))
    assert states == ["failed", *["created"] * 200, "missing"]
    assert [len(request.topics) for (request,) in broker.batches] == [200, 1]


async def test_a_virtual_host_whose_prefix_is_taken_fails() -> None:
    broker = Broker({"shop": AlreadyExists("another virtual host has the prefix")})
    assert await broker.apply(*vhost_resources("shop", "quorum")) == ["failed", "missing"]


async def test_an_exchange_waits_for_its_alternate_exchange() -> None:
    plan = plan_of(exchanges=[exchange("shop", "topic", {"alternate-exchange": "rest"}), exchange("rest", "fanout")])
    assert await Broker({"rest": PermissionDenied("no")}).apply(*exchange_resources(plan)) == ["failed", "missing"]


async def test_policies_are_created_one_at_a_time_by_priority() -> None:
    plan = plan_of(policies=[policy(f"p{priority}", "", {}, priority=priority) for priority in range(9)])
    await (broker := Broker()).apply(*map(policy_resource, plan.policies))
    assert [request.policy.priority for (request,) in broker.batches] == [*reversed(range(9))]


async def test_acl_rules_are_added_in_order_in_requests_of_a_size_that_nodes_accept() -> None:
    names = [f"q{number}" for number in range(1_001)]
    rules = (Rule("ann", ResourceType.TOPIC, name, int(Operation.READ)) for name in names)
    await (broker := Broker()).apply(*map(acl_resource, rules))
    assert [[rule.name for rule in request.rules] for (request,) in broker.batches] == [names[:1_000], names[1_000:]]


async def test_a_dry_run_only_validates_the_topics_of_existing_virtual_hosts() -> None:
    old = plan_of(queues=[queue("good"), queue("bad")], exchanges=[exchange("shop", "topic")])
    new = plan_of("new", queues=[queue("later", vhost="new")])
    broker = Broker({"bad": PermissionDenied("no")})
    states = await broker.apply(*queue_resources(old), *exchange_resources(old), *queue_resources(new), dry_run=True)
    assert states == ["missing", "failed", "missing", "missing"]
    [[request]] = broker.batches
    assert [(topic.name, topic.validate_only) for topic in request.topics] == [("good", True), ("bad", True)]
