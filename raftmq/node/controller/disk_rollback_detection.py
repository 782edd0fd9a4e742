"""Detects that this disk was rolled back to an older copy of itself, such as a VM snapshot or a directory backup.

Such a disk is intact, but has forgotten what it acknowledged and voted since the copy was made. If it voted anyway, a
majority could elect a leader that lacks acknowledged records. The sync checkpoint does not notice, because it was
restored with the rest. So the evidence is kept on the other nodes. At each start and every ten minutes, the node
creates an *epoch* for its disk: a counter and a random token. It sends (*shows*) the epoch to each of the other nodes,
its *witnesses*, which store it:

    this disk                                       a witness
    draws an epoch, syncs it as pending
    "confirmed X, now Y"  ----------------------->  holds X, Y or nothing: syncs Y in its place
    syncs Y as confirmed, some time  <------------  done
                                     <------------  holds Z: this disk was rolled back

This rests on three rules:

- Raft messages of another node are not processed before that node has witnessed an epoch of this start. So a disk votes
  for, and acknowledges to, only nodes that would recognise an older copy of it later, and an older copy takes nothing
  from a node that recognises it.
- An epoch is sent only once it is durable on this disk, and each witness is sent one epoch at a time. So if a disk has
  kept everything, each witness holds the disk's confirmed or pending epoch, whenever the process crashed.
- Epoch numbers grow. A witness that holds a lower number than was confirmed is itself an older copy, as its own epochs
  will show.

Two cases are not detected, because no running node knows a later state: a copy that was made after the last epoch was
sent, and a copy that contacts only nodes that have been down ever since it was made.

**Such a disk recovers automatically.** It has forgotten up to which term it voted and acknowledged,
in every group. Each forgotten vote and acknowledgement involved another node, as the candidate or the leader, and that
node remembers the term. So the node stays out of all Raft groups until every other node of the cluster has reported its
newest term. Then the disk raises its own terms above all of them, and is *suspect*
(``storage/lost_write_detection.py``): it votes in a group again once a leader that was elected without it has brought
it up to date there.

All other nodes have to answer, not only a majority: an election that no candidate won is known to its candidate alone.
A node that was removed does not count. If a second disk was restored from an older copy too, each of the two waits for
the other: a majority may have lost what it acknowledged, and an operator has to decide what to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property, partial

import structlog
from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import BootCount, NodeId, ReplicaId, StoreId, Term
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.config import NodeConfig
from raftmq.errors import DeadlineExceeded, PreconditionFailed, RaftmqError
from raftmq.internal.v1 import peer_pb2, storage_pb2
from raftmq.node.background_tasks import BackgroundTasks, complete_future
from raftmq.node.controller.cluster_bootstrap import PAUSE_S, ClusterIdentity, Identify, identify_peers
from raftmq.node.io_interfaces import Forward, Frame, PeerInfo, PutNodeValue, StorageError, Store
from raftmq.node.peer_rpc_registry import PeerMethod

_log = structlog.get_logger(__name__)

WITNESS_EPOCH = PeerMethod(
    "raftmq.controller/WitnessEpoch", peer_pb2.WitnessEpochRequest, peer_pb2.WitnessEpochResponse
)
EPOCHS_KEY = "epochs"
LOST_HISTORY_KEY = "lost-history"
RENEW_S = 600.0
ANSWER_WITHIN_MS, ANSWER_WITHIN_MS_MAX = 500, 8_000
"""The timeout doubles whenever a witness misses it. A node takes part in nothing until its witnesses have answered, so
a fixed timeout would keep it out of an overloaded cluster forever."""
RETRY_S = 0.1
FRAMES_HELD_MAX = 1_000
"""At most this many frames of a node are buffered until it has witnessed an epoch. Further frames are dropped, which
Raft tolerates."""


class HistoryLost(Exception):
    """Raised when this disk turns out to be restored from an older copy.

    That is recorded on disk, and the node must restart.
    """


Write = Callable[[PutNodeValue, Callable[[], None]], None]
"""A function that writes a row of the ``node`` family, and runs the callback once the row is durable."""


@frozen
class Epoch:
    """A marker for rollback detection that identifies one point in a disk's history by an increasing number and a
    random token. Peers store it, and can then recognize an older copy of the disk.
    """

    number: int
    token: int
    boot_count: BootCount
    """The boot count of the process that created the epoch."""


@frozen
class SentEpochs:
    """The rollback-detection markers (epochs) that this disk has sent to peers: the last confirmed one and a pending
    one.

    A peer holds one of these two, or none.
    """

    confirmed: Epoch | None = None
    pending: Epoch | None = None

    def next(self, boot: BootCount, entropy: Callable[[int], bytes]) -> SentEpochs:
        """Return this state with a pending rollback-detection marker (epoch) to send to a peer, creating a new marker
        if none is pending.
        """
        if self.pending is not None:
            return self
        number = self.confirmed.number + 1 if self.confirmed is not None else 1
        return SentEpochs(self.confirmed, Epoch(number, int.from_bytes(entropy(8)), boot))


@frozen
class EpochsRow:
    """The stored state for detecting disk rollbacks: the markers (epochs) that this disk has sent to its peers, and the
    latest marker received from each peer.
    """

    shown: dict[StoreId, SentEpochs]
    witnessed: dict[StoreId, Epoch]

    def encode(self) -> bytes:
        return storage_pb2.EpochsRow(
            shown=[
                storage_pb2.ShownEpochs(witness_store=witness, **to_fields(shown))
                for witness, shown in sorted(self.shown.items())
            ],
            witnessed=[
                storage_pb2.WitnessedEpoch(store=store, epoch=to_fields(epoch))
                for store, epoch in sorted(self.witnessed.items())
            ],
        ).SerializeToString(deterministic=True)

    @classmethod
    def decode(cls, row: bytes | None) -> EpochsRow:
        """Decode the persisted rollback-detection state. `row` is None if the disk has none yet. Raises
        StorageError.
        """
        try:
            message = storage_pb2.EpochsRow.FromString(row or b"")
        except DecodeError as error:
            raise StorageError(f"the epochs stored for disk rollback detection cannot be read: {error}") from error
        return cls(
            {StoreId(row.witness_store): from_message(SentEpochs, row) for row in message.shown},
            {StoreId(row.store): from_message(Epoch, row.epoch) for row in message.witnessed},
        )


class DiskEpochs:
    """Detects disk rollbacks by exchanging markers (epochs) with peers: it sends this disk's epochs, and stores theirs.

    `deliver` receives the frames of nodes that have witnessed an epoch.
    """

    def __init__(
        self,
        me: ReplicaId,
        store: Store,
        write: Write,
        forward: Forward,
        deliver: Callable[[PeerInfo, Frame], None],
        entropy: Callable[[int], bytes],
    ) -> None:
        """Load the stored rollback-detection markers (epochs). Raises StorageError."""
        self._me = me
        self._boot_count = store.identity.boot_count
        self._stored_epochs = EpochsRow.decode(store.node_value(EPOCHS_KEY))
        self._write = write
        self._forward = forward
        self._deliver_frame = deliver
        self._entropy = entropy
        self._witnesses: dict[StoreId, PeerInfo] = {}
        """Nodes that have witnessed an epoch of this start."""
        self._timeouts_ms: dict[StoreId, int] = {}
        """The lengthened timeouts of the witnesses that have missed one."""
        self._buffered_frames: dict[StoreId, list[Frame]] = {}
        self._tasks = BackgroundTasks("epochs", self._fail)
        self.is_lost = False
        """Whether this disk was restored from an older copy. If so, this node drops the frames of all other nodes."""
        self.peer_methods = WITNESS_EPOCH.handled_by(self.handle)

    @cached_property
    def _failure(self) -> asyncio.Future[None]:
        return asyncio.get_running_loop().create_future()

    def witnessed_epoch(self, disk: StoreId) -> Epoch | None:
        """Return the newest rollback-detection marker (epoch) that this node has stored for a peer's `disk`, or
        None.
        """
        return self._stored_epochs.witnessed.get(disk)

    async def run(self) -> None:
        """Send peers a new rollback-detection marker (epoch) every ten minutes, until cancelled. Raises HistoryLost if
        this disk turns out to be restored from an older copy.
        """
        while True:
            await asyncio.wait({self._failure}, timeout=RENEW_S)
            if self._failure.done():
                self._failure.result()
            for peer in list(self._witnesses.values()):
                self._tasks.spawn(self._renew_epoch(peer))

    def on_frame(self, peer: PeerInfo, frame: Frame) -> None:
        """Deliver a Raft message from a peer, but only after that peer has confirmed that this node's disk was not
        rolled back.

        The peer confirms this by storing an epoch that this process created. Until then, up to ``FRAMES_HELD_MAX`` of
        its frames are buffered. Of further ones, only the newest leader notice of each group is kept, because notices
        are not sent again. A peer whose version cannot store epochs is exempt.
        """
        if self.is_lost:
            return
        if peer.store in self._witnesses:
            self._deliver_frame(peer, frame)
            return
        held = self._buffered_frames.get(peer.store)
        if held is None:
            held = self._buffered_frames[peer.store] = []
            self._tasks.spawn(self._introduce_to_peer(peer))
        if len(held) < FRAMES_HELD_MAX:
            held.append(frame)
        elif frame.notices:
            newest = {notice.group: notice for notice in (*held[-1].notices, *frame.notices)}
            held[-1] = replace(held[-1], notices=tuple(newest.values()))

    # -- sending epochs ----------------------------------------------------------------------------------------------

    async def _introduce_to_peer(self, peer: PeerInfo) -> None:
        while True:
            if await self._ask_to_witness(peer):
                break
            await asyncio.sleep(RETRY_S)
        if self.is_lost:
            return
        self._witnesses[peer.store] = peer
        for frame in self._buffered_frames.pop(peer.store):
            self._deliver_frame(peer, frame)

    async def _ask_to_witness(self, peer: PeerInfo) -> bool:
        """Ask `peer` to store a rollback-detection marker (epoch) that this process created. Return False if the peer
        has not answered.
        """
        try:
            await self._send_epoch(peer)
            if self._boot_count_confirmed_by(peer) != self._boot_count:
                await self._send_epoch(peer)  # the epoch pending from an earlier start is confirmed now
        except RaftmqError as error:
            _log.debug("epoch is not witnessed yet", peer=peer.node, reason=error.reason)
            return False
        return True

    async def _renew_epoch(self, peer: PeerInfo) -> None:
        try:
            await self._send_epoch(peer)
        except RaftmqError as error:
            _log.debug("epoch is not renewed", peer=peer.node, reason=error.reason)

    async def _send_epoch(self, peer: PeerInfo) -> None:
        """Send this disk's pending rollback-detection marker (epoch), or a new one, for `peer` to store. Raises
        RaftmqError if `peer` does not answer.
        """
        shown = self._stored_epochs.shown.get(peer.store, SentEpochs()).next(self._boot_count, self._entropy)
        assert shown.pending is not None
        self._stored_epochs.shown[peer.store] = shown
        await self._save()
        request = peer_pb2.WitnessEpochRequest(
            disk=to_fields(self._me),
            witness_store=peer.store,
            confirmed=to_fields(shown.confirmed),
            shown=to_fields(shown.pending),
        )
        timeout_ms = self._timeouts_ms.get(peer.store, ANSWER_WITHIN_MS)
        try:
            answer = await WITNESS_EPOCH.call(partial(self._forward, peer.node), request, timeout_ms)
        except DeadlineExceeded:
            self._timeouts_ms[peer.store] = min(2 * timeout_ms, ANSWER_WITHIN_MS_MAX)
            raise
        if answer.HasField("unknown"):
            await self._on_rollback_detected(f"node {peer.node} has seen a later state of this disk")
        else:
            self._stored_epochs.shown[peer.store] = SentEpochs(confirmed=shown.pending)

    def _boot_count_confirmed_by(self, peer: PeerInfo) -> BootCount | None:
        confirmed = self._stored_epochs.shown[peer.store].confirmed
        return None if confirmed is None else confirmed.boot_count

    async def _on_rollback_detected(self, reason: str) -> None:
        """Handle a detected disk rollback: drop all Raft messages from other nodes, and store the reason for the next
        start.
        """
        if self.is_lost:
            return
        self.is_lost = True
        _log.error("this disk was put back from an older copy: the node starts anew", reason=reason)
        row = storage_pb2.LostHistoryRow(reason=reason)
        await self._put(PutNodeValue(LOST_HISTORY_KEY, row.SerializeToString()))
        self._fail(HistoryLost(reason))

    # -- storing peers' epochs ---------------------------------------------------------------------------------------

    async def handle(self, message: peer_pb2.WitnessEpochRequest, _timeout_ms: int) -> peer_pb2.WitnessEpochResponse:
        """Store the rollback-detection marker (epoch) that a peer sends for its disk, or reply that the disk was rolled
        back. Raises RaftmqError.
        """
        if message.witness_store != self._me.store:
            raise PreconditionFailed(
                "a peer's request to record its disk epoch (a counter that detects disk rollbacks) is addressed to a "
                "different disk",
                field="witness_store",
            )
        disk = StoreId(message.disk.store)
        shown = from_message(Epoch, message.shown)
        confirmed = from_message(Epoch, message.confirmed) if message.HasField("confirmed") else None
        held = self._stored_epochs.witnessed.get(disk)
        if held is not None and not _is_consistent_with(held, confirmed, shown):
            _log.error("a disk was put back from an older copy", peer=message.disk.node)
            return peer_pb2.WitnessEpochResponse(unknown=to_fields(held))
        self._stored_epochs.witnessed[disk] = shown
        await self._save()
        return peer_pb2.WitnessEpochResponse()

    # -- shared helpers ----------------------------------------------------------------------------------------------

    async def _save(self) -> None:
        await self._put(PutNodeValue(EPOCHS_KEY, self._stored_epochs.encode()))

    async def _put(self, row: PutNodeValue) -> None:
        """Write the rollback-detection markers (epochs) in `row` to disk, and return once they are durable."""
        durable: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._write(row, lambda: complete_future(durable, None))
        await durable

    def _fail(self, error: BaseException) -> None:
        """Make ``run`` raise `error`."""
        if not self._failure.done():
            self._failure.set_exception(error)


def _is_consistent_with(held: Epoch, confirmed: Epoch | None, shown: Epoch) -> bool:
    """Return whether the rollback-detection markers (epochs) that a peer reports are consistent with `held`, the marker
    that this node stored for the peer earlier.

    If they are not, the peer's disk was rolled back.
    """
    return held in (confirmed, shown) or (confirmed is not None and held.number < confirmed.number)


BOOTS_SPARE = 1_000
"""The margin added to the highest known boot count. It covers runs that were too short to send an epoch, but whose boot
counts other nodes may still know."""

TERMS_SPARE = 1_000
"""The margin added to the newest reported term. It covers terms in which this node requested votes but reached no other
node. There are few such terms, because each requires a majority of pre-votes."""


def rollback_reason(store: Store) -> str | None:
    """Return the stored reason why this disk is considered rolled back, or None if it may join. Raises StorageError."""
    try:
        row = storage_pb2.LostHistoryRow.FromString(store.node_value(LOST_HISTORY_KEY) or b"")
    except DecodeError as error:
        raise StorageError(f"the stored record of a disk rollback cannot be read: {error}") from error
    return row.reason or None


async def prepare_rejoin(
    config: NodeConfig,
    formation: ClusterIdentity,
    me: ReplicaId,
    store: Store,
    identify: Identify,
    waiting: Callable[[str], None],
) -> None:
    """Prepare a node whose disk was restored from an older copy to rejoin the cluster, by raising its Raft term and
    boot count above any values that it may have used and forgotten.

    The RocksDB store is durably marked as one that may have lost data (suspect), and the caller must reopen it
    afterwards.

    This waits for all other nodes. `waiting` is called with the reason for the wait whenever the reason changes.
    """
    request = formation.identify_request(config.cluster.cluster, me, config.peer_address.host, config.peer_address.port)
    request.lost_history = True
    addresses = {node: (at.host, at.port) for node in config.peers for at in [config.dial(node)]}
    last_reason = ""
    while True:
        answers = await identify_peers(addresses, identify, request)
        cluster_answers = {
            node: reply
            for node, reply in answers.items()
            if reply is not None and reply.cluster_id == formation.cluster_id
        }
        for answer in cluster_answers.values():
            for address in answer.nodes:
                addresses.setdefault(NodeId(address.node), (address.peer_host, address.peer_port))
        missing = _nodes_without_term(cluster_answers, me, frozenset(config.peers))
        # The processes of a host are rolled back together, and would wait for each other forever. They have nothing to
        # report either: the other voters of this node's groups are on other hosts.
        rolled_back = {
            node for node in config.siblings if node in cluster_answers and cluster_answers[node].lost_history
        }
        missing = (
            missing if rolled_back >= cluster_answers.keys() else [node for node in missing if node not in rolled_back]
        )
        is_given_up = any(me.node in answer.vacant_nodes for answer in cluster_answers.values())
        if not missing and not is_given_up:
            _mark_all_replicas_suspect(store, cluster_answers)
            return
        reason = _disk_abandoned_message(me.node) if is_given_up else _waiting_for_nodes_message(missing)
        if reason != last_reason:
            last_reason = reason
            waiting(reason)
        await asyncio.sleep(PAUSE_S)


def _waiting_for_nodes_message(missing: list[NodeId]) -> str:
    return (
        "this disk was restored from an older copy, and cannot rejoin until all other nodes have reported what it may "
        f"have lost: waiting for node {', '.join(map(str, missing))}. If one of them is permanently lost, run 'raftmq "
        "cluster remove-node' for it, or 'raftmq cluster recover' if no majority is left"
    )


def _disk_abandoned_message(me: NodeId) -> str:
    return (
        "this disk was restored from an older copy, and the other nodes have since abandoned it: start the node with "
        f"an empty data directory, then run 'raftmq cluster repair-node {me}'"
    )


def _nodes_without_term(
    cluster_answers: Mapping[NodeId, peer_pb2.IdentifyResponse], me: ReplicaId, peers: frozenset[NodeId]
) -> list[NodeId]:
    """Return the sorted ids of the nodes that have not yet reported their newest Raft term. A rolled-back disk must
    wait for them before it rejoins.
    """
    vacant = {node for answer in cluster_answers.values() for node in answer.vacant_nodes}  # their disks were given up
    member_nodes = {NodeId(address.node) for answer in cluster_answers.values() for address in answer.nodes} - vacant
    reported = {node for node, answer in cluster_answers.items() if answer.newest_term}
    return sorted((member_nodes or peers) - {me.node} - reported)


def _mark_all_replicas_suspect(store: Store, cluster_answers: Mapping[NodeId, peer_pb2.IdentifyResponse]) -> None:
    before = EpochsRow.decode(store.node_value(EPOCHS_KEY))
    shown = dict(before.shown)
    boots = [store.identity.boot_count]
    for answer in cluster_answers.values():
        held = from_message(Epoch, answer.witnessed) if answer.HasField("witnessed") else None
        shown[StoreId(answer.me.store)] = SentEpochs(confirmed=held)
        boots.append(BootCount(0) if held is None else held.boot_count)
    store.mark_all_suspect(
        Term(max(answer.newest_term for answer in cluster_answers.values()) + TERMS_SPARE),
        BootCount(max(boots) + BOOTS_SPARE),
        [
            PutNodeValue(EPOCHS_KEY, EpochsRow(shown, before.witnessed).encode()),
            PutNodeValue(LOST_HISTORY_KEY, storage_pb2.LostHistoryRow().SerializeToString()),
        ],
    )
