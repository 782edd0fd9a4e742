"""R1 to R11: the Raft invariants that hold for every replica."""

from __future__ import annotations

from itertools import combinations, pairwise

from raftmq.common.ids import Generation, GroupId, LogIndex, ReplicaId, Term
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.core.raft.forced_reconfiguration import recovery_era
from raftmq.core.raft.membership import voter_sets
from raftmq.core.raft.messages import AppendReply, Message, RequestVote, VoteReply
from raftmq.core.raft.types import Membership, Role
from raftmq.core.records.state_machine import StateKind
from raftmq.testing.sim.invariants.base import Invariant, ReplicaObservation, Violated
from raftmq.testing.sim.world.node import NodeProcess, SimNode


class ElectionSafety(Invariant):
    """R1: at most one replica leads a Raft group in a term (Raft, section 5.2: Election Safety). No exception."""

    name = "R1 election safety"

    def __init__(self) -> None:
        self._leaders: dict[tuple[GroupId, Term], ReplicaId] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        if observation.role is Role.LEADER:
            first = self._leaders.setdefault((observation.group_id, observation.term), observation.group.me)
            if first != observation.group.me:
                self.raise_violation(
                    f"group {observation.group_id} has two leaders in term {observation.term}: {first} and "
                    f"{observation.group.me}"
                )


class LeaderAppendOnly(Invariant):
    """R2: a leader never removes or rewrites an entry of its own log; it only appends (Raft, section 5.3: Leader
    Append-Only). No exception."""

    name = "R2 leader append-only"

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        if observation.role is Role.LEADER and observation.was_leader:
            assert observation.before is not None
            if observation.kept < observation.before.last:
                self.raise_violation(
                    f"{observation.group.me} leads group {observation.group_id} in term {observation.term}, but its "
                    "log, which ended at "
                    f"index {observation.before.last}, changed after index {observation.kept}"
                )


class LogMatching(Invariant):
    """R3: if two logs have an entry with the same index and term, they are equal up to that entry (Raft, section 5.3:
    Log Matching).

    Each entry carries a chain hash of all entries before it, so it is enough to check that index and term determine the
    hash. No exception.
    """

    name = "R3 log matching"

    def __init__(self) -> None:
        self._chain_hashes: dict[tuple[GroupId, LogIndex, Term], bytes] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        for entry in observation.entries:
            chain = self._chain_hashes.setdefault((observation.group_id, entry.index, entry.term), entry.chain)
            if chain != entry.chain:
                self.raise_violation(
                    f"group {observation.group_id}: entry {entry.index} of term {entry.term} differs on "
                    f"{observation.group.me}"
                )

    def on_survey(self, observation: ReplicaObservation) -> None:
        """Check that the in-memory entries have not changed since they were observed."""
        for index in range(observation.group.row.raft_start, observation.last + 1):
            entry = observation.group.entry(LogIndex(index))
            if entry is not None and entry.chain != observation.chains[index]:
                self.raise_violation(
                    f"group {observation.group_id}: entry {index} has changed on {observation.group.me}"
                )


class LeaderCompleteness(Invariant):
    """R4: an entry that is committed in a term is in the log of every leader of a later term (Raft, section 5.4: Leader
    Completeness). No exception: a replica whose disk may have lost something never leads."""

    name = "R4 leader completeness"

    def __init__(self) -> None:
        self._highest_commit_by_term: dict[GroupId, dict[Term, tuple[LogIndex, bytes]]] = {}
        """Maps each term to the highest commit index seen by then, and the chain hash up to there."""

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        commits = self._highest_commit_by_term.setdefault(observation.group_id, {})
        highest = commits.get(observation.term)
        if (
            observation.commit
            and (highest is None or highest[0] < observation.commit)
            and observation.commit < len(observation.chains)
        ):
            commits[observation.term] = (observation.commit, observation.chains[observation.commit])
        if observation.role is Role.LEADER and not observation.was_leader:
            for term, (index, chain) in commits.items():
                if term < observation.term:
                    self.require(
                        index <= observation.last and observation.chains[index] == chain,
                        f"{observation.group.me} leads group {observation.group_id} in term {observation.term} without "
                        f"entry {index}, "
                        f"which was committed by term {term}",
                    )


