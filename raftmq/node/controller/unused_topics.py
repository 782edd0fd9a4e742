"""Deletes topics that have not been used for as long as their `unused_ms` setting says.

Each node keeps in memory when a topic was last used *through that node*. When a topic may have expired, the controller
leader queries all nodes, and deletes the topic only if all of them agree. Otherwise it queries them again when the
topic could next expire. A use writes and sends nothing, and nothing runs at all while no topic has the setting.

Anything that could hide a use counts as one, so that a topic is never deleted too early:

- a node starts, or learns of the setting;
- a partition of the topic, or the controller, changes its leader or has none;
- a node does not respond. Once it is fenced, the topic counts as used when that node was last heard.

A reader that arrives between the responses and the deletion does not prevent the deletion. A `touch` does, because the
controller leader serializes it with its metadata changes.
"""

from __future__ import annotations

import asyncio
import struct
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import structlog

from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId, Term
from raftmq.core.metadata.events import Event, TopicDeleted
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.immutable_maps import differences
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.node.controller.controller import Controller
from raftmq.node.io_interfaces import Forward
from raftmq.node.peer_rpc_registry import PeerMethods
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.replica import Replica

_log = structlog.get_logger(__name__)

UNUSED_FOR = "raftmq.controller/UnusedFor"
"""The request is a list of topic ids, and the response has the idle milliseconds of each. All numbers are 8 bytes
long."""
LEAST_MS = 500
"""No topic is deleted sooner, whatever its setting says, because a reader needs a moment between two calls."""
PAUSE_MS = 100
"""The minimum time between two checks."""
WITHIN_MS = 1_000
"""The timeout for the responses of the nodes, and again for the deletion."""
AT_ONCE = 200
"""The maximum number of topics that are queried and deleted together."""


def _now_ms() -> int:
    return int(asyncio.get_running_loop().time() * 1000)


@dataclass(slots=True, eq=False)
class StreamPosition:
    """How far the consumer of an AMQP stream has read. It stores no offset, so only its node knows its lag."""

    topic: str
    offset: int
    """The offset of the first record that has not been delivered."""
    since_ms: int
    """When that record was appended or, if it has not been fetched yet, the earliest time at which that can be."""
    end_offset: int = 0
    """The end of the log at the last fetch."""


class Readers:
    """Tracks which topics are being read through this node, by topic name."""

    def __init__(self) -> None:
        self.present = Counter[str]()
        """The number of calls and streams in flight for each topic."""
        self.last_ms: dict[str, int] = {}
        """When each topic that has the setting was used last, by the event loop's clock."""
        self.streams: dict[StreamPosition, None] = {}

    def note_reader_joined(self, topic: str) -> None:
        self.present[topic] += 1

    def note_reader_left(self, topic: str) -> None:
        self.present[topic] -= 1
        if not self.present[topic]:
            del self.present[topic]
        self.note_use(topic)

    def note_use(self, topic: str) -> None:
        if topic in self.last_ms:
            self.last_ms[topic] = _now_ms()


