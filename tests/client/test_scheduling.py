"""Tests delayed records. The delay uses the cluster's clock, and the delivery time is fixed when they are sent."""

from __future__ import annotations

import asyncio
import time

import pytest

import raftmq
from raftmq import errors
from raftmq.client.net.router import ClusterClock, elapsed_ms
from raftmq.core.records.batch import decode_records
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

NOW_MS = 4_000_000_000_000
"""By the cluster's clock: a century from here."""
HOUR_MS = 3_600_000
TIMEOUT_MS = 60_000
LATER = raftmq.NewRecord(b"later", deliver_after_ms=HOUR_MS)


async def test_delivery_delay_uses_the_cluster_clock(cluster: Cluster) -> None:
    cluster.set_time(NOW_MS)
    (partition,) = cluster.create("t")
    async with raftmq.connect(cluster.addresses) as client:
        assert 0 <= client.time_ms() - NOW_MS < TIMEOUT_MS
        await client.send_once("t", [LATER], message_id="id", partition=0)
        async with client.producer("t") as producer:
            cluster.script("Produce", Fault(lose_answer=True))
            await producer.send(b"later", partition=0, deliver_after_ms=HOUR_MS)
            await producer.send_batch([LATER], partition=0)
    stored = [record for batch in partition.batches for record in decode_records(batch.header, batch.records)]
    assert len(stored) == 3, "what was sent again was the same batch"
    assert all(0 <= record.deliver_at_ms - NOW_MS - HOUR_MS < TIMEOUT_MS for record in stored)


@pytest.mark.parametrize(("after_ms", "at_ms"), [(-1, 0), (1, NOW_MS), (2**62, 0)])
async def test_invalid_delivery_delay_is_rejected(
    cluster: Cluster, client: raftmq.Client, after_ms: int, at_ms: int
) -> None:
    cluster.create("t")
    async with client.producer("t") as producer:
        with pytest.raises(errors.InvalidArgument) as refused:
            await producer.send(b"", partition=0, deliver_after_ms=after_ms, deliver_at_ms=at_ms)
    assert refused.value.field == "deliver_after_ms"


def test_client_uses_its_local_clock_if_the_cluster_reports_no_time() -> None:
    clock = ClusterClock()
    clock.synchronize(0, elapsed_ms())
    assert abs(clock.time_ms() - time.time() * 1000) < TIMEOUT_MS


def test_clients_estimate_of_the_cluster_time_adds_the_full_response_latency() -> None:
    clock, asked_ms = ClusterClock(), elapsed_ms() - 500  # the response took 500 ms
    clock.synchronize(NOW_MS, asked_ms)
    assert clock.time_ms() >= NOW_MS + 500


async def test_blocking_client_reports_the_cluster_time(cluster: Cluster) -> None:
    cluster.set_time(NOW_MS)

    def ask() -> int:
        with raftmq.blocking.connect(cluster.addresses) as client:
            return client.time_ms()

    assert 0 <= await asyncio.to_thread(ask) - NOW_MS < TIMEOUT_MS
