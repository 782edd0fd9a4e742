"""Client quotas: token buckets, what each request is charged for, and how the listener enforces them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2
from grpc import aio
from hypothesis import given
from hypothesis import strategies as st

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.grpc_status import DETAILS_TRAILER
from raftmq.common.ids import GroupId, NodeId
from raftmq.common.rpc import AnyRpc
from raftmq.core.metadata.exchanges import Binding, ExchangeDeclared, ExchangeKind, bind
from raftmq.core.metadata.quota import DEFAULT, ClientQuotaSet
from raftmq.errors import InvalidArgument, Outcome, QuotaExceeded
from raftmq.node.broker.security import quotas as quotas_module
from raftmq.node.broker.security.quota_shares import fair_share
from raftmq.node.broker.security.quotas import (
    Quotas,
    QuotaTokenBucket,
    StreamAllowance,
    client_name_for_host,
    quota_client_name,
)
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Forward
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.v1 import broker_pb2, exchanges_pb2, types_pb2
from tests.node.broker.cluster import Node, rejection
from tests.node.broker.fakes import FakeCluster, image_of

pytestmark = pytest.mark.extended

PRODUCE = rpc_methods.PRODUCE
FETCH = rpc_methods.FETCH
LIST = rpc_methods.LIST_OFFSETS
WORK = rpc_methods.WORK


@given(
    rate=st.floats(0.5, 1e6),
    steps=st.lists(st.tuples(st.floats(0, 5), st.floats(0, 1e7)), min_size=1, max_size=60),
)
def test_token_bucket_admits_at_most_rate_plus_burst_plus_one_request(
    rate: float, steps: list[tuple[float, float]]
) -> None:
    bucket = QuotaTokenBucket(rate, 0.0)
    now = 0.0
    taken = 0.0
    last = 0.0
    for passes, amount in steps:
        now += passes
        wait_s = bucket.wait_s(rate, now)
        if wait_s == 0:
            bucket.take(amount, rate, now)
            taken = taken + amount
            last = amount
            assert taken <= max(1.0, rate) + now * rate + last + 1e-3
        else:
            # Who waits as long as that is let in.
            now += wait_s * (1 + 1e-9) + 1e-9
            assert bucket.wait_s(rate, now) <= 0.001


class QuotaFixture:
    """The quotas of a three-node cluster, with a clock that the test controls."""

    def __init__(self, *quotas: ClientQuotaSet) -> None:
        self.now = 0.0
        self.cluster = FakeCluster(1, image_of())
        self.quotas = Quotas(cast(Controller, self.cluster), NodeId(1), cast(Forward, None), lambda: self.now)
        self.set(*quotas)

    def set(self, *quotas: ClientQuotaSet) -> None:
        self.cluster.image = replace(self.cluster.image, quotas={quota.client_id: quota for quota in quotas})

    def refused(self, client: str, method: AnyRpc, size: int = 10) -> QuotaExceeded:
        with pytest.raises(QuotaExceeded) as caught:
            self.quotas.admit(client, method, size)
        return caught.value


def test_node_enforces_its_share_of_a_quota_and_sets_retry_after() -> None:
    setting = QuotaFixture(ClientQuotaSet("app", requests_per_s=6))
    for _ in range(2):
        setting.quotas.admit("app", LIST, 10)
    refused = setting.refused("app", LIST)
    assert refused.outcome is Outcome.NOT_APPLIED
    assert refused.retriable
    assert refused.metadata == {"client": "app", "quota": "requests_per_s"}
    setting.now += refused.retry_after_ms / 1000
    setting.quotas.admit("app", LIST, 10)
    setting.quotas.admit("other", LIST, 10)
    assert setting.quotas.refused == {"requests_per_s": 1}


@given(st.lists(st.floats(0, 3), max_size=8))
def test_share_is_at_least_the_equal_one_and_leaves_the_others_what_is_fair(demands: list[float]) -> None:
    share = fair_share(demands)
    assert share >= 1 / (len(demands) + 1) - 1e-9
    assert share + sum(min(demand, share) for demand in demands) == pytest.approx(1)


def test_request_larger_than_the_quota_passes_and_is_charged_afterwards() -> None:
    setting = QuotaFixture(ClientQuotaSet(DEFAULT, produce_bytes_per_s=3_000))
    setting.quotas.admit("app", PRODUCE, 11_000)
    assert setting.refused("app", PRODUCE).retry_after_ms == pytest.approx(10_000, abs=5)
    setting.quotas.admit("other", PRODUCE, 10)
    setting.quotas.admit("app", FETCH, 10)


@pytest.mark.parametrize(("name", "client"), [("10.0.0.7", "@ipv4:10.0.0.7"), ("::1", "@ipv6:%5B::1%5D")])
def test_quota_of_a_plain_address_limits_the_clients_of_that_host(name: str, client: str) -> None:
    setting = QuotaFixture(ClientQuotaSet(name, produce_bytes_per_s=3_000))
    setting.quotas.admit(client, PRODUCE, 11_000)
    assert setting.refused(client, PRODUCE).metadata["quota"] == "produce_bytes_per_s"


def test_fetched_bytes_throttle_the_next_fetch() -> None:
    setting = QuotaFixture(ClientQuotaSet("app", fetch_bytes_per_s=3_000))
    setting.quotas.admit("app", FETCH, 10)
    setting.quotas.charge_response("app", FETCH, 5_000)
    assert setting.refused("app", FETCH).metadata["quota"] == "fetch_bytes_per_s"
    setting.quotas.admit("app", PRODUCE, 10)
    setting.now += 4.1
    setting.quotas.admit("app", FETCH, 10)


def test_client_quota_overrides_the_default_and_changes_apply_immediately() -> None:
    setting = QuotaFixture(ClientQuotaSet(DEFAULT, requests_per_s=3), ClientQuotaSet("app"))
    for _ in range(50):
        setting.quotas.admit("app", LIST, 10)
    setting.quotas.admit("other", LIST, 10)
    setting.refused("other", LIST)
    setting.set(ClientQuotaSet(DEFAULT, requests_per_s=3_000))
    setting.now += 0.01
    setting.quotas.admit("other", LIST, 10)
    setting.set()
    assert not setting.quotas.active


def test_quota_debt_is_cleared_when_the_quota_is_deleted() -> None:
    quota = ClientQuotaSet("app", produce_bytes_per_s=3_000)
    setting = QuotaFixture(quota)
    setting.quotas.admit("app", PRODUCE, 1_000_000)
    setting.set(quota, ClientQuotaSet("other", requests_per_s=3))
    setting.refused("app", PRODUCE)
    setting.set()
    setting.set(replace(quota))
    setting.quotas.admit("app", PRODUCE, 10)


def test_set_quota_and_describe_cluster_are_exempt_from_quotas() -> None:
    setting = QuotaFixture(ClientQuotaSet(DEFAULT, requests_per_s=1))
    for _ in range(10):
        setting.quotas.admit("app", rpc_methods.SET_QUOTA, 10)
        setting.quotas.admit("app", rpc_methods.DESCRIBE_CLUSTER, 10)


def test_number_of_quota_buckets_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas_module, "CLIENTS_MAX", 3)
    setting = QuotaFixture(ClientQuotaSet(DEFAULT, requests_per_s=3))
    for client in ("a", "b", "c", "d"):
        setting.quotas.admit(client, LIST, 10)
    assert list(setting.quotas._buckets) == ["b", "c", "d"]
    setting.quotas.admit("a", LIST, 10)
    setting.refused("d", LIST)


def test_quota_is_keyed_by_the_client_id_header_or_else_by_the_peers_ip_address() -> None:
    assert quota_client_name((("raftmq-client-id", "app"),), "ipv4:10.0.0.7:5000") == "app"
    assert quota_client_name((("user-agent", "x"),), "ipv4:10.0.0.7:5000") == "@ipv4:10.0.0.7"
    assert quota_client_name(None, "unix:") == "@unix"
    assert client_name_for_host("10.0.0.7") == client_name_for_host("::ffff:10.0.0.7") == "@ipv4:10.0.0.7"
    assert client_name_for_host("::1") == quota_client_name(None, "ipv6:%5B::1%5D:5000")
    for bad in ("", "a b", "x" * 129, b"\xff"):
        with pytest.raises(InvalidArgument):
            quota_client_name((("raftmq-client-id", bad),), "ipv4:10.0.0.7:5000")


# -- at the listener ---------------------------------------------------------------------------------------------------


def metadata(client: str) -> Any:
    return (("raftmq-client-id", client),)


def produce() -> broker_pb2.ProduceRequest:
    return broker_pb2.ProduceRequest(topic="orders", partition=0, records=[types_pb2.Record(value=b"v")])


async def test_quota_error_carries_grpc_quota_and_retry_details(node: Node) -> None:
    node.cluster.image = replace(
        node.cluster.image, quotas={"app": ClientQuotaSet("app", produce_bytes_per_s=1), "bad": ClientQuotaSet("bad")}
    )
    await node.broker.Produce(produce(), metadata=metadata("app"))
    with pytest.raises(aio.AioRpcError) as refused:
        await node.broker.Produce(produce(), metadata=metadata("app"))
    assert refused.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    trailers = dict(cast(Any, refused.value.trailing_metadata()))
    details = status_pb2.Status.FromString(cast(bytes, trailers[DETAILS_TRAILER])).details
    quota = error_details_pb2.QuotaFailure()
    retry = error_details_pb2.RetryInfo()
    assert any(detail.Unpack(quota) for detail in details)
    assert any(detail.Unpack(retry) for detail in details)
    assert quota.violations[0].subject == "client:app"
    assert retry.retry_delay.ToMilliseconds() > 1_000
    await node.broker.Produce(produce(), metadata=metadata("other"))
    await node.broker.Produce(produce())
    wrong = await rejection(node.broker.Produce(produce(), metadata=metadata("a b")))
    assert (type(wrong), wrong.field) == (InvalidArgument, "raftmq-client-id")


async def test_invalid_client_id_is_rejected_even_without_quotas(node: Node) -> None:
    """Otherwise the client would start to fail on the day that another client gets a quota."""
    wrong = await rejection(node.broker.Produce(produce(), metadata=metadata("a b")))
    assert (type(wrong), wrong.field) == (InvalidArgument, "raftmq-client-id")


async def test_publish_to_several_topics_is_charged_once(node: Node) -> None:
    node.host.leaders = dict.fromkeys(map(GroupId, range(5)), node.host.me.node)
    image = node.cluster.image.replay(ExchangeDeclared("events", ExchangeKind.FANOUT, ""))
    for topic in ("orders", "single"):
        for event in bind(image, "events", Binding(topic=topic)):
            image = image.replay(event)
    quota = ClientQuotaSet("app", requests_per_s=1, produce_bytes_per_s=1_000_000)
    node.cluster.image = replace(image, quotas={"app": quota})
    node.calls.quotas._now = lambda: 0.0  # nothing is refilled
    request = exchanges_pb2.PublishRequest(exchange="events", records=[types_pb2.Record(value=b"v" * 1_000)])
    answer = await node.exchanges.Publish(request, metadata=metadata("app"))
    assert [result.topic for result in answer.results if not result.HasField("error")] == ["orders", "single"]
    [(_, buckets)] = node.calls.quotas._buckets.values()
    assert 1_000_000 / 3 - buckets["produce_bytes_per_s"].balance == pytest.approx(request.ByteSize())
    assert not node.calls.quotas.refused


async def test_each_request_of_a_publish_many_counts_against_the_quota(node: Node) -> None:
    node.cluster.image = replace(node.cluster.image, quotas={"app": ClientQuotaSet("app", produce_bytes_per_s=1)})
    message = exchanges_pb2.PublishManyRequest(items=[{"produce": produce()}] * 3)
    responses = cast(Any, node.exchanges).PublishMany(iter([message]), metadata=metadata("app"))
    reasons = {result.position: result.error.reason async for response in responses for result in response.results}
    assert reasons == {0: "", 1: "QUOTA_EXCEEDED", 2: "QUOTA_EXCEEDED"}
    assert len(node.host.produced) == 1


@pytest.mark.parametrize("is_joined", [False, True])
async def test_produce_stream_rejects_requests_over_the_quota(node: Node, is_joined: bool) -> None:
    """The client times each request. If it were delayed instead, it would be resent and charged again."""
    node.cluster.image = replace(node.cluster.image, quotas={"app": ClientQuotaSet("app", produce_bytes_per_s=1)})
    stream = cast(Any, node.broker).ProduceStream(metadata=metadata("app"))
    first, *others = ({"correlation_id": number, "produce": produce()} for number in (1, 2, 3))
    for fields in [first | {"more": others}] if is_joined else [first, *others]:
        await stream.write(broker_pb2.ProduceStreamRequest(**fields))
    await stream.done_writing()
    results = {result.correlation_id: result async for result in stream}
    assert results[1].HasField("response")
    refused = [grpc_status.from_message(results[number].error) for number in (2, 3)]
    assert [type(one) for one in refused] == [QuotaExceeded] * 2
    assert all((one.retry_after_ms or 0) > 1_000 for one in refused)
    assert len(node.host.produced) == 1


async def test_streamed_response_counts_against_the_fetch_quota_before_it_is_sent(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a client that cancels each call after its first response could read without limit."""
    allowances = []

    async def send_one(_path, _requests, send, *_) -> None:
        asyncio.get_running_loop().call_soon(lambda: allowances.append(node.calls.quotas.fetch_allowance("app")))
        await send(broker_pb2.SubscribeResponse(next_offset=2**40).SerializeToString())

    node.cluster.image = replace(node.cluster.image, quotas={"app": ClientQuotaSet("app", fetch_bytes_per_s=1)})
    monkeypatch.setattr(node.calls, "serve_stream", send_one)
    call = cast(Any, node.broker).Subscribe(metadata=metadata("app"))
    await call.read()
    call.cancel()
    assert allowances == [0]