class UnusedTopics:
    """Finds and deletes expired topics on the controller leader, and reports idle times on every node.

    Call ``on_metadata_changed`` for every change of the metadata, and ``on_progress`` for every change of a local
    replica.
    """

    def __init__(self, controller: Controller, replicas: LocalReplicas, forward: Forward, readers: Readers) -> None:
        self._controller = controller
        self._replicas = replicas
        self._forward = forward
        self._readers = readers
        self._partitions: dict[GroupId, str] = {}
        """The partitions of the topics that have the setting."""
        self._last_seen_leaders: dict[GroupId, tuple[NodeId, Term] | None] = {}
        """The last seen leaders of these partitions and of the controller."""
        self._partitions_with_leases: set[GroupId] = set()
        self._controller_changed_ms = 0
        """When the controller last changed its leader."""
        self._earliest_expiry_ms: dict[str, int] = {}
        """The earliest time at which each topic can expire, according to the other nodes."""
        self._wake_event = asyncio.Event()
        self.peer_methods = PeerMethods({UNUSED_FOR: self.handle})

    # -- local activity ----------------------------------------------------------------------------------------------

    def on_metadata_changed(self, before: MetadataImage, image: MetadataImage) -> None:
        changed = differences(before.topics, image.topics)
        for old, _ in changed:
            if old is not None and old.unused_ms:
                del self._readers.last_ms[old.name]
                self._earliest_expiry_ms.pop(old.name, None)
                for partition in old.partitions:
                    del self._partitions[partition.group]
                    self._last_seen_leaders.pop(partition.group, None)
                    self._partitions_with_leases.discard(partition.group)
        for _, new in changed:
            if new is not None and new.unused_ms:
                self._readers.last_ms[new.name] = _now_ms()
                self._partitions.update((partition.group, new.name) for partition in new.partitions)
                self._partitions_with_leases.update(
                    filter(self._has_leases, (partition.group for partition in new.partitions))
                )
                self._wake_event.set()

    def on_progress(self, replica: Replica) -> None:
        """Record that a local replica has applied entries or changed its leader."""
        if replica.id == CONTROLLER_GROUP:
            if self._has_new_leader(replica.id):
                self._controller_changed_ms = _now_ms()
                self._wake_event.set()
        elif replica.id in self._partitions:
            if self._has_new_leader(replica.id) or replica.id in self._partitions_with_leases:
                self._readers.note_use(self._partitions[replica.id])
            (
                self._partitions_with_leases.add
                if self._has_leases(replica.id)
                else self._partitions_with_leases.discard
            )(replica.id)

    def _has_new_leader(self, group_id: GroupId) -> bool:
        before, self._last_seen_leaders[group_id] = (
            self._last_seen_leaders.get(group_id),
            self._replicas.leader_of(group_id),
        )
        return before != self._last_seen_leaders[group_id]

    def _has_leases(self, group_id: GroupId) -> bool:
        replica = self._replicas.group(group_id)
        if replica is None or not isinstance(replica.machine, PartitionMachine):
            return False
        return any(queue.leases.outstanding for queue in replica.machine.queues.groups.values())

    def _idle_ms(self, topic: TopicRecord | None) -> int:
        """Return for how many milliseconds `topic` has been idle, as far as this node knows."""
        if topic is None or topic.name not in self._readers.last_ms or topic.name in self._readers.present:
            return 0
        groups = [partition.group for partition in topic.partitions]
        if any(group in self._partitions_with_leases or self._replicas.leader_of(group) is None for group in groups):
            return 0
        return _now_ms() - max(self._readers.last_ms[topic.name], self._controller_changed_ms)

    async def handle(self, request: bytes, _timeout_ms: int) -> bytes:
        """Report the idle time of each requested topic. Raises InvalidArgument."""
        if len(request) % 8:
            raise InvalidArgument(f"the {UNUSED_FOR} request is malformed")
        image = self._controller.image
        return _pack_numbers([self._idle_ms(image.topic_by_id(topic_id)) for topic_id in _unpack_numbers(request)])

    # -- as the controller's leader ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Delete expired topics while this node leads the controller, until cancelled."""
        while True:
            self._wake_event.clear()
            due = self._expiry_times() if self._replicas.leads(CONTROLLER_GROUP) else []
            over = [topic for at_ms, topic in due if at_ms <= _now_ms()][:AT_ONCE]
            if over:
                try:
                    await self._delete_unused(over)
                except RaftmqError as error:
                    _log.info("unused topics stay for now", reason=error.reason, detail=error.message)
                    await asyncio.sleep(WITHIN_MS / 1000)
            else:
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(min((at_ms / 1000 for at_ms, _ in due), default=None)):
                        await self._wake_event.wait()
            await asyncio.sleep(PAUSE_MS / 1000)

    def _expiry_times(self) -> list[tuple[int, TopicRecord]]:
        """Return each topic that has `unused_ms` set, with the earliest time at which it can expire."""
        topics = self._controller.image.topics
        return [
            (
                max(
                    max(last_ms, self._controller_changed_ms) + _idle_limit_ms(topic),
                    self._earliest_expiry_ms.get(name, 0),
                ),
                topic,
            )
            for name, last_ms in self._readers.last_ms.items()
            if (topic := topics.get(name)) is not None and topic.unused_ms
        ]

    async def _delete_unused(self, topics: Sequence[TopicRecord]) -> None:
        """Delete each of `topics` that has been idle for long enough on every node, including nodes that are down.
        Raises RaftmqError."""
        nodes = sorted(self._controller.image.nodes.values(), key=lambda node: node.id)
        asked_ms = _now_ms()
        request = _pack_numbers([topic.topic_id for topic in topics])
        live_nodes = [node.id.node for node in nodes if not node.fenced]
        answers = await asyncio.gather(*(self._fetch_idle_times(node, request) for node in live_nodes))
        down_ms = [self._controller.node_silence_ms(node.id.node) for node in nodes if node.fenced]
        unused: list[TopicRecord] = []
        for topic, *for_ms in zip(topics, *answers, strict=True):
            leaders = (self._replicas.leader_of(partition.group) for partition in topic.partitions)
            is_led = all(leader is not None and leader[0] in live_nodes for leader in leaders)
            left_ms = _idle_limit_ms(topic) - (min(for_ms + down_ms) if is_led else 0)
            if left_ms <= 0:
                unused.append(topic)
            elif topic.name in self._readers.last_ms:
                self._earliest_expiry_ms[topic.name] = asked_ms + left_ms

        deleted: list[TopicRecord] = []

        def delete(image: MetadataImage) -> list[Event]:
            unchanged = (topic for topic in unused if image.topics.get(topic.name) is topic)
            deleted[:] = [topic for topic in unchanged if self._idle_ms(topic) >= _idle_limit_ms(topic)]
            return [TopicDeleted(topic.topic_id) for topic in deleted]

        if unused:
            await self._controller.decide(delete, WITHIN_MS)
        for topic in deleted:
            _log.info("deleted a topic that was not used", topic=topic.name, unused_ms=topic.unused_ms)

    async def _fetch_idle_times(self, node: NodeId, request: bytes) -> Sequence[int]:
        if node == self._controller.node_id:
            return _unpack_numbers(await self.handle(request, WITHIN_MS))
        return _unpack_numbers(await self._forward(node, UNUSED_FOR, request, WITHIN_MS))


def _idle_limit_ms(topic: TopicRecord) -> int:
    return max(topic.unused_ms, LEAST_MS)


def _pack_numbers(numbers: Sequence[int]) -> bytes:
    return struct.pack(f">{len(numbers)}Q", *numbers)


def _unpack_numbers(data: bytes) -> Sequence[int]:
    return struct.unpack(f">{len(data) // 8}Q", data)