class StateMachineSafety(Invariant):
    """R5: no two replicas commit different entries at one index (Raft, section 5.4.3: State Machine Safety), and
    replicas that have applied the same entries have the same state.

    The end offset, log start offset and log clock are compared after every change. Producers, message ids and queues
    are compared periodically and at the end. ``MetadataMatchesReplay`` checks the metadata, and
    ``GroupCoordinatorsAgree`` the consumer groups. No exception.
    """

    name = "R5 state machine safety"

    def __init__(self) -> None:
        self._committed_chain_hashes: dict[GroupId, list[bytes]] = {}
        self._states: dict[tuple[GroupId, LogIndex], tuple[int, int, int]] = {}
        self._state_rows_by_applied_index: dict[tuple[GroupId, LogIndex], list[tuple[StateKind, bytes, bytes]]] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        committed = self._committed_chain_hashes.setdefault(observation.group_id, [observation.chains[0]])
        begin = observation.before.commit if observation.before is not None else 0
        for index in range(begin + 1, observation.commit + 1):
            if index < len(committed):
                if committed[index] != observation.chains[index]:
                    self.raise_violation(
                        f"group {observation.group_id}: {observation.group.me} commits an entry {index} that differs "
                        "from the one "
                        "committed before"
                    )
            else:
                committed.append(observation.chains[index])
        machine = observation.group.machine
        state = (machine.next_offset, machine.log_start_offset, getattr(machine, "log_tick", 0))
        first = self._states.setdefault((observation.group_id, machine.applied_index), state)
        if first != state:
            self.raise_violation(
                f"group {observation.group_id} at applied index {machine.applied_index}: {observation.group.me} has "
                f"{state}, "
                f"not {first}"
            )

    def on_survey(self, observation: ReplicaObservation) -> None:
        machine = observation.group.machine
        if not isinstance(machine, PartitionMachine) or machine.applied_index == 0:
            return
        rows = [row for row in machine.all_rows() if not _is_replica_local_row(machine, row)]
        first = self._state_rows_by_applied_index.setdefault((observation.group_id, machine.applied_index), rows)
        if first != rows:
            others = {(kind.name, key) for kind, key, _ in set(rows) ^ set(first)}
            self.raise_violation(
                f"group {observation.group_id} at applied index {machine.applied_index}: the state of "
                f"{observation.group.me} "
                f"differs from that seen before, in the rows {sorted(others)}"
            )


def _is_replica_local_row(machine: PartitionMachine, row: tuple[StateKind, bytes, bytes]) -> bool:
    """Return whether this key-value pair of a partition's persisted state may legitimately differ between replicas.

    That is the case for an aborted transaction, which others may already have compacted away (see
    ``PartitionMachine.log_begins``).
    """
    kind, key, _ = row
    return kind is StateKind.ABORTED and int.from_bytes(key, "big") < machine.uncompacted_from


class Commit(Invariant):
    """R6: a leader commits only entries that are durable on a majority of the voters (Raft, figure 2 and section 5.3).

    A joint configuration needs a majority of both halves. A leader uses the newest configuration in its log, committed
    or not (section 6), so the majority may be that of the configuration at the committed index or of any later one. In
    addition, applied <= commit <= last holds for every replica, and its commit index never decreases within a process.

    Exception: a disk that loses synced data may lose an entry that it has acknowledged, even before that is committed.
    The replica still counts as holding the entry, because it does not vote until it has recovered all entries.
    """

    name = "R6 commit"

    def __init__(self, nodes: dict[int, SimNode]) -> None:
        self._nodes = nodes

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        applied = observation.group.machine.applied_index
        if not applied <= observation.commit <= observation.last:
            self.raise_violation(
                f"{observation}: applied <= commit <= last index does not hold: {applied} <= {observation.commit} <= "
                f"{observation.last}"
            )
        before = observation.before
        if before is not None and before.process is observation.process and observation.commit < before.commit:
            self.raise_violation(
                f"{observation}: the commit index decreased from {before.commit} to {observation.commit}"
            )
        if (
            observation.role is Role.LEADER
            and before is not None
            and observation.was_leader
            and observation.commit > before.commit
        ):
            self._durable_on_majority(observation)

    def _durable_on_majority(self, observation: ReplicaObservation) -> None:
        memberships = observation.group.row.memberships
        in_force = sum(index <= observation.commit for index, _ in memberships) - 1
        lacking = [
            self._describe_missing_majority(observation, membership)
            for _, membership in memberships[max(in_force, 0) :]
        ]
        if all(lacking):
            raise Violated(
                f"{self.name}: Raft group {observation.group_id}: {observation.group.me} commits index "
                f"{observation.commit}, {lacking[0]}"
            )

    def _describe_missing_majority(self, observation: ReplicaObservation, membership: Membership) -> str:
        """Describe a set of voters in which no majority has stored the committed entry durably, or return "" if there
        is no such set.
        """
        for voters in voter_sets(membership):
            holders = [
                voter
                for voter in sorted(voters)
                if _has_durable_entry(self._nodes.get(voter.node), observation, observation.commit)
            ]
            if 2 * len(holders) <= len(voters):
                return (
                    f"which only {[str(holder) for holder in holders]} of {[str(voter) for voter in sorted(voters)]} "
                    "hold durably"
                )
        return ""


