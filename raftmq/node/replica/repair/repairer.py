"""The background task that works off a node's known damage, and the calls with which nodes help each other do so."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

import structlog

from raftmq.common.ids import GroupId, NodeId, ReplicaId, StoreId, Term
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, decode
from raftmq.errors import DeadlineExceeded, InvalidArgument, NoLeader, PreconditionFailed, RaftmqError, Unavailable
from raftmq.internal.v1 import repair_pb2
from raftmq.node.io_interfaces import Clock, Forward
from raftmq.node.peer_rpc_registry import PeerMethod, PeerMethods
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.repair.copies import CALL_TIMEOUT_MS, EntryCopyExchange
from raftmq.node.replica.repair.damage import DamagedFile
from raftmq.node.replica.repair.file_repair import FileRepair, reopen_when_durable, wait_until_durable
from raftmq.node.replica.repair.rebuilder import RebuildConsent
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.status import ReplicaStatus
from raftmq.node.replica.tiers.remote_log import RemoteLog
from raftmq.node.storage.segments.store import SegmentedStore

ASK_TO_REBUILD = PeerMethod(
    "raftmq.repair/AskToRebuild", repair_pb2.AskToRebuildRequest, repair_pb2.AskToRebuildResponse
)
OFFER_COPIES = PeerMethod("raftmq.repair/OfferCopies", repair_pb2.OfferCopiesRequest, repair_pb2.OfferCopiesResponse)
GIVE_UP_LOST = PeerMethod("raftmq.repair/GiveUpLost", repair_pb2.GiveUpLostRequest, repair_pb2.GiveUpLostResponse)

RETRY_S, RETRY_MAX_S, LOST_RETRY_S = 0.1, 5.0, 60.0
"""The pause after a failed attempt doubles from the first of these to the second, or to the third if every replica has
responded that it has no copy."""
REBUILD_RETRY_S = 0.5
GIVE_UP_TIMEOUT_MS = 60_000
HAND_OVER_AFTER_S = 3.0
"""A leader whose disk has blocked the repair of a file for this long lets another replica serve its readers."""
HAND_OVER_MAX_S = 60.0
"""The pause between two attempts of a damaged replica to give up its leadership doubles up to this."""

_log = structlog.get_logger(__name__)


class Repairer:
    """Repairs damaged files, reopens the replicas that they had halted, and has replicas rebuilt if nothing else helps.

    `spare_bytes` returns how much more of the disk may be used before the node rejects records.
    """

    def __init__(
        self,
        replicas: LocalReplicas,
        store: SegmentedStore,
        reader: LogReader,
        forward: Forward,
        clock: Clock,
        *,
        remote_log: Callable[[], RemoteLog],
        spare_bytes: Callable[[], int],
    ) -> None:
        self._replicas = replicas
        self._damage = replicas.damage
        self._forward = forward
        self._clock = clock
        self._spare_bytes = spare_bytes
        copies = EntryCopyExchange(replicas, store, reader, forward, remote_log)
        self.files = FileRepair(replicas, store, reader, copies)
        self._damage_event = asyncio.Event()
        self._damage.on_found = self._damage_event.set
        self._next_rebuild_at = 0.0
        self._leadership_transfer_backoff: dict[GroupId, tuple[float, int]] = {}
        """When each damaged replica may next give up its leadership, and how often it has done so."""
        self.obstacles: dict[GroupId, str] = {}
        """Why each replica that needs a rebuild is still waiting for it."""
        self.peer_methods = PeerMethods.merge(
            copies.peer_methods,
            ASK_TO_REBUILD.handled_by(self._answer_rebuild_request),
            GIVE_UP_LOST.handled_by(self._abandon_locally),
            OFFER_COPIES.handled_by(self._restore_locally),
        )

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._damage_event.clear()
            due = [file for file in self._damage.files if file.due <= loop.time()]
            if due:
                await self._attempt_file_repair(max(due, key=lambda file: len(file.waiters)))
            if loop.time() >= self._next_rebuild_at:
                self._avoid_leading_while_unreadable()
                await self._rebuild_all()
                self._next_rebuild_at = loop.time() + REBUILD_RETRY_S
            if not due:
                is_avoided = self._replicas.heartbeats.has_read_errors
                has_work = self._damage.files or self._damage.replicas() or self.obstacles or is_avoided
                with suppress(TimeoutError):
                    async with asyncio.timeout(RETRY_S if has_work else None):
                        await self._damage_event.wait()

    # -- single files ------------------------------------------------------------------------------------------------

    async def _attempt_file_repair(
        self, file: DamagedFile, give_up: range = range(0), offered: Sequence[LogEntry] = ()
    ) -> int:
        settled = await self.files.attempt(file, give_up, offered)
        pause = min(RETRY_S * 2 ** min(file.failures, 16), RETRY_MAX_S if file.obstacle else LOST_RETRY_S)
        file.due = asyncio.get_running_loop().time() + pause
        waiters = file.waiters
        file.waiters = []
        for waiter in waiters:
            waiter()
        if (file.stand_ins or file not in self._damage.files) and (replica := self._damage.holder(file)) is not None:
            await self._resume_after_repair(replica, file)
        return settled

    async def _resume_after_repair(self, replica: Replica, file: DamagedFile) -> None:
        """Continue whatever `file` had stopped, now that it is repaired or has stand-ins."""
        if not replica.status.is_halted and file.stand_ins and file not in self._damage.files:
            replica.halt("it is opened again, without the stand-ins for its lost entries")
        elif not replica.status.is_halted:
            replica.retry_reads()
            self._replicas.touch(replica.id)
            return
        elif replica.status is not ReplicaStatus.DAMAGED or not all(
            other.stand_ins for other in self._damage.files_of(replica)
        ):
            return
        await reopen_when_durable(self._replicas, replica)

    async def restore(self, group: GroupId, nodes: Iterable[NodeId], copies: Sequence[repair_pb2.EntryCopy]) -> int:
        """Offer entries from a backup to the replicas on `nodes`, and return the number of records that one got back.

        The others fetch the entries from that replica, so an error is raised only if none responds.
        """
        request = repair_pb2.OfferCopiesRequest(group=group, entries=copies)
        restored = list[int]()
        errors = list[RaftmqError]()
        for node in sorted(nodes):
            try:
                restored.append(
                    (await OFFER_COPIES.call(self._caller_for_node(node), request, GIVE_UP_TIMEOUT_MS)).offsets
                )
            except RaftmqError as error:
                errors.append(error)
        if errors and not restored:
            raise errors[0]
        return max(restored, default=0)

    async def _restore_locally(
        self, request: repair_pb2.OfferCopiesRequest, _timeout_ms: int
    ) -> repair_pb2.OfferCopiesResponse:
        try:
            offered = [decode(entry.row, entry.payload) for entry in request.entries]
        except CorruptEntry as error:
            raise InvalidArgument(f"a log entry is not valid: {error}", field="entries") from None
        restored = 0
        for file in self._iterate_damaged_files(
            request.group, max
        ):  # The entries of each file prove those before them.
            if not self._is_compacted_elsewhere(file):
                restored += await self._attempt_file_repair(file, offered=offered)
        await wait_until_durable(self._replicas)
        return repair_pb2.OfferCopiesResponse(offsets=restored)

    def _is_compacted_elsewhere(self, file: DamagedFile) -> bool:
        """Return whether a running replica waits to be rebuilt from one that has compacted the entries of `file`.

        That one may have given them up. Restoring them here would then leave the replicas with different values.
        """
        replica = self._damage.holder(file)
        return file.needs_rebuild and replica is not None and not replica.status.is_halted

    def _iterate_damaged_files(self, group: int, first_of: Callable[..., DamagedFile]) -> Iterator[DamagedFile]:
        """Yield each damaged file of a group once, including those into which an attempt splits one meanwhile."""
        tried: set[DamagedFile] = set()
        while files := [file for file in self._damage.files if file.group == group and file not in tried]:
            tried.add(file := first_of(files, key=lambda file: file.offsets.start))
            yield file

    def _caller_for_node(self, node: NodeId) -> Callable[..., Awaitable[bytes]]:
        return self.peer_methods.call if node == self._replicas.me.node else partial(self._forward, node)

    async def abandon_lost_records(self, group: GroupId, nodes: Iterable[NodeId], offsets: range) -> int:
        """Have the replicas on `nodes` replace the records within `offsets` that all of them have lost, and return the
        number of those. Raises PreconditionFailed, without any effect, unless every replica responds at first.

        The first replica that gives records up decides for all: the others copy its placeholders in their next attempt.
        So an error after that is not raised.
        """
        nodes = sorted(nodes)
        for node in nodes:
            try:
                await self._abandon_on_node(node, group, range(0))
            except (Unavailable, DeadlineExceeded) as error:
                raise PreconditionFailed(
                    f"node {node} may have a copy, but does not respond: {error.message}"
                ) from None
        given_up = 0
        for node in nodes:
            try:
                given_up = max(given_up, await self._abandon_on_node(node, group, offsets))
            except RaftmqError as error:
                if not given_up:
                    raise
                _log.info("a replica will give up lost records later", group=group, peer=node, reason=error.message)
        return given_up

    async def _abandon_on_node(self, node: NodeId, group: GroupId, offsets: range) -> int:
        request = repair_pb2.GiveUpLostRequest(group=group, first_offset=offsets.start, next_offset=offsets.stop)
        return (await GIVE_UP_LOST.call(self._caller_for_node(node), request, GIVE_UP_TIMEOUT_MS)).offsets

    async def _abandon_locally(
        self, request: repair_pb2.GiveUpLostRequest, _timeout_ms: int
    ) -> repair_pb2.GiveUpLostResponse:
        """Give up the named records that this replica knows to be lost, after asking the others once more. Raises
        PreconditionFailed only if nothing was given up."""
        named = range(request.first_offset, request.next_offset)
        given_up = 0
        obstacle = ""
        for file in self._iterate_damaged_files(request.group, min):
            given_up += await self._attempt_file_repair(file, named)
            if file in self._damage.files and _ranges_overlap(file.offsets, named):
                obstacle = obstacle or file.obstacle
        if obstacle and not given_up:
            raise PreconditionFailed(f"the records may not be lost: {obstacle}")
        await wait_until_durable(self._replicas)
        return repair_pb2.GiveUpLostResponse(offsets=given_up)

    # -- whole replicas ----------------------------------------------------------------------------------------------

    def _avoid_leading_while_unreadable(self) -> None:
        """Hand over the replicas whose files this disk can neither read nor replace, and tell the other nodes."""
        limit = asyncio.get_running_loop().time() - HAND_OVER_AFTER_S
        blocked = {
            replica.id: replica
            for file in self._damage.files
            if file.blocked_since is not None and file.blocked_since <= limit and (replica := self._damage.holder(file))
        }
        damaged = self._damage.replicas()
        self._replicas.heartbeats.has_read_errors = bool(blocked) or any(map(self._damage.is_unreadable, damaged))
        for replica in blocked.values():
            if replica.is_leader:
                with suppress(RaftmqError):  # No other replica can take over yet.
                    self._transfer_leadership(replica)

    async def _rebuild_all(self) -> None:
        obstacles: dict[GroupId, str] = {}
        for replica in self._damage.replicas():
            files = [file for file in self._damage.files_of(replica) if file.needs_rebuild]
            if reason := self._damage.unlocated_damage_of(replica) or next((file.reason for file in files), ""):
                try:
                    await self._rebuild(replica, reason, files)
                except RaftmqError as error:
                    obstacles[replica.id] = error.message
                    if replica.id not in self.obstacles:
                        _log.error("a damaged replica waits for its rebuild", group=replica.id, reason=error.message)
        self.obstacles = obstacles
        waiting = {*obstacles, *(file.group for file in self._damage.files if file.blocked_since is not None)}
        self._leadership_transfer_backoff = {
            group: last for group, last in self._leadership_transfer_backoff.items() if group in waiting
        }

    async def _rebuild(self, replica: Replica, reason: str, files: list[DamagedFile]) -> None:
        """Start the replica again empty if its leader consents. Raises RaftmqError, which says why not."""
        now = asyncio.get_running_loop().time()
        may_pass = self._damage.is_unreadable(replica) and self._damage.note_read_error(replica.row.generation, now)
        if replica.is_leader:
            self._transfer_leadership(replica)
            raise PreconditionFailed("another replica has to lead first")
        if may_pass or any(file.may_become_readable for file in files):
            raise PreconditionFailed("the read errors may pass, so the node tries again for ten minutes first")
        if not self._replicas.rebuilder.may_start_over(replica):
            raise PreconditionFailed("it was rebuilt already since the node started, so the disk may be failing")
        notice = self._replicas.leaders.get(replica.id)
        if notice is None or notice.leader == replica.me.node:
            raise NoLeader("the other replicas have no leader")
        if any(notice.leader not in file.asked for file in files):
            raise PreconditionFailed("the leader may have a copy of the damaged entries")
        request = repair_pb2.AskToRebuildRequest(
            group=replica.id, node=replica.me.node, store=replica.me.store, term=replica.newest_term
        )
        response = await ASK_TO_REBUILD.call(partial(self._forward, notice.leader), request, CALL_TIMEOUT_MS)
        consent = RebuildConsent(Term(response.term), response.stored_bytes)
        self._replicas.rebuilder.start_over(replica, reason, consent, self._spare_bytes())

    def _transfer_leadership(self, replica: Replica) -> None:
        """Transfer the leadership to the other replicas in turn, because they may be damaged too, and hand it back."""
        if replica.leadership is None:
            raise PreconditionFailed("it has only just been elected")
        now, (due, turn) = (
            asyncio.get_running_loop().time(),
            self._leadership_transfer_backoff.get(replica.id, (0.0, 0)),
        )
        others = sorted(set(replica.leadership.in_sync.caught_up(self._clock.tick())) - {replica.me})
        if not others:
            raise PreconditionFailed("no other replica is in sync")
        others = [other for other in others if not self._replicas.has_read_errors(other.node)] or others
        if now >= due:
            self._replicas.transfer(replica.id, others[turn % len(others)].node)
            self._leadership_transfer_backoff[replica.id] = now + min(2**turn, HAND_OVER_MAX_S), turn + 1

    async def _answer_rebuild_request(
        self, request: repair_pb2.AskToRebuildRequest, _timeout_ms: int
    ) -> repair_pb2.AskToRebuildResponse:
        applicant = ReplicaId(NodeId(request.node), StoreId(request.store))
        group = GroupId(request.group)
        term = Term(request.term)
        consent = self._replicas.rebuilder.allow_rebuild(group, applicant, term, self._clock.tick())
        return repair_pb2.AskToRebuildResponse(term=consent.term, stored_bytes=consent.stored_bytes)


def _ranges_overlap(first: range, other: range) -> bool:
    return max(first.start, other.start) < min(first.stop, other.stop)
