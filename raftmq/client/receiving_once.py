"""Messages of a queue group by one call, for programs that keep no worker: they settle them by their tokens."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftmq.client._net.convert import checked, in_range, to_duration
from raftmq.client._net.router import SHARES
from raftmq.client.receiving import may_ask_again
from raftmq.v1 import queue_pb2

if TYPE_CHECKING:
    from raftmq.client.queue_admin import Queues

ANSWER_MS = 10_000
"""How long a node may take besides its wait for messages."""


@dataclass(frozen=True, slots=True)
class ReceivedMessage:
    """A message that is leased until it is settled by its `token`, or its lease is over. Fields: see `QueueMessage`."""

    partition: int
    offset: int
    token: bytes
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes], ...]
    attempt: int
    failures: int
    append_time_ms: int
    first_delivery_time_ms: int | None


async def receive(
    self: Queues,
    topic: str,
    group: str,
    max_messages: int = 10,
    *,
    wait_ms: int = 0,
    lease_ms: int | None = None,
    key_run_max: int = 1,
    worker: str = "",
) -> list[ReceivedMessage]:
    """Lease up to `max_messages` (at most 10,000, and about a MiB) by one call: of the first partition that has some,
    and what is ready in the others of the node that is asked. Nothing extends their leases; see `settle` and `extend`.

    wait_ms: how long to wait for the first one, at most 60 s.
    lease_ms: 100 ms to 12 h; None: as the group's settings say.
    key_run_max: in a group that is ordered by key, up to so many messages of one key, in their order. The caller keeps
        that order: where one fails, it releases those behind it.

    Where the answer is lost, its messages come again when their lease is over. Raises InvalidArgument, UnknownTopic,
    QueuePaused, and the last error if no partition answered.
    """
    in_range(1, 10_000, max_messages=max_messages, key_run_max=key_run_max)
    request = checked(queue_pb2.ReceiveRequest)(
        topic=topic,
        group=group,
        max_messages=max_messages,
        max_wait=to_duration(wait_ms, "wait_ms"),
        lease=None if lease_ms is None else to_duration(lease_ms, "lease_ms"),
        key_run_max=key_run_max,
        worker=worker,
        fill=True,
    )
    answer = await self._router.to_any(
        lambda node: node.queue.Receive, request, timeout_ms=SHARES * (wait_ms + ANSWER_MS), judge=may_ask_again
    )
    return [_message(wire) for wire in answer.messages]


def _message(wire: queue_pb2.QueueMessage) -> ReceivedMessage:
    record = wire.record
    return ReceivedMessage(
        wire.partition,
        wire.offset,
        wire.token,
        record.key if record.HasField("key") else None,
        record.value if record.HasField("value") else None,
        tuple([(header.name, header.value) for header in record.headers]),
        wire.attempt,
        wire.failures,
        wire.append_time_ms,
        wire.first_delivery_time_ms or None,
    )
