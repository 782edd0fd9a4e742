"""A producer that keeps sending regains its throughput after a time of slow or missing responses."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.errors import DeadlineExceeded, Outcome, RaftmqError
from tests.support.kafka.simulated import new_topic, one_node


@pytest.fixture
def cluster():
    with one_node() as cluster:
        yield cluster


def set_round_trip(cluster, seconds):
    cluster.sim.network.conditions.latency = (int(seconds * 500_000),) * 2


async def send_steadily(producer, numbers):
    receipts = []
    for number in numbers:
        receipts.append(await producer.enqueue(b"%d" % number))
        await asyncio.sleep(0.02)
    return receipts


def test_steady_producer_recovers_from_an_outage_longer_than_its_delivery_timeout(cluster):
    async def scenario():
        topic = await new_topic(cluster, 1)
        options = {"max_batch_records": 1, "delivery_timeout_ms": 3_000, "request_timeout_ms": 500}
        async with cluster.grpc() as client:
            async with client.producer(topic, **options) as producer:
                receipts = await send_steadily(producer, range(10))
                set_round_trip(cluster, 60)
                receipts += await send_steadily(producer, range(10, 200))
                set_round_trip(cluster, 0.05)
                receipts += await send_steadily(producer, range(200, 500))
                results = await asyncio.gather(*receipts, return_exceptions=True)
            failed = {number: error for number, error in enumerate(results) if isinstance(error, RaftmqError)}
            assert max(failed) < 200, "the records that were sent after the outage are acknowledged"
            async with client.consumer(topic, start="earliest") as consumer:
                stored = [int((await anext(consumer)).value) for _ in range(results[-1].offset + 1)]
        assert stored == sorted(set(stored))
        assert {*stored, *failed} == set(range(500))
        unsent = [number for number, error in failed.items() if error.outcome is Outcome.NOT_APPLIED]
        assert {(type(failed[number]), number in stored) for number in unsent} == {(DeadlineExceeded, False)}

    cluster.run(scenario())


def test_one_slow_round_trip_shrinks_the_producers_window_once_and_not_for_each_batch(cluster):
    async def scenario():
        topic = await new_topic(cluster, 1)
        async with cluster.grpc() as client, client.producer(topic, max_batch_records=1, max_in_flight=64) as producer:
            await producer.send(b"first")
            for round_trip_s, count in ((2.5, 64), (1.0, 48)):
                set_round_trip(cluster, round_trip_s)
                receipts = await asyncio.gather(*[producer.send_nowait(b"next") for _ in range(count)])
                assert {round(one.batch.latency_us / 1e6 / round_trip_s) for one in receipts} == {1}

    cluster.run(scenario())
