"""Copying dead letters to their topic or exchange: what is copied, what is marked as routed, and what stays parked."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from raftmq.common.ids import GroupId, QueueId
from raftmq.core.metadata.exchanges import Binding, ExchangeKind, ExchangeRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.metadata.users import NO_USERS, Users
from raftmq.core.partition.queues.commands import MarkDeadLettersRouted
from raftmq.core.partition.queues.offset_set import OffsetSet
from raftmq.core.records.batch import check_batch, check_records, decode_records, partition_for_key
from raftmq.core.records.header_signatures import DEAD_LETTER_SEAL
from raftmq.core.records.headers import OTHER_HEADERS, join_long_values
from raftmq.errors import NotLeader, UnknownTopic
from raftmq.node.broker.queues import dead_letters
from raftmq.node.broker.queues.dead_letters import BATCH, DeadLetter, DeadLetterCopier
from raftmq.node.queues.peek import PeekedRecord, PeekRequest
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.settings import QueueSettings, TopicSettings
from raftmq.v1 import broker_pb2, types_pb2

PARTITION = GroupId(9)


@pytest.fixture(autouse=True)
def _inspect_the_stub(monkeypatch):
    monkeypatch.setattr(dead_letters, "peek", lambda group, request: group.peek(request))
    monkeypatch.setattr(dead_letters, "routed_dead_letters", lambda group, most: group.routed(most))


class Node:
    """A fake leader of one partition with the given dead letters.

    ``refused`` holds the values that the dead-letter topic rejects.
    """

    def __init__(self, parked: list[PeekedRecord], *, remove: bool = False, **more: Any) -> None:
        settings = QueueSettings(dead_letter_remove=remove, **more or {"dead_letter_topic": "letters"})
        partition = SimpleNamespace(partition=0, group=PARTITION)
        topic = SimpleNamespace(topic_id=1, name="orders", partitions=(partition,), mirror_source="")
        self.groups = {
            5: QueueGroupRecord(5, 1, "billing", settings),
            6: QueueGroupRecord(6, 1, "plain", QueueSettings()),
        }
        self.image = SimpleNamespace(topics={"orders": topic}, queue_groups=self.groups)
        self.image.exchanges, self.image.partition = {}, lambda _: (topic, partition)
        self.image.users = NO_USERS
        self.budget = MemoryBudget()
        self.parked = parked
        self.copied_before: list[PeekedRecord] = []
        self.refused: set[bytes] = set()
        self.silent: dict[str, asyncio.Event] = {}
        """Topics of dead letters that answer nobody before this happens."""
        self.requests: list[broker_pb2.ProduceRequest] = []
        self.ops: list[MarkDeadLettersRouted] = []
        self.was_routed = asyncio.Event()
        self.is_leader = True
        self.looked: list[int] = []
        view: Any = SimpleNamespace(controller=self, replicas=self, image=self.image, queues=self)
        self.letters = DeadLetterCopier(view, self)

    async def look(self) -> None:
        for queue in self.groups:
            await self.letters.copy(PARTITION, QueueId(queue), OffsetSet())

    def leads(self, group: GroupId) -> bool:
        return group == PARTITION

    async def group(self, _partition: GroupId, record: QueueGroupRecord) -> Any:
        self.looked.append(record.id)
        if not self.is_leader:
            raise NotLeader("somebody else does")
        return SimpleNamespace(queue=QueueId(record.id), peek=self.peek, routed=self.routed, execute=self.execute)

    async def peek(self, request: PeekRequest) -> tuple[list[PeekedRecord], int | None]:
        assert request.unrouted
        most = request.messages
        found = [one for one in self.parked if one.offset not in (request.without or ())]
        return found[:most], found[most].offset if len(found) > most else None

    def routed(self, most: int) -> list[PeekedRecord]:
        return self.copied_before[:most]

    async def execute(self, op: MarkDeadLettersRouted, _timeout_ms: int) -> None:
        self.ops.append(op)
        self.was_routed.set()
        self.parked = [one for one in self.parked if one.offset not in op.offsets]
        self.copied_before = [one for one in self.copied_before if one.offset not in op.offsets]

    async def call(self, _name: str, request: Any, _context: object) -> None:
        if any(record.value in self.refused for record in request.records):
            raise UnknownTopic("it is gone")
        if request.topic in self.silent:
            await self.silent[request.topic].wait()
        self.requests.append(request)


def letter(offset: int, **known: Any) -> PeekedRecord:
    record = types_pb2.Record(key=b"ann", value=b"%d" % offset, headers=[types_pb2.Header(name="own", value=b"one")])
    defaults = {"reason": "TOO_MANY_FAILURES", "error": "no such customer", "parked_tick": 77, "record": record}
    values: dict[str, Any] = defaults | known
    return PeekedRecord(offset, 4, 3, 0, **values)


async def test_dead_letter_copy_has_origin_and_reason_headers() -> None:
    node = Node([letter(0)], remove=True)
    await node.look()
    (request,) = node.requests
    (record,) = request.records
    assert (request.topic, record.key, record.value) == ("letters", b"ann", b"0")
    assert {header.name.removeprefix("raftmq-dead-letter-"): header.value for header in record.headers} == {
        "own": b"one", "topic": b"orders", "partition": b"0", "offset": b"0", "group": b"billing",
        "reason": b"TOO_MANY_FAILURES", "error": b"no such customer", "attempts": b"4", "failures": b"3",
    }  # fmt: skip
    assert [(list(op.offsets), op.remove) for op in node.ops] == [([0], True)]


async def test_broker_signs_a_forwarded_dead_letter_and_replaces_a_forged_header_listing_its_past_queues() -> None:
    forged = types_pb2.Record(headers=[{"name": "raftmq-dead-letter-path", "value": b"letters"}])
    node = Node([letter(0, record=forged, reason="EXPIRED", append_time_ms=5)])
    node.image.users = Users(secret=b"secret", seals_since_ms=5)
    await node.look()
    (copy,) = node.requests[0].records
    headers = {header.name: header.value for header in copy.headers}
    assert (headers["raftmq-dead-letter-path"], b"letters" in headers[OTHER_HEADERS]) == (b"orders", True)
    assert node.image.users.seals.is_trusted(DEAD_LETTER_SEAL, copy, 5)


async def test_dead_letter_copy_preserves_long_and_excess_headers() -> None:
    headers = [("long", b"x" * 200_000), *((f"h{number}", b"v") for number in range(250))]
    record = types_pb2.Record(headers=[{"name": name, "value": value} for name, value in headers])
    node = Node([letter(0, record=record)])
    await node.look()
    check_records(copies := node.requests[0].records)
    kept = dict(join_long_values((header.name, header.value) for header in copies[0].headers))
    kept |= {one["name"]: one["value"].encode() for one in json.loads(kept[OTHER_HEADERS])}
    assert dict(headers).items() <= kept.items()


async def test_dead_letters_refused_by_the_target_topic_are_retried_and_block_no_later_ones() -> None:
    stuck = [letter(offset) for offset in range(BATCH)]
    node = Node([*stuck, letter(BATCH)])
    node.refused = {b"%d" % one.offset for one in stuck}
    await node.look()
    assert [list(op.offsets) for op in node.ops] == [[BATCH]]
    node.refused.clear()
    await node.look()
    assert node.parked == []


@pytest.mark.parametrize(("ordered", "arrived"), [(False, [b"1", b"2", b"0"]), (True, [b"1", b"0", b"2"])])
async def test_dead_letters_reach_their_topic_in_key_order_if_the_queue_is_ordered_by_key(
    ordered: bool, arrived: list[bytes]
) -> None:
    """The first call is the slowest."""
    other = types_pb2.Record(key=b"bob", value=b"1")
    node = Node([letter(0), letter(1, record=other), letter(2)], dead_letter_topic="letters", ordered_by_key=ordered)
    call = node.call

    async def slow_at_first(name: str, request: Any, context: object) -> None:
        if request.records[0].value == b"0":
            await asyncio.sleep(0)
        await call(name, request, context)

    node.call = slow_at_first  # type: ignore[method-assign, assignment]
    await node.look()
    assert [request.records[0].value for request in node.requests] == arrived


async def test_forwarded_dead_letter_keeps_its_dedup_id_on_retry_and_gets_a_new_one_if_it_fails_again() -> None:
    node = Node([letter(0)])
    for again in ([letter(0)], [letter(0, parked_tick=78)], []):
        await node.look()
        node.parked = again
    first, repeated, parked_again = (request.message_id for request in node.requests)
    assert first == repeated != parked_again


async def test_raft_command_marking_dead_letters_as_forwarded_names_when_each_was_parked() -> None:
    node = Node([letter(0), letter(1, parked_tick=78)])
    await node.look()
    marked = [(list(op.offsets), list(op.parked_ticks)) for op in node.ops]
    assert marked == [([0, 1], [77, 78])]


async def test_forwarded_dead_letter_has_its_timestamps_priority_and_headers_clamped_to_valid_ranges() -> None:
    wild = types_pb2.Record(timestamp_ms=-1, priority=300, deliver_at_ms=-1, expires_at_ms=-1)
    wild.headers.add(value=b"without a name")
    wild.headers.add(name="large", value=bytes(1 << 17))
    wild.headers.extend([types_pb2.Header(name="x")] * 300)
    node = Node([letter(0, record=wild)])
    await node.look()
    (record,) = node.requests[0].records
    assert (record.timestamp_ms, record.priority, record.deliver_at_ms, len(record.headers)) == (0, 255, 0, 256)
    assert not record.HasField("key")
    check_records([record])


async def test_former_leader_does_not_copy_dead_letters() -> None:
    node = Node([letter(0)])
    node.is_leader = False
    await node.look()
    assert (node.looked, node.requests, node.ops) == ([5], [], [])


async def test_unreadable_dead_letters_are_not_copied_or_removed_and_block_no_later_ones() -> None:
    """They must not be copied as empty records and then removed."""
    unread = [letter(offset, record=None) for offset in range(BATCH)]
    node = Node([*unread, letter(BATCH)], remove=True)
    await node.look()
    assert [list(op.offsets) for op in node.ops] == [[BATCH]]
    assert node.parked == unread
    node.parked[3] = letter(3)
    await node.look()
    assert [list(op.offsets) for op in node.ops] == [[BATCH], [3]]
    assert [request.records[0].value for request in node.requests] == [b"%d" % BATCH, b"3"]


async def test_hanging_dead_letter_topic_does_not_block_other_groups() -> None:
    node = Node([letter(0)])
    node.groups[7] = QueueGroupRecord(7, 1, "other", QueueSettings(dead_letter_topic="elsewhere"))
    node.silent["letters"] = asyncio.Event()
    running = asyncio.create_task(node.letters.run())
    for queue in (5, 7):
        node.letters.wake(PARTITION, QueueId(queue))
    await node.was_routed.wait()
    assert [(op.group, request.topic) for op, request in zip(node.ops, node.requests, strict=True)] == [
        (7, "elsewhere")
    ]
    node.was_routed.clear()
    node.letters.wake(PARTITION, QueueId(5))
    await asyncio.sleep(0)
    assert node.looked == [5, 7], "work in progress is not started again"
    node.silent["letters"].set()
    await node.was_routed.wait()
    running.cancel()
    assert [request.topic for request in node.requests] == ["elsewhere", "letters"]


def add_dead_letter_topic(node: Node, max_batch_bytes: int, partitions: int = 1) -> None:
    """Add the dead-letter topic, with its batch size limit, to the node's metadata."""
    node.image.topics["letters"] = SimpleNamespace(
        topic_id=2,
        name="letters",
        settings=TopicSettings(max_batch_bytes=max_batch_bytes),
        partitions=range(partitions),
    )


