"""How long Fetch waits, for what, and what it tells of transactions."""

from __future__ import annotations

import asyncio
import struct
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.rpc import AnyMethod
from raftmq.core.records.batch import make_batch
from raftmq.core.records.kafka_batch import split_batches
from raftmq.protocols.kafka.fetches import POLLS, WAIT_MAX_MS, FetchHandler
from raftmq.v1 import broker_pb2, types_pb2
from tests.clock import LoopClock
from tests.node.broker.fakes import image_of


class Log:
    """Of every partition. It gets a record each time it is read."""

    def __init__(self, records: int) -> None:
        self.records = records
        self._batch = make_batch([types_pb2.Record(value=b"an order")])

    async def call(
        self, _method: AnyMethod, request: broker_pb2.FetchRequest, _within_ms: int
    ) -> broker_pb2.FetchResponse:
        self.records += 1
        end = min(self.records, request.offset + request.max_bytes // 100)
        found = broker_pb2.FetchResponse(high_watermark=self.records, next_offset=end)
        for offset in range(request.offset, end):
            found.batches.add(base_offset=offset, header=self._batch.header, records=self._batch.records)
        return found


async def pass_time() -> None:
    clock = LoopClock()
    while True:
        clock.advance(0.01)
        await asyncio.sleep(0)


def request(min_bytes: int, max_bytes: int, *partitions: int, isolation: int = 0) -> SimpleNamespace:
    wanted = [SimpleNamespace(partition=at, fetch_offset=0, partition_max_bytes=max_bytes) for at in partitions]
    topics = [SimpleNamespace(topic="orders", partitions=wanted)]
    return SimpleNamespace(
        topics=topics, min_bytes=min_bytes, max_bytes=1 << 20, max_wait_ms=WAIT_MAX_MS, isolation_level=isolation
    )


@pytest.mark.parametrize(
    ("asked", "present", "reads"),
    [
        (request(1, 1 << 20, 0), 0, range(1, 2)),
        (request(700, 1 << 20, 0), 0, range(8, 12)),  # a record takes 61 to 100 bytes
        (request(700, 1 << 20, 0), 20, range(1, 2)),
        (request(700, 1 << 20, 0, 1), 0, range(5, 10)),
        (request(1 << 20, 1 << 20, 0), 0, range(POLLS, POLLS + 3)),  # the time is over
        (request(1 << 20, 1_000, 0), 20, range(1, 2)),  # there is more, and no room for it
    ],
)
async def test_an_answer_waits_until_there_is_as_much_as_the_client_asks_for(
    asked: SimpleNamespace, present: int, reads: range
) -> None:
    view: Any = SimpleNamespace(controller=SimpleNamespace(image=image_of()))
    handler, log = FetchHandler(view), Log(present)
    passing = asyncio.create_task(pass_time())
    session: Any = log
    (topic,) = (await handler.fetch(asked, 12, session))["responses"]
    passing.cancel()
    assert log.records - present in reads
    assert all(partition["records"] for partition in topic["partitions"])


class InTransactions:
    """A partition to which three batches of a record come each time that it is read. The last two of ten belong to an
    open transaction; what producer 5 wrote from 2 on was aborted, and what producer 4 wrote from 4 on."""

    def __init__(self) -> None:
        self.asked: list[broker_pb2.FetchRequest] = []

    async def call(
        self, _method: AnyMethod, request: broker_pb2.FetchRequest, _within_ms: int
    ) -> broker_pb2.FetchResponse:
        self.asked.append(broker_pb2.FetchRequest.FromString(request.SerializeToString()))
        decided = request.isolation == types_pb2.ISOLATION_LEVEL_READ_COMMITTED
        end = min(8 if decided else 10, request.offset + 3)
        found = broker_pb2.FetchResponse(
            high_watermark=10 if decided else end, last_stable_offset=min(end, 8), next_offset=end
        )
        batch = make_batch([types_pb2.Record(value=b"an order")])
        for offset in range(request.offset, end):
            found.batches.add(base_offset=offset, header=batch.header, records=batch.records)
        if request.offset < 7:
            found.aborted.add(producer_id=5, first_offset=2)
        if end > 4 and request.offset < 7:
            found.aborted.add(producer_id=4, first_offset=4)
        return found


@pytest.mark.parametrize(("isolation", "records"), [(0, 10), (1, 8)])
async def test_clients_learn_once_what_was_aborted_and_end_where_nothing_is_decided(
    isolation: int, records: int
) -> None:
    view: Any = SimpleNamespace(controller=SimpleNamespace(image=image_of()))
    partition: Any = InTransactions()
    passing = asyncio.create_task(pass_time())
    asked = request(1 << 20, 1 << 20, 0, isolation=isolation)
    (topic,) = (await FetchHandler(view).fetch(asked, 12, partition))["responses"]
    passing.cancel()
    (found,) = topic["partitions"]
    assert len(split_batches(found["records"])) == records
    assert all(one.with_aborted for one in partition.asked)
    aborted = [{"producer_id": 5, "first_offset": 2}, {"producer_id": 4, "first_offset": 4}]
    assert found.get("aborted_transactions") == (aborted if isolation else None)


class CompactedAway:
    """A partition that ends at offset 9, and whose records log compaction has all removed."""

    async def call(self, _method: str, _request: broker_pb2.FetchRequest, _within_ms: int) -> broker_pb2.FetchResponse:
        return broker_pb2.FetchResponse(high_watermark=9, last_stable_offset=9, next_offset=9)


async def test_an_empty_batch_moves_a_client_past_a_gap_at_the_end() -> None:
    view: Any = SimpleNamespace(controller=SimpleNamespace(image=image_of()))
    session: Any = CompactedAway()
    (topic,) = (await FetchHandler(view).fetch(request(1, 1 << 20, 0), 12, session))["responses"]
    (partition,) = topic["partitions"]
    base_offset, last_offset_delta, count = struct.unpack(">q15xi30xi", partition["records"])
    assert (base_offset + last_offset_delta, count) == (8, 0)
