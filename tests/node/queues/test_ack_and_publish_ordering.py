"""Ack-and-publish appends its batch while no other queue entry is in flight."""

from __future__ import annotations

import asyncio

import pytest

from raftmq.common.ids import LeaseId, Offset
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import Extend, HoldRecordCopy, LeaseExtended, Settle, SettleKind
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.errors import DeadlineExceeded, MessageTooLarge, NotLeader, Outcome
from raftmq.node.partition.leader.append import Ack
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.outputs import ENTRY_BYTES
from raftmq.node.queues.request_types import DeliveryToken, PublishRequest, SettleRequest
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.support.replica.appends import request
from tests.support.replica.handing_over import drive, host_of
from tests.support.replica.verdicts_with_batch import GROUP, SECRET, depths, leased
from tests.support.replica.world import GROUP as PARTITION

pytestmark = pytest.mark.extended

RECORD = QueueGroupRecord(int(GROUP), 1, "workers", QueueSettings())
LIMIT_MS = 60_000


def publish_request(offset: int, value: bytes, key: bytes = b"", limit_ms: int = LIMIT_MS) -> PublishRequest:
    batch = check_batch(make_batch([types_pb2.Record(value=value)], message_id=f"{offset}"), max_batch_bytes=1 << 20)
    tokens = [DeliveryToken(1, offset, SECRET)]
    acks = SettleRequest(tokens, SettleKind.ACK, limit_ms, processed_keys=[key] if key else [])
    return PublishRequest(acks, request(batch))


def start_ack_and_publish(host: LocalQueues, what: PublishRequest) -> asyncio.Task[Ack | list[int]]:
    return asyncio.create_task(GroupCalls(host.driver(PARTITION), RECORD).publish(what))


async def test_ack_and_publish_calls_waiting_behind_a_lease_extension_append_in_call_order() -> None:
    world = leased(records=2)
    host = host_of(world)
    driver = host.driver(PARTITION)
    before = asyncio.create_task(driver.execute([Extend(GROUP, LeaseId(1), SECRET, 400)], LIMIT_MS))
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # it is in progress
    first = start_ack_and_publish(host, publish_request(0, b"one"))
    second = start_ack_and_publish(host, publish_request(1, b"two"))
    await drive(world, before, first, second)
    assert isinstance(before.result()[0], LeaseExtended)
    answers = first.result(), second.result()
    assert all(isinstance(answer, Ack) for answer in answers)
    assert world.run(5_000, lambda: depths(world) == [(2, 0)] * 3)
    assert world.records(1) == [[b"work", b"work"], [b"one"], [b"two"]]


async def test_ack_and_publish_publishes_once_despite_a_retry_or_a_reused_idempotency_key() -> None:
    world = leased(records=2)
    host = host_of(world)
    for is_repeated in (False, True):
        task = start_ack_and_publish(host, publish_request(0, b"one", key=b"a"))
        await drive(world, task)
        answer = task.result()
        assert isinstance(answer, Ack)
        assert answer.duplicate is is_repeated
    task = start_ack_and_publish(host, publish_request(1, b"again", key=b"a"))
    await drive(world, task)
    assert task.result() == [0]
    assert world.run(5_000, lambda: depths(world) == [(2, 0)] * 3)
    assert world.records(1) == [[b"work", b"work"], [b"one"]]


async def test_waiting_ack_and_publish_has_no_effect_if_it_times_out_or_the_queue_leader_closes() -> None:
    world = leased()
    host = host_of(world)
    driver = host.driver(PARTITION)
    before = asyncio.create_task(driver.execute([Extend(GROUP, LeaseId(1), SECRET, 400)], LIMIT_MS))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    with pytest.raises(DeadlineExceeded) as caught:  # the world stands still
        await start_ack_and_publish(host, publish_request(0, b"one", limit_ms=1))
    assert caught.value.outcome is Outcome.NOT_APPLIED
    late = start_ack_and_publish(host, publish_request(0, b"one"))
    for _ in range(3):
        await asyncio.sleep(0)
    driver.close()
    with pytest.raises(NotLeader):
        await late
    await drive(world, before)
    assert depths(world) == [(0, 1)] * 3


async def test_many_waiting_acks_are_batched_into_several_raft_entries_of_bounded_size() -> None:
    """Operations accumulate without limit while they wait, and together they could exceed the maximum message size."""
    world = leased()
    host = host_of(world)
    driver = host.driver(PARTITION)
    keys = tuple(bytes([number]) * 250 for number in range(200))
    op = Settle(GROUP, LeaseId(99), SECRET, SettleKind.ACK, tuple(range(200)), processed_keys=keys)
    before = world.group(world.elect()).node.last_index
    tasks = [asyncio.create_task(driver.execute([op], LIMIT_MS)) for _ in range(60)]
    await drive(world, *tasks)
    written = world.group(world.elect()).node.last_index - before
    assert written >= 60 * 200 * 250 // ENTRY_BYTES
    assert written < 60, "they share entries all the same"


async def test_oversized_queue_operation_is_rejected_before_the_append(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftmq.node.queues.driver.OP_BYTES_MAX", 10_000)
    world = leased()
    driver = host_of(world).driver(PARTITION)
    before = world.group(world.elect()).node.last_index
    task = asyncio.create_task(driver.execute([HoldRecordCopy(Offset(0), bytes(20_000))], LIMIT_MS))
    with pytest.raises(MessageTooLarge):
        await task
    assert world.group(world.elect()).node.last_index == before


async def test_timed_out_ack_and_publish_does_not_block_later_operations() -> None:
    world = leased()
    host = host_of(world)
    driver = host.driver(PARTITION)
    before = asyncio.create_task(driver.execute([Extend(GROUP, LeaseId(1), SECRET, 400)], LIMIT_MS))
    await asyncio.sleep(0)
    await asyncio.sleep(0)  # it is in progress
    with pytest.raises(DeadlineExceeded):  # the world stands still
        await start_ack_and_publish(host, publish_request(0, b"one", limit_ms=1))
    assert driver.leader.outputs.has_room
    await drive(world, before)