@pytest.mark.parametrize(("room", "headers"), [(600, 9), (300, 5), (50, 1), (20, 1)])
async def test_dead_letter_copy_drops_headers_to_fit_the_batch_limit(room: int, headers: int) -> None:
    """A message that just fits its topic fits another one with the same limit, too."""
    value = random.Random(1).randbytes(100_000)
    own = types_pb2.Header(name="own", value=b"one")
    record = types_pb2.Record(value=value, headers=[own])
    node = Node([letter(0, record=record, error="e" * 200)])
    limit = record.ByteSize() + room
    add_dead_letter_topic(node, limit)
    await node.look()
    (request,) = node.requests
    checked = check_batch(request.batch, max_batch_bytes=limit)
    (copy,) = decode_records(request.batch.header, checked.payload)
    assert (copy.value, len(copy.headers), bool(checked.message_id)) == (value, headers, room > 20)


async def test_large_dead_letter_is_compressed_and_partitioned_by_key() -> None:
    node = Node([letter(0, record=types_pb2.Record(key=b"ann", value=bytes(100_000)))])
    add_dead_letter_topic(node, 10_000, partitions=8)
    await node.look()
    (request,) = node.requests
    assert request.partition == partition_for_key(b"ann", 8)
    (copy,) = decode_records(request.batch.header, request.batch.records)
    assert (len(copy.value), len(copy.headers)) == (100_000, 8)


