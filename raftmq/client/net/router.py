"""Caches cluster metadata (nodes, topics, leaders and the time), and routes requests to the right node.

The metadata may be stale at any time. That costs a forwarded request but never correctness, because every node
forwards. Responses are merged by two monotonic numbers: the metadata version for topics and nodes, and the leader epoch
for each partition.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from raftmq.client.net import protobuf_conversion
from raftmq.client.net.connection import Address, CallSize, ConnectionPool, NodeChannel
from raftmq.client.net.event_loop import SingleFlight
from raftmq.client.retry import RetryCheck, RetryPolicy, may_retry_read, may_retry_write, most_informative_error
from raftmq.client.types import NodeDescription, TopicDescription
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.rpc import Method
from raftmq.errors import (
    DeadlineExceeded,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    Unauthenticated,
    Unavailable,
    UnknownNode,
    UnknownProducer,
    UnknownTopic,
)
from raftmq.v1 import broker_pb2, types_pb2


class ClusterClock:
    """Estimates the current time on the cluster's clock from the timestamps that nodes report.

    Nodes report the time with their metadata. Between reports, the clock advances by ``elapsed_ms``, which neither
    users nor time servers can set.
    """

    def __init__(self) -> None:
        self._ahead_ms: float | None = None
        """How far the cluster's time is ahead of ``elapsed_ms``, or None until a node has reported the time."""

    def synchronize(self, time_ms: int, asked_ms: float) -> None:
        """Set the estimated cluster time from a node's timestamp, `time_ms`. `asked_ms` is the local monotonic time
        (``elapsed_ms``) at which the request was sent.

        This clock is then never behind the node's, and ahead by at most the round trip, so a delayed record is never
        delivered early. A `time_ms` of 0 means that the node's version does not report the time.
        """
        if time_ms:
            self._ahead_ms = time_ms - asked_ms

    def time_ms(self) -> int:
        """Return the cluster's time in Unix milliseconds, or the local time until a node has reported it."""
        return round(time.time() * 1000 if self._ahead_ms is None else elapsed_ms() + self._ahead_ms)


def elapsed_ms() -> float:
    """Return monotonic milliseconds that include system sleep, where the platform has such a clock."""
    clock = getattr(time, "CLOCK_BOOTTIME", None)
    return (time.monotonic() if clock is None else time.clock_gettime(clock)) * 1000


REQUEST_TIMEOUT_MS = 3_000
REFRESH_EVERY_S = 0.1
QUICK_TIMEOUT_MS = 700
"""A node that takes longer than this may be frozen, so it is tried again only after all other nodes."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The known leader of a partition, with its epoch."""

    node_id: int | None
    """The leader's node id, or None if no leader is known."""
    epoch: int


_NO_LEADER = Leader(None, 0)


