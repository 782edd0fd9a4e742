"""A Produce request beyond the size limit is rejected with its reason, and its connection stays usable."""

from __future__ import annotations

import asyncio
import io
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.protocols.kafka.connection import KafkaServer
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Malformed
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.protocols.kafka.wire.oversized_produce import skim_produce
from tests.support.kafka.connection import Connection
from tests.support.kafka.simulated import batch, new_topic, one_node, produce


def encoded(version, topics):
    out = io.BytesIO()
    data = [
        {"name": name, "partition_data": [{"index": index, "records": bytes(300)} for index in indexes]}
        for name, indexes in topics
    ]
    Connection(None, out).send(ApiKey.PRODUCE, version, transactional_id="t", acks=-1, timeout_ms=1, topic_data=data)
    return out.getvalue()[4:]


def skim(data, step):
    stream = io.BytesIO(data)

    async def read(size):
        return stream.read(min(size, step))

    request = asyncio.run(skim_produce(read, len(data)))
    assert stream.tell() == len(data)
    return request


TOPICS = st.lists(st.tuples(st.text(max_size=9), st.lists(st.integers(0, 99), max_size=3)), max_size=3)


@given(st.integers(0, 12), TOPICS, st.integers(1, 500))
def test_partitions_are_found_in_every_version(version, topics, step):
    assert skim(encoded(version, topics), step) == (version, 0, -1, topics)


@given(st.integers(0, 12), TOPICS, st.integers(0, 80), st.binary(max_size=8), st.booleans())
def test_damaged_request_is_consumed_or_malformed(version, topics, at, junk, is_cut):
    data = encoded(version, topics)
    with suppress(Malformed):
        skim(data[:at] + junk + (b"" if is_cut else data[at + len(junk) :]), 100)


@pytest.mark.extended
def test_oversized_request_fails_between_two_that_succeed(monkeypatch):
    async def send():
        topic = await new_topic(cluster, 1)
        async with cluster.kafka_requests(1) as kafka:
            await produce(kafka, topic, 0, batch(b"before"))
            data = [{"name": topic, "partition_data": [{"index": 0, "records": batch(bytes(300_000))}]}]
            response = await kafka.call(ApiKey.PRODUCE, acks=-1, timeout_ms=5_000, topic_data=data)
            await produce(kafka, topic, 0, batch(b"after"))
        return response.responses[0].partition_responses[0]

    monkeypatch.setattr(KafkaServer, "request_bytes_max", lambda *_: 100_000)
    with one_node() as cluster:
        result = cluster.run(send())
    assert result.error_code == ErrorCode.MESSAGE_TOO_LARGE
    assert "limits.kafka_request_bytes" in result.error_message
