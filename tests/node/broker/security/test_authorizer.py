"""Authorization of gRPC calls. Every method declares its permissions, and only the names in a request decide."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import ALL_OPERATIONS, Operation, Resource, Rule
from raftmq.common.auth.principals import ANONYMOUS, NODE, Caller
from raftmq.common.auth.producer_id_ownership import ProducerOwners
from raftmq.common.auth.roles import Role, rules_of
from raftmq.common.auth.scram import make_verifiers
from raftmq.common.rpc import EVERY_NAME, Method
from raftmq.core.metadata.events import ClusterVersionRaised
from raftmq.core.metadata.exchanges import ExchangeDeclared, ExchangeKind
from raftmq.core.metadata.feature_gates import MIN_VERSION
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.metadata.users import UserSet
from raftmq.core.records.batch import make_batch
from raftmq.errors import PermissionDenied, RaftmqError, Unauthenticated, UnknownTopic
from raftmq.node.broker.dispatch.client_activity import ClientActivity
from raftmq.node.broker.group_admin import Lag
from raftmq.node.broker.security.authentication_policy import Admission
from raftmq.node.broker.security.authorizer import Authorizer
from raftmq.node.monitoring.rate_sampler import ActivitySampler
from raftmq.settings import QueueSettings
from raftmq.v1 import (
    access_pb2,
    admin_pb2,
    broker_pb2,
    connections_pb2,
    exchanges_pb2,
    groups_pb2,
    queue_pb2,
    types_pb2,
)
from tests.clock import LoopClock
from tests.node.broker.cluster import Node
from tests.support.broker.authorizer import (
    ADMIN,
    BILLING,
    EXCHANGE,
    GROUP,
    TOPIC,
    allow,
    called,
    fill,
    guarded,
    refused,
)
from tests.support.broker.group_service import lead
from tests.support.rpc import METHODS

pytestmark = pytest.mark.extended

__all__ = ["guarded"]  # fixtures

READ = int(Operation.READ)
WRITE = int(Operation.WRITE)
DESCRIBE = int(Operation.DESCRIBE)


async def test_grpc_method_without_a_declared_permission_is_denied_even_to_an_administrator(guarded: Node) -> None:
    undeclared = Method(broker_pb2.GetServerInfoRequest, broker_pb2.GetServerInfoResponse)
    guarded.calls.check(rpc_methods.GET_SERVER_INFO, undeclared.request(), ADMIN)
    with pytest.raises(PermissionDenied):
        guarded.calls.check(undeclared, undeclared.request(), ADMIN)


# -- what is answered --------------------------------------------------------------------------------------------------


async def test_forbidden_topic_is_reported_as_unknown(guarded: Node) -> None:
    """The response is immediate, whereas a node waits half a second for the metadata of a topic that the caller may
    see."""
    started = asyncio.get_running_loop().time()
    there = await refused(guarded, "Broker.Produce", broker_pb2.ProduceRequest(topic="orders"), BILLING)
    missing = await refused(guarded, "Broker.Produce", broker_pb2.ProduceRequest(topic="nothing"), BILLING)
    assert type(there) is type(missing) is UnknownTopic
    assert there.message.replace("orders", "nothing") == missing.message
    assert (there.field, there.metadata) == (missing.field, missing.metadata) == ("topic", {})
    assert asyncio.get_running_loop().time() - started < 0.5


async def test_permission_denied_error_names_the_missing_permission(guarded: Node) -> None:
    allow(guarded, Rule("billing", TOPIC, "ord*", READ))
    error = await refused(guarded, "Broker.Produce", broker_pb2.ProduceRequest(topic="orders"), BILLING)
    assert isinstance(error, PermissionDenied)
    assert error.message == "billing may not write topic 'orders'"
    assert error.metadata == {"operation": "write", "resource": "topic", "name": "orders"}
    error = await refused(guarded, "Admin.CreateTopic", admin_pb2.CreateTopicRequest(name="x"), BILLING)
    assert error.message == "billing may not create topic 'x'"
    error = await refused(guarded, "Admin.ListQuotas", admin_pb2.ListQuotasRequest(), BILLING)
    assert error.message == "billing may not describe the cluster"


async def test_create_topics_authorizes_each_topic_and_its_queue_groups(guarded: Node) -> None:
    guarded.cluster.image = guarded.cluster.image.replay(ClusterVersionRaised(MIN_VERSION))
    create = int(Operation.CREATE)
    alter = int(Operation.ALTER)
    allow(guarded, Rule("billing", TOPIC, "b*", create), Rule("billing", TOPIC, "bq*", READ))
    allow(guarded, Rule("billing", GROUP, "work", alter))
    letters = {"name": "work", "settings": {"dead_letter_topic": "by"}}
    wanted: list[tuple[dict[str, Any], str]] = [
        ({"name": "b1"}, ""),
        ({"name": "bq1", "queue_groups": [{"name": "work"}]}, ""),
        ({"name": "other"}, "create topic 'other'"),
        ({"name": "b2", "unused": {"seconds": 1}}, "delete topic 'b2': it would be deleted when unused"),
        ({"name": "b3", "queue_groups": [{"name": "work"}]}, "read topic 'b3'"),
        ({"name": "bq2", "queue_groups": [{"name": "theirs"}]}, "alter group 'theirs'"),
        ({"name": "bq3", "queue_groups": [letters]}, "write topic 'by'"),
    ]
    request = admin_pb2.CreateTopicsRequest(topics=[admin_pb2.CreateTopicRequest(**topic) for topic, _ in wanted])
    answer = admin_pb2.CreateTopicsResponse.FromString(await called(guarded, "Admin.CreateTopics", request, BILLING))
    messages = [result.error.message.removeprefix("billing may not ") for result in answer.results]
    assert messages == [error for _, error in wanted]
    assert [spec.name for spec, *_ in guarded.cluster.created] == ["b1", "bq1"]


async def test_anonymous_caller_is_rejected_despite_a_wildcard_acl(guarded: Node) -> None:
    allow(guarded, Rule("*", TOPIC, "*", ALL_OPERATIONS))
    for method in ("Broker.GetServerInfo", "Broker.GetMetadata", "Broker.Produce"):
        assert isinstance(await refused(guarded, method, broker_pb2.GetMetadataRequest(), ANONYMOUS), Unauthenticated)


async def test_nodes_and_administrators_need_no_acl(guarded: Node) -> None:
    for caller in (NODE, ADMIN):
        answer = await called(guarded, "Admin.ListTopics", admin_pb2.ListTopicsRequest(), caller)
        assert [topic.name for topic in admin_pb2.ListTopicsResponse.FromString(answer).topics] == ["orders", "single"]


async def test_changing_ones_own_password_fails_as_unauthenticated_without_a_recent_login(guarded: Node) -> None:
    """Clients that get this error log in again with the old password, and retry the call."""
    guarded.cluster.image = guarded.cluster.image.replay(UserSet("billing", 1, ()))
    change = access_pb2.SetUserRequest(name="billing", replace=True)
    for one in make_verifiers("another password"):
        change.verifiers.add(
            mechanism=one.mechanism, salt=one.salt, iterations=one.iterations,
            stored_key=one.stored_key, server_key=one.server_key,
        )  # fmt: skip
    copied = Caller.user("billing", time.time() - 1)
    assert type(await refused(guarded, "Access.SetUser", change, copied)) is Unauthenticated
    assert type(await refused(guarded, "Access.SetUser", change, Caller.user("other"))) is PermissionDenied
    await called(guarded, "Access.SetUser", change, Caller.user("billing", time.time() + 60))
    assert guarded.cluster.image.users.version("billing") == 2
    await called(guarded, "Access.SetUser", change, Caller.user("admin", 0))


async def test_topic_lists_omit_topics_without_describe_permission(guarded: Node) -> None:
    allow(guarded, Rule("billing", TOPIC, "single", READ))
    answer = await called(guarded, "Admin.ListTopics", admin_pb2.ListTopicsRequest(), BILLING)
    assert [topic.name for topic in admin_pb2.ListTopicsResponse.FromString(answer).topics] == ["single"]
    for names in ([], ["orders", "single", "nothing"]):
        answer = await called(guarded, "Broker.GetMetadata", broker_pb2.GetMetadataRequest(topics=names), BILLING)
        assert [topic.name for topic in broker_pb2.GetMetadataResponse.FromString(answer).topics] == ["single"]


async def test_every_topic_in_a_request_is_authorized(guarded: Node) -> None:
    allow(guarded, Rule("billing", TOPIC, "single", READ), Rule("billing", GROUP, "g", READ))
    commit = groups_pb2.CommitOffsetsRequest(group="g")
    commit.offsets.add(topic="single")
    commit.offsets.add(topic="orders")
    error = await refused(guarded, "Groups.CommitOffsets", commit, BILLING)
    assert (error.reason, error.field) == ("UNKNOWN_TOPIC", "offsets[1].topic")
    beat = groups_pb2.HeartbeatRequest(group="g", member_id="m", topics=["single", "orders"])
    error = await refused(guarded, "Groups.Heartbeat", beat, BILLING)
    assert (error.reason, error.field) == ("UNKNOWN_TOPIC", "topics[1]")


async def test_request_with_too_many_names_to_authorize_is_rejected(guarded: Node) -> None:
    allow(guarded, Rule("billing", TOPIC, "*", READ), Rule("billing", GROUP, "g", READ))
    beat = groups_pb2.HeartbeatRequest(group="g", member_id="m", topics=map(str, range(99_000)))
    error = await refused(guarded, "Groups.Heartbeat", beat, BILLING)
    assert (error.reason, error.field) == ("INVALID_ARGUMENT", "topics")


async def test_operator_role_may_redrive_but_not_peek(guarded: Node) -> None:
    allow(guarded, *rules_of(Role.OPERATOR, "billing"))
    redrive = queue_pb2.RedriveRequest(topic="single", group="g")
    assert (await refused(guarded, "Queue.Redrive", redrive, BILLING)).message == "topic single has no queue group 'g'"
    peek = queue_pb2.PeekRequest(topic="single", group="g")
    assert (await refused(guarded, "Queue.Peek", peek, BILLING)).reason == "PERMISSION_DENIED"


async def test_binding_needs_an_acl_on_the_topic_but_publishing_needs_one_only_on_the_exchange(guarded: Node) -> None:
    declare = exchanges_pb2.DeclareExchangeRequest(name="events", kind=exchanges_pb2.EXCHANGE_KIND_FANOUT)
    await called(guarded, "Exchanges.DeclareExchange", declare, ADMIN)
    bind = exchanges_pb2.BindRequest(exchange="events", binding=exchanges_pb2.Binding(topic="single"))
    allow(guarded, Rule("billing", EXCHANGE, "events", ALL_OPERATIONS))
    assert (await refused(guarded, "Exchanges.Bind", bind, BILLING)).field == "binding.topic"
    await called(guarded, "Exchanges.Bind", bind, ADMIN)
    publish = exchanges_pb2.PublishRequest(exchange="events", records=[{"value": b"x"}])  # type: ignore[list-item]
    answer = exchanges_pb2.PublishResponse.FromString(await called(guarded, "Exchanges.Publish", publish, BILLING))
    assert [(result.topic, result.HasField("error")) for result in answer.results] == [("single", False)]


async def test_force_deleting_an_exchange_is_denied_without_a_wildcard_acl_on_exchanges(guarded: Node) -> None:
    allow(guarded, Rule("billing", EXCHANGE, "events", ALL_OPERATIONS))
    for force, reason in ((False, "UNKNOWN_EXCHANGE"), (True, "PERMISSION_DENIED")):
        request = exchanges_pb2.DeleteExchangeRequest(name="events", force=force)
        assert (await refused(guarded, "Exchanges.DeleteExchange", request, BILLING)).reason == reason
    allow(guarded, Rule("billing", EXCHANGE, "*", ALL_OPERATIONS))
    assert (await refused(guarded, "Exchanges.DeleteExchange", request, BILLING)).reason == "UNKNOWN_EXCHANGE"


# -- while a call lasts ------------------------------------------------------------------------------------------------


async def test_waiting_fetch_fails_when_its_permission_is_revoked(guarded: Node) -> None:
    guarded.host.polls = True
    allow(guarded, Rule("billing", TOPIC, "*", READ), Rule("other", TOPIC, "*", READ))
    fetch = broker_pb2.FetchRequest(topic="single", partition=0, offset=0)
    fetch.max_wait.FromSeconds(30)
    waiting = asyncio.create_task(refused(guarded, "Broker.Fetch", fetch, BILLING))
    others = asyncio.create_task(called(guarded, "Broker.Fetch", fetch, Caller.user("other")))
    while guarded.host.watchers < 2:  # noqa: ASYNC110
        await asyncio.sleep(0)
    allow(guarded, Rule("billing", TOPIC, "*"))
    error = await waiting
    assert isinstance(error, PermissionDenied)
    assert "billing no longer has permission to continue" in error.message
    assert not others.done()
    others.cancel()
    await asyncio.wait({others})
    assert guarded.calls.authorizer is not None
    assert guarded.calls.authorizer._waiting_calls == {}


async def test_producer_id_cannot_be_used_by_another_user(guarded: Node) -> None:
    assert guarded.calls.authorizer is not None
    owners = ProducerOwners(lambda: guarded.cluster.image.users.secret, guarded.cluster.ensure_secret)
    guarded.calls.set_admission_policy(Admission(Authorizer(guarded.calls.authorizer.permissions, owners)))
    allow(guarded, Rule("*", TOPIC, "single", WRITE))
    answer = await called(guarded, "Broker.InitProducer", broker_pb2.InitProducerRequest(count=2), BILLING)
    first = broker_pb2.InitProducerResponse.FromString(answer).producer_id
    for producer in (first, first + 1):
        batch = make_batch([types_pb2.Record(value=b"x")], producer_id=producer)
        request = broker_pb2.ProduceRequest(topic="single", partition=0, batch=batch)
        await called(guarded, "Broker.Produce", request, BILLING)
        error = await refused(guarded, "Broker.Produce", request, Caller.user("other"))
        assert (error.reason, error.field) == ("PERMISSION_DENIED", "batch.header.producer_id")
    again = broker_pb2.InitProducerRequest(producer_id=first, producer_epoch=0)
    answer = await called(guarded, "Broker.InitProducer", again, BILLING)
    assert broker_pb2.InitProducerResponse.FromString(answer).producer_id == first


# -- names that a user may not see -------------------------------------------------------------------------------------


def _requests(method: str) -> Iterator[Message]:
    """Requests without names, with all names that the table knows, and with each of them alone."""
    fields = [need.field for need in METHODS[method].needs if need.field and need.field != EVERY_NAME]
    for named in ([], fields, *([field] for field in fields)):
        request = METHODS[method].request()
        for field in named:
            fill(request, field, "single")
        for option in request.DESCRIPTOR.fields if named else ():  # partitions and offsets are required there
            if option.has_presence and option.message_type is None and option.containing_oneof.name[0] == "_":
                setattr(request, option.name, option.default_value)
        yield request


async def _responses(node: Node, clock: LoopClock, method: str, caller: Caller) -> list[Any]:
    """Return the responses to those of the method's requests that succeed."""
    answers = []
    for request in _requests(method):
        with suppress(RaftmqError), clock.hurried():  # some wait for what no fake has
            answers.append(GetMessageClass(METHODS[method].response.DESCRIPTOR).FromString(
                await called(node, method, request, caller)
            ))  # fmt: skip
    return answers