class ClusterImage:
    """The client's view of the cluster, merged from the responses of nodes. It does no I/O."""

    def __init__(self) -> None:
        self.cluster_id = ""
        self.version = 0
        self.nodes: dict[int, NodeDescription] = {}
        self.topics: dict[str, TopicDescription] = {}
        self._leaders: dict[tuple[str, int], Leader] = {}

    def merge(self, response: broker_pb2.GetMetadataResponse) -> None:
        """Merge the newer metadata from `response` into this view. Raises PreconditionFailed if the response comes from
        another cluster.
        """
        self.check_cluster(response.header.cluster_id)
        if response.metadata_version >= self.version:
            self.version = response.metadata_version
            self.nodes = {n.node_id: protobuf_conversion.node(n) for n in response.nodes}
            topics = {t.name: protobuf_conversion.topic(t) for t in response.topics}
            self._forget_deleted_topic_leaders(topics)
            self.topics = topics
        for topic in response.topics:
            cached_topic = self.topics.get(topic.name)
            if cached_topic is None or cached_topic.topic_id != topic.topic_id:
                continue
            for p in topic.partitions:
                self.note_leader(topic.name, p.partition, p.leader_node_id or None, p.leader_epoch)

    def note_topic(self, name: str, topic: broker_pb2.TopicInfo | None, version: int) -> None:
        """Update the cached metadata after a topic was created or, if `topic` is None, deleted at metadata `version`.

        Older responses are ignored from then on.
        """
        assert version > self.version
        self.version, self.topics = version, dict(self.topics)
        for p in old.partitions if (old := self.topics.pop(name, None)) else ():
            self._leaders.pop((name, p.partition), None)
        if topic is not None:
            self.topics[name] = protobuf_conversion.topic(topic)
            for new in topic.partitions:
                self.note_leader(name, new.partition, new.leader_node_id or None, new.leader_epoch)

    def check_cluster(self, cluster_id: str) -> None:
        """Check that a response comes from the same cluster as all earlier ones. Raises PreconditionFailed
        otherwise."""
        if not self.cluster_id:
            self.cluster_id = cluster_id
        elif cluster_id and cluster_id != self.cluster_id:
            raise PreconditionFailed(
                f"this client is connected to cluster {self.cluster_id}, but a node of cluster {cluster_id} answered: "
                "check that all addresses belong to one cluster",
                outcome=Outcome.UNKNOWN,
            )

    def note_leader(self, topic: str, partition: int, node_id: int | None, epoch: int) -> None:
        """Record a partition's leader. Older epochs are ignored, and a known leader is not replaced within an epoch."""
        cached_leader = self._leaders.get((topic, partition))
        if (
            cached_leader is None
            or epoch > cached_leader.epoch
            or (epoch == cached_leader.epoch and cached_leader.node_id is None)
        ):
            self._leaders[topic, partition] = Leader(node_id, epoch)

    def leader(self, topic: str, partition: int) -> Leader:
        return self._leaders.get((topic, partition), _NO_LEADER)

    def has_new_partitions(self, topic: str, partitions: int) -> bool:
        """Return whether a node has reported more partitions for `topic` than the cached metadata has."""
        cached_topic = self.topics.get(topic)
        return cached_topic is not None and len(cached_topic.partitions) < partitions

    def topic_id(self, topic: str) -> int | None:
        """Return the id of the topic that now has this name, or None. A recreated topic has a new id."""
        cached_topic = self.topics.get(topic)
        return None if cached_topic is None else cached_topic.topic_id

    def has_partition(self, topic: str, partition: int) -> bool:
        cached_topic = self.topics.get(topic)
        return cached_topic is not None and partition < len(cached_topic.partitions)

    def _forget_deleted_topic_leaders(self, topics: dict[str, TopicDescription]) -> None:
        """Forget the cached leaders of deleted topics. A recreated topic restarts its leader epochs, so they must not
        be compared with the old ones.
        """
        for name, old in self.topics.items():
            new = topics.get(name)
            if new is None or new.topic_id != old.topic_id:
                for p in old.partitions:
                    self._leaders.pop((name, p.partition), None)


