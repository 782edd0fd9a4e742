"""Observes what each simulation step changed, and checks the invariants against it.

A disk that was restored from an older copy shows stale state until the node detects the rollback. Until then, the only
requirement is that the node neither grants a vote nor replies to an append.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable

from raftmq.common.ids import GroupId, LogIndex
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.messages import AppendReply, VoteReply
from raftmq.core.raft.types import Role
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.io_interfaces import Frame, StorageError
from raftmq.node.replica.replica import Replica
from raftmq.testing.sim.invariants import Invariant, ReplicaObservation, all_invariants
from raftmq.testing.sim.models.client_history import Operation, OperationRecorder
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLogs
from raftmq.testing.sim.world.node import NodeProcess, SimNode

FULL_EVERY = 256
"""The number of event loop turns, over all nodes, between two checks of all replicas."""
MOMENTS = ("on_replica_changed", "on_commit", "on_survey", "on_boot", "on_send", "on_operation_ended")
"""The names of the hooks of ``Invariant`` that are called during a run."""


class Checker:
    """Keeps the last observation of every replica and runs the invariants. Dead processes are not observed."""

    def __init__(self, nodes: dict[int, SimNode], clock: Callable[[], int]) -> None:
        self.states: Counter[str] = Counter()
        """How often the run reached each state of interest."""
        self.oracle = OperationRecorder(self.on_operation_ended, clock)
        self._nodes = nodes
        self.histories = CommittedLogs()
        self._last_observations: dict[tuple[int, GroupId], ReplicaObservation] = {}
        self._halted_replicas: set[Replica] = set()
        self._log_starts: Counter[GroupId] = Counter()
        """The highest log start offset that any replica of each group has had."""
        self._repaired_files: Counter[NodeProcess] = Counter()
        """How many files each process had repaired when its logs were last checked for placeholders."""
        self._turn_count = 0
        self.invariants = all_invariants(nodes, self.oracle, self.histories)
        self._invariants_by_hook = {moment: self._invariants_with_hook(moment) for moment in MOMENTS}

    def mute(self) -> None:
        """Stop checking, so that the teardown of a finished run reports nothing."""
        self._invariants_by_hook = {moment: [] for moment in MOMENTS}

    def _invariants_with_hook(self, moment: str) -> list[Invariant]:
        """Return the invariants that implement the hook method named `moment`."""
        inherited = getattr(Invariant, moment)
        return [invariant for invariant in self.invariants if getattr(type(invariant), moment) is not inherited]

    # -- moments -----------------------------------------------------------------------------------------------------

    def on_boot(self, process: NodeProcess) -> None:
        """Start observing the replicas of a process that has just read its disk."""
        for key in [key for key in self._last_observations if key[0] == process.number]:
            del self._last_observations[key]
        if process.node.is_put_back:
            return
        for invariant in self._invariants_by_hook["on_boot"]:
            invariant.on_boot(process)
        store = process.node.store
        self.states["suspect disks"] += store.identity.suspect
        self.states["snapshots interrupted by a crash"] += sum(row.installing is not None for row in store.replicas())

    def on_turn(self, process: NodeProcess, groups: set[GroupId]) -> None:
        self._turn_count += 1
        node_core = process.node_core
        if groups and node_core is not None and not process.node.is_put_back:
            for group_id in sorted(groups):
                group = node_core.replicas.group(group_id)
                if group is not None:
                    self._observe_replica(process, group)
                elif (observation := self._last_observations.get((process.number, group_id))) is not None:
                    self._observe_removed_replica(observation)
        if self._turn_count % FULL_EVERY == 0:
            self.check_all_replicas()

    def on_send(self, process: NodeProcess, frame: Frame) -> None:
        if process.node.is_put_back:
            self._check_no_votes_or_acks(process, frame)
            return
        for addressed in frame.messages:
            for invariant in self._invariants_by_hook["on_send"]:
                invariant.on_send(process, addressed.group, addressed.message)

    def _check_no_votes_or_acks(self, process: NodeProcess, frame: Frame) -> None:
        for addressed in frame.messages:
            message = addressed.message
            counts = isinstance(message, AppendReply) or (isinstance(message, VoteReply) and message.granted)
            assert not counts, f"{process.name} sent {message} although its disk was rolled back to an older copy"

    def on_operation_ended(self, operation: Operation) -> None:
        for invariant in self._invariants_by_hook["on_operation_ended"]:
            invariant.on_operation_ended(operation)

    def check_all_replicas(self) -> None:
        """Check every replica of every process, whether it changed or not."""
        for node in self._nodes.values():
            process = node.process
            if process is None or process.node_core is None or node.is_put_back:
                continue
            for group in process.node_core.replicas.groups.values():
                self._observe_replica(process, group)
                self._run_deep_checks(process, group)
            self._check_repairs(process)
            for key in [key for key in self._last_observations if key[0] == node.number]:
                if process.node_core.replicas.group(key[1]) is None:
                    del self._last_observations[key]

    # -- looking -----------------------------------------------------------------------------------------------------

    def _observe_replica(self, process: NodeProcess, replica: Replica) -> None:
        log_start = max(replica.row.log_start_offset, replica.machine.log_start_offset)
        self._log_starts[replica.id] = max(self._log_starts[replica.id], log_start)
        if process.node.store.has_failed:
            return  # the process ends, and its unwritten changes are lost
        if replica.status.is_halted:
            self.require_running(process, replica)
            return
        if not replica.status.is_running:
            return  # the replica's log is being replaced
        key = process.number, replica.id
        before = self._last_observations.get(key)
        shown = _replica_fingerprint(process, replica)
        if before is not None and before.group is replica and before.shown == shown:
            return
        if before is None or before.group is not replica:
            observation = self._observe_first(process, replica)
        elif before.generation != replica.generation:
            observation = self._observe_snapshot_install(process, replica, before)
        else:
            observation = ReplicaObservation(process, replica, before, before.chains, before.terms)
            self._diff_observed_logs(observation, before)
        observation.shown = shown
        history = self.histories.for_group(replica.id)
        chain_count = len(history.chains)
        history.record_up_to(observation.commit, lambda index: self._read_entry(observation, index))
        self._last_observations[key] = observation
        self._count(observation, before)
        for invariant in self._invariants_by_hook["on_replica_changed"]:
            invariant.on_replica_changed(observation)
        observation.before = None  # one step back is enough
        if chain_count <= observation.commit:
            self._run_commit_hooks(observation, chain_count)

    def _observe_removed_replica(self, observation: ReplicaObservation) -> None:
        """Note the entries that a replica applied in the turn that removed it. No other replica may ever apply them."""
        if observation.generation == observation.group.generation and not observation.process.node.store.has_failed:
            history = self.histories.for_group(observation.group_id)
            chain_count = len(history.chains)
            history.record_up_to(
                observation.group.machine.applied_index, lambda index: self._read_entry(observation, index)
            )
            self._run_commit_hooks(observation, chain_count)

    def _run_commit_hooks(self, observation: ReplicaObservation, first: int) -> None:
        if isinstance(observation.group.machine, PartitionMachine):
            history = self.histories.for_group(observation.group_id)
            for index in range(first, len(history.chains)):
                for invariant in self._invariants_by_hook["on_commit"]:
                    invariant.on_commit(observation, history.entry(LogIndex(index)))

    def _run_deep_checks(self, process: NodeProcess, replica: Replica) -> None:
        observation = self._last_observations.get((process.number, replica.id))
        is_seen = (
            observation is not None and observation.group is replica and observation.generation == replica.generation
        )
        if observation is None or not is_seen or process.node.store.has_failed or not replica.status.is_running:
            return
        for invariant in self._invariants_by_hook["on_survey"]:
            invariant.on_survey(observation)

    def require_running(self, process: NodeProcess, replica: Replica) -> None:
        """Raise AssertionError for a halted replica, unless its node's disk was damaged or abandoned."""
        if process.core.recovery.trouble:
            return
        if process.node.has_hit_read_fault:
            self._halted_replicas.add(replica)
            self.states["replicas halted over damage"] = len(self._halted_replicas)
            return
        raise AssertionError(f"{process.name}: Raft group {replica.id} halted: {replica.halt_reason}")

    def _check_repairs(self, process: NodeProcess) -> None:
        """Check the placeholders on a disk after each repair, because retention or a snapshot may soon remove them."""
        repaired_files = process.core.repairer.files.repaired_files
        if repaired_files == self._repaired_files[process] or process.node.store.has_failed:
            return
        self._repaired_files[process] = repaired_files
        for replica in process.core.replicas.groups.values():
            if replica.status.is_running:
                with process.node.store.bypassing_faults():
                    self.resolve_placeholders(
                        replica, process.node.logs.scan_headers(replica.generation, replica.row.raft_start)
                    )

    def resolve_placeholders(self, replica: Replica, entries: Iterable[LogEntry]) -> list[LogEntry]:
        """Return a replica's `entries`, with the committed entry in the place of each placeholder.

        Raises AssertionError if a placeholder has destroyed records that were neither deleted nor given up.
        """
        history = self.histories.for_group(replica.id)
        log_start = max(self._log_starts[replica.id], replica.machine.log_start_offset)
        try:
            return [history.original(entry, log_start) for entry in entries]
        except AssertionError as error:
            raise AssertionError(f"Raft group {replica.id} on {replica.me}: {error}") from None

    def _observe_first(self, process: NodeProcess, replica: Replica) -> ReplicaObservation:
        """Make the first observation of a replica, which covers its whole log, both on disk and in memory."""
        with process.node.store.bypassing_faults():
            stored = list(process.node.logs.scan_headers(replica.generation, replica.row.raft_start))
        start = replica.row.raft_start
        last = replica.node.last_index
        entries = [replica.entry(LogIndex(index)) or stored[index - start] for index in range(start, last + 1)]
        history = self.histories.for_group(replica.id)
        entries = self.resolve_placeholders(replica, entries)
        chains, terms = history.before(replica)
        chains += [entry.chain for entry in entries]
        terms += [entry.term for entry in entries]
        return ReplicaObservation(process, replica, None, chains, terms, entries=tuple(entries))

    def _observe_snapshot_install(
        self, process: NodeProcess, replica: Replica, before: ReplicaObservation
    ) -> ReplicaObservation:
        """Observe a replica whose log was replaced by a snapshot."""
        observation = self._observe_first(process, replica)
        kept = min(before.last, observation.last)
        while observation.chains[kept] != before.chains[kept]:
            kept = LogIndex(kept - 1)
        observation.before = before
        observation.kept = kept
        observation.entries = tuple(entry for entry in observation.entries if entry.index > kept)
        self.states["snapshots installed"] += 1
        if process.core.orders[replica.id] != replica.node.term:
            self.states["snapshots installed under a leader change"] += 1
        return observation

    def _read_entry(self, observation: ReplicaObservation, index: LogIndex) -> LogEntry:
        """Return an entry of the observed log, including its payload."""
        replica = observation.group
        if index < replica.row.raft_start:
            return self.histories.for_group(replica.id).entry(index)
        try:
            entry = replica.entry(index) or observation.process.node.peek(replica.generation, index)
            return self.resolve_placeholders(replica, [entry])[0] if entry.is_placeholder else entry
        except StorageError:
            where = f"Raft group {replica.id} on {replica.me}"
            raise AssertionError(f"{where}: entry {index} was appended but never queued for writing") from None

    def _diff_observed_logs(self, observation: ReplicaObservation, before: ReplicaObservation) -> None:
        """Find the entries that were removed or appended since `before`, by comparing the log's running checksums.

        An entry can be replaced and leave the cache between two observations. Its term then shows that.
        """
        group = observation.group
        chains = observation.chains
        terms = observation.terms
        kept = min(before.last, observation.last)
        while kept > 0:
            entry = group.entry(LogIndex(kept))
            if entry is None or entry.is_placeholder:
                is_kept = group.node.term_at(kept) in (None, terms[kept])
            else:
                is_kept = entry.chain == chains[kept]
            if is_kept:
                break
            kept = LogIndex(kept - 1)
        if kept < before.last:
            self.states["truncations"] += 1
        if kept == observation.last and kept == before.last:
            observation.kept = LogIndex(kept)
            return
        del chains[kept + 1 :], terms[kept + 1 :]
        observation.kept = LogIndex(kept)
        observation.entries = tuple(
            [self._read_entry(observation, LogIndex(index)) for index in range(kept + 1, observation.last + 1)]
        )
        chains += [entry.chain for entry in observation.entries]
        terms += [entry.term for entry in observation.entries]

    def _count(self, observation: ReplicaObservation, before: ReplicaObservation | None) -> None:
        if observation.role is Role.LEADER and not observation.was_leader:
            self.states["leaders elected"] += 1
            if observation.last - 1 > observation.commit:
                self.states["leader changes with uncommitted entries"] += 1
        if before is not None and before.is_suspect and not observation.is_suspect:
            self.states["suspect replicas cleared"] += 1
        if before is not None and observation.generation == before.generation and observation.start > before.start:
            self.states["trims applied"] += 1


def _replica_fingerprint(process: NodeProcess, replica: Replica) -> tuple[object, ...]:
    """Return a summary of a replica that changes whenever the replica does.

    The row is replaced on every change, and the applied index determines the state machine's state.
    """
    node = replica.node
    machine = replica.machine
    return (
        node.role,
        node.term,
        node.last_index,
        node.commit_index,
        replica.end_chain_hash,
        replica.generation,
        replica.row,
        machine,
        machine.applied_index,
        machine.log_start_offset,
        machine.next_offset,
        process.core.replicas.leader_of(replica.id),
    )