async def test_no_response_leaks_the_name_of_a_forbidden_resource(guarded: Node, clock: LoopClock) -> None:
    """Every read method is called by a user with all permissions on one topic, group and exchange. The names of the
    other resources contain 'orders'."""
    lead(guarded)
    allow(guarded, *(Rule("billing", resource, "single", ALL_OPERATIONS) for resource in (TOPIC, GROUP, EXCHANGE)))
    for number, (group, topic) in enumerate(product(("single", "orders-group"), ("single", "orders")), 1):
        commit = groups_pb2.CommitOffsetsRequest(group=group)
        commit.offsets.add(topic=topic, partition=0, offset=1)
        await called(guarded, "Groups.CommitOffsets", commit, ADMIN)
        topic_id = guarded.cluster.image.topics[topic].topic_id
        made = QueueGroupSet(number, topic_id, group, QueueSettings())
        guarded.cluster.image = guarded.cluster.image.replay(made)
        guarded.cluster.image = guarded.cluster.image.replay(
            ExchangeDeclared(f"{group}{number}", ExchangeKind.FANOUT, "")
        )
    beat = groups_pb2.HeartbeatRequest(group="single", member_id="m", topics=["single", "orders"])
    await called(guarded, "Groups.Heartbeat", beat, ADMIN)
    revealing = set()
    lists = {name: method.filters for name, method in METHODS.items() if method.filters}
    for name in [name for name, method in METHODS.items() if method.reads]:
        if any(b"orders" in answer.SerializeToString() for answer in await _responses(guarded, clock, name, ADMIN)):
            revealing.add(name)
        for answer in await _responses(guarded, clock, name, BILLING):
            assert b"orders" not in answer.SerializeToString(), f"{name}: {answer}"
            if name in lists and hasattr(answer, "total"):
                (rows,) = {path for path in lists[name] if "[]" not in path}
                assert answer.total == len(getattr(answer, rows)), f"{name}: {answer}"
    assert lists.keys() - revealing == {"Monitoring.TraceRecord"}, "it needs a log"