async def test_enabling_remove_after_forwarding_deletes_forwarded_dead_letters_without_resending_them() -> None:
    node = Node([], remove=True)
    node.copied_before = [letter(3, parked_tick=7), letter(4, parked_tick=8)]
    await node.look()
    assert [(list(op.offsets), op.remove, list(op.parked_ticks)) for op in node.ops] == [([3, 4], True, [7, 8])]
    assert node.requests == []


def headers_of(record: types_pb2.Record) -> dict[str, bytes]:
    assert len({header.name for header in record.headers}) == len(record.headers)
    return {header.name.removeprefix("raftmq-"): header.value for header in record.headers}


def add_dead_letter_exchange(node: Node, **topics: Sequence[str]) -> None:
    """Add the exchange "dead", bound to these topics by routing key."""
    bindings = tuple(Binding(topic, "", key) for key, names in topics.items() for topic in names)
    node.image.exchanges = {"dead": ExchangeRecord("dead", ExchangeKind.DIRECT, bindings=bindings)}


def keyed(offset: int, key: bytes, path: bytes = b"", **known: Any) -> PeekedRecord:
    record = types_pb2.Record(value=b"%d" % offset)
    record.headers.add(name="raftmq-routing-key", value=key)
    if path:
        record.headers.add(name="raftmq-dead-letter-path", value=path)
        record.headers.add(name="raftmq-dead-letter-reason", value=b"of before")
    return letter(offset, record=record, **known)


