"""Declaring exchanges and publishing to them over gRPC. Fake hosts store the records by topic and partition."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration

from raftmq.common import grpc_status
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId
from raftmq.core.metadata.exchanges import Binding, ExchangeDeclared, ExchangeKind, bind
from raftmq.core.records.batch import decode_records, make_batch, partition_for_key
from raftmq.errors import (
    AlreadyExists,
    DeadlineExceeded,
    InvalidArgument,
    MessageTooLarge,
    NoLeader,
    NotEnoughReplicas,
    NotReady,
    Outcome,
    PreconditionFailed,
    UnknownExchange,
    Unroutable,
)
from raftmq.node.broker.publish import COUNTED_MAX, OTHERS, RoutingCounts
from raftmq.v1 import exchanges_pb2, types_pb2
from tests.clock import LoopClock
from tests.node.broker.cluster import Node, rejection
from tests.node.broker.fakes import image_of, topic_record

pytestmark = pytest.mark.extended

Publish = exchanges_pb2.PublishRequest
WireBinding = exchanges_pb2.Binding
TOPIC = exchanges_pb2.EXCHANGE_KIND_TOPIC
FANOUT = exchanges_pb2.EXCHANGE_KIND_FANOUT
RECORD = types_pb2.Record(value=b"v")


def set_up_exchanges(*nodes: Node) -> None:
    """Declare "events", bound to "single" by ``a.#`` and to "orders" by ``#.b``, and "dead", which has no bindings.

    If only one node is given, it leads all partitions.
    """
    for node in nodes:
        if len(nodes) == 1:
            node.host.leaders = dict.fromkeys(map(GroupId, range(5)), node.host.me.node)
        image = node.cluster.image
        for name, kind in (("dead", ExchangeKind.FANOUT), ("events", ExchangeKind.TOPIC)):
            image = image.replay(ExchangeDeclared(name, kind, ""))
        for topic, key in (("single", "a.#"), ("orders", "#.b")):
            for event in bind(image, "events", Binding(topic=topic, routing_key=key)):
                image = image.replay(event)
        node.cluster.image = image


async def declare(node: Node, name: str, kind: Any = FANOUT, **values: Any) -> exchanges_pb2.ExchangeInfo:
    request = exchanges_pb2.DeclareExchangeRequest(name=name, kind=kind, **values)
    return (await node.exchanges.DeclareExchange(request)).exchange


async def test_exchange_can_be_declared_bound_listed_and_deleted(node: Node) -> None:
    assert (await declare(node, "spare")).kind == FANOUT
    declared = await declare(node, "events", TOPIC, alternate_exchange="spare")
    assert declared == exchanges_pb2.ExchangeInfo(name="events", kind=TOPIC, alternate_exchange="spare")
    binding = WireBinding(topic="orders", routing_key="a.*")
    bound = await node.exchanges.Bind(exchanges_pb2.BindRequest(exchange="events", binding=binding))
    assert list(bound.exchange.bindings) == [binding]
    assert bound.metadata_version == node.cluster.image.version
    again = await node.exchanges.Bind(exchanges_pb2.BindRequest(exchange="events", binding=binding))
    assert (again.exchange, again.metadata_version) == (bound.exchange, bound.metadata_version)

    listed = await node.exchanges.ListExchanges(exchanges_pb2.ListExchangesRequest())
    assert [exchange.name for exchange in listed.exchanges] == ["events", "spare"]
    named = await node.exchanges.ListExchanges(exchanges_pb2.ListExchangesRequest(names=["spare", "nope"]))
    assert [exchange.name for exchange in named.exchanges] == ["spare"]

    in_use = await rejection(node.exchanges.DeleteExchange(exchanges_pb2.DeleteExchangeRequest(name="spare")))
    assert isinstance(in_use, PreconditionFailed)
    await node.exchanges.DeleteExchange(exchanges_pb2.DeleteExchangeRequest(name="spare", force=True))
    unbound = await node.exchanges.Unbind(exchanges_pb2.UnbindRequest(exchange="events", binding=binding))
    assert unbound.exchange == exchanges_pb2.ExchangeInfo(name="events", kind=TOPIC)


async def test_header_order_does_not_distinguish_bindings(node: Node) -> None:
    await declare(node, "h", exchanges_pb2.EXCHANGE_KIND_HEADERS)
    headers = [types_pb2.Header(name=name, value=name.encode()) for name in ("b", "a")]
    for ordered in (headers, headers[::-1]):
        binding = WireBinding(topic="orders", headers=ordered, match=exchanges_pb2.HEADER_MATCH_ANY)
        bound = await node.exchanges.Bind(exchanges_pb2.BindRequest(exchange="h", binding=binding))
        assert [header.name for header in bound.exchange.bindings[0].headers] == ["a", "b"]
        assert (len(bound.exchange.bindings), bound.exchange.bindings[0].match) == (1, exchanges_pb2.HEADER_MATCH_ANY)


async def test_declare_exchange_with_validate_only_changes_nothing(node: Node) -> None:
    before = node.cluster.image
    assert (await declare(node, "events", TOPIC, validate_only=True)).name == "events"
    assert node.cluster.image is before
    assert type(await rejection(node.exchanges.DeclareExchange(exchanges_pb2.DeclareExchangeRequest(name="x")))) is (
        InvalidArgument
    )
    await declare(node, "events", TOPIC)
    other = exchanges_pb2.DeclareExchangeRequest(name="events", kind=FANOUT, validate_only=True)
    assert isinstance(await rejection(node.exchanges.DeclareExchange(other)), AlreadyExists)


async def test_declare_exchange_is_forwarded_to_the_controller_leader(pair: tuple[Node, Node]) -> None:
    first, second = pair
    await declare(second, "events", TOPIC)
    assert sorted(first.cluster.image.exchanges) == ["events"]
    assert [hop[:2] for hop in second.hops] == [(1, "/raftmq.v1.Exchanges/DeclareExchange")]


def key_of(partition: int) -> bytes:
    """A key that belongs to `partition` of three."""
    return next(key for key in (b"%d" % n for n in range(99)) if partition_for_key(key, 3) == partition)


def values_in(node: Node, group: int) -> list[bytes]:
    """Return the values of all records that the node's host received for a Raft group."""
    found = []
    for produced in node.host.produced:
        if produced.group == group:
            header = types_pb2.BatchHeader.FromString(produced.batch.header_bytes)
            found += [record.value for record in decode_records(header, produced.batch.payload)]
    return found


