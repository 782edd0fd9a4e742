"""What the Kafka workload records of librdkafka's delivery reports."""

from types import SimpleNamespace

import pytest

from raftmq.testing.chaos.workloads.kafka import _ProducerLoop


@pytest.mark.parametrize(("reported", "recorded"), [(None, -1), (0, 0), (7, 7)])
def test_chaos_history_stores_offset_minus_1_for_a_kafka_produce_acked_without_an_offset(reported, recorded):
    settled = []
    recorder = SimpleNamespace(settle=lambda *_, offset: settled.append(offset))
    producer = SimpleNamespace(load=SimpleNamespace(recorder=recorder))
    _ProducerLoop._on_delivery(producer, 1, None, SimpleNamespace(offset=lambda: reported))
    assert settled == [recorded]
