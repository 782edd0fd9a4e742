"""Moves messages from a RabbitMQ queue to a topic, in the same record format as the AMQP listener uses.

A message is acknowledged at the source only after its receipt has arrived. So whenever this process ends, each message
is in the source, in raftmq, or in both. Duplicates arise only if the process or a connection dies between the two
steps. A requested stop waits until every received message is stored and acknowledged.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from raftmq.cli.commands.rabbitmq.amqp_consumer import PREFETCH, SILENCE_S, SourceDelivery, SourceQueueConsumer
from raftmq.cli.exit_codes import CommandError, ExitCode, explain
from raftmq.client import NewRecord
from raftmq.client.producing.producer import Producer
from raftmq.client.types import RecordReceipt
from raftmq.core.metadata.policy_definitions import AT_ONCE_MS
from raftmq.core.records.batch import PRIORITY_MAX
from raftmq.core.records.headers import DEATH_VALID_IN, LAST_DEATH_QUEUE
from raftmq.errors import RaftmqError
from raftmq.protocols.amqp.declarations import Declaration
from raftmq.protocols.amqp.records.record_mapping import record_parts
from raftmq.protocols.amqp.wire.errors import AmqpError
from raftmq.protocols.amqp.wire.message_envelope import Envelope
from raftmq.v1 import types_pb2

QUIET_S = 0.5
"""After this time without a delivery, the source is asked whether it has more messages."""
STARVED_S = 30.0
TRICKLE_S = 2.0
"""How long a stop waits for a pause in a queue that is empty but keeps receiving messages."""


def record_of(delivery: SourceDelivery, topic: str, queue: Declaration | None, now_ms: int) -> NewRecord:
    """Convert a delivery to a record of `topic`. `queue` is None if the topic was not declared as an AMQP queue.

    The message's TTL restarts, because AMQP does not report how much of it is left. Raises AmqpError.
    """
    envelope = Envelope(delivery.route, delivery.properties)
    if LAST_DEATH_QUEUE in envelope.headers and DEATH_VALID_IN not in envelope.headers:
        envelope = envelope.with_changes(headers={DEATH_VALID_IN: topic})  # so that it can be moved back
    (record,) = types_pb2.RecordSet.FromString(b"".join(record_parts(envelope, b""))).records
    return NewRecord(
        delivery.body,
        key=record.key if record.HasField("key") else None,
        headers=[(header.name, header.value) for header in record.headers],
        timestamp_ms=record.timestamp_ms or None,
        expires_at_ms=0 if envelope.ttl_ms is None else now_ms + (envelope.ttl_ms or AT_ONCE_MS),
        priority=min(envelope.priority, PRIORITY_MAX) if queue is None else queue.priority(envelope.priority),
    )


@dataclass
class QueueTransfer:
    """Moves the messages of one RabbitMQ queue to a raftmq topic."""

    source: SourceQueueConsumer
    producer: Producer
    queue: Declaration | None
    now_ms: Callable[[], int]
    progress: Callable[[int], None]
    moved: int = 0
    is_ending: bool = False
    """Set this at any time to request a graceful stop."""
    _stored: list[int] = field(default_factory=list)
    """The delivery tags of messages that are stored in raftmq, but not yet acknowledged at the source."""

    async def run(self, wanted: int | None) -> None:
        """Move messages until `wanted` of them are moved or the source queue is empty, and then finish those in flight.
        If `wanted` is None, run until `is_ending` is set. Raises CommandError.
        """
        await self.source.consume()
        loop = asyncio.get_running_loop()
        last_s = loop.time()
        while not self.is_ending and (wanted is None or self.moved < wanted):
            if deliveries := await self.source.take(QUIET_S):
                await self._store(deliveries)
                self._acknowledge_stored()
            elif (await self.source.count())[0]:
                if loop.time() - last_s < STARVED_S:
                    continue
                raise CommandError(
                    f"queue {self.source.queue} has messages, but has delivered none for {STARVED_S:.0f} s",
                    hint="it may be a stream, or have a single active consumer, which has to be stopped first",
                    code=ExitCode.UNAVAILABLE,
                )
            elif wanted is not None:
                break
            last_s = loop.time()
        await self._move_in_flight()

    async def _move_in_flight(self) -> None:
        """Move the messages that are still in flight.

        A quorum queue would requeue them behind all others, including those that had not left the broker when the
        consumer was cancelled. So acknowledgements are first withheld until the prefetch limit stops the broker from
        sending.
        """
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        while len(self._stored) < PREFETCH and loop.time() < began_s + STARVED_S:
            await self._store(deliveries := await self.source.take(QUIET_S))
            if (not deliveries or loop.time() > began_s + TRICKLE_S) and not (await self.source.count())[0]:
                break
        self.source.stop()
        while not self.source.has_stopped and (deliveries := await self.source.take(SILENCE_S)):
            await self._store(deliveries)
        self._acknowledge_stored()

    def _acknowledge_stored(self) -> None:
        if self._stored:
            self.source.acknowledge(self._stored[-1], with_earlier=True)
            self._stored.clear()

    async def _store(self, deliveries: list[SourceDelivery]) -> None:
        """Append messages from RabbitMQ to the raftmq topic.

        If any fails, acknowledge the stored ones and raise CommandError for the first failure.
        """
        receipts: list[asyncio.Future[RecordReceipt]] = []
        failures: list[BaseException] = []
        now_ms = self.now_ms()
        try:
            for delivery in deliveries:
                record = record_of(delivery, self.producer.topic, self.queue, now_ms)
                receipt = await self.producer.enqueue(
                    record.value,
                    record.key,
                    headers=record.headers,
                    timestamp_ms=record.timestamp_ms,
                    expires_at_ms=record.expires_at_ms,
                    priority=record.priority,
                )
                receipts.append(receipt)
        except (RaftmqError, AmqpError) as error:
            failures.append(error)
        with suppress(RaftmqError):  # the receipts tell which messages have failed
            await self.producer.flush()
        stored = [
            delivery.tag for delivery, receipt in zip(deliveries, receipts, strict=False) if not receipt.exception()
        ]
        self._stored += stored
        self.moved += len(stored)
        self.progress(self.moved)
        if failures := [failure for receipt in receipts if (failure := receipt.exception())] + failures:
            for tag in self._stored:
                self.source.acknowledge(tag, with_earlier=False)
            first = failures[0]
            why = explain(first) if isinstance(first, RaftmqError) else CommandError(str(first), code=ExitCode.REFUSED)
            raise CommandError(
                f"a message could not be moved and remains in the source queue: {why.message}",
                hint=why.hint,
                code=why.code,
            )
