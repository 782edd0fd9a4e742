"""What one pass over the groups wants done: collected here, executed by the driver (or by a simulator)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

from raftmq.common.frozen import frozen
from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, ReplicaId, Term
from raftmq.core.records.entry import LogEntry
from raftmq.node.interfaces import Channel, Frame, GroupMessage, WriteOp

AT_ONCE = 16
"""So many groups ask again in one round, for each link."""

HasRoom = Callable[[NodeId, Channel, int], bool]
"""``interfaces.Transport.has_room``."""


class LinkFlowControl:
    """Flow control of one node's links to the others, among the groups that have entries to send there.

    Every group has a window of its own, and knows nothing of the others. A node that comes back is behind in all of
    them at once, and what they would send it together no queue can hold: the stream would be cut, with all that waits
    in it, and everything read from disk and packed anew, again and again. So a leader asks for room before it reads or
    sends entries:

        entries to send ──takes──> sent, as ever
                              └──> an append without entries; waits ──there is room again──> asks again, some at a time
    """

    def __init__(self, has_room: HasRoom = lambda *_: True) -> None:
        self._has_room = has_room
        self._taken: Counter[tuple[NodeId, Channel]] = Counter()
        """Bytes that this round is going to send."""
        self._waiting: dict[tuple[NodeId, Channel], dict[GroupId, None]] = {}
        """In order of their arrival."""

    def takes(self, group: GroupId, node: NodeId, channel: Channel) -> bool:
        """Whether entries of `group` may be read for `node`, or sent there. If not, it is among the ``next``."""
        if self._has_room(node, channel, self._taken[node, channel]):
            return True
        self._waiting.setdefault((node, channel), {})[group] = None
        return False

    def fill(self, node: NodeId, channel: Channel, size: int) -> None:
        """So many bytes are going to be sent."""
        self._taken[node, channel] += size

    def begin(self) -> None:
        """A new round. What the one before was going to send waits on the links now."""
        self._taken.clear()

    def next(self) -> list[GroupId]:
        """Groups that are to ask again, now that there is room. To be called in every round, and at every heartbeat:
        there may be no other reason for a round."""
        found: list[GroupId] = []
        for link in [link for link in self._waiting if self._has_room(*link, 0)]:
            waiting = self._waiting[link]
            first = list(islice(waiting, AT_ONCE))
            for group in first:
                del waiting[group]
            if not waiting:
                del self._waiting[link]
            found += first
        return found


@frozen
class ReadOrder:
    """Entries that are no longer in memory: to be read off the loop, then handed to ``ReplicaManager.read_done``.

    ``reader`` None: for the state machine; otherwise for this follower.
    """

    group: GroupId
    generation: Generation
    first: LogIndex
    last: LogIndex
    max_bytes: int
    reader: ReplicaId | None
    epoch: int
    """Of the group's ``ReadBack``: another one where the log was truncated meanwhile."""


@frozen
class PersistMark:
    """To be reported by ``RaftNode.persisted`` when the round is durable."""

    group: GroupId
    generation: Generation
    term: Term
    index: LogIndex


@dataclass(slots=True)
class Round:
    """One batch for the disk, and what may happen only after it is durable.

    Rounds are written and become durable in the order in which they were made; several may share one write and one
    sync. A round with ``must_sync`` False carries derived state only: it may become durable whenever.
    """

    number: int
    ops: list[WriteOp] = field(default_factory=list)
    marks: list[PersistMark] = field(default_factory=list)
    after: list[tuple[NodeId, GroupMessage]] = field(default_factory=list)
    must_sync: bool = False
    installed: list[tuple[GroupId, Generation]] = field(default_factory=list)
    """Replicas that go on from a snapshot, in this generation, once the round is durable."""
    written: list[Callable[[], None]] = field(default_factory=list)
    """To be called when the round is written, durable or not."""
    queued_at: float = 0.0
    """When the driver queued it for the storage thread, by that driver's clock in seconds."""

    @property
    def is_empty(self) -> bool:
        """Nothing depends on it."""
        return not (self.ops or self.marks or self.after or self.written)


class RoundOutput:
    """One pass's orders. Messages are gathered per node and channel, so that each peer gets one frame a round."""

    def __init__(self, number: int, links: LinkFlowControl | None = None) -> None:
        self.links = links or LinkFlowControl()
        self.links.begin()
        self.round = Round(number)
        self.reads: list[ReadOrder] = []
        self._messages: dict[tuple[NodeId, Channel], list[GroupMessage]] = {}

    def send(self, node: NodeId, message: GroupMessage, channel: Channel = Channel.RAFT) -> None:
        self._messages.setdefault((node, channel), []).append(message)

    def frames(self) -> list[tuple[NodeId, Channel, Frame]]:
        """The messages gathered so far, a frame per node and channel, in a fixed order."""
        return [
            (node, channel, Frame(messages=tuple(messages)))
            for (node, channel), messages in sorted(self._messages.items())
        ]


@frozen
class ReadResult:
    """What came of a ``ReadOrder``."""

    order: ReadOrder
    entries: tuple[LogEntry, ...]
