"""Which replicas are in sync, and which of them acks=all waits for."""

from dataclasses import dataclass, field, replace
from itertools import product

from raftmq.common.ids import LogIndex, NodeId, ReplicaId, StoreId, Tick
from raftmq.node.replica.in_sync import InSyncSet

ME, B, C = (ReplicaId(NodeId(n), StoreId(10 * n)) for n in (1, 2, 3))
LAG = 2_000


@dataclass
class Voters:
    match: dict[ReplicaId, int]
    suspects: set[ReplicaId] = field(default_factory=set)
    dead: set[ReplicaId] = field(default_factory=set)
    short: set[ReplicaId] = field(default_factory=set)
    answered_at: dict[NodeId, int] = field(default_factory=dict)
    left_out: set[NodeId] = field(default_factory=set)
    required: int | None = 2

    def min_in_sync(self) -> int | None:
        return self.required

    def has_lost(self, node: NodeId, since: Tick) -> bool:
        return self.answered_at.get(node, since) < since

    def matches(self) -> dict[ReplicaId, int]:
        return dict(sorted(self.match.items()))

    def match_index(self, member: ReplicaId) -> LogIndex:
        return LogIndex(self.match[member])

    def is_suspect(self, member: ReplicaId) -> bool:
        return member in self.suspects

    def is_dead(self, member: ReplicaId) -> bool:
        return member in self.dead

    def is_short(self, member: ReplicaId) -> bool:
        return member in self.short


def in_sync_set_of(voters: Voters, noop: int = 5) -> InSyncSet:
    return InSyncSet(ME, voters, Tick(0), LogIndex(noop), LAG)


def test_replica_is_in_sync_in_a_new_raft_term_once_it_has_the_new_leaders_noop_entry() -> None:
    voters = Voters({ME: 5, B: 4, C: 5})
    assert in_sync_set_of(voters).members(Tick(1)) == [ME, C]


def test_voter_leaves_the_in_sync_set_after_the_maximum_lag() -> None:
    voters = Voters({ME: 9, B: 5, C: 9})
    in_sync = in_sync_set_of(voters)
    in_sync.note_appended(Tick(100), LogIndex(9))
    assert in_sync.members(Tick(100 + LAG - 1)) == [ME, B, C]
    assert in_sync.members(Tick(100 + LAG)) == [ME, C]
    voters.match[B] = 9
    assert in_sync.members(Tick(100 + LAG)) == [ME, B, C]


