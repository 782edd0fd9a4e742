"""A busy link is not mistaken for a dead one, a dead link is detected, and the data in flight adapts to its speed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq import errors
from raftmq.client import Client
from raftmq.client.consuming import fetcher
from raftmq.client.consuming.batch_pace import BatchPace
from raftmq.client.consuming.fetcher import FetchSettings, PartitionFetcher
from raftmq.client.net import connection, connection_monitor
from raftmq.client.net.connection import Address, CallSize, NodeChannel
from raftmq.client.net.connection_monitor import MOST_MS, SMALL_BYTES, ThroughputEstimator
from raftmq.client.net.router import Router
from raftmq.client.types import Isolation
from raftmq.common import grpc_status, rpc_methods
from raftmq.core.records.batch import make_batch
from raftmq.errors import Outcome
from raftmq.v1 import broker_pb2, types_pb2
from tests.client.conftest import QUICK
from tests.clock import LoopClock
from tests.node.transport.relay import Relay
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

MIB = 1024 * 1024
ASKED = broker_pb2.GetMetadataRequest()


@pytest.fixture
async def relay(cluster: Cluster) -> AsyncIterator[Relay]:
    """A relay between the client and node 1."""
    relay = await Relay(cluster.ports[1]).start()
    yield relay
    await relay.close()


@pytest.fixture
async def channel(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeChannel]:
    """A channel that probes the node after one second without a response."""
    monkeypatch.setattr(connection_monitor, "QUIET_S", 1.0)
    channel = NodeChannel(Address("127.0.0.1", relay.port))
    yield channel
    await channel.close()


# -- dead or busy ------------------------------------------------------------------------------------------------------


async def test_rpcs_to_a_node_that_stops_answering_liveness_probes_fail_before_their_own_timeout(
    relay: Relay, channel: NodeChannel, monkeypatch: pytest.MonkeyPatch
) -> None:
    await channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=60_000)
    monkeypatch.setattr(connection_monitor, "PROBE_TIMEOUT_S", 0.05)
    relay.backward.clear()
    fetch = broker_pb2.FetchRequest(topic="t", partition=0, offset=0)
    polls = [
        channel.call(rpc_methods.FETCH, fetch, timeout_ms=60_000),
        channel.call(rpc_methods.FETCH, fetch, timeout_ms=60_000, load=CallSize(received=MIB)),
        channel.produce(broker_pb2.ProduceRequest(topic="t"), timeout_ms=60_000),
    ]
    results = await asyncio.gather(*polls, return_exceptions=True)
    assert [type(error) for error in results] == [errors.Unavailable] * 3
    assert all(isinstance(one, errors.Unavailable) and one.outcome is Outcome.UNKNOWN for one in results)
    assert all(isinstance(one, errors.RaftmqError) and grpc_status.is_transport_error(one) for one in results)
    assert channel.is_avoided
    monkeypatch.undo()
    relay.backward.set()
    await channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=60_000)


async def test_slow_rpc_is_not_aborted_while_the_node_answers_liveness_probes(
    cluster: Cluster, relay: Relay, channel: NodeChannel
) -> None:
    gate = asyncio.Event()
    cluster.script("GetMetadata", Fault(gate=gate))
    call = asyncio.ensure_future(channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=60_000))
    await relay.until(lambda: relay.connections > 3)  # the call's own, and one for each time that it was asked
    assert not call.done()
    gate.set()
    await call


async def test_rpc_timeout_is_extended_for_a_call_that_transfers_many_bytes(
    cluster: Cluster, channel: NodeChannel
) -> None:
    await channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=60_000)  # connected
    gate = asyncio.Event()
    cluster.script("GetMetadata", *[Fault(gate=gate)] * 3)

    async def ask(load: CallSize) -> None:
        await channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=20, load=load)

    large = asyncio.ensure_future(ask(CallSize(received=MIB)))
    for other in (CallSize(sent=MIB, limit_ms=20), CallSize(sent=MIB, limit_ms=10)):
        with pytest.raises(errors.DeadlineExceeded):  # which proves that this time is over
            await ask(other)
    assert not large.done()
    gate.set()
    await large


async def test_client_opens_more_connections_to_a_node_when_concurrent_rpcs_exceed_the_limit(
    cluster: Cluster, relay: Relay, channel: NodeChannel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CALLS_MAX", 10)
    gate = asyncio.Event()
    cluster.script("GetMetadata", *[Fault(gate=gate)] * 25)
    polls = [asyncio.ensure_future(channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=60_000)) for _ in range(25)]
    await cluster.called("GetMetadata", 25)
    assert relay.connections == 3
    gate.set()
    await asyncio.gather(*polls)
    await channel.call(rpc_methods.GET_METADATA, ASKED, timeout_ms=60_000)
    assert relay.connections == 3


# -- pace --------------------------------------------------------------------------------------------------------------


@given(per_s=st.integers(1_000, 10**9), sizes=st.lists(st.integers(SMALL_BYTES, 8 * MIB), min_size=1, max_size=8))
def test_rpc_timeout_grows_by_the_time_to_transfer_in_flight_bytes_at_the_measured_throughput(
    per_s: int, sizes: list[int]
) -> None:
    pace = ThroughputEstimator()
    for _ in range(100):
        pace.note_transfer(SMALL_BYTES, SMALL_BYTES / per_s)
    for size in sizes:
        pace.begin(size)
    assert pace.in_flight_transfer_ms >= min(1000 * sum(sizes) / per_s, MOST_MS) - 1
    for size in sizes:
        pace.end(size)
    assert pace.in_flight == pace.in_flight_transfer_ms == 0


@pytest.mark.parametrize(("seconds", "last"), [(0.0, MIB), (0.7, fetcher.FIRST_BYTES), (20.0, fetcher.LEAST_BYTES)])
async def test_fetch_size_shrinks_on_a_slow_link(clock: LoopClock, seconds: float, last: int) -> None:
    asked: list[int] = []
    done = asyncio.Event()

    async def to_partition(*arguments: Any, **_: Any) -> broker_pb2.FetchResponse:
        request = arguments[-1]
        asked.append(request.max_bytes)
        clock.advance(seconds)
        batch = make_batch([types_pb2.Record(value=bytes(request.max_bytes))])
        stored = types_pb2.StoredBatch(header=batch.header, base_offset=request.offset, records=batch.records)
        return broker_pb2.FetchResponse(batches=[stored], next_offset=request.offset + 1)

    reading = PartitionFetcher(
        "t",
        0,
        cast(Router, SimpleNamespace(to_partition=to_partition, policy=QUICK)),
        FetchSettings(MIB, 0, Isolation.COMMITTED, 2**31 - 1, 1_000, on_trimmed="error"),
        BatchPace(),
        start=0,
        end=10,
        on_change=lambda: done.set() if len(asked) == 10 or reading.error else None,
    )
    reading.start()
    await done.wait()
    assert reading.error is None
    assert (len(asked), asked[0], asked[-1]) == (10, fetcher.FIRST_BYTES, last)


async def test_producer_keeps_fewer_batches_in_flight_when_acks_are_slow(
    cluster: Cluster, client: Client, clock: LoopClock
) -> None:
    """The first batch takes 30 s of the client's clock, the others none until it has been seen how many are sent."""
    cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(first=lambda: clock.advance(30)), *[Fault(gate=gate)] * 8)
    async with client.producer("t", max_batch_records=1, delivery_timeout_ms=600_000) as producer:
        receipts = [producer.send_nowait(b"%d" % number) for number in range(9)]
        await cluster.called("Produce", 2)
        for _ in range(100):
            await asyncio.sleep(0)
        assert cluster.count("Produce") == 2
        gate.set()
        await asyncio.gather(*receipts)
