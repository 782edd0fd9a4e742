"""Read-committed consumers of a transactional topic. They use gRPC stubs to read from any node in every fetch mode."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from raftmq.client.types import ConsumedRecord
from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.core.records.batch import FLAG_COMMIT, FLAG_CONTROL, FLAG_TRANSACTIONAL, decode_records
from raftmq.errors import DataLoss, NotFound, OffsetOutOfRange, RaftmqError
from raftmq.testing.sim.models.client_history import Partition
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.client import SimChannel
from raftmq.v1 import broker_pb2


@frozen
class ReadMode:
    """The options of a reader's fetch requests."""

    any_replica: bool = False
    plain: bool = False
    """Whether to request plain records instead of batches."""
    with_aborted: bool = False
    """Whether the reader filters out aborted records itself, as Kafka clients do."""
    max_bytes: int = 0


WAYS = tuple(
    ReadMode(any_replica, plain, with_aborted and not plain, max_bytes)
    for any_replica in (False, True)
    for plain, with_aborted in ((False, False), (True, False), (False, True))
    for max_bytes in (1, 300, 0)
)


class FetchedRecord(NamedTuple):
    offset: int
    value: bytes
    epoch: int
    """The leader epoch, or 0 for plain records."""


class Answer(NamedTuple):
    records: list[FetchedRecord]
    next_offset: int
    is_end: bool
    """Whether the fetch reached the last stable offset."""
    is_all: bool
    """Whether no transaction was open."""
    start: int


async def fetch(channel: SimChannel, partition: Partition, offset: int, way: ReadMode, wait_ms: int = 0) -> Answer:
    """Fetch the committed records from `offset` on. Raises RaftmqError if the call fails."""
    request = broker_pb2.FetchRequest(
        topic=partition.topic,
        partition=partition.number,
        offset=offset,
        max_bytes=way.max_bytes,
        any_replica=way.any_replica,
        plain_records=way.plain,
        with_aborted=way.with_aborted,
    )
    request.max_wait.FromMilliseconds(wait_ms)
    answer = await channel.call(rpc_methods.FETCH, request, timeout_ms=2_000 + wait_ms)
    if way.plain:
        records = [FetchedRecord(stored.offset, stored.record.value, 0) for stored in answer.records]
    else:
        records = [record for record in _committed_records(answer) if record.offset >= offset]
    assert all(offset <= record.offset < answer.next_offset for record in records), f"{partition} at {offset}: {answer}"
    return Answer(
        records,
        answer.next_offset,
        answer.next_offset >= answer.last_stable_offset,
        answer.last_stable_offset == answer.high_watermark,
        answer.log_start_offset,
    )


def _committed_records(answer: Any) -> Iterator[FetchedRecord]:
    """Yield the committed records as Kafka clients do: an aborted transaction spans from its first offset to its
    producer's next marker.
    """
    coming = sorted((transaction.first_offset, transaction.producer_id) for transaction in answer.aborted)
    aborted: set[int] = set()
    for batch in answer.batches:
        header = batch.header
        while coming and coming[0][0] < batch.base_offset + header.count:
            aborted.add(coming.pop(0)[1])
        if header.flags & FLAG_CONTROL:
            if not header.flags & FLAG_COMMIT:
                aborted.discard(header.producer_id)
        elif not (header.flags & FLAG_TRANSACTIONAL and header.producer_id in aborted):
            for offset, record in enumerate(decode_records(header, batch.records), batch.base_offset):
                yield FetchedRecord(offset, record.value, batch.leader_epoch)


async def read_continuously(
    task: ClientTask, channels: Sequence[SimChannel], partition: Partition, pause_ms: float
) -> None:
    """Read from the start until the run is over, changing the node and the mode with each fetch."""
    rng = task.rng
    at = 0
    expected = 0
    while not task.should_stop():
        channel = rng.choice(channels)
        way = rng.choice(WAYS)
        try:
            answer = await fetch(channel, partition, at, way, rng.choice((0, 50, 500)))
        except OffsetOutOfRange as error:
            at = expected = task.oracle.note_out_of_range(partition, at, error)
            continue
        except RaftmqError as error:
            task.oracle.counts[f"committed reading {error.reason}"] += 1
            if not error.retriable and not isinstance(error, (NotFound, DataLoss)):
                raise
            await task.rest(0.05)
            continue
        for offset, value, _ in answer.records:
            record = ConsumedRecord(partition.topic, partition.number, offset, None, value, (), None, 0, 0)
            task.oracle.note_polled(task.name, partition, expected, record)
            expected = offset + 1
        task.oracle.counts["reads that an open transaction held back"] += answer.is_end and not answer.is_all
        at = answer.next_offset
        await task.rest(rng.expovariate(1.0) * pause_ms / 1000)


async def read_whole_partition(channel: SimChannel, partition: Partition, way: ReadMode) -> list[FetchedRecord]:
    """Read a whole partition that has no open transaction. Raises RaftmqError if a fetch fails."""
    at = 0
    records = list[FetchedRecord]()
    while True:
        try:
            answer = await fetch(channel, partition, at, way)
        except OffsetOutOfRange as error:
            at = int(error.metadata["log_start_offset"])
            continue
        assert answer.is_all, f"{partition}: a transaction is open"
        records += answer.records
        at = answer.next_offset
        if answer.is_end:
            return records
