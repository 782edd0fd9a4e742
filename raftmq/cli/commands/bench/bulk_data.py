"""Fills a node with large amounts of records, log entries, dead letters and deduplication ids."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, closing
from itertools import count, islice
from pathlib import Path
from typing import TYPE_CHECKING

import grpc.aio

from raftmq.cli.commands.bench.connection import open_channels
from raftmq.cli.exit_codes import CommandError
from raftmq.client import BatchReceipt, Client, NewRecord
from raftmq.common.ids import GroupId, LogIndex, NodeId
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.log_entry import LogEntry, build_entry
from raftmq.v1 import broker_pb2, broker_pb2_grpc, types_pb2

if TYPE_CHECKING:
    from raftmq.node.io_interfaces import ReplicaRow, Store

RECORD_BYTES = 4000
BATCH_RECORDS = 200
SMALL_RECORD = NewRecord(b"x" * 50)
_IN_FLIGHT = 8
_AT_ONCE = 2000
"""The number of small records, messages or entries that are handled together."""
_WITHIN_MS = 600_000


def large_batches(size: int) -> Iterator[list[NewRecord]]:
    """Yield batches of records that cannot be compressed, with `size` bytes in all, rounded down to whole records."""
    for records in _split_range(size // RECORD_BYTES, BATCH_RECORDS):
        noise = os.urandom(len(records) * RECORD_BYTES)
        yield [NewRecord(noise[at : at + RECORD_BYTES]) for at in range(0, len(noise), RECORD_BYTES)]


async def append(client: Client, topic: str, batches: Iterable[Sequence[NewRecord]], partitions: int = 1) -> None:
    """Append `batches` to the partitions in turn, and wait for all acknowledgements."""
    async with client.producer(topic, max_batch_bytes=1_000_000, delivery_timeout_ms=_WITHIN_MS) as producer:
        pending: deque[asyncio.Future[BatchReceipt]] = deque()
        for number, batch in enumerate(batches):
            pending.append(await producer.enqueue_batch(batch, number % partitions))
            if len(pending) > _IN_FLIGHT:
                await pending.popleft()
        await asyncio.gather(*pending)


async def add_dead_letters(client: Client, topic: str, group: str, total: int) -> None:
    """Append `total` messages, and have the queue group `group` receive and reject them all."""
    await append(client, topic, ([SMALL_RECORD] * len(portion) for portion in _split_range(total, _AT_ONCE)))
    while total:
        messages = await client.queues.receive(topic, group, min(total, _AT_ONCE), wait_ms=2000, lease_ms=_WITHIN_MS)
        if messages:
            await client.queues.settle(topic, group, [message.token for message in messages], "park")
        total -= len(messages)


async def add_ids(address: str, topic: str, total: int) -> None:
    """Append records with the deduplication ids 0 to `total` - 1, each as long as a UUID."""
    record = types_pb2.Record(value=SMALL_RECORD.value)
    async with _open_broker_stub(address) as broker:
        for numbers in _split_range(total, 1000):
            ids = [f"{number:036}" for number in numbers]
            await broker.Produce(
                broker_pb2.ProduceRequest(topic=topic, partition=0, records=[record] * len(ids), record_ids=ids)
            )


async def add_one_entry_each(address: str, topic: str, partitions: int) -> None:
    """Append one record to each partition, without a producer id, so that ``repeat_entries`` can copy it."""
    records = [types_pb2.Record(value=SMALL_RECORD.value)]
    async with _open_broker_stub(address) as broker:
        for partition in range(partitions):
            await broker.Produce(broker_pb2.ProduceRequest(topic=topic, partition=partition, records=records))


def repeat_entries(directory: Path, node: NodeId, groups: Collection[GroupId], total: int) -> None:
    """Append `total` log entries to the Raft groups `groups` of the stopped node of a one-node cluster.

    Each is a copy of its group's last record batch, and is what the node would have written for one more request. The
    entries are neither committed nor applied: the node does that when it starts.
    """
    # Import lazily, so that other commands start without loading the storage engine.
    from raftmq.node.storage.disk_store import DiskStore

    with closing(DiskStore(directory, node=node)) as store:
        rows = [row for row in store.replicas() if row.group in groups]
        for number, row in enumerate(rows):
            _append_copies(store, row, len(range(number, total, len(rows))))
        store.sync()


def _append_copies(store: Store, row: ReplicaRow, total: int) -> None:
    from raftmq.node.backup.restore_writer import BulkWriter
    from raftmq.node.io_interfaces import PutEntries

    headers = list(store.scan_headers(row.generation, row.raft_start))
    index = max(header.index for header in headers if header.kind is EntryKind.DATA)
    (batch,) = store.read_entries(row.generation, index, index, RECORD_BYTES)
    copies = _copied_entries(batch, headers[-1])
    writer = BulkWriter(store, lambda size: None)
    for portion in _split_range(total, _AT_ONCE):
        writer.write([PutEntries(row.generation, tuple(islice(copies, len(portion))))])


def _copied_entries(batch: LogEntry, last: LogEntry) -> Iterator[LogEntry]:
    """Yield log entries that follow `last`, each with the records of `batch`."""
    for index in count(last.index + 1):
        last = build_entry(
            previous_chain=last.chain,
            index=LogIndex(index),
            term=last.term,
            kind=batch.kind,
            version=batch.version,
            base_offset=last.next_offset,
            count=batch.count,
            log_tick=last.log_tick,
            wall_ms=last.wall_ms,
            inline=batch.inline,
            payload=batch.payload,
            payload_crc=batch.payload_crc,
        )
        yield last


def _split_range(total: int, most: int) -> Iterator[range]:
    return (range(first, min(total, first + most)) for first in range(0, total, most))


@asynccontextmanager
async def _open_broker_stub(address: str) -> AsyncIterator[broker_pb2_grpc.BrokerAsyncStub]:
    """Yield a gRPC stub, for requests that the Python client does not make. Raises CommandError if one fails."""
    async with open_channels([address]) as channels:
        try:
            yield broker_pb2_grpc.BrokerStub(channels[address])
        except grpc.aio.AioRpcError as error:
            raise CommandError(f"the node rejected a request: {error.details()}") from error
