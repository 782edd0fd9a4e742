"""Repairs one damaged segment file, while its replica keeps voting, leading and serving its other entries.

    examine the file ──> fetch what it lacks ──> write new files ──> list them in its place

This follows "Protocol-Aware Recovery for Consensus-Based Storage" (Alagappan and others, FAST 2018). The identity of
each entry is kept apart from its bytes: in the catalog, in the file's index, and in the terms that the Raft core holds.
So damage never shortens a log, and the replica's vote stays as good as it was.

What no source has stays listed as missing, and is sought again. ``core/records/lost_entries.py`` decides when it
becomes a placeholder.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

import structlog

from raftmq.core.records.batch import GAP_MAX
from raftmq.core.records.log_entry import LogEntry
from raftmq.core.records.lost_entries import MissingRun, RecoveryProspect, recovery_prospect, replacement_reason
from raftmq.core.records.placeholders import placeholder
from raftmq.core.records.state_machine import StateMachine
from raftmq.errors import DataLoss, NotReady, RaftmqError
from raftmq.node.background_tasks import complete_future
from raftmq.node.io_interfaces import DiskSpaceLevel, LogAnchor, StorageExhausted, StorageStalled
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.repair.copies import EntryCopyExchange, Search, placeholder_term
from raftmq.node.replica.repair.damage import DamagedFile
from raftmq.node.replica.replica import Replica
from raftmq.node.replica.snapshots.transfer import LogReader
from raftmq.node.replica.state_loading import load_machine
from raftmq.node.replica.status import ReplicaStatus
from raftmq.node.replica.stored_state import take_state_ops
from raftmq.node.storage.segments.catalog import Segment
from raftmq.node.storage.segments.rewriter import ReplacementUnreadable, Rewriter
from raftmq.node.storage.segments.salvage import SalvagedSegment
from raftmq.node.storage.segments.store import SegmentedStore

_OBSTACLES = {
    RecoveryProspect.UNREACHED: "{sources} may have a copy, but cannot send it now",
    RecoveryProspect.UNDECIDED: "another replica has entries there, which may belong to another history of the log",
    RecoveryProspect.TRIMMED_ELSEWHERE: "the other replicas have already removed them from their logs",
    RecoveryProspect.UNAPPLIED: (
        "no replica has a copy, and this one cannot continue without them. Unless it can be rebuilt, put the segment "
        "file back, or use 'raftmq cluster restore-lost' with a backup"
    ),
    RecoveryProspect.LOST: "",
}

_log = structlog.get_logger(__name__)


class FileRepair:
    """Makes attempts to repair files, one at a time, because each is held in memory."""

    def __init__(
        self, replicas: ReplicaManager, store: SegmentedStore, reader: LogReader, copies: EntryCopyExchange
    ) -> None:
        self._replicas = replicas
        self._damage = replicas.damage
        self._reader = reader
        self._copy_exchange = copies
        self._rewriter = Rewriter(store)
        self._attempt_lock = asyncio.Lock()
        self.repaired_files = self.fetched_bytes = 0

    async def attempt(self, file: DamagedFile, give_up: range = range(0), offered: Sequence[LogEntry] = ()) -> int:
        """Repair as much of `file` as is possible now, and record what is left.

        Replace the records within `give_up` that every replica has lost with placeholders, or those that the hash chain
        proves to be among `offered` with these copies. Return their number.
        """
        async with self._attempt_lock:
            try:
                settled = await self._attempt(file, give_up, offered)
            except RaftmqError as error:
                if file.blocked_since is None:
                    file.blocked_since = asyncio.get_running_loop().time()
                is_repeated = isinstance(error, DataLoss) and file.obstacle == error.message
                file.failures, file.obstacle = file.failures + 1, error.message
                if is_repeated and (replica := self._damage.holder(file)) is not None:  # The database is damaged too.
                    self._damage.remove(file)
                    self._damage.note_unlocated_damage(replica, str(error.__cause__ or error.message))
                return 0
            file.blocked_since = None
            return settled

    async def _attempt(self, file: DamagedFile, give_up: range, offered: Sequence[LogEntry]) -> int:
        replica = self._damage.holder(file)
        salvaged = None
        if replica is not None:
            salvaged = await self._run_on_reader_thread(
                file, partial(self._rewriter.salvage_file, file.generation, file.number)
            )
        if replica is None or salvaged is None or salvaged.is_intact:
            self._damage.remove(file)
            return 0
        if not file.failures:
            _log.error("stored records are damaged", group=file.group, error=file.reason)
        machine = await self._state_machine_of(file, replica)
        lacked = _count_missing_records(salvaged)
        salvaged.add_copies(offered, is_ours=lambda _: False)  # A backup may be of another log with the same terms.
        restored = lacked - _count_missing_records(salvaged)
        search = await self._copy_exchange.fetch_missing_entries(replica, salvaged, machine.applied_index)
        self.fetched_bytes += search.fetched_bytes
        if salvaged.entries:  # The file is split first, and each missing run gets its own attempt.
            if await self._replace(file, salvaged):
                _log.info("damaged records were repaired", group=file.group, first=salvaged.segment.first_index)
            return restored
        given_up = await self._handle_file_without_copies(file, replica, machine, salvaged, search, give_up)
        if salvaged.entries:
            await self._replace(file, salvaged)
            if given_up:
                _log.warning("lost records were given up", group=file.group, first=given_up.start, last=given_up[-1])
            else:
                _log.warning("lost entries were replaced", group=file.group, first=salvaged.segment.first_index)
        return len(given_up)

    async def _handle_file_without_copies(
        self,
        file: DamagedFile,
        replica: Replica,
        machine: StateMachine,
        salvaged: SalvagedSegment,
        search: Search,
        give_up: range,
    ) -> range:
        """Carry out the decision about a file of which no entry was found. Return the offsets that are given up."""
        assert not salvaged.entries
        run = _missing_run(salvaged, machine, search)
        held = salvaged.offsets(run.indexes)
        applied = LogAnchor(offset=machine.next_offset, log_tick=machine.log_tick, wall_ms=machine.wall_ms)
        term_at = partial(placeholder_term, replica, search, run.indexes)
        placeholders = partial(salvaged.placeholders, run.indexes, applied, term_at)
        is_next = salvaged.before is not None  # Otherwise the file before it goes first.
        if replacement_reason(run, give_up) and is_next:
            await self._persist_replica_state(replica)
            salvaged.entries.update((entry.index, entry) for entry in placeholders())
            assert not salvaged.missing_runs()
            return run.readable
        _note_failure(file, run, search)
        if not run.is_applied and not replica.status.is_halted and self._damage.holder(file) is replica:
            # It could neither apply the entries nor, as a leader, commit them. Another replica may do without them.
            replica.halt(file.reason, is_damaged=True)
        if file.is_lost and replica.status is ReplicaStatus.DAMAGED and len(held) <= GAP_MAX:
            assert run.is_applied, "no placeholder is ever applied"
            file.stand_ins = _merge_placeholder_offsets(placeholders(), held)
        cannot_open = replica.status is ReplicaStatus.DAMAGED and not file.stand_ins
        file.needs_rebuild = cannot_open or (run.is_trimmed_elsewhere and replica.is_compacted)
        file.may_become_readable = search.may_become_readable
        return range(0)

    async def _state_machine_of(self, file: DamagedFile, replica: Replica) -> StateMachine:
        """Return the replica's state. That of a halted replica is on disk."""
        if not replica.status.is_halted:
            return replica.machine
        row = replica.row
        load = partial(load_machine, self._replicas.create_machine, row)
        return await self._reader.read(load, file.generation, "the state machine's state")

    async def _persist_replica_state(self, replica: Replica) -> None:
        """Wait until the replica's state is durable, so that no start will apply a placeholder."""
        if replica.status.is_running and self._replicas.group(replica.id) is replica:
            self._replicas.write(take_state_ops(replica.machine, replica.generation))
        await wait_until_durable(self._replicas)

    async def _replace(self, file: DamagedFile, salvaged: SalvagedSegment) -> bool:
        """Write what `salvaged` has in the place of `file`, and return whether nothing is missing any more."""
        if self._replicas.heartbeats.disk is DiskSpaceLevel.FULL:
            raise NotReady("the disk is too full")
        kept = await self._run_on_reader_thread(file, partial(_replace_file, self._rewriter, salvaged))
        if isinstance(kept, NotReady):
            raise kept
        self._damage.remove(file)
        for segment in kept:
            self._damage.add(DamagedFile(file.group, file.generation, segment.number, file.reason))
        if not kept:
            self.repaired_files += 1
        return not kept

    async def _run_on_reader_thread[T](self, file: DamagedFile, work: Callable[[], T]) -> T:
        return await self._reader.read(lambda _: work(), file.generation, "a damaged segment file")


