"""Forms a cluster from its initial voters, exactly once.

``cluster.yml`` bootstraps a new cluster, but never adds a node to an existing one. A node with an empty directory sends
``Peer.Identify`` to every initial voter. It forms the cluster only if *all* of them report an empty disk and the same
digest of the bootstrap settings (the *seed*), in two consecutive rounds. The result is a *formation*: the initial
voters' (node, store) pairs, and a cluster id that is a digest of the name, the seed and these pairs. Two nodes can
therefore communicate only if they formed exactly the same cluster. A node writes its formation to disk once, durably,
before it acts on it.

This is safe even if a voter's disk is replaced meanwhile. Between the two rounds there is an instant at which every
pair of the formation existed (each had responded before) and none belonged to a cluster (each reports that afterwards).
Consider two formations, A and B, where B's instant is later. A pair that had formed A by B's instant is not in B, so
its disk was replaced. If such pairs were a majority of A, a majority of disks was lost. Otherwise A could not have
committed anything by then. From then on each live pair forms only one of the two, so at most one of them gets a
majority. With a single round, a stale "empty" response could be combined with the response of a replaced disk. Two
clusters could then have a majority one after the other, and the writes that the first had acknowledged would be lost.

A node that is still empty may also *adopt* a formation that a peer reports, if its own (node, store) pair is among the
voters of the formation: the peer then saw this same disk while it was empty. If the formation names the node's id
with another store id, the cluster knows the node with another disk. The node then waits, and logs why, until the
metadata admits the new disk through ``raftmq cluster repair-node``, and then joins as a learner. If the formation does
not name the node's id at all, the node was never an initial voter. It joins as a learner, and the controller decides
whether it may ever vote.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from typing import Any

import structlog
from google.protobuf.message import DecodeError

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId, ReplicaId, StoreId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.config import NodeConfig
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import PutNodeValue, StorageError, StorageRefused, StorageStalled, Store

FORMATION_KEY = "formation"
"""The key under which the formation is stored in the ``node`` column family."""


@frozen
class ClusterIdentity:
    """Identifies the cluster that this node belongs to."""

    cluster_id: str
    seed_digest: bytes
    voters: tuple[ReplicaId, ...]
    """The initial voters, with the disks that they had then; sorted."""
    restored_ms: int = 0
    """When the cluster first started after a restore, in milliseconds since the Unix epoch, or 0 if there was none.
    Until then, it is when the restore began (see ``first_start``)."""
    backup_ms: int = 0
    """When that backup began, or 0 if that is not known."""

    def encode(self) -> bytes:
        return self.identify_response(ReplicaId(NodeId(0), StoreId(0))).SerializeToString(deterministic=True)

    @classmethod
    def decode(cls, row: bytes) -> ClusterIdentity:
        return cls.from_identify_response(peer_pb2.IdentifyResponse.FromString(row))

    def has_cluster_name(self, cluster_name: str) -> bool:
        """Return whether the cluster was formed under `cluster_name`. The cluster id is a hash that includes the name,
        so this recomputes the id and compares it.
        """
        return cluster_id_of(cluster_name, self.seed_digest, self.voters) == self.cluster_id

    def identify_request(self, cluster_name: str, me: ReplicaId, host: str, port: int) -> peer_pb2.IdentifyRequest:
        """Build the ``Identify`` handshake request that a member of this cluster sends to a peer. The sender is
        reachable at `host` and `port`.
        """
        request = identify_request(cluster_name, me, self.seed_digest)
        request.at.CopyFrom(peer_pb2.NodeAddress(node=me.node, peer_host=host, peer_port=port))
        return request

    def identify_response(self, me: ReplicaId, **more: Any) -> peer_pb2.IdentifyResponse:
        """Build this node's response to a peer's ``Identify`` handshake, which names the cluster. `more` has additional
        response fields.
        """
        return peer_pb2.IdentifyResponse(
            me=to_fields(me),
            cluster_id=self.cluster_id,
            seed_digest=self.seed_digest,
            initial_voters=to_fields(self.voters),
            restored_ms=self.restored_ms,
            backup_ms=self.backup_ms,
            **more,
        )

    @classmethod
    def from_identify_response(cls, answer: peer_pb2.IdentifyResponse) -> ClusterIdentity:
        voters = tuple(sorted(from_message(ReplicaId, voter) for voter in answer.initial_voters))
        return cls(answer.cluster_id, answer.seed_digest, voters, answer.restored_ms, answer.backup_ms)


def identify_request(cluster_name: str, me: ReplicaId, seed_digest: bytes = b"") -> peer_pb2.IdentifyRequest:
    """Build the ``Identify`` handshake request with which the node `me` asks other nodes which cluster they belong
    to.
    """
    asking: Any = {"from": to_fields(me)}  # a keyword in Python
    return peer_pb2.IdentifyRequest(cluster_name=cluster_name, seed_digest=seed_digest, **asking)


def empty_identify_response(me: ReplicaId, seed_digest: bytes) -> peer_pb2.IdentifyResponse:
    """Return the ``Identify`` response of a node that belongs to no cluster yet."""
    return peer_pb2.IdentifyResponse(me=to_fields(me), seed_digest=seed_digest)


def cluster_id_of(name: str, seed_digest: bytes, voters: tuple[ReplicaId, ...]) -> str:
    """Derive a cluster's id, 32 hexadecimal digits, by hashing its name, the hash of its bootstrap configuration
    (`seed_digest`) and its initial voters.
    """
    digest = hashlib.blake2b(digest_size=16)
    for part in (name.encode(), seed_digest, *(f"{voter.node}/{voter.store}".encode() for voter in sorted(voters))):
        digest.update(len(part).to_bytes(4, "big") + part)
    return digest.hexdigest()


def decide(
    name: str,
    seed_digest: bytes,
    me: ReplicaId,
    voters: tuple[NodeId, ...],
    answers: Mapping[NodeId, peer_pb2.IdentifyResponse | None],
) -> ClusterIdentity | str:
    """Decide which cluster a node with an empty disk forms or joins, from the responses of its peers. Return that
    cluster, or the reason why the node must keep waiting.

    `voters` are the initial voters of the seed. `answers` has the response of each other node; it is None or absent if
    the node did not respond.

    This function is pure. A formation that no node reports must result from two consecutive rounds of requests. The
    caller ensures that, and writes a formation to disk before it acts on it.
    """
    formed = [(node, answer) for node, answer in sorted(answers.items()) if answer is not None and answer.cluster_id]
    if formed:
        return _adopt_existing_cluster(
            name, me, [(node, answer, ClusterIdentity.from_identify_response(answer)) for node, answer in formed]
        )
    if me.node not in voters:
        return "this node is not among the initial voters: waiting for them to form the cluster"
    pairs = [me]
    for node in voters:
        if node == me.node:
            continue
        answer = answers.get(node)
        if answer is None:
            return (
                f"node {node} does not answer yet: all of nodes {', '.join(map(str, voters))} must be running for the "
                "first start"
            )
        if answer.me.node != node:
            return _wrong_node_message(node, answer)
        if answer.seed_digest != seed_digest:
            return f"node {node} was started with another cluster.yml (cluster name, nodes or peer addresses)"
        pairs.append(from_message(ReplicaId, answer.me))
    members = tuple(sorted(pairs))
    return ClusterIdentity(cluster_id_of(name, seed_digest, members), seed_digest, members)


def has_peer_in_cluster(formation: ClusterIdentity, answers: Mapping[NodeId, peer_pb2.IdentifyResponse | None]) -> bool:
    """Return whether any peer already belongs to the cluster `formation`.

    If so, the cluster exists, and the peers need not be queried a second time.
    """
    return any(answer is not None and answer.cluster_id == formation.cluster_id for answer in answers.values())


def _adopt_existing_cluster(
    name: str, me: ReplicaId, formations: list[tuple[NodeId, peer_pb2.IdentifyResponse, ClusterIdentity]]
) -> ClusterIdentity | str:
    for node, answer, formation in formations:
        if answer.me.node != node:
            return _wrong_node_message(node, answer)
        if not formation.has_cluster_name(name):
            return f"node {node} belongs to a cluster that is not named {name!r}: check the addresses"
    for _, _, formation in formations:
        if me in formation.voters:
            return formation
    for _, answer, formation in formations:
        if answer.admits_you:
            return formation
    nodes = {address.node for _, answer, _ in formations for address in answer.nodes}
    for node, _, formation in formations:
        if any(voter.node == me.node for voter in formation.voters):
            if nodes and me.node not in nodes:
                return (
                    f"node {node} belongs to cluster {formation.cluster_id}, in which there is no node {me.node} any "
                    f"more: run 'raftmq cluster add-node {me.node} --peer HOST:PEER_PORT' to add this one"
                )
            known_as = (
                f"node {node} belongs to cluster {formation.cluster_id}, which knows node {me.node} with another disk"
            )
            return f"{known_as}: {_rejoin_advice(me.node, [answer for _, answer, _ in formations])}"
    ids = sorted({formation.cluster_id for _, _, formation in formations})
    if len(ids) > 1:
        return f"the nodes belong to different clusters ({', '.join(ids)}): all but one must be reinitialized"
    # This node never was an initial voter, so nothing depends on earlier answers of its disk: it joins as a learner,
    # and the controller admits it.
    return formations[0][2]


def _rejoin_advice(me: NodeId, answers: Sequence[peer_pb2.IdentifyResponse]) -> str:
    """Return advice for the operator of a node whose disk is empty, although the cluster knows the node with another
    disk.
    """
    repair = f"'raftmq cluster repair-node {me}'"
    if any(me in answer.vacant_nodes for answer in answers):
        return f"that disk was abandoned, so this one can replace it. Run {repair}"
    why = "this directory is empty or was replaced, and must not vote as the old disk. Restore the old directory, or"
    if any(answer.has_controller for answer in answers):
        return f"{why} run {repair}"
    return (
        f"{why}, once the cluster has a leader, run {repair}. It has none now: start the nodes that are down, with "
        "the disks that they had. If most disks are lost permanently, 'raftmq cluster recover' shows how to continue "
        "without them"
    )


def _wrong_node_message(node: NodeId, answer: peer_pb2.IdentifyResponse) -> str:
    return f"node {answer.me.node} is listening on the peer address of node {node}: check the ports"


_log = structlog.get_logger(__name__)


PAUSE_S = 0.2
ANSWER_WITHIN_S = 1.0

Identify = Callable[[str, int, peer_pb2.IdentifyRequest, float], Awaitable[peer_pb2.IdentifyResponse]]
"""A function that sends ``Identify`` to a host and port, with a timeout in seconds. It raises RaftmqError if there is
no response."""


def stored_cluster_identity(store: Store, name: str) -> ClusterIdentity | None:
    """Return the identity of the cluster that this disk belongs to, or None if the disk is empty. Raises StorageRefused
    if that cluster is not named `name`, and StorageError if the stored identity cannot be read.
    """
    row = store.node_value(FORMATION_KEY)
    if row is None:
        return None
    try:
        formation = ClusterIdentity.decode(row)
    except DecodeError as error:
        raise StorageError(f"the stored cluster identity cannot be read: {error}") from error
    if not formation.has_cluster_name(name):
        raise StorageRefused(f"this data directory belongs to a cluster that is not named {name!r}")
    return formation


async def join(
    config: NodeConfig, me: ReplicaId, store: Store, identify: Identify, waiting: Callable[[str], None]
) -> ClusterIdentity:
    """Wait until this node has formed or joined a cluster, and has durably stored the cluster's identity.

    ``waiting`` is called with the reason why the node has no cluster yet, whenever the reason changes.
    """
    last_reason = ""
    before: ClusterIdentity | None = None
    while True:
        answers = await _identify_configured_peers(config, me, identify)
        decided = decide(config.cluster.cluster, config.cluster.seed_digest, me, config.cluster.initial_voters, answers)
        if isinstance(decided, ClusterIdentity):
            is_sure = decided == before or has_peer_in_cluster(decided, answers)
            before = decided
            if not is_sure:
                continue
            if _write_identity(store, decided):
                _log.info("in a cluster", cluster=decided.cluster_id, voters=[str(voter) for voter in decided.voters])
                return decided
        else:
            before = None
            if decided != last_reason:
                last_reason = decided
                waiting(last_reason)
        await asyncio.sleep(PAUSE_S)


def _write_identity(store: Store, formation: ClusterIdentity) -> bool:
    """Write the cluster's identity to disk. Return False, with nothing written, if the disk is stalled.

    This blocks the event loop, but only once in a disk's life, and before the loop has other work.
    """
    try:
        store.write([PutNodeValue(FORMATION_KEY, formation.encode())])
    except StorageStalled:
        return False
    store.sync()
    return True


async def _identify_configured_peers(
    config: NodeConfig, me: ReplicaId, identify: Identify
) -> dict[NodeId, peer_pb2.IdentifyResponse | None]:
    request = identify_request(config.cluster.cluster, me, config.cluster.seed_digest)
    dialled = {node: config.dial(node) for node in config.peers}
    return await identify_peers({node: (at.host, at.port) for node, at in dialled.items()}, identify, request)


async def identify_peers[Name: Hashable](
    addresses: Mapping[Name, tuple[str, int]],
    identify: Identify,
    request: peer_pb2.IdentifyRequest,
    within_s: float = ANSWER_WITHIN_S,
) -> dict[Name, peer_pb2.IdentifyResponse | None]:
    """Send ``Identify`` to all `addresses` concurrently. The result is None for a node that is down or unreachable; try
    it again shortly."""

    async def ask(host: str, port: int) -> peer_pb2.IdentifyResponse | None:
        try:
            return await identify(host, port, request, within_s)
        except RaftmqError:
            return None

    answers = await asyncio.gather(*(ask(host, port) for host, port in addresses.values()))
    return dict(zip(addresses, answers, strict=True))