def _has_durable_entry(node: SimNode | None, observation: ReplicaObservation, index: LogIndex) -> bool:
    if node is None:
        return False  # its machine has left the cluster
    row = node.durable.rows.get(observation.group_id)
    if node.is_put_back or (node.has_ever_lost_data and (row is None or row.suspect)):
        return True
    return row is not None and node.durable.last.get(row.generation, 0) >= index


class OneVotePerTerm(Invariant):
    """R7: a replica casts at most one vote per term, even across restarts (Raft, section 5.2).

    Pre-votes do not count, and a vote request counts as the candidate's vote for itself. There is no exception: a
    replica whose disk lost its vote is marked as suspect, and rejoins in a higher term than any in which it may have
    voted.
    """

    name = "R7 one vote a term"

    def __init__(self) -> None:
        self._votes: dict[tuple[GroupId, ReplicaId, Term], ReplicaId] = {}

    def on_send(self, process: NodeProcess, group: GroupId, message: Message) -> None:
        if isinstance(message, VoteReply) and message.granted and not message.pre_vote:
            candidate = message.target
        elif isinstance(message, RequestVote) and not message.pre_vote:
            candidate = message.source
        else:
            return
        first = self._votes.setdefault((group, message.source, message.term), candidate)
        if first != candidate:
            self.raise_violation(
                f"group {group}: {message.source} votes in term {message.term} for {candidate}, after voting for "
                f"{first}"
            )


class TermsNeverFall(Invariant):
    """R8: a replica's term never decreases within a process, and after a restart it is at least the highest term that
    the replica has sent in a vote, vote request or append reply (Raft, figure 2).

    There is no exception: a replica whose disk lost its term is marked as suspect, and rejoins in a higher term.
    """

    name = "R8 terms never fall"

    def __init__(self) -> None:
        self._highest_sent_terms: dict[tuple[GroupId, ReplicaId], Term] = {}

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        before = observation.before
        if before is not None and before.process is observation.process and observation.term < before.term:
            self.raise_violation(
                f"group {observation.group_id}: the term decreased from {before.term} to {observation.term}"
            )

    def on_boot(self, process: NodeProcess) -> None:
        assert process.node_core is not None
        for group_id, group in process.node_core.replicas.groups.items():
            spoken = self._highest_sent_terms.get((group_id, group.me), 0)
            self.require(
                group.node.term >= spoken,
                f"group {group_id}: {group.me} starts in term {group.node.term}, but has already sent messages in term "
                f"{spoken}",
            )

    def on_send(self, process: NodeProcess, group: GroupId, message: Message) -> None:
        if isinstance(message, AppendReply) or (isinstance(message, (RequestVote, VoteReply)) and not message.pre_vote):
            key = group, message.source
            self._highest_sent_terms[key] = max(self._highest_sent_terms.get(key, Term(0)), message.term)


