"""Decides whether the copies of a Raft group that stay are good enough for an operation to remove the others.

Every replica that stays reads all its data, and repairs it while the others still exist (``requested_scans``). All are
asked again in the step that removes the others, so no result is kept here, and each has answered since its scan.

A replica is *unfit* if its node is down, it is out of sync, or it cannot be repaired now. If the number of replicas
falls, none that stays may be unfit. Otherwise a new replica takes the place of each that leaves, and only the new ones
must be verified: each is a whole copy, so the group loses nothing. Waiting for the unfit would then be harmful, because
neither of two failed nodes could be drained before the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from enum import Enum, auto
from functools import partial
from typing import NamedTuple

from raftmq.common.ids import GroupId, NodeId, ReplicaId
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.raft.membership import quorum_value
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import repair_pb2
from raftmq.node.io_interfaces import Forward
from raftmq.node.replica.membership import Configuration
from raftmq.node.replica.requested_scans import VERIFY_REPLICA, RequestedScans


class Condition(Enum):
    VERIFIED = auto()
    PENDING = auto()
    """The replica will be verified or unfit without an operator's help."""
    UNFIT = auto()


class CopyFinding(NamedTuple):
    condition: Condition
    reason: str = ""


class KeptReplicaVerifier:
    """Asks the replicas that stay to verify themselves. `scans` serves those on this node."""

    def __init__(self, me: NodeId, scans: RequestedScans, forward: Forward) -> None:
        self._me = me
        self._scans = scans
        self._forward = forward

    @property
    def bytes_per_s(self) -> int:
        """The rate at which a node verifies, if all have the limits of this one."""
        return self._scans.bytes_per_s

    async def verify(
        self,
        image: MetadataImage,
        operation: int,
        group: GroupId,
        configuration: Configuration,
        staying: Collection[ReplicaId],
        *,
        is_reduced: bool,
        added: Collection[ReplicaId] = (),
        timeout_ms: int,
    ) -> str:
        """Begin or continue the verification of the replicas `staying`, which include the new ones, `added`.

        Return what the operation waits for, or "" if it may remove the others now.
        """
        committed = quorum_value(configuration.membership, configuration.match_index.__getitem__)
        assert committed is not None, "a group with a leader has voters"

        async def examine(replica: ReplicaId) -> CopyFinding:
            node = image.nodes.get(replica.node)
            if node is None or node.fenced:
                return CopyFinding(Condition.UNFIT, f"node {replica.node} is down")
            request = repair_pb2.VerifyReplicaRequest(
                group=group, store=replica.store, operation=operation, committed_index=committed
            )
            finding = await self._request_verification(replica.node, request, timeout_ms)
            if finding.condition is not Condition.UNFIT and replica not in configuration.caught_up:
                return CopyFinding(Condition.UNFIT, f"the replica on node {replica.node} is not in sync")
            return finding

        replicas = sorted(staying)
        findings = await asyncio.gather(*map(examine, replicas))
        return explain_wait(dict(zip(replicas, findings, strict=True)), added, is_reduced=is_reduced)

    async def _request_verification(
        self, node: NodeId, request: repair_pb2.VerifyReplicaRequest, timeout_ms: int
    ) -> CopyFinding:
        send = self._scans.peer_methods.call if node == self._me else partial(self._forward, node)
        try:
            response = await VERIFY_REPLICA.call(send, request, timeout_ms)
        except RaftmqError as error:
            return CopyFinding(Condition.PENDING, f"node {node} does not answer: {error.message}")
        if response.is_verified:
            return CopyFinding(Condition.VERIFIED)
        if response.obstacle:
            return CopyFinding(Condition.UNFIT, response.obstacle)
        if response.is_damaged:
            return CopyFinding(Condition.PENDING, f"node {node} is repairing its replica")
        percent = min(99, 100 * response.read_bytes // max(1, response.stored_bytes))
        return CopyFinding(Condition.PENDING, f"node {node} is verifying its replica: {percent}%")


def explain_wait(findings: Mapping[ReplicaId, CopyFinding], added: Collection[ReplicaId], *, is_reduced: bool) -> str:
    """Return why no copy may be removed yet, or "". A reason that may need an operator comes first."""
    doubtful = {replica: found for replica, found in findings.items() if found.condition is not Condition.VERIFIED}
    pending = [finding.reason for finding in doubtful.values() if finding.condition is Condition.PENDING]
    has_no_good_copy = len(doubtful) == len(findings) and not pending
    for replica, finding in doubtful.items():
        is_needed = is_reduced or replica in added or has_no_good_copy
        if is_needed and finding.condition is not Condition.PENDING:
            return f"no copy is removed until those that stay are verified, but {finding.reason}"
    return pending[0] if pending else ""
