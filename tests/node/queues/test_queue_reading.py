"""How queues handle large, compressed and unreadable records. The nodes are simulated."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import Offset, QueueId
from raftmq.core.partition.queues.delivery_state import RecordState
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.errors import OffsetOutOfRange
from raftmq.node.partition.leader.append import Acks
from raftmq.node.queues import deliveries
from raftmq.node.queues.peek import PEEK_BYTES, PeekedRecord
from raftmq.node.queues.record_cache import DecodedBatch, Records
from raftmq.node.queues.request_types import ReceiveRequest, SettleKind
from raftmq.testing.sim.invariants import log
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica import appends
from tests.support.replica.queue_calls import ask, peek, settle, tokens_of, unrouted
from tests.support.replica.queue_holding import GROUP, Queue
from tests.support.replica.queue_records import compressed, garbage

pytestmark = pytest.mark.extended

MIB = 1024 * 1024
LARGE = 12
"""Records of 1 MiB: more than are kept in memory."""


@pytest.fixture
def queue() -> Iterator[Queue]:
    with formed(Queue()) as cluster:
        cluster.form(retention_bytes=0)
        for number in cluster.nodes:
            cluster.node_core(number).queues.cache.size_max = 8 * MIB
        yield cluster


def append(queue: Queue, batch: types_pb2.RecordBatch) -> None:
    checked = check_batch(batch, max_batch_bytes=MIB)
    queue.do(
        queue.lead, appends.append(queue.node_core(queue.lead).local_partitions, GROUP, checked, Acks.ALL, 2, 5_000)
    )


def take(queue: Queue, kind: SettleKind, messages: int) -> list[int]:
    """Receive messages, settle them at once, and return their offsets."""
    queues = queue.node_core(queue.lead).queues
    request = ReceiveRequest("w", messages, 256 * MIB, 30_000, 5_000)
    received = queue.do(queue.lead, ask(queues, queue.known, lambda group: group.receive(request)))
    claims = tokens_of(received)
    queue.do(queue.lead, settle(queues, queue.known, claims, kind))
    return [delivery.offset for delivery in received.deliveries]


def test_queue_delivers_a_compressed_backlog_larger_than_its_cache(queue: Queue) -> None:
    batches = [compressed(LARGE), make_batch([types_pb2.Record(value=b"small")]), compressed(2), compressed(LARGE)]
    for batch in batches:
        append(queue, batch)
    count = sum(batch.header.count for batch in batches)
    taken: list[int] = []
    for _ in range(count):
        taken += take(queue, SettleKind.ACK, count)
        if len(taken) == count:
            break
    assert sorted(taken) == list(range(count))


def test_peek_returns_none_for_unreadable_dead_letters(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    # The simulation knows of no client that sends garbage, and would blame the log.
    monkeypatch.setattr(log, "decode_records", lambda header, _payload: [None] * header.count)
    append(queue, compressed(LARGE))
    for value in (b"good", b"damaged"):
        append(queue, make_batch([types_pb2.Record(key=b"ann", value=value)]))
    append(queue, garbage(2))
    append(queue, make_batch([types_pb2.Record(value=b"last")]))
    last = LARGE + 4
    taken: list[int] = []
    while last not in taken:
        taken += take(queue, SettleKind.PARK, 100)
    queue.until(lambda: len(list(queue.machine.queues.groups[QueueId(queue.known.id)].parked.offsets)) == last + 1)
    queue.damage({LARGE + 1})
    queues = queue.node_core(queue.lead).queues

    def letters(offset: int) -> tuple[list[PeekedRecord], Offset | None]:
        return queue.do(queue.lead, unrouted(queues, queue.known, offset))

    def parked(offset: int) -> tuple[list[PeekedRecord], Offset | None]:
        return queue.do(queue.lead, peek(queues, queue.known, RecordState.PARKED, offset))

    for page_from in (letters, parked):
        found: list[PeekedRecord] = []
        following: int | None = 0
        while following is not None:
            page, following = page_from(following)
            assert sum(one.record.ByteSize() for one in page[1:] if one.record is not None) <= PEEK_BYTES
            found += page
        assert [one.offset for one in found] == list(range(last + 1))
        values = [None if one.record is None else one.record.value for one in found]
        assert values == [bytes(MIB)] * LARGE + [b"good", None, None, None, b"last"]


def test_receive_skips_leased_messages_that_were_trimmed(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between the grant and the reading somebody may seek the group elsewhere, and retention take the records."""
    append(queue, make_batch([types_pb2.Record(value=b"%d" % number) for number in range(4)]))
    assert take(queue, SettleKind.ACK, 1) == [0]
    at = Records.batch_at

    async def trimmed(records: Records, offset: Offset) -> DecodedBatch | None:
        if offset < 3:
            raise OffsetOutOfRange("the log begins at offset 3")
        return await at(records, offset)

    monkeypatch.setattr(Records, "batch_at", trimmed)
    monkeypatch.setattr(deliveries, "cached_deliveries", lambda *_: None)  # as if the cache had evicted them
    assert take(queue, SettleKind.ACK, 3) == [3]
