"""Provides the queue message with which a test calls a handler, without a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from types import TracebackType
from typing import Literal, NoReturn

from raftmq.client.queues.acknowledgements import SettleKind, SettleResult
from raftmq.client.queues.message import QueueMessage, checked_error_text
from raftmq.client.times import Duration
from raftmq.client.types import MESSAGE_ID, Acks, BatchReceipt, ConsumedRecord, Headers, Key, NewRecord, Value
from raftmq.client.values import encode_value, header_pairs, key_bytes
from raftmq.errors import InvalidArgument, LeaseExpired

LEASE_MS = 30_000
APPEND_TIME_MS = 1_700_000_000_000


class FakeMessage[V = bytes | None](QueueMessage[V]):
    """A `QueueMessage` that a test makes. It records what the handler does with it, and sends nothing.

        message = raftmq.FakeMessage(Order(id="a", cents=0), attempt=3)
        async with message:  # gives it the verdict that a worker would
            await handle(message)
        assert message.verdict == "ack"

    It cannot be acknowledged in a transaction, so test such a handler on a cluster.
    """

    def __init__(
        self,
        value: V,
        key: Key = None,
        headers: Headers = (),
        *,
        id: str | None = None,
        attempt: int = 1,
        topic: str = "test",
        group: str = "test",
    ) -> None:
        """Make a message whose `value` is already parsed."""
        self.verdict: Literal["ack", "release", "retry", "park"] | None = None
        """How the message was settled, or None if it was not."""
        self.reason = ""
        """The reason for parking, or the error text of a retry."""
        self.delay_ms: int | None = None
        """The delay that a retry has asked for."""
        self.replies: list[Value] = []
        """The values that were passed to `reply`."""
        self.published: list[NewRecord] = []
        """The records that were passed to `ack_and_publish`."""
        self.topic = topic
        self._group = group
        self.partition = self.offset = 0
        self.token = b""
        self.key = key_bytes(key)
        self.value = value
        self.headers = (*header_pairs(headers), *header_pairs({} if id is None else {MESSAGE_ID: id}))
        self.append_time_ms = self.first_delivery_time_ms = APPEND_TIME_MS
        self.attempt = attempt
        self.failures = attempt - 1

    def as_record(self) -> ConsumedRecord[V]:
        """Return the same content as a record, for the handler of a group member."""
        return ConsumedRecord(self.topic, 0, 0, self.key, self.value, self.headers, None, self.append_time_ms, 0)

    def __repr__(self) -> str:
        return f"<FakeMessage {self.value!r} attempt {self.attempt}>"

    def __del__(self) -> None:
        pass

    @property
    def group(self) -> str:
        return self._group

    @property
    def lease_left_ms(self) -> int:
        return LEASE_MS

    async def release(self, *, undelivered: bool = False) -> None:
        await self._settle(SettleKind.RELEASE)

    async def extend(self, lease_ms: Duration | None = None, *, alone: bool = False) -> None:
        pass

    async def ack_and_publish(
        self, records: Sequence[NewRecord], *, processed_key: bytes = b"", acks: Acks = Acks.ALL
    ) -> BatchReceipt | None:
        await self._settle(SettleKind.ACK)
        self.published += records
        return BatchReceipt(self.topic, 0, 1, len(records), 0, 0, APPEND_TIME_MS, (), False, 0, 0, 0, 0, 1)

    def settled(self) -> None:
        self.is_settled = True

    async def _settle(
        self,
        kind: SettleKind,
        *,
        delay_ms: int | None = None,
        reason: str = "",
        error: str | BaseException = "",
        processed_key: bytes = b"",
    ) -> SettleResult:
        self._requested_settlement = None
        text = checked_error_text(error, reason, delay_ms)
        if self.verdict not in (None, kind.value):
            raise LeaseExpired(f"the message has had the verdict {self.verdict} already")
        self.verdict = kind.value
        self.reason = reason or text
        self.delay_ms = delay_ms
        self.settled()
        return SettleResult()

    async def _send_reply(self, value: Value, headers: Headers) -> None:
        encode_value(value)
        self.replies.append(value)

    def _join_transaction(self) -> NoReturn:
        raise InvalidArgument("a FakeMessage is in no queue, so a cluster cannot acknowledge it", field="message")

    def _enter_block(self, identity: int) -> None:
        pass

    def _leave_block(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        return False