async def test_topic_stats_name_the_slowest_consumer_group_among_those_the_caller_may_see(guarded: Node) -> None:
    lags = [
        ("hidden", "single", 0, Lag(9, 9, 9_000)),
        ("seen", "single", 0, Lag(9, 1, 10)),
        ("seen", "orders", 0, Lag(9, 5, 50)),
    ]
    activity = ActivitySampler(
        guarded.host.replicas, guarded.host, guarded.cluster, guarded.coordinator, guarded.clock, lags=lambda: lags
    )
    assert [row.slowest_group for row in activity.topics(["single"])] == ["hidden"]
    (row,) = activity.topics(["single"], lambda _, name: name == "seen")
    assert (row.slowest_group, row.lag, row.lag_time.ToMilliseconds()) == ("seen", 1, 10)


async def test_connections_show_only_the_consumers_that_the_caller_may_describe(guarded: Node) -> None:
    activity = ClientActivity("kafka", "10.0.0.7", 5000, lambda _: None)
    for topic in ("orders", "salaries"):
        activity.begin(broker_pb2.FetchRequest(topic=topic))
    guarded.calls.connections.add_listener_registry([SimpleNamespace(activity=activity)])
    allow(guarded, Rule("billing", TOPIC, "orders", READ))
    allow(guarded, Rule("billing", Resource.CLUSTER, "*", int(Operation.DESCRIBE)))

    async def consumed(**filters: str) -> list[list[str]]:
        request = connections_pb2.ListConnectionsRequest(**filters)  # type: ignore[arg-type]
        data = await called(guarded, "Connections.ListConnections", request, BILLING)
        rows = connections_pb2.ListConnectionsResponse.FromString(data).connections
        return [[consumer.topic for consumer in row.consumers] for row in rows]

    assert await consumed() == [["orders"]]
    assert await consumed(topic="salaries") == await consumed(name_contains="salar") == []
    closing = connections_pb2.CloseConnectionRequest(id="1-1-1")
    assert isinstance(await refused(guarded, "Connections.CloseConnection", closing, BILLING), PermissionDenied)