async def test_publish_returns_a_result_for_every_matching_topic(node: Node) -> None:
    set_up_exchanges(node)
    answer = await node.exchanges.Publish(
        Publish(exchange="events", routing_key="a.b", records=[types_pb2.Record(key=key_of(0), value=b"v")])
    )
    assert [result.topic for result in answer.results] == ["single", "orders"]
    [single], [orders] = answer.results[0].partitions, answer.results[1].partitions
    assert (single.receipt.topic, single.receipt.base_offset, single.high_watermark) == ("single", 0, 1)
    assert (orders.partition, orders.receipt.topic) == (0, "orders")
    assert values_in(node, 4) == [b"v"]
    assert answer.metadata_version == node.cluster.image.version
    only = await node.exchanges.Publish(Publish(exchange="events", routing_key="a", records=[RECORD]))
    assert [result.topic for result in only.results] == ["single"]


async def test_publish_forwards_records_to_each_partition_leader(pair: tuple[Node, Node]) -> None:
    first, second = pair
    set_up_exchanges(first, second)
    request = Publish(exchange="events", routing_key="a.b", records=[types_pb2.Record(key=key_of(1), value=b"v")])
    answer = await second.exchanges.Publish(request)
    assert [result.HasField("error") for result in answer.results] == [False, False]
    assert (values_in(first, 4), values_in(second, 2)) == ([b"v"], [b"v"])
    assert [(to, method) for to, method, _ in second.hops] == [(1, "/raftmq.v1.Broker/Produce")]


async def test_publish_failure_in_one_topic_does_not_affect_the_others(node: Node) -> None:
    set_up_exchanges(node)
    node.host.errors.append(NotEnoughReplicas("one of two"))
    answer = await node.exchanges.Publish(Publish(exchange="events", routing_key="a.b", records=[RECORD]))
    refused, taken = answer.results
    error = grpc_status.from_message(refused.error)
    assert (refused.topic, type(error), error.outcome) == ("single", NotEnoughReplicas, Outcome.NOT_APPLIED)
    assert (taken.topic, taken.HasField("error"), len(taken.partitions)) == ("orders", False, 1)


