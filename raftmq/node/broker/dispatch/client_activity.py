"""What one client connection does: its message counts, its rates and the topics that it consumes.

Requests and responses are observed as a whole, so the cost is per batch. Unacknowledged messages are not counted here,
because a client may settle them through another connection. The partitions' leaders report them by worker name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, NamedTuple

from raftmq.v1 import broker_pb2, exchanges_pb2, groups_pb2, queue_pb2

ACTIVE_S = 30.0
"""A consumer or gRPC connection counts as active for this long after its last request."""
WORKER_KEPT_S = 900.0
"""How long an idle queue worker is remembered. It may be hung, and still hold messages."""
SOURCES_MAX = 5_000
"""The maximum number of partitions and workers that are remembered per connection."""
DELIVERING = frozenset({broker_pb2.FetchResponse, queue_pb2.ReceiveResponse, groups_pb2.PollResponse})
"""The unary responses that carry messages."""
_JOINED_MAX = 128
"""A message that joins more requests is about to be rejected, and must not take long to count."""
_NAMES_MAX = 1_024
_numbers = count(1)


@dataclass(slots=True)
class ConsumerState:
    """The state of one consumer on a client connection. The API message ``Consumer`` documents the fields."""

    topic: str
    group: str = ""
    name: str = ""
    is_queue: bool = False
    partitions: list[int] = field(default_factory=list)
    idle_s: float = 0.0
    queue_name: str = ""
    is_transient: bool = False
    prefetch: int = 0
    unacknowledged: int = 0
    oldest_s: float = 0.0
    no_ack: bool = False
    is_exclusive: bool = False
    priority: int = 0


@dataclass(slots=True)
class ChannelState:
    """The state of one channel of an AMQP connection. The API message ``Channel`` documents the fields."""

    number: int
    prefetch: int
    confirms: bool
    is_transactional: bool
    unacknowledged: int
    unconfirmed: int
    uncommitted: int
    consumers: list[ConsumerState]


class ConsumedSource(NamedTuple):
    """The topic, and the consumer group or work queue (queue group), that a request consumes from.

    `worker` is set only for a queue. `partition` is None if the request accepts any partition.
    """

    topic: str
    group: str
    worker: str | None
    partition: int | None


@dataclass(slots=True)
class _SourceUsage:
    last_s: float
    in_flight: int = 0


class ClientActivity:
    """The statistics of one client connection.

    `disconnect` closes it, and sends the client a reason if the protocol can.
    """

    def __init__(self, protocol: str, host: str, port: int, disconnect: Callable[[str], None]) -> None:
        self.number = next(_numbers)
        """A number that no other connection of this process has."""
        self.protocol = protocol
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self.disconnect = disconnect
        self.user = self.client_name = self.vhost = ""
        self.published = self.delivered = 0
        self.published_per_s = self.delivered_per_s = 0.0
        self.now = asyncio.get_running_loop().time
        self.connected_s = self.now()
        self._last_rate_sample = (self.connected_s, 0, 0)
        self._consumed_sources: dict[ConsumedSource, _SourceUsage] = {}
        self._in_flight_fetch_sources: Sequence[ConsumedSource] = ()
        self._last_lease_extension_s = 0.0
        """When a lease was last extended. That keeps all workers of the connection from being forgotten."""

    @property
    def label(self) -> str:
        """The protocol and the address, which name the connection's flow in the scheduler."""
        return f"{self.protocol} {self.address}"

    def is_closing(self) -> bool:
        """Return whether the connection is known to be closed, so that a response would not reach the client."""
        return False

    def identity(self) -> tuple[str, str]:
        """Return the user and the client's name."""
        return self.user, self.client_name

    @property
    def idle_s(self) -> float:
        """The seconds since the connection was last known to be open, or 0 if it is known to be open now."""
        return 0.0

    # -- observing ---------------------------------------------------------------------------------------------------

    def begin(self, request: Any) -> ConsumedSource | None:
        """Count a request in the connection's statistics, and return what it consumes from, if anything.

        Pass the result to ``end`` when the call or stream has ended.
        """
        if type(request) is broker_pb2.ProduceStreamRequest:
            for joined in request.more[:_JOINED_MAX]:
                self.begin(joined.produce)
            request = request.produce
        kind: type[Any] = type(request)
        if kind is broker_pb2.ProduceRequest or kind is exchanges_pb2.PublishRequest:
            self.published += request.batch.header.count or len(request.records)
            if kind is broker_pb2.ProduceRequest and request.parts:
                self.published += sum(len(part.record_set.records) for part in request.parts[:_JOINED_MAX])
            return None
        if kind is exchanges_pb2.PublishManyRequest:
            for item in request.items[:_JOINED_MAX]:
                self.begin(item.publish if item.HasField("publish") else item.produce)
            return None
        if kind is queue_pb2.ExtendRequest:
            self._last_lease_extension_s = self.now()
            return None
        source = _consumed_source_of(request)
        if source is None or len(source.topic) + len(source.group) + len(source.worker or "") > _NAMES_MAX:
            return None
        if (use := self._consumed_sources.get(source)) is None:
            if len(self._consumed_sources) >= SOURCES_MAX:
                return None
            use = self._consumed_sources[source] = _SourceUsage(0.0)
        use.in_flight += 1
        return source

    def end(self, source: ConsumedSource | None) -> None:
        """Record that a request which consumes from the topic or queue `source` has finished. Stop tracking that source
        if it has no other request in flight and has never had a successful response.
        """
        if source is not None:
            use = self._consumed_sources[source]
            use.in_flight -= 1
            if not use.in_flight and not use.last_s:
                del self._consumed_sources[source]

    def note_response(self, source: ConsumedSource | None, response: Any) -> None:
        """Count a successful response, or one message of a stream, in the connection's statistics."""
        if source is not None:
            self._consumed_sources[source].last_s = self.now()
        kind = type(response)
        if kind is broker_pb2.FetchResponse:
            self.delivered += len(response.records) + sum(batch.header.count for batch in response.batches)
        elif kind is queue_pb2.ReceiveResponse:
            self.delivered += len(response.messages)
        elif kind is queue_pb2.WorkResponse:
            self.delivered += len(response.messages.messages)
        elif kind is groups_pb2.PollResponse and (response.records or response.batches):
            self.delivered += len(response.records) + sum(batch.header.count for batch in response.batches)
            if source is not None and len(self._consumed_sources) < SOURCES_MAX:
                read = source._replace(topic=response.next.topic, partition=response.next.partition)
                self._consumed_sources.setdefault(read, _SourceUsage(0.0)).last_s = self.now()

    def note_heartbeat(self, group: str) -> None:
        """Record a group member's heartbeat that was handled without a call of the Groups service."""
        source = self.begin(groups_pb2.HeartbeatRequest(group=group))
        self.note_response(source, None)
        self.end(source)

    def begin_fetch(self, sources: Sequence[ConsumedSource]) -> None:
        """Record that a request for many partitions is in flight until ``end_fetch``. The client must be allowed to
        read them, and only one such request may be in flight.
        """
        self._in_flight_fetch_sources = sources

    def end_fetch(self, delivered: int) -> None:
        self._touch_fetch_sources(self.now())
        self._in_flight_fetch_sources = ()
        self.delivered += delivered

    def _touch_fetch_sources(self, now: float) -> None:
        sources = self._consumed_sources
        for source in self._in_flight_fetch_sources:
            if (use := sources.get(source)) is not None:
                use.last_s = now
            elif len(sources) < SOURCES_MAX:
                sources[source] = _SourceUsage(now)

    # -- reporting ---------------------------------------------------------------------------------------------------

    def sample(self) -> None:
        """Update the connection's message rates, and forget the topics and queues that it no longer reads."""
        now = self.now()
        self._touch_fetch_sources(now)
        then, published, delivered = self._last_rate_sample
        self._last_rate_sample, seconds = (now, self.published, self.delivered), max(1.0, now - then)
        self.published_per_s = (self.published - published) / seconds
        self.delivered_per_s = (self.delivered - delivered) / seconds
        self._consumed_sources = {
            source: use
            for source, use in self._consumed_sources.items()
            if use.in_flight
            or now - use.last_s < ACTIVE_S
            or (source.worker is not None and now - max(use.last_s, self._last_lease_extension_s) < WORKER_KEPT_S)
        }

    @property
    def is_consuming(self) -> bool:
        return bool(self._consumed_sources or self._in_flight_fetch_sources)

    def groups(self) -> set[str]:
        """Return the consumer groups in which the client has recently been a member."""
        return {
            source.group
            for source, use in self._consumed_sources.items()
            if source.group and source.worker is None and use.last_s
        }

    def channels(self) -> Iterator[ChannelState]:
        """Yield the connection's channels. Only AMQP has any."""
        return iter(())

    def consumers(self) -> Iterator[ConsumerState]:
        """Yield one consumer for each combination of topic, consumer group or work queue, and worker, including idle
        workers.
        """
        now = self.now()
        self._touch_fetch_sources(now)
        states: dict[tuple[str, str, str | None], ConsumerState] = {}
        for (topic, group, worker, partition), use in self._consumed_sources.items():
            idle_s = 0.0 if use.in_flight else now - use.last_s
            state = ConsumerState(topic, group, worker or "", worker is not None, idle_s=idle_s)
            state = states.setdefault((topic, group, worker), state)
            state.idle_s = min(state.idle_s, idle_s)
            if partition is not None:
                state.partitions.append(partition)
        return (state for state in states.values() if state.topic)


def _consumed_source_of(request: Any) -> ConsumedSource | None:
    kind = type(request)
    if kind is queue_pb2.WorkRequest or kind is broker_pb2.SubscribeRequest:
        if not request.HasField("subscription"):
            return None
        request = request.subscription
        kind = type(request)
    if kind is groups_pb2.PollRequest or kind is groups_pb2.HeartbeatRequest:
        return ConsumedSource("", request.group, None, None)  # only the response names a topic
    if kind is queue_pb2.ReceiveRequest:
        partition = request.partition if request.HasField("partition") else None
        return ConsumedSource(request.topic, request.group, request.worker, partition)
    if kind is broker_pb2.FetchRequest or kind is broker_pb2.Subscription:
        return ConsumedSource(request.topic, "", None, request.partition)
    return None
