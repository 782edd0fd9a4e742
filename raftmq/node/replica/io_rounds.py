"""The output of one pass over a node's replicas: the disk writes, messages and disk reads for the I/O driver or the
simulator to execute.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import islice

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, ReplicaId, Term
from raftmq.core.raft.config import RaftConfig
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import Channel, Frame, GroupMessage, Transport, WriteOp

AT_ONCE = 16
"""Number of waiting groups that retry per link and round."""
APPLY_PER_ROUND = RaftConfig().max_inflight_entries
"""Number of entries that the replicas of a node may apply from their backlogs in one round, before the event loop
serves heartbeats and clients again. It equals a follower's replication window, so a replica that catches up alone
applies entries as fast as it receives them."""
APPLY_PER_REPLICA = 32
"""Number of entries that a replica may apply in any round, so that another replica's backlog cannot starve it."""
SMALL_APPEND_BYTES = 16 * 1024
"""Appends up to this size are sent even to a node whose disk is behind, so that large ones cannot block them."""

HasRoom = Callable[[NodeId, Channel, int], bool]
"""The signature of ``io_interfaces.Transport.has_room``."""


class LinkFlowControl:
    """Flow control for this node's links to its peers, shared by all Raft groups that have entries to send.

    Each group has its own window and knows nothing of the others. A node that comes back is behind in all groups at
    once, and no send queue can hold what they would send together. The stream would be reset with everything queued in
    it, and the entries would be read and encoded again and again. So a leader checks for capacity before it reads or
    sends entries:

        entries to send ──takes──> sent
                            └──> an empty append; waits ──capacity is free──> retries, a few groups at a time
    """

    def __init__(
        self, has_room: HasRoom = lambda *_: True, is_backlogged: Callable[[NodeId], bool] = lambda _: False
    ) -> None:
        self._has_room = has_room
        self._is_backlogged = is_backlogged
        self._round_bytes: defaultdict[tuple[NodeId, Channel], int] = defaultdict(int)
        """Bytes that this round is going to send."""
        self._waiting_groups_by_link: dict[tuple[NodeId, Channel, bool], dict[GroupId, None]] = {}
        """The groups that are waiting for each link, in order of arrival. The urgent ones have a list of their own."""
        self._served_urgency_by_link: dict[tuple[NodeId, Channel], bool] = {}
        """The links that serve a waiting list in this round, and whether it is the urgent one."""

    def has_capacity(
        self, group: GroupId, node: NodeId, channel: Channel, size: int = SMALL_APPEND_BYTES + 1, urgent: bool = False
    ) -> bool:
        """Return whether the link to `node` has capacity for `size` more bytes of log entries. If not, the Raft group
        `group` is put on a waiting list, and ``begin`` returns it once there is capacity. The `urgent` groups, whose
        producers may wait for the follower, take turns with those that are catching up, so that neither kind starves.
        """
        if (
            self._has_room(node, channel, self._round_bytes[node, channel])
            and (size <= SMALL_APPEND_BYTES or not self._is_backlogged(node))
            and (not self._served_urgency_by_link or urgent or not self._served_urgency_by_link.get((node, channel)))
        ):
            return True
        self._waiting_groups_by_link.setdefault((node, channel, urgent), {})[group] = None
        return False

    def fill(self, node: NodeId, channel: Channel, size: int) -> None:
        """Count `size` bytes that are about to be sent to `node` against the capacity of its link."""
        self._round_bytes[node, channel] += size

    @property
    def can_resume(self) -> bool:
        """Whether a group waits for a link that has capacity again."""
        return bool(self._waiting_groups_by_link and self._resumable_links())

    def _resumable_links(self) -> list[tuple[NodeId, Channel, bool]]:
        return [
            key
            for key in self._waiting_groups_by_link
            if self._has_room(*key[:2], 0) and not self._is_backlogged(key[0])
        ]

    def begin(self) -> list[GroupId]:
        """Begin a pass over the replicas, and return the waiting Raft groups whose turn it is. The bytes of the
        previous pass are in the send queues by now.
        """
        self._round_bytes.clear()
        self._served_urgency_by_link = {}
        if not self._waiting_groups_by_link:
            return []
        groups: list[GroupId] = []
        for node, channel, urgent in self._resumable_links():
            if self._served_urgency_by_link.setdefault((node, channel), urgent) is urgent:
                waiting = self._waiting_groups_by_link.pop((node, channel, urgent))
                first = list(islice(waiting, AT_ONCE))
                for group in first:
                    del waiting[group]
                if waiting:
                    self._waiting_groups_by_link[node, channel, urgent] = waiting  # behind the link's other list
                groups += first
        return groups