async def wait_until_durable(replicas: ReplicaManager) -> None:
    """Wait until all writes that the replicas have queued are durable."""
    done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    replicas.write([], partial(complete_future, done, None), must_sync=True)
    await done


async def reopen_when_durable(replicas: ReplicaManager, replica: Replica) -> None:
    """Open a halted replica again from the disk, unless it is replaced or halts for another reason meanwhile."""
    reason = replica.halt_reason
    await wait_until_durable(replicas)
    if replicas.group(replica.id) is replica and replica.halt_reason == reason:
        replicas.events.on_replica_reopened(replica.id)
        replicas.reopen(replica.row)


def _replace_file(rewriter: Rewriter, salvaged: SalvagedSegment) -> list[Segment] | NotReady:
    """Return the segments that are still missing, or why the file was not replaced."""
    steps = rewriter.replace(salvaged)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        kept: list[Segment] | None = end.value
        return NotReady("the file has changed meanwhile") if kept is None else kept
    except StorageStalled, StorageExhausted:
        return NotReady("the disk has no room for the file's replacement")
    except ReplacementUnreadable:
        return NotReady("the disk reports read errors, even for new files")


def _merge_placeholder_offsets(placeholders: list[LogEntry], offsets: range) -> list[LogEntry]:
    """Move all offsets to the first placeholder. Retention then removes none of the entries before it has removed all
    their records, which matters if the file is put back."""
    spans = [offsets, *[range(offsets.stop, offsets.stop)] * (len(placeholders) - 1)]
    return [
        placeholder(entry.index, entry.term, span, entry.log_tick, entry.wall_ms)
        for entry, span in zip(placeholders, spans, strict=True)
    ]


def _count_missing_records(salvaged: SalvagedSegment) -> int:
    return sum(len(salvaged.offsets(run)) for run in salvaged.missing_runs())


def _missing_run(salvaged: SalvagedSegment, machine: StateMachine, search: Search) -> MissingRun:
    (indexes,) = salvaged.missing_runs()
    held = salvaged.offsets(indexes)
    return MissingRun(
        indexes,
        readable=range(max(held.start, machine.log_start_offset, search.log_start), held.stop),
        applied_index=machine.applied_index,
        raft_start=machine.raft_start,
        has_unreached_sources=bool(search.unreached),
        has_unproved_copies=search.is_undecided,
        trimmed_elsewhere_before=search.removed_before,
        placeholders_elsewhere=frozenset(search.given_up),
    )


def _note_failure(file: DamagedFile, run: MissingRun, search: Search) -> None:
    was_lost = file.is_lost
    file.failures += 1
    file.offsets = run.readable
    file.asked = frozenset(search.asked)
    file.obstacle = _OBSTACLES[recovery_prospect(run)].format(sources=" and ".join(search.unreached))
    if file.is_lost and not was_lost:
        _log.error(
            "every replica has lost these records", group=file.group, first=file.offsets[0], last=file.offsets[-1]
        )