class MetadataCache:
    """Keeps a `ClusterImage` up to date. Concurrent callers share one refresh."""

    def __init__(self, pool: ConnectionPool, bootstrap: Sequence[Address] | Callable[[], Sequence[Address]]) -> None:
        """Create an empty cache. If `bootstrap` is a function, it is called when a channel is first needed."""
        self.image = ClusterImage()
        self.clock = ClusterClock()
        self._pool = pool
        self._bootstrap = bootstrap
        self.watchers: set[Callable[[], None]] = set()
        """The callbacks to run, in no particular order, after the cached topics have changed."""
        self.is_lazy = False
        """Whether the client opens without the cluster, so that the first response must prompt a refresh."""
        self._shared_refresh = SingleFlight("raftmq-metadata", self._refresh)
        self._refreshed_at = 0.0
        """When `refresh_soon` last started a refresh, by the event loop's clock."""
        self._round_robin_index = 0

    def check_loop(self) -> None:
        """Raise RuntimeError unless the caller runs in the client's event loop."""
        self._pool.check()

    def channels(self, turn: int | None = None) -> list[NodeChannel]:
        """Return channels to all known nodes in rotating order, with those that have just failed last."""
        nodes = [self._pool.channel_for_advertised(n.host, n.port) for _, n in sorted(self.image.nodes.items())]
        if nodes:
            if turn is None:
                turn = self._round_robin_index = (self._round_robin_index + 1) % len(nodes)
            nodes = nodes[turn % len(nodes) :] + nodes[: turn % len(nodes)]
        if callable(self._bootstrap):
            self._bootstrap = self._bootstrap()
        nodes += [self._pool.channel_at(address) for address in self._bootstrap]
        return sorted(dict.fromkeys(nodes), key=lambda channel: channel.is_avoided)

    def node(self, node_id: int) -> NodeChannel:
        """Return the channel to a node. Raises UnknownNode."""
        node = self.image.nodes.get(node_id)
        if node is None:
            raise UnknownNode(f"this cluster has no node {node_id}: its nodes are {sorted(self.image.nodes)}")
        return self._pool.channel_for_advertised(node.host, node.port)

    def channel_to_node(self, node: NodeDescription) -> NodeChannel:
        """Return the channel to the host and port that `node` advertises."""
        return self._pool.channel_for_advertised(node.host, node.port)

    async def refresh(self, timeout_ms: int | None = None) -> None:
        """Refresh the cached cluster metadata from any node.

        Raises the most telling error if no node answers. Raises TimeoutError after `timeout_ms`, but the refresh then
        continues, and a later caller may still get its result.
        """
        self._pool.check()
        await self._shared_refresh.result(timeout_ms)

    def refresh_soon(self) -> None:
        """Refresh the metadata in the background, at most once per `REFRESH_EVERY_S`. A refresh may have to be
        repeated, because the responding node may lag behind.
        """
        now = asyncio.get_running_loop().time()
        if now >= self._refreshed_at + REFRESH_EVERY_S:
            self._refreshed_at = now
            self._shared_refresh.start()

    async def topic(self, name: str, partitions: Sequence[int] | None = None) -> TopicDescription:
        """Return the description of a topic. The cache is refreshed first if it lacks one of `partitions`.

        Raises UnknownTopic only when every node that answers lacks the topic: some nodes may be behind the node that
        created it. When no node answers, raises the most telling error.
        """
        cached_topic = self.image.topics.get(name)
        if cached_topic is None or any(
            number not in range(len(cached_topic.partitions)) for number in partitions or ()
        ):
            await self.refresh()
        for channel in self.channels():
            if name in self.image.topics:
                break
            with contextlib.suppress(RaftmqError):  # A node has answered: others' failures say nothing about the topic.
                await self._fetch_metadata(channel)
        if name not in self.image.topics:
            raise UnknownTopic(f"topic {name!r} does not exist", field="topic")
        return self.image.topics[name]

    def learn(self, name: str, topic: broker_pb2.TopicInfo | None, version: int) -> bool:
        """Update the cached metadata with a topic change that this client made, which avoids fetching all topics again.

        Returns False if the metadata still needs a refresh.
        """
        if not self.image.nodes or version <= self.image.version:
            return False
        self.image.note_topic(name, topic, version)
        for watcher in tuple(self.watchers):
            watcher()
        return True

    async def close(self) -> None:
        await self._shared_refresh.close()

    async def _refresh(self) -> None:
        errors: list[RaftmqError] = [Unavailable("no node is known", outcome=Outcome.NOT_APPLIED)]
        loop = asyncio.get_running_loop()
        channels = self.channels()
        for timeout_ms in (QUICK_TIMEOUT_MS, REQUEST_TIMEOUT_MS):
            slow: list[NodeChannel] = []
            for channel in channels:
                asked = loop.time()
                try:
                    await self._fetch_metadata(channel, timeout_ms)
                except Unauthenticated:
                    raise  # all nodes know the same users, and count failed logins
                except RaftmqError as error:
                    errors.append(error)
                    if loop.time() - asked >= timeout_ms / 1000:
                        slow.append(channel)
                else:
                    return
            channels = slow
        raise most_informative_error(*errors)

    async def _fetch_metadata(self, channel: NodeChannel, timeout_ms: int = REQUEST_TIMEOUT_MS) -> None:
        asked_ms = elapsed_ms()
        response = await channel.call(rpc_methods.GET_METADATA, broker_pb2.GetMetadataRequest(), timeout_ms=timeout_ms)
        topics = self.image.topics
        self.image.merge(response)
        self.clock.synchronize(response.time_ms, asked_ms)
        if self.image.topics is not topics:
            for watcher in tuple(self.watchers):
                watcher()


class HasHeader(Protocol):
    """Any raftmq response, all of which have a header."""

    @property
    def header(self) -> types_pb2.ResponseHeader: ...


SHARES = 3
"""A retriable request waits for each unresponsive node for at most 1 / SHARES of its timeout."""


