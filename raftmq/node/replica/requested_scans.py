"""Verifies replicas at the request of the controller, which waits for that before it removes other copies."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass, field

from raftmq.common.ids import Generation, GroupId
from raftmq.internal.v1 import repair_pb2
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.replica_scan import ReplicaScan, ScanStep, applied_and_stored
from raftmq.node.replica.snapshots.transfer import LogReader

VERIFY_REPLICA = PeerMethod(
    "raftmq.repair/VerifyReplica", repair_pb2.VerifyReplicaRequest, repair_pb2.VerifyReplicaResponse
)

FIRST_WAIT_S = 0.1
"""The first request waits this long for the result, so that a small replica needs no second one."""
FORGET_AFTER_S = 60.0
"""A verification stops, and its result is forgotten, once nobody has asked for it for this long."""
RETRY_S = 1.0
FAILED_SCANS_MAX = 3
"""A replica counts as beyond repair while this many scans in a row have failed, even if each repair has succeeded."""


@dataclass(slots=True)
class _Verification:
    generation: Generation
    committed_index: int
    """No scan begins before the replica has applied and stored this entry."""
    asked_at: float
    steps: AsyncIterator[ScanStep] | None = None
    """The scan in progress."""
    read_bytes: int = 0
    failed_scans: int = 0
    passed: asyncio.Event = field(default_factory=asyncio.Event)


class RequestedScans:
    """A background task that scans the requested replicas in turns, together at most `bytes_per_s` per second.

    A replica is verified once a whole scan has met no damage, so it is scanned again after a repair. The result holds
    only for the operation that asked and for the data that was read, and only while no other read meets damage. Nothing
    is stored, so a restart begins again. A new controller leader finds the work of the previous one.

    `obstacle_of` returns why a replica's damage cannot be repaired now, or "".
    """

    def __init__(
        self, replicas: ReplicaManager, reader: LogReader, bytes_per_s: int, obstacle_of: Callable[[Replica], str]
    ) -> None:
        self._replicas = replicas
        self._reader = reader
        self._obstacle_of = obstacle_of
        self._verifications: dict[tuple[int, GroupId], _Verification] = {}
        """The verifications by operation and group."""
        self._request_event = asyncio.Event()
        self.bytes_per_s = bytes_per_s
        self.peer_methods = VERIFY_REPLICA.handled_by(self._handle_verify_request)

    async def run(self) -> None:
        while True:
            await self._request_event.wait()
            self._request_event.clear()
            self._forget_abandoned()
            for verification in list(self._verifications.values()):
                if verification.steps is None:
                    continue
                self._request_event.set()
                if (step := await anext(verification.steps, None)) is not None:
                    verification.read_bytes += step.size
                    await asyncio.sleep(step.cost_bytes / self.bytes_per_s)

    def _forget_abandoned(self) -> None:
        oldest = asyncio.get_running_loop().time() - FORGET_AFTER_S
        self._verifications = {
            key: verification for key, verification in self._verifications.items() if verification.asked_at >= oldest
        }

    async def _handle_verify_request(
        self, request: repair_pb2.VerifyReplicaRequest, _timeout_ms: int
    ) -> repair_pb2.VerifyReplicaResponse:
        if self._begin_scan(request):
            with suppress(TimeoutError):
                async with asyncio.timeout(FIRST_WAIT_S):
                    await self._verifications[request.operation, GroupId(request.group)].passed.wait()
        return self._build_verify_response(request)

    def _begin_scan(self, request: repair_pb2.VerifyReplicaRequest) -> bool:
        """Begin a scan if one is needed and possible now, and return whether it has begun."""
        if (replica := self._find_replica(request)) is None or not replica.status.is_running:
            return False
        verification = self._current_verification(request, replica)
        if verification.steps is not None or verification.passed.is_set() or self._is_damaged(replica):
            return False
        if replica.row.suspect or applied_and_stored(replica) < verification.committed_index:
            return False
        verification.steps = self._scan(verification, ReplicaScan(self._replicas, self._reader, replica, RETRY_S))
        self._request_event.set()
        return True

    async def _scan(self, verification: _Verification, scan: ReplicaScan) -> AsyncIterator[ScanStep]:
        async for step in scan.verify_everything():
            yield step
        verification.steps = None
        verification.read_bytes = 0
        if scan.is_clean:
            verification.failed_scans = 0
            verification.passed.set()
        else:
            verification.failed_scans += 1

    def _current_verification(self, request: repair_pb2.VerifyReplicaRequest, replica: Replica) -> _Verification:
        """Return the verification that `request` asks about, or a new one if that is outdated."""
        now = asyncio.get_running_loop().time()
        key = request.operation, replica.id
        verification = self._verifications.get(key)
        if (
            verification is None
            or verification.generation != replica.generation
            or now - verification.asked_at > FORGET_AFTER_S
        ):
            verification = self._verifications[key] = _Verification(replica.generation, request.committed_index, now)
        verification.asked_at = now
        return verification

    def _build_verify_response(self, request: repair_pb2.VerifyReplicaRequest) -> repair_pb2.VerifyReplicaResponse:
        node = self._replicas.me.node
        if (replica := self._find_replica(request)) is None:
            return repair_pb2.VerifyReplicaResponse(obstacle=f"node {node} does not have the replica")
        if self._is_damaged(replica):
            return repair_pb2.VerifyReplicaResponse(is_damaged=True, obstacle=self._obstacle_of(replica))
        if not replica.status.is_running:
            halted = f"the replica on node {node} is halted: {replica.halt_reason}"
            return repair_pb2.VerifyReplicaResponse(obstacle=halted if replica.status.is_halted else "")
        verification = self._current_verification(request, replica)
        if verification.failed_scans >= FAILED_SCANS_MAX:
            return repair_pb2.VerifyReplicaResponse(obstacle=f"reads keep failing on the disk of node {node}")
        return repair_pb2.VerifyReplicaResponse(
            is_verified=verification.passed.is_set(),
            read_bytes=verification.read_bytes,
            stored_bytes=replica.stored_bytes,
        )

    def _find_replica(self, request: repair_pb2.VerifyReplicaRequest) -> Replica | None:
        is_this_disk = request.store == self._replicas.me.store
        return self._replicas.group(GroupId(request.group)) if is_this_disk else None

    def _is_damaged(self, replica: Replica) -> bool:
        damage = self._replicas.damage
        return bool(damage.files_of(replica)) or damage.unlocated_damage_of(replica) is not None