@frozen
class ReadOrder:
    """A request to read entries from disk, off the event loop, and pass them to ``ReplicaManager.read_done``.

    ``reader`` is the follower that needs them, or None for the state machine.
    """

    group: GroupId
    generation: Generation
    first: LogIndex
    last: LogIndex
    max_bytes: int
    reader: ReplicaId | None
    epoch: int
    """The epoch of the group's ``ReadBackBuffers``, which changes when the log is truncated."""


@frozen
class PersistMark:
    """The log position of one replica that a write batch makes durable. It is reported to ``RaftNode.on_persisted``
    after the sync.
    """

    group: GroupId
    generation: Generation
    term: Term
    index: LogIndex


class Round:
    """One batch of disk writes, and the actions that must wait until it is durable.

    Rounds are written and become durable in the order in which they were made; several may share one write and one
    sync. A round with ``must_sync`` False carries derived state only: it may become durable at any later time.
    """

    installed: tuple[tuple[GroupId, Generation], ...] = ()
    """The replicas that resume from a snapshot once the round is durable, each with its new generation."""
    written: tuple[Callable[[], None], ...] = ()
    """Callbacks to run when the round is written, whether or not it is durable."""
    queued_at = 0.0
    """When the driver queued it for the storage thread, by that driver's clock in seconds."""
    entry_bytes = 0
    """The size of its log entries. Its other writes are small."""

    def __init__(
        self, number: int, ops: Iterable[WriteOp] = (), marks: Iterable[PersistMark] = (), must_sync: bool = False
    ) -> None:
        self.number = number
        self.ops = [*ops]
        self.marks = [*marks]
        self.after: list[tuple[NodeId, GroupMessage]] = []
        """Messages that must wait until the round is durable."""
        self.must_sync = must_sync

    @property
    def is_empty(self) -> bool:
        """Whether this batch has no disk writes and nothing waits for it."""
        return not (self.ops or self.marks or self.after or self.written)


class RoundOutput:
    """Collects the disk writes, disk reads and messages of one pass over a node's replicas. Messages are sent in one
    frame per node and channel.
    """

    _applies_left = APPLY_PER_ROUND

    def __init__(self, number: int, links: LinkFlowControl | None = None) -> None:
        self.links = links or LinkFlowControl()
        self.round = Round(number)
        self.reads: list[ReadOrder] = []
        self._messages: dict[tuple[NodeId, Channel], list[GroupMessage]] = {}

    def reserve_applies(self, backlog: int) -> int:
        """Return how many of a replica's `backlog` of committed entries it may apply in this round."""
        allowed = min(backlog, max(self._applies_left, APPLY_PER_REPLICA))
        self._applies_left -= allowed
        return allowed

    def send(self, node: NodeId, message: GroupMessage, channel: Channel = Channel.RAFT) -> None:
        self._messages.setdefault((node, channel), []).append(message)

    def send_frames(self, transport: Transport) -> None:
        """Send the messages gathered so far, in one frame per node and channel, in a fixed order."""
        for node, channel in sorted(self._messages):
            transport.send(node, channel, Frame(messages=tuple(self._messages[node, channel])))


@frozen
class ReadResult:
    """The log entries that were read from disk for a read request (``ReadOrder``)."""

    order: ReadOrder
    entries: tuple[LogEntry, ...]
