"""Fetches copies of damaged entries from memory, from other nodes and from the object store, and serves those of this
node. A copy is never trusted: ``SalvagedSegment.add_copies`` accepts only what provably belongs to the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

from raftmq.common.ids import Generation, GroupId, LogIndex, NodeId, Term
from raftmq.core.records.log_entry import CorruptEntry, LogEntry, decode
from raftmq.errors import NotReady, RaftmqError
from raftmq.internal.v1 import repair_pb2
from raftmq.node.io_interfaces import Forward, SegmentDamaged, StorageError
from raftmq.node.peer_rpc_registry import PeerMethod
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.tiers.remote_log import RemoteLog
from raftmq.node.storage.resource_exhaustion import is_io_error
from raftmq.node.storage.segments.rewriter import Rewriter
from raftmq.node.storage.segments.salvage import SalvagedSegment
from raftmq.node.storage.segments.store import SegmentedStore

FETCH_COPIES = PeerMethod("raftmq.repair/FetchCopies", repair_pb2.FetchCopiesRequest, repair_pb2.FetchCopiesResponse)

PART_BYTES = 1024 * 1024
PART_ENTRIES = 2_048
CALL_TIMEOUT_MS = 10_000
SILENT_MS = 3_000
"""A node that has been silent for this long is not asked, so that readers do not wait for its timeout."""


@dataclass(slots=True)
class Search:
    """The outcome of a search for the missing entries of one file."""

    committed: int
    """The local entries up to this index are known to be committed."""
    fetched_bytes: int = 0
    asked: set[NodeId] = field(default_factory=set)
    """The nodes that have sent all they have."""
    unreached: list[str] = field(default_factory=list)
    """The sources that may still have a copy."""
    may_become_readable: bool = False
    """Whether this node's disk has refused to read the file, and is still expected to recover."""
    removed_before: int = 0
    """Another replica has removed the entries before this index from its log, which it does only if they are no longer
    needed there."""
    is_undecided: bool = False
    """Whether a node has an entry of which it is not known whether it is one of the missing ones."""
    log_start: int = 0
    """Another replica knows that the records before this offset have been deleted."""
    given_up: set[int] = field(default_factory=set)
    """The entries for which another replica has a placeholder."""
    terms: dict[int, int] = field(default_factory=dict)
    """The terms that other replicas know of the lost entries. Placeholders with other terms would not match theirs."""


class _EntriesForPeer(NamedTuple):
    """What one read for another replica has found."""

    entries: list[LogEntry]
    next_index: int
    """The index with which to continue, or 0 if the log ends."""
    damage: SegmentDamaged | None = None
    is_unreadable: bool = False


