"""Closing a client before the objects that use it leaves no caller waiting for a response that cannot come."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftmq
from raftmq import errors
from raftmq.client import Client
from raftmq.client.blocking import BlockingClient
from raftmq.errors import Outcome
from tests.client.conftest import QUICK
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster, Fault
from tests.support.client.consumer import fill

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


@pytest.mark.timeout(60)
async def test_closing_the_blocking_client_ends_the_waits_of_other_threads(cluster: Cluster) -> None:
    began = threading.Event()

    async def wait_forever() -> None:
        began.set()
        await asyncio.Event().wait()

    def work(client: BlockingClient) -> None:
        with ThreadPoolExecutor() as threads:
            waiting = threads.submit(client.run, wait_forever())
            began.wait()
            client.close()
            for call in (waiting.result, client.ping):
                with pytest.raises(RuntimeError, match="the client is closed"):
                    call()

    await program(cluster, work)


async def test_second_close_of_a_member_waits_for_the_first(cluster: Cluster, client: Client) -> None:
    fill(cluster.create("t")[0], 1)
    is_revoking, may_go_on = asyncio.Event(), asyncio.Event()

    async def on_revoked(_partitions: object) -> None:
        if not is_revoking.is_set():
            is_revoking.set()
            await may_go_on.wait()

    member = await client.consumer("t", group="g", on_revoked=on_revoked).__aenter__()
    await anext(member)
    first = asyncio.create_task(member.close())
    await is_revoking.wait()
    second = asyncio.create_task(member.close())
    await asyncio.wait({second}, timeout=0.3)
    assert not second.done()
    may_go_on.set()
    await asyncio.gather(first, second)


async def test_interrupted_producer_says_why_closing_waits(
    cluster: Cluster, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    (partition,) = cluster.create("t")
    gate = asyncio.Event()
    cluster.script("Produce", Fault(refuse=errors.NotReady("the node is starting")), Fault(gate=gate))

    async def produce() -> None:
        async with client.producer("t") as producer:
            await producer.send(b"a")

    producing = asyncio.create_task(produce())
    await cluster.called("Produce", 2)
    producing.cancel()
    gate.set()
    await asyncio.wait({producing})
    assert "closing waits for 1 unsent records for t" in caplog.text
    assert "the node is starting" in caplog.text
    assert partition.values() == [b"a"]
