"""Tests that timeouts hold when nodes do not respond, and whatever delay a server asks for."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import grpc
import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client, RetryPolicy
from raftmq.client.net import router
from raftmq.client.net.connection import Address, NodeChannel
from raftmq.client.net.router import MetadataCache, Router
from raftmq.client.retry import RetryCheck, may_retry_read, may_retry_write
from raftmq.common import rpc_methods
from raftmq.errors import RaftmqError
from raftmq.v1 import backup_pb2, broker_pb2
from tests.client.conftest import QUICK
from tests.clock import LoopClock
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


def fail_on_wait(error: RaftmqError, _: int) -> None:
    raise AssertionError(f"the next attempt after {error!r} would come too late")


async def test_client_fails_at_once_if_the_brokers_retry_after_delay_is_beyond_the_deadline(cluster: Cluster) -> None:
    cluster.create("t")
    cluster.script("Produce", Fault(refuse=errors.QueueFull("full", retry_after_ms=60_001)))
    policy = RetryPolicy(on_wait=fail_on_wait)
    async with (
        raftmq.connect(cluster.addresses, retry=policy) as client,
        client.producer("t", delivery_timeout_ms=60_000) as producer,
    ):
        with pytest.raises(errors.DeadlineExceeded) as late:
            await producer.send(b"a")
        assert (late.value.outcome, late.value.retry_after_ms) == (errors.Outcome.NOT_APPLIED, 60_001)
        assert late.value.metadata["last_reason"] == "QUEUE_FULL"
        await producer.send(b"b")
        cluster.script("ListTopics", Fault(refuse=errors.Overloaded("busy", retry_after_ms=60_001)))
        with pytest.raises(errors.Overloaded):
            await client.admin.list_topics(timeout_ms=60_000)


@pytest.mark.parametrize("idempotent", [True, False])
async def test_producer_delivery_timeout_error_includes_the_reason_of_the_brokers_last_rejection(
    cluster: Cluster, client: Client, clock: LoopClock, idempotent: bool
) -> None:
    cluster.create("t")
    cut_short = Fault(bare=grpc.StatusCode.DEADLINE_EXCEEDED, first=lambda: clock.advance(20))
    cluster.script("Produce", Fault(refuse=errors.QueueFull("full", retry_after_ms=1)), cut_short)
    async with client.producer(
        "t", idempotent=idempotent, delivery_timeout_ms=20_000, request_timeout_ms=30_000
    ) as producer:
        with pytest.raises(
            errors.DeadlineExceeded,
            match=r"not acknowledged within .* ms; last error: QUEUE_FULL: full",
        ) as late:
            await producer.send(b"a")
    assert (late.value.metadata["last_reason"], late.value.outcome) == ("QUEUE_FULL", errors.Outcome.UNKNOWN)


@pytest.mark.parametrize(("judge", "asked_ms"), [(may_retry_read, 20_000), (may_retry_write, 60_000)])
async def test_each_read_rpc_attempt_gets_a_third_of_the_timeout_and_a_write_attempt_all_of_it(
    clock: LoopClock, judge: RetryCheck, asked_ms: int
) -> None:
    asked: list[int] = []

    async def call(_method: Any, _request: Any, *, timeout_ms: int) -> Any:
        asked.append(timeout_ms)
        clock.advance(timeout_ms / 1000)
        raise errors.DeadlineExceeded("no answer")

    known = SimpleNamespace(image=SimpleNamespace(nodes={}), channels=lambda _: [Mock(call=call)])
    router = Router(cast(MetadataCache, known), QUICK)
    with pytest.raises(errors.DeadlineExceeded):
        await router.send_to_any_node(lambda _: cast(Any, None), None, timeout_ms=60_000, judge=judge)
    assert max(asked) == pytest.approx(asked_ms, abs=10_000)
    assert len(asked) >= 60_000 // asked_ms


@pytest.mark.parametrize(
    ("last", "raised"), [(errors.Outcome.NOT_APPLIED, errors.NoLeader), (errors.Outcome.UNKNOWN, errors.Unavailable)]
)
async def test_client_raises_a_nodes_error_rather_than_the_connection_failures_of_later_retries(
    clock: LoopClock, last: errors.Outcome, raised: type[RaftmqError]
) -> None:
    """The exception is a call that may have been applied, whose error must be the one raised."""
    answers = iter([errors.NoLeader("no quorum")])

    async def call(_method: Any, _request: Any, *, timeout_ms: int) -> Any:
        clock.advance(timeout_ms / 2_000)
        raise next(answers, errors.Unavailable("cannot connect", outcome=last))

    known = SimpleNamespace(image=SimpleNamespace(nodes={}), channels=lambda _: [Mock(call=call)])
    router = Router(cast(MetadataCache, known), QUICK)
    with pytest.raises(errors.Unavailable) as caught:
        await router.send_to_any_node(lambda _: cast(Any, None), None, timeout_ms=60_000, judge=may_retry_write)
    assert type(caught.value) is raised


# -- producer ids ------------------------------------------------------------------------------------------------------


async def test_producer_id_request_is_retried_when_a_node_hangs(cluster: Cluster, client: Client) -> None:
    cluster.create("t")
    cluster.script("InitProducer", Fault(gate=asyncio.Event()))
    async with client.producer("t", request_timeout_ms=500, delivery_timeout_ms=30_000) as producer:
        await producer.send(b"a")


async def test_sends_to_all_partitions_time_out_together_while_init_producer_id_keeps_failing(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    cluster.create("t", partitions=6)
    refused = Fault(refuse=errors.NoLeader("no controller"), first=lambda: clock.advance(25))
    cluster.script("InitProducer", *[refused] * 100)
    async with client.producer("t", delivery_timeout_ms=60_000) as producer:
        receipts = [await producer.enqueue(b"a", partition=number) for number in range(6)]
        for receipt in receipts:
            with pytest.raises(errors.DeadlineExceeded) as late:
                await receipt
            assert late.value.metadata["last_reason"] == "NO_LEADER"
    assert cluster.count("InitProducer") == 3


async def test_timed_out_send_does_not_cancel_the_shared_producer_id_request(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    cluster.create("t", partitions=2)
    gate = asyncio.Event()
    cluster.script("InitProducer", Fault(gate=gate))
    async with client.producer("t", delivery_timeout_ms=60_000, request_timeout_ms=600_000) as producer:
        first = await producer.enqueue(b"a", partition=0)
        await cluster.called("InitProducer", 1)
        clock.advance(40)
        second = await producer.enqueue(b"b", partition=1)
        clock.advance(40)
        with pytest.raises(errors.DeadlineExceeded):
            await first
        gate.set()
        await second
    assert cluster.count("InitProducer") == 1


# -- connections -------------------------------------------------------------------------------------------------------


@pytest.fixture
def silent() -> Iterator[Address]:
    """Yield the address of a listener that accepts connections and never responds."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        yield Address(*listener.getsockname())