async def test_publish_fails_when_all_topics_fail_unless_it_asks_for_their_results(node: Node) -> None:
    set_up_exchanges(node)
    request = Publish(exchange="events", routing_key="a.b", records=[RECORD])
    node.host.errors += [PreconditionFailed("read-only"), NotEnoughReplicas("one of two")]
    error = await rejection(node.exchanges.Publish(request))
    assert (type(error), error.outcome) == (NotEnoughReplicas, Outcome.NOT_APPLIED)
    assert error.metadata["failed"] == "single,orders"

    request.always_return_results = True
    node.host.errors += [NotEnoughReplicas("one of two"), NotEnoughReplicas("one of two")]
    answer = await node.exchanges.Publish(request)
    assert [result.error.reason for result in answer.results] == ["NOT_ENOUGH_REPLICAS"] * 2


def advance_clock_on_leader_lookup(node: Node, clock: LoopClock, group: int, seconds: float) -> None:
    """Advance the clock by `seconds` at the fifth lookup of the group's leader."""
    passes = clock.at_call(5, seconds)
    node.host.on_leader_asked = lambda asked: passes() if asked == group else None


async def test_publish_outcome_is_unknown_if_only_some_partitions_succeed(node: Node, clock: LoopClock) -> None:
    """Node 2, which leads partition 1, is not there."""
    set_up_exchanges(node)
    node.host.leaders[GroupId(2)] = NodeId(2)
    advance_clock_on_leader_lookup(node, clock, 2, 10)
    keys = [key_of(0), key_of(1)]
    answer = await node.exchanges.Publish(
        Publish(
            exchange="events",
            routing_key="b",
            records=[types_pb2.Record(key=key, value=key) for key in keys],
            timeout=Duration(seconds=60),
        )
    )
    [result] = answer.results
    assert [partition.WhichOneof("result") for partition in result.partitions] == ["receipt", "error"]
    assert (result.error.reason, result.error.detail.outcome) == ("UNAVAILABLE", types_pb2.OUTCOME_UNKNOWN)
    assert result.partitions[1].error.detail.outcome == types_pb2.OUTCOME_NOT_APPLIED


async def test_exchange_publish_fails_for_a_leaderless_topic_and_succeeds_for_the_other(
    node: Node, clock: LoopClock
) -> None:
    set_up_exchanges(node)
    del node.host.leaders[GroupId(4)]
    advance_clock_on_leader_lookup(node, clock, 4, 10)
    request = Publish(exchange="events", routing_key="a.b", records=[RECORD], timeout=Duration(seconds=60))
    answer = await node.exchanges.Publish(request)
    without_leader, taken = answer.results
    assert isinstance(grpc_status.from_message(without_leader.error), NoLeader | DeadlineExceeded)
    assert not taken.HasField("error")


@pytest.mark.parametrize("mandatory", [True, False])
async def test_unroutable_publish_fails_only_if_mandatory(node: Node, mandatory: bool) -> None:
    set_up_exchanges(node)
    request = Publish(exchange="events", routing_key="x", records=[RECORD], mandatory=mandatory)
    if mandatory:
        error = await rejection(node.exchanges.Publish(request))
        assert (type(error), error.outcome) == (Unroutable, Outcome.NOT_APPLIED)
    else:
        assert len((await node.exchanges.Publish(request)).results) == 0
    assert node.host.produced == []


async def test_exchange_route_trace_lists_each_exchange_and_binding_passed_and_publishes_nothing(node: Node) -> None:
    set_up_exchanges(node)
    await declare(node, "in", exchanges_pb2.EXCHANGE_KIND_DIRECT, alternate_exchange="events")
    answer = await node.exchanges.TraceRoute(exchanges_pb2.TraceRouteRequest(exchange="in", routing_key="a.b"))
    assert list(answer.topics) == ["single", "orders"]
    assert [(step.exchange, step.alternate_exchange) for step in answer.steps] == [("in", "events"), ("events", "")]
    assert [binding.routing_key for binding in answer.steps[1].bindings] == ["a.#", "#.b"]
    assert node.host.produced == []


async def test_published_batch_is_partitioned_by_key_or_message_id(node: Node) -> None:
    set_up_exchanges(node)
    batch = make_batch([RECORD, RECORD])
    for key in (b"0", b"1", b"2", b"3"):
        answer = await node.exchanges.Publish(
            Publish(exchange="events", routing_key="b", batch=batch, partition_key=key)
        )
        assert answer.results[0].partitions[0].partition == partition_for_key(key, 3)
    named = make_batch([RECORD], message_id="invoice 7")
    for _ in range(2):
        answer = await node.exchanges.Publish(Publish(exchange="events", routing_key="b", batch=named))
        assert answer.results[0].partitions[0].partition == partition_for_key(b"invoice 7", 3)
    turns = [
        (await node.exchanges.Publish(Publish(exchange="events", routing_key="b", batch=batch)))
        .results[0].partitions[0].partition
        for _ in range(3)
    ]  # fmt: skip
    assert sorted(turns) == [0, 1, 2]
    assert node.host.produced[0].batch.payload == batch.records