class EntryCopyExchange:
    """Both sides of the exchange of copies."""

    def __init__(
        self,
        replicas: ReplicaManager,
        store: SegmentedStore,
        reader: LogReader,
        forward: Forward,
        remote: Callable[[], RemoteLog],
    ) -> None:
        self._replicas = replicas
        self._store = store
        self._reader = reader
        self._forward = forward
        self._remote_log = remote
        self.peer_methods = FETCH_COPIES.handled_by(self._serve_entries_to_peer)

    async def fetch_missing_entries(self, replica: Replica, salvaged: SalvagedSegment, applied: LogIndex) -> Search:
        """Add the missing entries to `salvaged`, as far as any source has them. The replica's state is at `applied`."""
        search = Search(max(applied, replica.row.commit_index))
        search.may_become_readable = salvaged.content.whole is None and self._may_become_readable(salvaged.generation)
        if search.may_become_readable:
            search.unreached.append(f"the disk of node {replica.me.node}, which reports read errors,")
        cached = [replica.entry(LogIndex(index)) for run in salvaged.missing_runs() for index in run]
        salvaged.add_copies(list(filter(None, cached)), partial(_matches_local_log, replica, salvaged, search, 0))
        for node in self._other_nodes(replica):
            if not salvaged.missing_runs():
                return search
            if self._replicas.silence_ms(node) < SILENT_MS:
                with suppress(RaftmqError, CorruptEntry):
                    if await self._fetch_from_node(node, replica, salvaged, search, set_aside=False):
                        await self._fetch_from_node(node, replica, salvaged, search, set_aside=True)
                    search.asked.add(node)
                    continue
            search.unreached.append(f"node {node}")
        try:
            await self._fetch_from_object_store(replica, salvaged, search)
        except RaftmqError:
            search.unreached.append("the object store")
        return search

    def _may_become_readable(self, generation: Generation) -> bool:
        return self._replicas.damage.note_read_error(generation, asyncio.get_running_loop().time())

    def _other_nodes(self, replica: Replica) -> list[NodeId]:
        """Return the nodes of the other members, and that of the leader, in case this replica has missed a change."""
        nodes = {member.node for member in replica.node.membership.all}
        if (notice := self._replicas.leaders.get(replica.id)) is not None:
            nodes.add(notice.leader)
        return sorted(nodes - {replica.me.node})

    async def _fetch_from_node(
        self, node: NodeId, replica: Replica, salvaged: SalvagedSegment, search: Search, *, set_aside: bool
    ) -> bool:
        """Add what one copy of the log on `node` has. Return whether that node also has one that it set aside."""
        has_set_aside = False
        for run in salvaged.missing_runs():
            copies = list[LogEntry]()
            index = run.start
            committed = 0
            while index < run.stop:
                request = repair_pb2.FetchCopiesRequest(
                    group=replica.id, first_index=index, next_index=run.stop, set_aside=set_aside
                )
                response = await FETCH_COPIES.call(partial(self._forward, node), request, CALL_TIMEOUT_MS)
                copies += [decode(entry.row, entry.payload) for entry in response.entries]
                committed = response.commit_index if index == run.start else min(committed, response.commit_index)
                index = max(index + 1, response.next_index)
                has_set_aside = response.has_set_aside
                search.removed_before = max(search.removed_before, response.start_index)
                search.terms.update(response.terms)
                search.log_start = max(search.log_start, response.log_start_offset)
            search.given_up.update(copy.index for copy in copies if copy.is_placeholder)
            is_ours = partial(
                _matches_local_log, replica, salvaged, search, committed, lowest_term=salvaged.lowest_term(run)
            )
            search.fetched_bytes += salvaged.add_copies(copies, is_ours)
            rejected = (copy.index for copy in copies if copy.index not in salvaged.entries and not copy.is_placeholder)
            search.is_undecided |= not all(_known_term(replica, salvaged, index) for index in rejected)
        return has_set_aside

    async def _fetch_from_object_store(self, replica: Replica, salvaged: SalvagedSegment, search: Search) -> None:
        if (manifest := replica.manifest) is None:
            return
        for run in salvaged.missing_runs():
            copies = list[LogEntry]()
            index = run.start
            while (segments := list(islice(manifest.from_index(LogIndex(index)), 1))) and (
                index := max(index, segments[0].first_index)
            ) < run.stop:
                copies += await self._remote_log().entries(replica.id, segments, LogIndex(index))
                index = copies[-1].index + 1
            search.fetched_bytes += salvaged.add_copies(
                copies, partial(_matches_local_log, replica, salvaged, search, index - 1)
            )

    async def _serve_entries_to_peer(
        self, request: repair_pb2.FetchCopiesRequest, _timeout_ms: int
    ) -> repair_pb2.FetchCopiesResponse:
        """Read the entries from disk, even if the replica is halted or its own file is damaged.

        Raises NotReady if the disk refuses to read them, because an empty response would say that they are lost here.
        """
        response = repair_pb2.FetchCopiesResponse(next_index=request.next_index)
        if (replica := self._replicas.group(GroupId(request.group))) is None:
            return response
        row = replica.row
        first = request.first_index
        end = request.next_index
        generation, stored_until = (
            (row.damaged, 0) if request.set_aside else (row.generation, _committed_on_disk(replica))
        )
        if not request.set_aside:
            response.commit_index = stored_until
            response.start_index = row.raft_start
            response.has_set_aside = row.damaged is not None
            response.log_start_offset = max(row.log_start_offset, replica.machine.log_start_offset)
            first = max(first, row.raft_start)
            if replica.status.is_running:
                stored_until = replica.node.persisted_index
                end = min(end, stored_until + 1)
        if generation is None or first >= end:
            return response
        work = partial(self._read, generation, range(first, end)[:PART_ENTRIES], stored_until)
        part = await self._reader.read(lambda _: work(), generation, "a copy")
        if part.damage is not None and not request.set_aside:
            self._replicas.damage.note_file_damage(replica.id, part.damage)
        if part.is_unreadable and not part.entries and self._may_become_readable(generation):
            raise NotReady("the disk of this node reports read errors")
        response.next_index = part.next_index or request.next_index
        for entry in part.entries:
            response.entries.add(row=entry.row, payload=entry.payload)
        if not request.set_aside:
            intact = {entry.index for entry in part.entries if not entry.is_placeholder}
            for index in range(first, min(response.next_index, response.commit_index + 1))[:PART_ENTRIES]:
                if index not in intact and (term := _term_in_memory(replica, LogIndex(index))):
                    response.terms[index] = term
        return response

    def _read(self, generation: Generation, wanted: range, stored_until: int) -> _EntriesForPeer:
        """Return the intact entries among the first of `wanted`. The log is known to reach `stored_until`."""
        first = LogIndex(wanted.start)
        is_unreadable = False
        for last in (wanted.stop - 1, first):  # A read of the database fails if any of its entries does.
            try:
                entries = self._store.read_entries(generation, first, LogIndex(last), PART_BYTES)
            except SegmentDamaged as damage:
                if (salvaged := Rewriter(self._store).salvage_file(generation, damage.number)) is not None:
                    entries, next_index = _intact_entries(salvaged, range(first, min(wanted.stop, damage.next_index)))
                    return _EntriesForPeer(entries, next_index, damage, is_unreadable=salvaged.content.whole is None)
            except StorageError as error:
                is_unreadable = is_io_error(error)
            else:
                return _EntriesForPeer(entries, entries[-1].index + 1)
        return _EntriesForPeer([], first + 1 if first <= stored_until else 0, is_unreadable=is_unreadable)


