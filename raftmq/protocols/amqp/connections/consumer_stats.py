"""The channels and consumers of an AMQP connection, as ``raftmq.v1.Connections`` reports them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator

from raftmq.node.client_context import ChannelState, ConsumerState
from raftmq.protocols.amqp.connections.channel import Channel
from raftmq.protocols.amqp.connections.channel_consumers import ChannelSubscriber, Consumer
from raftmq.protocols.amqp.declarations import GROUP
from raftmq.protocols.amqp.queue_registry import redact_name
from raftmq.protocols.amqp.queues.leased_delivery import LeasedQueue
from raftmq.protocols.amqp.queues.queue_interface import Queue
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.transient.remote_client import RemoteQueue
from raftmq.protocols.amqp.wire.field_tables import Table
from raftmq.protocols.connection_stats import TransportActivity


class AmqpActivity(TransportActivity):
    """Reads consumers and unacknowledged messages from the connection's `channels` when they are listed."""

    def __init__(
        self,
        transport: asyncio.BaseTransport,
        disconnect: Callable[[str], None],
        user: Callable[[], str],
        channels: Iterable[Channel],
    ) -> None:
        super().__init__("amqp", transport, disconnect, lambda: (user(), self.client_name))
        self._channels = channels

    def set_client_name(self, properties: Table) -> None:
        """Set the client's display name from the client properties that it sent in the handshake."""
        names = (properties.get("connection_name"), properties.get("product"))
        self.client_name = next((name for name in names if name and isinstance(name, str)), "")

    def channels(self) -> Iterator[ChannelState]:
        for channel in self._channels:
            publisher = channel.publisher
            subscriber = channel.subscriber
            yield ChannelState(
                number=channel.number,
                prefetch=subscriber.prefetch,
                confirms=publisher.confirms,
                is_transactional=publisher.held is not None,
                unacknowledged=subscriber.unacknowledged_count,
                unconfirmed=publisher.unconfirmed_count,
                uncommitted=len(publisher.held or ()),
                consumers=[state for state in _consumers_of(subscriber, self.now()) if state.name],
            )

    def consumers(self) -> Iterator[ConsumerState]:
        for channel in self._channels:
            yield from _consumers_of(channel.subscriber, self.now())


def _consumers_of(subscriber: ChannelSubscriber, now: float) -> Iterable[ConsumerState]:
    """Return the statistics of a channel's consumers. Unacknowledged messages from ``basic.get`` are reported as one
    unnamed consumer per queue.

    The scan ends once every message is accounted for, which is usually after one message per consumer.
    """
    states: dict[tuple[Queue, Consumer | None], ConsumerState] = {
        (consumer.queue, consumer): _consumer_state(consumer.queue, consumer)
        for consumer in subscriber.consumers.values()
    }
    remaining = subscriber.unacknowledged_count
    for queue, consumer, _, delivered_s in subscriber.unacknowledged_messages():
        if remaining <= 0:
            break
        if (state := states.get((queue, consumer))) is None:
            state = states[queue, consumer] = _consumer_state(queue, consumer)
        state.oldest_s = max(state.oldest_s, now - delivered_s)
        if consumer is None:
            state.unacknowledged += 1
            remaining -= 1
        elif not state.unacknowledged:
            state.unacknowledged = consumer.unsettled
            remaining -= consumer.unsettled
    return states.values()


def _consumer_state(queue: Queue, consumer: Consumer | None) -> ConsumerState:
    is_transient = isinstance(queue, MemoryQueue) or (
        isinstance(queue, LeasedQueue) and isinstance(queue.source, RemoteQueue)
    )
    return ConsumerState(
        topic=redact_name(queue.key) if is_transient else queue.key,
        group="" if queue.declared.is_stream else GROUP,
        name="" if consumer is None else consumer.tag,
        is_queue=not queue.declared.is_stream,
        queue_name=redact_name(queue.declared.name),
        is_transient=is_transient,
        prefetch=0 if consumer is None else consumer.prefetch,
        no_ack=consumer is not None and consumer.no_ack,
        is_exclusive=consumer is not None and consumer.is_exclusive,
        priority=0 if consumer is None else consumer.priority,
    )