def test_follower_keeping_up_with_slow_commits_stays_in_sync_while_commits_continue() -> None:
    """4 s of appends take 40 s to write; C writes none of them."""
    voters = Voters({ME: 5, B: 5, C: 5})
    in_sync = in_sync_set_of(voters)
    for entry in range(400):
        in_sync.note_appended(Tick(10 * entry), LogIndex(6 + entry))
    members = []
    for entry in range(399):
        now = Tick(5_000 + 100 * entry)
        voters.match[ME] = voters.match[B] = 6 + entry
        in_sync.note_committed(now, LogIndex(6 + entry))
        members.append(in_sync.members(now))
    assert members == [[ME, B, C]] * (LAG // 10) + [[ME, B]] * (399 - LAG // 10)
    assert in_sync.members(Tick(now + LAG)) == [ME, B]
    assert in_sync.members(Tick(now + LAG + 10)) == [ME], "B holds up the last one"


def test_follower_still_missing_old_entries_leaves_the_in_sync_set_at_the_next_append() -> None:
    voters = Voters({ME: 9, B: 9, C: 5})
    in_sync = in_sync_set_of(voters)
    in_sync.note_appended(Tick(100), LogIndex(9))
    in_sync.note_committed(Tick(9_000), LogIndex(9))
    assert in_sync.members(Tick(9_000)) == [ME, B, C]
    in_sync.note_appended(Tick(9_100), LogIndex(10))
    assert in_sync.members(Tick(9_100)) == [ME, B]


def test_in_sync_replica_set_needs_no_periodic_check_once_writes_stop_for_the_maximum_replica_lag() -> None:
    in_sync = in_sync_set_of(Voters({ME: 9, B: 5, C: 9}))
    rests = [in_sync.is_log_idle]
    in_sync.note_appended(Tick(100), LogIndex(9))
    for at in (100 + LAG - 1, 100 + LAG):
        in_sync.members(Tick(at))
        rests.append(in_sync.is_log_idle)
    assert rests == [True, False, True]
    assert in_sync.members(Tick(100 + LAG)) == [ME, C]


def test_voter_that_is_dead_or_may_have_lost_data_leaves_the_in_sync_set_at_once() -> None:
    voters = Voters({ME: 5, B: 5, C: 5})
    in_sync = in_sync_set_of(voters)
    voters.dead.add(B)
    assert in_sync.members(Tick(1)) == [ME, C]
    voters.suspects.add(C)
    assert in_sync.members(Tick(1)) == [ME]


def test_leader_counts_as_lagging_when_its_own_disk_writes_are_behind_for_the_maximum_lag() -> None:
    voters = Voters({ME: 4, B: 5, C: 5})
    in_sync = in_sync_set_of(voters)
    assert [in_sync.leader_lags(Tick(at)) for at in (1, LAG - 1, LAG)] == [False, False, True]
    voters.match[ME] = 5
    in_sync.note_appended(Tick(LAG), LogIndex(9))
    assert [in_sync.leader_lags(Tick(at)) for at in (LAG, 2 * LAG - 1, 2 * LAG)] == [False, False, True]


def test_leader_is_always_in_the_in_sync_set() -> None:
    assert in_sync_set_of(Voters({ME: 0, B: 0, C: 0})).members(Tick(10_000)) == [ME]


def test_acks_all_waits_for_every_live_replica_until_the_maximum_lag_has_passed_since_the_election() -> None:
    voters = Voters({ME: 8, B: 0, C: 8})
    in_sync = in_sync_set_of(voters)
    assert in_sync.index_on_all_replicas(Tick(LAG - 1)) == 0
    voters.dead.add(B)
    assert in_sync.index_on_all_replicas(Tick(LAG - 1)) == 8
    voters.dead.clear()
    assert in_sync.index_on_all_replicas(Tick(LAG)) == 8  # B does not hold the no-op, so it is out of sync now


def test_acks_all_waits_for_the_leaders_own_disk() -> None:
    assert in_sync_set_of(Voters({ME: 6, B: 9, C: 9})).index_on_all_replicas(Tick(LAG)) == 6


def test_in_sync_set_keeps_a_bounded_append_history_under_load() -> None:
    voters = Voters({ME: 5, B: 5, C: 5})
    in_sync = in_sync_set_of(voters)
    for tick in range(LAG):
        in_sync.note_appended(Tick(tick), LogIndex(6 + tick))
    assert len(in_sync._last_index_history) <= LAG // InSyncSet.GRAIN + 1
    assert in_sync.required_index(Tick(LAG + 500)) >= 6 + 490


def test_voter_low_on_disk_space_leaves_the_in_sync_set() -> None:
    voters = Voters({ME: 9, B: 9, C: 7}, short={C})
    in_sync = in_sync_set_of(voters)
    assert in_sync.members(Tick(1)) == [ME, B]
    assert in_sync.index_on_all_replicas(Tick(1)) == 7, "it may have been relied upon in the term before"
    assert in_sync.index_on_all_replicas(Tick(LAG)) == 9
    voters.short.clear()
    assert in_sync.members(Tick(LAG)) == [ME, B, C]


def test_acks_all_stops_waiting_for_a_follower_silent_for_the_maximum_lag_even_across_terms() -> None:
    in_sync = in_sync_set_of(Voters({ME: 9, B: 9, C: 0}, answered_at={C.node: -1_500}))
    assert in_sync.index_on_all_replicas(Tick(LAG - 1_500)) == 0
    assert in_sync.index_on_all_replicas(Tick(LAG - 1_499)) == 9


def test_replica_on_probation_is_neither_in_sync_nor_waited_for() -> None:
    in_sync = in_sync_set_of(Voters({ME: 9, B: 9, C: 5}, left_out={C.node}))
    assert in_sync.members(Tick(LAG)) == [ME, B]
    assert in_sync.index_on_all_replicas(Tick(LAG)) == 9


def test_probation_never_costs_an_admission_or_a_required_copy() -> None:
    """Compare with the same voters without probation, for every state of four voters."""
    everyone = (ME, B, C, ReplicaId(NodeId(4), StoreId(40)))
    states = product(
        product((4, 5, 9), repeat=4), ({C.node}, {B.node, C.node}), (set(), {B}), (None, 1, 3, 4), (1, LAG)
    )
    for matches, left_out, dead, required, now in states:
        voters = Voters(dict(zip(everyone, matches, strict=True)), dead=dead, required=required)
        plain = in_sync_set_of(voters)
        in_sync = in_sync_set_of(replace(voters, left_out=left_out))
        needed = max(required or 4, 3)
        assert len(in_sync.members(now)) >= min(needed, len(plain.members(now)))
        held = in_sync.index_on_all_replicas(now)
        assert held == plain.index_on_all_replicas(now) or sum(match >= held for match in matches) >= needed
        assert all(voters.match[member] >= held for member in in_sync.members(now) if member != ME)
