"""Reads, for a search, the records that have left a partition's log but that its queue groups still hold."""

from __future__ import annotations

from itertools import islice

from raftmq.common.ids import Offset
from raftmq.node.queues.driver import QueueDriver
from raftmq.node.queues.record_cache import decode_held_record
from raftmq.v1 import broker_pb2

RECORDS_MAX = 100


async def fetch_held_records(driver: QueueDriver, offset: int, bytes_max: int) -> broker_pb2.FetchResponse:
    """Return some held records from `offset` on, which is before the log's start, as a fetch would."""
    log_start = driver.machine.log_start_offset
    offsets = [
        held for held in islice(driver.machine.queues.held.offsets.offsets(offset), RECORDS_MAX + 1) if held < log_start
    ]
    response = broker_pb2.FetchResponse(next_offset=log_start)
    size = 0
    for position, held in enumerate(map(Offset, offsets)):
        if position == RECORDS_MAX or size >= bytes_max:
            response.next_offset = held
            break
        if (data := await driver.held.get(held)) is not None:
            size += len(data)
            batch = decode_held_record(held, data)
            if batch.is_readable and not batch.lacks(held):
                response.records.add(offset=held, append_time_ms=batch.wall_ms, record=batch.records[0])
    return response