class Router:
    """Sends requests to nodes, and updates the metadata from their responses."""

    def __init__(self, metadata: MetadataCache, policy: RetryPolicy) -> None:
        self.metadata = metadata
        self.policy = policy
        self.sentries: set[tuple[str, int | None]] = set()
        """The (topic, node) pairs that have a short long poll in flight as a sign of life. See ``PartitionFetcher``."""

    async def to_partition[Request, Reply: HasHeader](
        self,
        topic: str,
        partition: int,
        method: Method[Request, Reply],
        request: Request,
        *,
        timeout_ms: int,
        left_ms: int | None = None,
        rack: str = "",
        load: CallSize | None = None,
    ) -> Reply:
        """Send a request, without retries, to a partition's leader or, if `rack` is set, to an in-sync replica there.

        If the error shows that the metadata is stale, it is refreshed before the error is raised, so that the next
        attempt goes to the right node. The refresh must end within `left_ms` of the start of this call, or twice
        `timeout_ms` if that is None. See `NodeChannel.call` for `load`.
        """
        until = asyncio.get_running_loop().time() + (2 * timeout_ms if left_ms is None else left_ms) / 1000
        channel = (self._channel_in_rack(rack, topic, partition) if rack else None) or self.channel_for(
            topic, partition
        )
        response = channel.call(method, request, timeout_ms=timeout_ms, load=load)
        return await self._learn_from_response(topic, partition, response, until)

    async def produce(
        self, request: broker_pb2.ProduceRequest, *, timeout_ms: int, left_ms: int, stream: bool, load: CallSize | None
    ) -> broker_pb2.ProduceResponse:
        """Send a Produce request to the partition leader without retries, as a unary call or, if `stream` is set, on
        the shared stream. An error that indicates stale metadata triggers a refresh.
        """
        topic = request.topic
        partition = request.partition
        if not stream:
            return await self.to_partition(
                topic,
                partition,
                rpc_methods.PRODUCE,
                request,
                timeout_ms=timeout_ms,
                left_ms=left_ms,
                load=load,
            )
        until = asyncio.get_running_loop().time() + left_ms / 1000
        channel = self.channel_for(topic, partition)
        return await self._learn_from_response(
            topic, partition, channel.produce(request, timeout_ms=timeout_ms, load=load), until
        )

    async def _learn_from_response[Reply: HasHeader](
        self, topic: str, partition: int, response: Awaitable[Reply], until: float
    ) -> Reply:
        try:
            reply = await response
        except RaftmqError as error:
            await self.refresh_after(error, until)
            raise
        self.learn(topic, partition, reply.header)
        return reply

    async def refresh_after(self, error: RaftmqError, until: float) -> None:
        """Refresh the metadata if `error` suggests that it is stale. `until` is a deadline in event loop time."""
        # A node that does not know the producer may lead another topic of the same name, or may no longer be the
        # leader.
        is_doubtful = isinstance(error, (DeadlineExceeded, UnknownProducer))
        if error.refresh_metadata or grpc_status.is_transport_error(error) or is_doubtful:
            await self.refresh_quietly(int((until - asyncio.get_running_loop().time()) * 1000))

    def learn(self, topic: str, partition: int, header: types_pb2.ResponseHeader) -> None:
        """Update the metadata from a partition's response. Raises PreconditionFailed if another cluster sent it."""
        image = self.metadata.image
        image.check_cluster(header.cluster_id)
        if header.leader_node_id:
            image.note_leader(topic, partition, header.leader_node_id, header.leader_epoch)
        if image.has_new_partitions(topic, header.topic_partitions):
            self.metadata.refresh_soon()

    async def send_to_any_node[Request, Reply: HasHeader](
        self,
        method: Method[Request, Reply],
        request: Request,
        *,
        timeout_ms: int,
        judge: RetryCheck,
        turn: int | None = None,
    ) -> Reply:
        """Try a request on one node after another until it succeeds or `timeout_ms` passes. The predicate `judge`
        decides whether an error is retried. Requests with the same `turn` begin with the same node.

        If `judge` allows a retry after a timeout, no node gets more than a third of the time. Raises the last error,
        unless that only says that a node is unreachable and another node gave a better reason.
        """
        best_error: RaftmqError | None = None
        deadline = asyncio.get_running_loop().time() + timeout_ms / 1000
        share_ms = timeout_ms // SHARES if judge(DeadlineExceeded("no answer")) else timeout_ms
        tries: Counter[NodeChannel] = Counter()

        async def attempt() -> Reply:
            nonlocal best_error, turn
            left_ms = int((deadline - asyncio.get_running_loop().time()) * 1000)
            channels = self.metadata.channels(turn)
            # Known nodes rotate, but bootstrap addresses always come in the same order.
            channel = channels[0] if self.metadata.image.nodes else min(channels, key=tries.__getitem__)
            tries[channel] += 1
            turn = None if turn is None else turn + 1
            try:
                reply = await channel.call(method, request, timeout_ms=max(1, min(left_ms, share_ms)))
            except RaftmqError as error:
                best_error = error if best_error is None else most_informative_error(best_error, error)
                raise
            self.metadata.image.check_cluster(reply.header.cluster_id)
            if self.metadata.is_lazy and not self.metadata.image.nodes:
                self.metadata.refresh_soon()
            return reply

        try:
            return await self.policy.call(attempt, judge, timeout_ms=timeout_ms)
        except Unavailable as error:
            # If most nodes are down, the last one tried is probably down too. A missing quorum is the more useful
            # error.
            if (
                best_error is None
                or error.outcome is not Outcome.NOT_APPLIED
                or most_informative_error(best_error, error) is error
            ):
                raise
            raise best_error from None

    async def refresh_quietly(self, timeout_ms: int | None = None) -> None:
        """Refresh the metadata, and ignore any failure, so that it does not hide the error that prompted the
        refresh.
        """
        with contextlib.suppress(RaftmqError, TimeoutError):
            await self.metadata.refresh(None if timeout_ms is None else max(0, timeout_ms))

    async def refresh_if_topic_changed(self, topic: str, timeout_ms: int) -> None:
        """Refresh the metadata if a topic's id or partition count has changed, and ignore any failure.

        Asking for one topic is much cheaper than a refresh, which fetches all.
        """
        image = self.metadata.image
        request = broker_pb2.GetMetadataRequest(topics=[topic])
        with contextlib.suppress(RaftmqError, TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                response = await self.send_to_any_node(
                    rpc_methods.GET_METADATA, request, timeout_ms=timeout_ms, judge=lambda error: error.retriable
                )
                for described in response.topics:
                    if described.topic_id != image.topic_id(topic) or image.has_new_partitions(
                        topic, len(described.partitions)
                    ):
                        await self.metadata.refresh()

    def _channel_in_rack(self, rack: str, topic: str, partition: int) -> NodeChannel | None:
        """Return the channel to an in-sync replica in `rack`, preferring the leader, or None if there is none.

        If the metadata is stale and the replica is no longer in sync, its node asks the leader.
        """
        image = self.metadata.image
        leader = image.leader(topic, partition).node_id
        cached_topic = image.topics.get(topic)
        described = (
            [] if cached_topic is None else [info for info in cached_topic.partitions if info.partition == partition]
        )
        near = [
            node
            for info in described
            for node in (*((leader,) if leader is not None else ()), *info.in_sync)
            if node in image.nodes and image.nodes[node].rack == rack
        ]
        channels = [self.metadata.node(node) for node in near]
        return next((channel for channel in channels if not channel.is_avoided), None)

    def channel_for(self, topic: str, partition: int) -> NodeChannel:
        """Return the channel to a partition's leader, or to another node if the leader is unknown or has failed
        recently.
        """
        leader = self.metadata.image.leader(topic, partition).node_id
        others = self.metadata.channels
        if leader is None or leader not in self.metadata.image.nodes:
            return others()[0]
        channel = self.metadata.node(leader)
        if not channel.is_avoided:
            return channel
        detour = others()[0]
        return channel if detour.is_avoided else detour


DEFAULT_TIMEOUT_MS = 15_000


class AdminApiBase:
    """The base class of administration APIs such as ``client.admin``, whose requests any node can handle."""

    def __init__(self, router: Router) -> None:
        self._router = router

    async def _read[Request, Reply: HasHeader](
        self, method: Method[Request, Reply], request: Request, timeout_ms: int
    ) -> Reply:
        return await self._router.send_to_any_node(method, request, timeout_ms=timeout_ms, judge=may_retry_read)

    async def _write[Request, Reply: HasHeader](
        self, method: Method[Request, Reply], request: Request, timeout_ms: int
    ) -> Reply:
        """Send a request that changes the cluster, and retry it only if it certainly was not applied."""
        return await self._router.send_to_any_node(method, request, timeout_ms=timeout_ms, judge=may_retry_write)