async def test_published_batches_are_spread_round_robin_in_every_topic(node: Node) -> None:
    set_up_exchanges(node)
    node.cluster.image = image_of(topic_record("a", [1, 2]), topic_record("b", [3, 4], topic_id=2))
    await declare(node, "both")
    for topic in ("a", "b"):
        await node.exchanges.Bind(exchanges_pb2.BindRequest(exchange="both", binding=WireBinding(topic=topic)))
    for _ in range(4):
        await node.exchanges.Publish(Publish(exchange="both", batch=make_batch([RECORD])))
    assert sorted(one.group for one in node.host.produced) == [1, 1, 2, 2, 3, 3, 4, 4]


async def test_publish_passes_acks_and_message_id_to_every_topic(node: Node) -> None:
    set_up_exchanges(node)
    await node.exchanges.Publish(
        Publish(
            exchange="events", routing_key="a.b", records=[RECORD], acks=types_pb2.ACKS_QUORUM, message_id="invoice 7"
        )
    )
    assert {(one.batch.message_id, one.acks.name) for one in node.host.produced} == {("invoice 7", "QUORUM")}
    assert {one.group for one in node.host.produced} == {4, 1 + partition_for_key(b"invoice 7", 3)}


async def test_publish_waits_briefly_for_a_newly_declared_exchange(pair: tuple[Node, Node]) -> None:
    first, second = pair
    set_up_exchanges(first)
    looks: list[GroupId] = []

    def look(group: GroupId) -> None:
        looks.append(group)
        if looks.count(CONTROLLER_GROUP) == 3:
            second.cluster.image = first.cluster.image

    request = Publish(exchange="events", routing_key="a", records=[RECORD])
    assert isinstance(await rejection(second.exchanges.Publish(request)), UnknownExchange)
    second.host.on_leader_asked = look
    answer = await second.exchanges.Publish(request)
    assert [result.topic for result in answer.results] == ["single"]


async def test_publish_fails_as_not_ready_if_the_node_lacks_the_requested_metadata_version(node: Node) -> None:
    set_up_exchanges(node)
    version = node.cluster.image.version
    request = Publish(exchange="events", routing_key="a", records=[RECORD], min_metadata_version=version)
    assert len((await node.exchanges.Publish(request)).results) == 1
    request.min_metadata_version = version + 1
    error = await rejection(node.exchanges.Publish(request))
    assert (type(error), error.field, error.outcome) == (NotReady, "min_metadata_version", Outcome.NOT_APPLIED)


async def test_publish_fails_on_a_node_with_stale_metadata(node: Node) -> None:
    """A binding may still be missing, and routing by the others alone would lose records silently."""
    set_up_exchanges(node)
    node.cluster.current = False
    error = await rejection(node.exchanges.Publish(Publish(exchange="events", routing_key="a", records=[RECORD])))
    assert (type(error), error.outcome) == (NotReady, Outcome.NOT_APPLIED)
    assert node.host.produced == []


async def test_publish_fan_out_is_limited_in_topics_and_records(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    set_up_exchanges(node)
    request = Publish(exchange="events", routing_key="a.b", records=[RECORD])
    for name, limit, error in (
        ("TOPICS_MAX", 1, PreconditionFailed),
        ("RECORDS_MAX", 1, MessageTooLarge),
    ):
        with monkeypatch.context() as patched:
            patched.setattr(f"raftmq.node.broker.publish.{name}", limit)
            assert type(await rejection(node.exchanges.Publish(request))) is error
    assert node.host.produced == []
    assert len((await node.exchanges.Publish(request)).results) == 2


def test_routing_counters_track_a_bounded_number_of_exchanges() -> None:
    counts = RoutingCounts()
    for number in range(COUNTED_MAX + 5):
        counts.for_exchange(str(number)).published += 1
    counts.for_exchange("0").published += 1
    seen = counts.snapshot()
    assert (len(seen), seen["0"].published, seen[OTHERS].published) == (COUNTED_MAX + 1, 2, 5)