async def test_queue_consumer_stream_is_delayed_while_its_client_is_over_the_request_quota() -> None:
    setting = QuotaFixture(ClientQuotaSet("app", requests_per_s=3))

    async def messages() -> AsyncIterator[bytes]:
        yield b"first"
        yield b"second"

    paced = setting.quotas.throttle_stream(messages(), "app", WORK)
    assert await anext(paced) == b"first"
    waiting = asyncio.ensure_future(anext(paced))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert not waiting.done()
    setting.set(ClientQuotaSet("app"))
    assert await waiting == b"second"
    assert setting.quotas.delayed == {"requests_per_s": 1}


async def test_quotas_of_bytes_delay_deliveries_but_not_a_workers_acks() -> None:
    """Otherwise the leases of a large response would expire before their acknowledgements are read."""
    setting = QuotaFixture(ClientQuotaSet("app", fetch_bytes_per_s=300, produce_bytes_per_s=300))
    setting.quotas.charge_response("app", WORK, 1_000)
    setting.quotas.charge_request("app", WORK, 1_000)

    async def acknowledgements() -> AsyncIterator[bytes]:
        yield b"ack"

    assert await anext(setting.quotas.throttle_stream(acknowledgements(), "app", WORK)) == b"ack"
    waiting = asyncio.create_task(StreamAllowance(setting.quotas, MemoryBudget(), "app", WORK).wait_to_read())
    await asyncio.sleep(0)
    assert not waiting.done()
    assert setting.quotas.delayed == {"fetch_bytes_per_s": 1}
    setting.set(ClientQuotaSet("app"))
    await waiting


async def test_publishes_on_a_queue_consumer_stream_count_against_the_produce_quota() -> None:
    setting = QuotaFixture(ClientQuotaSet("app", produce_bytes_per_s=300))
    setting.quotas.admit("app", WORK, 1_000)
    with pytest.raises(QuotaExceeded) as refused:
        setting.quotas.admit("app", WORK, 1)
    assert refused.value.metadata["quota"] == "produce_bytes_per_s"