async def test_dead_letter_exchange_routes_by_key_and_unroutable_ones_stay_in_the_source_queue() -> None:
    parked = [keyed(0, b"a"), keyed(1, b"b"), keyed(2, b"nowhere"), keyed(3, b"\xff"), letter(4)]
    node = Node(parked, dead_letter_exchange="dead")
    await node.look()
    assert (node.requests, node.ops) == ([], []), "the exchange is yet to come"
    add_dead_letter_exchange(node, a=["one"], b=["one", "two"])
    await node.look()
    sent = [(request.topic, request.records[0].value) for request in node.requests]
    assert sent == [("one", b"0"), ("one", b"1"), ("two", b"1")]
    assert [one.offset for one in node.parked] == [2, 3, 4]


async def test_dead_letter_routing_key_overrides_that_of_the_message() -> None:
    node = Node([keyed(0, b"a")], dead_letter_exchange="dead", dead_letter_routing_key="b")
    add_dead_letter_exchange(node, a=["one"], b=["two"])
    await node.look()
    (request,) = node.requests
    assert (request.topic, headers_of(request.records[0])["routing-key"]) == ("two", b"b")


async def test_dead_letter_is_not_marked_as_routed_if_one_of_its_target_topics_rejects_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node([keyed(0, b"a")], dead_letter_exchange="dead")
    add_dead_letter_exchange(node, a=["one", "two"])

    async def call(_name: str, request: Any, _context: object) -> None:
        if request.topic == "one":
            raise UnknownTopic("it is gone")

    monkeypatch.setattr(node, "call", call)
    await node.look()
    assert node.ops == []


async def test_dead_letter_is_not_routed_back_to_a_queue_it_came_from_unless_a_consumer_rejected_it() -> None:
    parked = [
        keyed(0, b"own", reason="EXPIRED"),
        keyed(1, b"back", b"first", reason="OVERFLOWED"),
        keyed(2, b"both", b"first", reason="EXPIRED"),
        keyed(3, b"back", b"first", reason="rejected"),
    ]
    node = Node(parked, dead_letter_exchange="dead")
    add_dead_letter_exchange(node, own=["orders"], back=["first"], both=["first", "other"])
    await node.look()
    copies = [(request.topic, headers_of(request.records[0])) for request in node.requests]
    assert [(topic, one.get("dead-letter-path"), one["dead-letter-reason"]) for topic, one in copies] == [
        ("other", b"first,orders", b"EXPIRED"), ("first", None, b"rejected"),
    ]  # fmt: skip
    assert [one.offset for one in node.parked] == [0, 1]


async def test_retried_dead_letter_forwarding_resends_identical_batches_of_expired_messages() -> None:
    parked = [letter(offset, reason="EXPIRED", parked_tick=offset // 6) for offset in range(8)]
    node = Node(parked)
    add_dead_letter_topic(node, 10_000, partitions=8)
    await node.look()
    first, node.requests, node.parked = node.requests, [], parked[4:]
    batches = [decode_records(request.batch.header, request.batch.records) for request in first]
    assert [b"".join(record.value for record in records) for records in batches] == [b"0123", b"45", b"67"]
    assert {request.partition for request in first} == {partition_for_key(b"ann", 8)}
    assert len({check_batch(request.batch, max_batch_bytes=10_000).message_id for request in first}) == 3
    await node.look()
    assert node.requests == first[1:]


async def test_custom_dead_letter_handler_overrides_the_exchange_and_messages_it_refuses_stay_queued() -> None:
    node = Node([letter(0), letter(1), letter(2)], remove=True, dead_letter_exchange="dead")
    offered: list[DeadLetter] = []

    async def carry(letters: Sequence[DeadLetter]) -> list[bool]:
        offered.extend(letters)
        if len(offered) > 3:
            raise UnknownTopic("it is gone")
        return [one.offset != 1 for one in letters]

    node.letters.carrier = lambda _topic, _group: carry
    await node.look()
    await node.look()
    assert [(one.record.value, one.reason) for one in offered[:2]] == [
        (b"%d" % at, "TOO_MANY_FAILURES") for at in (0, 1)
    ]
    assert offered[3] == offered[1]
    assert ([(list(op.offsets), op.remove) for op in node.ops], node.requests) == ([([0, 2], True)], [])
