"""Messages between the replicas of one Raft group.

    candidate  -- RequestVote ------->  everyone     (``pre_vote`` first; dissertation, section 9.6)
    everyone   -- VoteReply --------->  candidate
    leader     -- AppendEntries ----->  follower     (entries filled in by the host; see ``AppendOrder``)
    follower   -- AppendReply ------->  leader
    leader     -- Heartbeat --------->  follower     (liveness and read-index rounds)
    follower   -- HeartbeatReply ---->  leader
    leader     -- InstallSnapshot --->  follower     (the *order* to fetch one; the bytes go another way)
    leader     -- TimeoutNow -------->  follower     (leadership transfer; dissertation, section 3.10)

Every message names its sender, its target and the sender's term. Nothing else may be assumed of delivery: messages may
be lost, delayed, duplicated and reordered.
"""

from __future__ import annotations

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import LogIndex, ReplicaId, Term
from raftmq.core.raft.types import Entry, HardState, Role, SnapshotMeta


@frozen
class Message:
    """The fields that all Raft messages share."""

    source: ReplicaId
    target: ReplicaId
    term: Term


@frozen
class RequestVote(Message):
    """Asks for a vote in ``term``. A pre-vote asks about the term the sender *would* take, and changes nothing.

    ``transfer`` is set if the leader told the sender to take over. Only such a request may be granted while the voter
    still hears from a live leader.
    """

    last_index: LogIndex
    last_term: Term
    pre_vote: bool = False
    transfer: bool = False


@frozen
class VoteReply(Message):
    """The reply to a RequestVote. ``term`` is the requested term if granted, and otherwise the sender's own term."""

    granted: bool
    pre_vote: bool = False


@frozen
class AppendEntries(Message):
    """Replicates entries, possibly none, after (``prev_index``, ``prev_term``), which must match the receiver's log.

    ``admission`` is the number of the membership change in the leader's term that added the receiver, or 0 if it was a
    member all along.
    """

    prev_index: LogIndex
    prev_term: Term
    entries: tuple[Entry, ...]
    commit_index: LogIndex
    admission: int = 0


@frozen
class AppendReply(Message):
    """The reply to an AppendEntries or an InstallSnapshot.

    ``match_index`` means that the sender durably holds the leader's log up to there. If ``rejected``, it is a *hint*
    instead: the largest index at which the logs may agree, and ``hint_term`` is the sender's term there (fast back-up,
    Raft, end of section 5.3). ``prev_index`` echoes what was rejected, so that a stale rejection is recognised.

    ``suspect`` means that this replica must not count as in sync yet. ``commit_index`` is the sender's: the leader
    repeats a new commit index until it sees it here. ``admission`` echoes that of the request. It is needed because a
    replica that is removed and comes back on the same disk has the same id as before, and what it held then says
    nothing about what it holds now.
    """

    match_index: LogIndex
    rejected: bool = False
    prev_index: LogIndex = LogIndex(0)
    hint_term: Term = Term(0)
    suspect: bool = False
    commit_index: LogIndex = LogIndex(0)
    admission: int = 0


@frozen
class Heartbeat(Message):
    """A leader's heartbeat. If it also confirms the leadership for linearizable reads (ReadIndex), ``round`` is the
    sequence number of that confirmation in this term. Otherwise it is 0.
    """

    commit_index: LogIndex
    round: int = 0


@frozen
class HeartbeatReply(Message):
    round: int = 0


@frozen
class InstallSnapshot(Message):
    """Tells a follower to fetch the named snapshot, because the leader no longer has the entries that it needs.

    ``admission`` has the same meaning as in ``AppendEntries``.
    """

    snapshot: SnapshotMeta
    admission: int = 0


@frozen
class TimeoutNow(Message):
    """Start an election at once (dissertation, section 3.10)."""


@frozen
class AppendOrder:
    """Tells the caller which log entries to read in order to build an ``AppendEntries``. It is not itself a message.

    The host reads the entries from ``first`` to ``last`` and passes them to ``RaftNode.build_append``, which checks
    them against the log and returns the message. It may read fewer: at least one if ``first <= last``, and at most
    ``max_bytes`` unless a single entry is larger. An empty range (``last == first - 1``) gives a message without
    entries, which is a probe or carries a new commit index. An order is valid only in the pass in which it was taken,
    and only while ``term`` is the node's term and ``first`` is not below the log start.
    """

    target: ReplicaId
    term: Term
    prev_index: LogIndex
    prev_term: Term
    first: LogIndex
    last: LogIndex
    max_bytes: int
    commit_index: LogIndex


@frozen
class ReadGrant:
    """The leader's confirmation of a linearizable read (ReadIndex), which may be served once ``index`` is applied
    (dissertation, section 6.4).
    """

    request_id: int
    index: LogIndex


class Ready:
    """One batch of output of the Raft core: the state to persist and the messages to send. The fields are in the order
    in which the caller must handle them.

    The core fills a Ready as it works, and never changes it after handing it out. Most fields are rarely set, so they
    have defaults. See ``RaftNode`` for the contract.
    """

    hard_state: HardState | None = None
    """The hard state to write in one atomic batch with ``entries``, or None if it is unchanged."""
    truncate_from: LogIndex | None = None
    """Every entry at or after this index is to be removed in the same batch, before ``entries``."""
    entries: tuple[Entry, ...]
    """The contiguous entries to append, starting at ``truncate_from`` or at the end of the log."""
    snapshot: SnapshotMeta | None = None
    """The snapshot that the leader has ordered this replica to fetch and install, if any. The leader repeats the order
    until it gets a reply, and a fetch that is in progress then continues.
    """
    send_now: tuple[Message, ...] = ()
    """Messages that may be sent before the batch is durable."""
    send_after_persist: tuple[Message, ...] = ()
    """Messages that must wait until the hard state and entries of this and every earlier Ready are durable."""
    committed_to: LogIndex
    """Entries above the applied index up to here may be applied."""
    reads: tuple[ReadGrant, ...] = ()
    """Reads that were confirmed by a quorum round."""
    reads_failed: tuple[int, ...] = ()
    """Read requests that will never be confirmed: leadership was lost."""
    role: Role
    leader: ReplicaId | None
    term: Term
    suspect: bool
    """Whether the replica is suspected of having lost log entries. The host must persist a change to False."""
    persist_mark: LogIndex
    """The last log index after this Ready. The host passes it to ``on_persisted(term, persist_mark)`` after the write.
    """
