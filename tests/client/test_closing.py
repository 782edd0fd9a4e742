"""Closing a client before the objects that use it leaves no caller waiting for a response that cannot come."""

from __future__ import annotations

import asyncio

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client
from raftmq.errors import Outcome
from tests.client.conftest import QUICK
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


@pytest.fixture
async def opened(cluster: Cluster) -> Client:
    return await raftmq.connect(cluster.addresses, retry=QUICK).__aenter__()


@pytest.mark.timeout(60)
@pytest.mark.parametrize(("stream", "method"), [(False, "Produce"), (True, "streamed")])
async def test_cancelling_the_close_of_a_client_fails_an_in_flight_send_with_an_unknown_outcome(
    cluster: Cluster, opened: Client, stream: bool, method: str
) -> None:
    cluster.create("t")
    producer = await opened.producer("t", stream=stream).__aenter__()
    await producer.send(b"a")
    called = cluster.count(method)
    cluster.script(method, Fault(gate=asyncio.Event()))
    in_flight = await producer.enqueue(b"b")
    await cluster.called(method, called + 1)
    closing = asyncio.create_task(opened.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.wait({closing})
    with pytest.raises(errors.Unavailable) as unknown:
        await in_flight
    assert unknown.value.outcome is Outcome.UNKNOWN
    with pytest.raises(RuntimeError, match="the producer is not open"):
        await producer.send(b"c")
    await producer.close()


@pytest.mark.timeout(60)
async def test_closing_the_client_fails_a_pending_metadata_request(cluster: Cluster, opened: Client) -> None:
    called = cluster.count("GetMetadata")
    cluster.script("GetMetadata", *[Fault(gate=asyncio.Event())] * 4)
    waiting = asyncio.ensure_future(opened.cluster.nodes())
    await cluster.called("GetMetadata", called + 1)
    await opened.close()
    with pytest.raises(errors.Unavailable):
        await waiting