def _intact_entries(salvaged: SalvagedSegment, wanted: range) -> tuple[list[LogEntry], int]:
    entries = list[LogEntry]()
    room = PART_BYTES
    for entry in filter(None, map(salvaged.entries.get, wanted)):
        if (room := room - entry.size) < 0 and entries:
            return entries, entry.index
        entries.append(entry)
    return entries, wanted.stop


def _committed_on_disk(replica: Replica) -> LogIndex:
    """Return an index up to which the entries on this replica's disk are committed."""
    return max(replica.row.commit_index, min(replica.node.commit_index, replica.node.persisted_index))


def _matches_local_log(
    replica: Replica,
    salvaged: SalvagedSegment,
    search: Search,
    committed_at_source: int,
    copy: LogEntry,
    lowest_term: int = 0,
) -> bool:
    """Return whether `copy` is the entry that this replica has at its index, by Raft's log matching property.

    The terms of a file from before cluster version 16 may be lost with it. But each lies between `lowest_term` and the
    replica's own, which may leave no choice. And only one entry is ever committed at an index.
    """
    if term := _known_term(replica, salvaged, copy.index):
        return term == copy.term
    return lowest_term == copy.term == replica.newest_term or copy.index <= min(committed_at_source, search.committed)


def _known_term(replica: Replica, salvaged: SalvagedSegment, index: LogIndex) -> Term | None:
    return salvaged.segment.term_at(index) or _term_in_memory(replica, index)


def _term_in_memory(replica: Replica, index: LogIndex) -> Term | None:
    is_stored = index <= replica.node.persisted_index and not replica.has_stand_ins
    return replica.node.term_at(index) if is_stored else None


def placeholder_term(replica: Replica, search: Search, lost: range, index: int) -> Term | None:
    """Return the term for the placeholder of one of the `lost` entries, or None if it has to be guessed."""
    if (term := _term_in_memory(replica, LogIndex(index))) is None and lost[-1] in search.terms:
        return Term(search.terms.get(index, 0)) or None
    return term or replica.node.term_at(LogIndex(index))