async def test_rpc_timeout_includes_the_time_spent_connecting(silent: Address) -> None:
    channel = NodeChannel(silent)
    with pytest.raises(errors.Unavailable, match=r"no connection to .* within 1 ms"):
        await channel.call(rpc_methods.GET_METADATA, broker_pb2.GetMetadataRequest(), timeout_ms=1)
    await channel.close()


async def test_connect_fails_after_connect_timeout_ms(silent: Address) -> None:
    with pytest.raises(errors.Unavailable, match=r"no answer from .* within 1 ms"):
        async with raftmq.connect(str(silent), connect_timeout_ms=1, retry=QUICK):
            pass


async def test_quota_throttling_does_not_count_toward_the_unavailable_timeout(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        await producer.send(b"a")
    refused = Fault(refuse=errors.QuotaExceeded("beyond", retry_after_ms=20), first=lambda: clock.advance(25))
    cluster.script("Fetch", *[refused] * 3)
    async with client.consumer("t", start="earliest", unavailable_timeout_ms=60_000) as reader:
        assert (await anext(reader)).value == b"a"


async def test_frozen_bootstrap_node_does_not_use_up_the_connect_timeout(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(router, "QUICK_TIMEOUT_MS", 50)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        addresses = f"127.0.0.1:{frozen.getsockname()[1]},{cluster.addresses}"
        async with raftmq.connect(addresses, connect_timeout_ms=router.REQUEST_TIMEOUT_MS) as client:
            await client.admin.list_topics()


@pytest.mark.parametrize("stream", [False, True])
async def test_delivery_timeout_includes_the_metadata_refresh(
    cluster: Cluster, client: Client, clock: LoopClock, stream: bool
) -> None:
    cluster.create("t")
    frozen = asyncio.Event()
    async with client.producer("t", delivery_timeout_ms=60_000, stream=stream) as producer:
        await producer.send(b"a")
        asked = cluster.count("GetMetadata")
        cluster.script("streamed" if stream else "Produce", Fault(refuse=errors.NoLeader("no quorum")))
        cluster.script("GetMetadata", *[Fault(gate=frozen, first=clock.at_call(1, 61))] * 4)
        with pytest.raises(errors.DeadlineExceeded, match="no quorum"):
            await producer.send(b"b")
        assert cluster.count("GetMetadata") == asked + 1, "it was waited for no longer"
        frozen.set()


@pytest.mark.parametrize("is_lost", [True, False])
async def test_snapshot_stream_raises_unavailable_if_its_connection_is_lost_and_can_still_be_cancelled(is_lost) -> None:
    """gRPC raises CancelledError on a closed connection, which would end a continuous backup without a message."""

    async def send_one_part(_requests, _context):
        yield backup_pb2.ReadStateResponse(part=b"first").SerializeToString()
        await asyncio.Event().wait()

    class Handler(grpc.GenericRpcHandler):
        def service(self, _details):
            return grpc.stream_stream_rpc_method_handler(send_one_part)

    server = grpc.aio.server(handlers=[Handler()])
    channel = NodeChannel(Address("127.0.0.1", server.add_insecure_port("127.0.0.1:0")))
    await server.start()
    try:
        parts = channel.read(rpc_methods.READ_STATE, backup_pb2.ReadStateRequest(), timeout_ms=600_000)
        assert (await anext(parts)).part == b"first"
        reading = asyncio.ensure_future(anext(parts))
        await asyncio.sleep(0)
        if is_lost:
            channel._on_link_lost(channel._links[0])
        else:
            reading.cancel()
        await asyncio.wait([reading])
        assert reading.cancelled() != is_lost
        assert not is_lost or isinstance(reading.exception(), errors.Unavailable)
    finally:
        await channel.close()
        await server.stop(None)
