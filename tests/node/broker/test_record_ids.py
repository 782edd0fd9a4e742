"""Deduplication by record id, where the first record with an id wins, on simulated nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.errors import InvalidArgument
from raftmq.node.broker.dispatch.request_validation import duration_from_ms
from raftmq.v1 import admin_pb2, broker_pb2, types_pb2
from tests.node.broker.queue_nodes import Queues, running, values
from tests.states import restarted

pytestmark = pytest.mark.extended


@pytest.fixture
def queues() -> Iterator[Queues]:
    with running() as cluster:
        cluster.declare()
        yield cluster


def request_with_ids(ids: str, first: int = 0) -> broker_pb2.ProduceRequest:
    """A record for each letter, with values from `first` on."""
    records = [types_pb2.Record(value=b"%d" % value) for value in range(first, first + len(ids))]
    return broker_pb2.ProduceRequest(topic="orders", partition=0, records=records, record_ids=list(ids))


def places(response: broker_pb2.ProduceResponse) -> list[tuple[int, bool]]:
    return [(place.offset, place.duplicate) for place in response.receipt.places]


@pytest.mark.quick
def test_record_with_a_repeated_deduplication_id_gets_the_offset_of_the_first_record(queues: Queues) -> None:
    first = queues.call("Broker/Produce", request_with_ids("aba"))
    assert places(first) == [(0, False), (1, False), (0, True)]
    queues.stop(queues.lead)
    second = queues.call("Broker/Produce", request_with_ids("cbd", 10))
    assert places(second) == [(2, False), (1, True), (3, False)]
    assert (second.receipt.base_offset, second.receipt.count, second.receipt.duplicate) == (2, 2, False)
    assert second.receipt.places[1].append_time_ms == first.receipt.append_time_ms < second.receipt.append_time_ms
    again = queues.call("Broker/Produce", request_with_ids("da", 20))
    assert (places(again), again.receipt.count, again.receipt.duplicate) == ([(3, True), (0, True)], 0, True)
    assert values(queues.take()) == [0, 1, 10, 12]


@pytest.mark.quick
def test_records_with_equal_deduplication_ids_are_deduplicated_across_concurrent_produces(queues: Queues) -> None:
    async def both() -> Any:
        return await asyncio.gather(
            *(queues.calling("Broker/Produce", request_with_ids(ids)) for ids in ("ab", "bc", "ca"))
        )

    answers = queues.do(queues.lead, both())
    assert list(map(places, answers)) == [[(0, False), (1, False)], [(1, True), (2, False)], [(2, True), (0, True)]]


def test_per_record_deduplication_ids_expire_by_age_and_not_by_count(queues: Queues) -> None:
    window = admin_pb2.AlterTopicRequest(
        name="orders", message_id_window=duration_from_ms(5_000), message_id_window_count=2
    )
    queues.call("Admin/AlterTopic", window)
    queues.pass_time(3)
    queues.call("Broker/Produce", request_with_ids("abc"))
    assert places(queues.call("Broker/Produce", request_with_ids("ab"))) == [(0, True), (1, True)]
    queues.pass_time(5)
    assert places(queues.call("Broker/Produce", request_with_ids("ca"))) == [(3, False), (4, False)]


def test_fetch_hides_a_records_deduplication_id_and_reusing_that_id_for_a_whole_batch_is_rejected(
    queues: Queues,
) -> None:
    queues.call("Broker/Produce", request_with_ids("a"))
    (batch,) = queues.call("Broker/Fetch", broker_pb2.FetchRequest(topic="orders", partition=0, offset=0)).batches
    size = batch.header.ByteSize()
    batch.header.DiscardUnknownFields()
    assert batch.header.ByteSize() == size
    with pytest.raises(InvalidArgument, match=r"message id .* was already used for a different batch"):
        queues.call("Broker/Produce", broker_pb2.ProduceRequest(topic="orders", records=[{}], message_id="a"))


def test_queue_seek_can_clear_deduplication_ids_of_skipped_records_but_not_of_whole_batches(queues: Queues) -> None:
    batch = broker_pb2.ProduceRequest(topic="orders", records=[types_pb2.Record(value=b"7")], message_id="m")
    queues.call("Broker/Produce", batch)
    queues.call("Broker/Produce", request_with_ids("ab"))
    queues.ask("SeekGroup", latest=True)
    assert places(queues.call("Broker/Produce", request_with_ids("a"))) == [(1, True)]
    queues.ask("SeekGroup", offset=2, forget_record_ids=True)
    assert places(queues.call("Broker/Produce", request_with_ids("ab"))) == [(3, False), (2, True)]
    assert queues.call("Broker/Produce", batch).receipt.duplicate
    machine = restarted(queues.machine, queues.machine.all_rows())
    assert machine.message_ids.purged_below == 2
    assert [request_with_ids.base_offset for request_with_ids in machine.message_ids.forget(2**40)] == [0, 1, 2, 3]
    queues.stop(queues.lead)
    assert places(queues.call("Broker/Produce", request_with_ids("a"))) == [(3, True)]


def test_produce_is_deduplicated_against_a_records_legacy_id_but_stores_only_its_new_id(
    queues: Queues,
) -> None:
    queues.call("Broker/Produce", request_with_ids("a"))
    request = request_with_ids("xy")
    request.former_record_ids.extend("ab")
    assert places(queues.call("Broker/Produce", request)) == [(0, True), (1, False)]
    assert places(queues.call("Broker/Produce", request_with_ids("by"))) == [(2, False), (1, True)]