class DurableBeforeReply(Invariant):
    """R9: a replica sends a vote or an append reply only after the state that it confirms is synced to disk.

    A vote is on disk before it is sent, and so is every entry that an append reply claims (Raft, figure 2: "persistent
    state, updated before responding").

    No exception. Installing a snapshot, or recreating a replica on the same disk, starts a new generation of its log.
    Durable entries are tracked per generation, and only those of the replica's current generation count.
    """

    name = "R9 durable before answered"

    def on_send(self, process: NodeProcess, group: GroupId, message: Message) -> None:
        if isinstance(message, AppendReply):
            if not message.rejected:
                self._check_entries_durable(process, group, message)
        elif isinstance(message, RequestVote):
            if not message.pre_vote:
                self._check_term_durable(process, group, message)
        elif isinstance(message, VoteReply) and not message.pre_vote:
            row = self._check_term_durable(process, group, message)
            if message.granted and row is not None and row.hard_state.term == message.term:
                self.require(
                    row.hard_state.vote == message.target,
                    f"group {group}: {message.source} sends a vote for {message.target}, but the vote on its disk is "
                    f"{row.hard_state.vote}",
                )

    def _check_term_durable(self, process: NodeProcess, group: GroupId, message: Message):  # type: ignore[no-untyped-def]
        row = process.node.durable.rows.get(group)
        if row is None or row.hard_state.term < message.term:
            self.raise_violation(
                f"group {group}: {message.source} sends a message in term {message.term}, but the term on its disk is "
                f"{None if row is None else row.hard_state.term}"
            )
        return row

    def _check_entries_durable(self, process: NodeProcess, group: GroupId, message: AppendReply) -> None:
        durable = process.node.durable
        row = durable.rows.get(group)
        held = 0 if row is None else durable.last.get(row.generation, 0)
        if message.match_index > held:
            self.raise_violation(
                f"group {group}: {message.source} confirms entry {message.match_index}, but the log on its disk ends "
                f"at {held}"
            )


class CommitOnlyOwnTerm(Invariant):
    """R10: a leader advances its commit index only to an entry of its own term (Raft, section 5.4.2, figure 8).

    Entries of earlier terms are committed along with that one, and never by counting their replicas. No exception.
    """

    name = "R10 commit by counting"

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        before = observation.before
        if (
            observation.role is Role.LEADER
            and observation.was_leader
            and before is not None
            and observation.commit > before.commit
        ):
            term = observation.terms[observation.commit]
            self.require(
                term == observation.term,
                f"group {observation.group_id}: {observation.group.me}, leader of term {observation.term}, commits up "
                "to "
                f"{observation.commit}, an entry of term {term}",
            )


class OverlappingQuorums(Invariant):
    """R11: every majority of a configuration overlaps every majority of the next one, so that the two cannot elect
    separate leaders (Raft dissertation, sections 4.1 and 4.3).

    A joint configuration needs both of its majorities.

    There are two exceptions. A forced recovery after the permanent loss of a majority lets one replica continue alone
    (``raft.forced_reconfiguration``). A damaged replica that starts over keeps its last configuration and then reads
    the log from the beginning, so the first configuration that it finds there is older than the one that it kept.
    """

    name = "R11 configurations overlap"

    def __init__(self) -> None:
        self._seen_memberships: dict[GroupId, list[Membership]] = {}
        self._started_over_replicas: set[tuple[ReplicaId, Generation]] = set()

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        row = observation.group.row
        replica = (observation.group.me, observation.generation)
        if row.damaged is not None:
            self._started_over_replicas.add(replica)
        indexed_memberships = row.memberships[row.memberships[0][0] == 0 and replica in self._started_over_replicas :]
        memberships = [membership for _, membership in indexed_memberships]
        if memberships == self._seen_memberships.get(observation.group_id):
            return
        self._seen_memberships[observation.group_id] = memberships
        terms = [observation.group.node.term_at(index) or Term(0) for index, _ in indexed_memberships]
        for (earlier, before), (other, after) in pairwise(zip(memberships, terms, strict=True)):
            for quorum in _quorums(earlier) if recovery_era(before) == recovery_era(after) else ():
                self.require(
                    all(quorum & rival for rival in _quorums(other)),
                    f"group {observation.group_id}: {earlier} and {other} have majorities without a common member",
                )


def _quorums(membership: Membership) -> list[frozenset[ReplicaId]]:
    """Return the minimal quorums of a configuration."""
    incoming = _majorities(membership.voters)
    if not membership.outgoing:
        return incoming
    return [stream | other for stream in incoming for other in _majorities(membership.outgoing)]


def _majorities(voters: frozenset[ReplicaId]) -> list[frozenset[ReplicaId]]:
    return [frozenset(chosen) for chosen in combinations(sorted(voters), len(voters) // 2 + 1)]
