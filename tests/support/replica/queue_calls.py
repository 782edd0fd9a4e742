"""Helpers that call the leader of a queue group."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence

from raftmq.common.ids import Offset
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.partition.queues.commands import SettleKind, Status
from raftmq.core.partition.queues.delivery_state import RecordState
from raftmq.node.partition.leader.append import Ack, AppendRequest
from raftmq.node.queues import peek as inspection
from raftmq.node.queues.group_calls import GroupCalls
from raftmq.node.queues.leader_lookup import LocalQueues
from raftmq.node.queues.peek import ParkedFilter, PeekedRecord, PeekRequest, RedriveCount, RedriveRequest
from raftmq.node.queues.request_types import (
    DeliveryToken,
    PublishRequest,
    ReceiveRequest,
    ReceiveResult,
    SettleRequest,
)
from tests.support.replica.world import GROUP


async def ask[T](queues: LocalQueues, group: QueueGroupRecord, call: Callable[[GroupCalls], Awaitable[T]]) -> T:
    """Run a call on the leader of `group` and return its result."""
    return await call(await queues.group(GROUP, group))


async def receive(
    queues: LocalQueues, group: QueueGroupRecord, messages: int = 10, lease_ms: int = 30_000, wait_ms: int = 5_000
) -> ReceiveResult:
    request = ReceiveRequest("w", messages, 1 << 20, lease_ms, wait_ms)
    return await ask(queues, group, lambda leader: leader.receive(request))


async def settle(
    queues: LocalQueues,
    group: QueueGroupRecord,
    tokens: Sequence[DeliveryToken],
    kind: SettleKind = SettleKind.ACK,
    timeout_ms: int = 5_000,
    reason: str = "bad",
) -> list[Status]:
    request = SettleRequest(tokens, kind, timeout_ms, reason=reason)
    return await ask(queues, group, lambda leader: leader.settle(request))


async def publish(
    queues: LocalQueues,
    group: QueueGroupRecord,
    tokens: Sequence[DeliveryToken],
    append: AppendRequest,
    timeout_ms: int = 5_000,
    keys: Sequence[bytes] = (),
) -> Ack | list[int]:
    request = PublishRequest(SettleRequest(tokens, SettleKind.ACK, timeout_ms, processed_keys=keys), append)
    return await ask(queues, group, lambda leader: leader.publish(request))


async def peek(
    queues: LocalQueues, group: QueueGroupRecord, state: RecordState, offset: int = 0, most: int = 100
) -> tuple[list[PeekedRecord], Offset | None]:
    return await ask(queues, group, lambda leader: inspection.peek(leader, PeekRequest(state, offset, most)))


async def unrouted(
    queues: LocalQueues, group: QueueGroupRecord, offset: int = 0, most: int = 100
) -> tuple[list[PeekedRecord], Offset | None]:
    request = PeekRequest(RecordState.PARKED, offset, most, unrouted=True)
    return await ask(queues, group, lambda leader: inspection.peek(leader, request))


async def redrive(
    queues: LocalQueues,
    group: QueueGroupRecord,
    messages: int = 20,
    offsets: Collection[int] = (),
    timeout_ms: int = 5_000,
    *,
    dry_run: bool = False,
) -> RedriveCount:
    request = RedriveRequest(ParkedFilter(frozenset(offsets)), messages, timeout_ms, dry_run=dry_run)
    return await ask(queues, group, lambda leader: inspection.redrive(leader, request))


def tokens_of(received: ReceiveResult) -> list[DeliveryToken]:
    return [DeliveryToken(message.lease, message.offset, received.secret) for message in received.deliveries]
