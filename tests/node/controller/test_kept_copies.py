"""No operation removes a copy before those that stay are verified and repaired."""

from __future__ import annotations

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, LogIndex, NodeId, ReplicaId, StoreId
from raftmq.core.metadata.image import OperationState
from raftmq.core.raft.types import Membership
from raftmq.errors import Unavailable
from raftmq.node.controller.reassignment_driver import next_membership_step, rollback_step
from raftmq.node.io_interfaces import StateKind, StorageError
from raftmq.node.replica import replica_scan, requested_scans
from raftmq.node.replica.membership import Configuration
from raftmq.node.replica.requested_scans import RequestedScans
from raftmq.testing.sim.world.memory_store import MemoryStore
from tests.support.controller.operations import ask, until_over
from tests.support.replica.host import GROUP
from tests.support.replica.repair import with_files

RECORDS = 20
ALL = range(RECORDS)


@pytest.fixture(autouse=True)
def no_background_verification(monkeypatch):
    async def rest(_scrubber):
        pass

    monkeypatch.setattr("raftmq.node.replica.scrubber.Scrubber.run", rest)


@pytest.fixture
def cluster():
    with with_files(4, 3) as cluster:
        for _ in range(2):
            cluster.fill(RECORDS // 2)
        yield cluster


def holders(cluster):
    return [number for number in cluster.up() if cluster.node_core(number).replicas.group(GROUP) is not None]


def spare(cluster):
    (number,) = set(cluster.nodes) - set(holders(cluster))
    return number


def follower(cluster):
    """Return a node whose replica serves no reads, and which does not lead the controller."""
    return next(number for number in holders(cluster) if number not in (cluster.lead, cluster.leader()))


def keep(cluster, *numbers):
    return ask(cluster, "reassign", "orders", 0, [NodeId(number) for number in numbers])


def reason(cluster, operation):
    return cluster.node_core(cluster.leader()).operations.waiting_reason_of(operation)


def finish(cluster, operation):
    assert until_over(cluster, operation).state is OperationState.DONE
    cluster.pass_time(1)


def expect_wait(cluster, operation, seconds=5):
    """Check that the operation keeps the three voters, and return what it waits for."""
    voters = cluster.group(cluster.lead, GROUP).node.membership.voters
    cluster.pass_time(seconds)
    assert not cluster.image(cluster.leader()).operations[operation.id].is_over
    assert cluster.group(cluster.lead, GROUP).node.membership.voters == voters
    return reason(cluster, operation)


def slow_down(cluster, number, seconds_per_step=2):
    cluster.node_core(number).requested_scans.bytes_per_s = replica_scan.STEP_COST_BYTES / seconds_per_step


def prevent_repair(cluster, number):
    async def refuse(*_arguments):
        raise Unavailable("the disk is read-only")

    cluster.node_core(number).repairer.files._replace = refuse


def test_lowering_the_replication_factor_repairs_the_replica_that_stays(cluster):
    for number in holders(cluster):
        cluster.flip(number, 3 + number)
    finish(cluster, ask(cluster, "change_replication_factor", "orders", 1))
    assert len(holders(cluster)) == 1
    assert cluster.lost_among(ALL) == []


@pytest.mark.parametrize("kind", ["drain", "move"])
def test_moving_a_replica_repairs_those_that_stay_first(cluster, kind):
    damaged = follower(cluster)
    (source,) = set(holders(cluster)) - {damaged, cluster.lead}
    cluster.flip(damaged, 5)
    if kind == "drain":
        ask(cluster, "drain_node", NodeId(source))
    else:
        ask(cluster, "move_replica", "orders", 0, NodeId(source), NodeId(spare(cluster)))
    cluster.until(lambda: source not in holders(cluster))
    assert cluster.is_whole(damaged)


def test_unrepairable_replica_stops_a_lower_factor_until_the_operation_is_cancelled(cluster):
    kept = follower(cluster)
    prevent_repair(cluster, kept)
    cluster.flip(kept, 5)
    operation = keep(cluster, kept, cluster.lead)
    assert cluster.alerts(kept) == []
    assert expect_wait(cluster, operation).endswith(cluster.alerts(kept)[0])
    assert until_over(cluster, ask(cluster, "cancel", operation.id)).state is OperationState.CANCELLED
    assert len(holders(cluster)) == 3


def test_unrepairable_replica_does_not_stop_the_move_of_another(cluster):
    damaged = follower(cluster)
    (source,) = set(holders(cluster)) - {damaged, cluster.lead}
    prevent_repair(cluster, damaged)
    cluster.flip(damaged, 5)
    finish(cluster, keep(cluster, damaged, cluster.lead, spare(cluster)))
    assert source not in holders(cluster)


def test_move_waits_while_its_new_replica_cannot_be_read(cluster, monkeypatch):
    target = spare(cluster)
    read_state = MemoryStore.state

    def state(store, generation, kind, *arguments):
        replica = cluster.node_core(target).replicas.group(GROUP)
        is_filled = replica is not None and replica.machine.applied_index
        if store is cluster.nodes[target].store and is_filled and isinstance(kind, StateKind):
            raise StorageError("a bad sector")
        return read_state(store, generation, kind, *arguments)

    monkeypatch.setattr(MemoryStore, "state", state)
    operation = keep(cluster, cluster.lead, follower(cluster), target)
    assert "no copy is removed until those that stay are verified" in expect_wait(cluster, operation, 10)


def test_damage_that_all_copies_share_is_named_and_waits_until_it_is_given_up(cluster):
    for number in holders(cluster):
        cluster.flip(number, 5)
    operation = keep(cluster, kept := follower(cluster))
    assert expect_wait(cluster, operation).endswith(cluster.alerts(kept)[0])
    assert cluster.known_lost(kept) == [5]
    cluster.give_up(5, 5)
    finish(cluster, operation)
    assert [offset for offset in ALL if cluster.read(offset) != offset] == [5]


def test_replica_is_scanned_again_after_a_scan_that_damage_has_cut_short(cluster):
    kept = follower(cluster)

    def fail(*_arguments):
        raise StorageError("a bad sector")

    cluster.node_core(kept).replicas.damage.note_unlocated_damage = lambda *_: None  # as while a damaged file is known
    cluster.nodes[kept].logs.read_entries = fail
    assert f"reads keep failing on the disk of node {kept}" in expect_wait(cluster, keep(cluster, kept))


def test_damage_that_is_found_after_the_scan_withdraws_its_result(cluster):
    fast = cluster.lead
    slow = follower(cluster)
    slow_down(cluster, slow)
    operation = keep(cluster, fast, slow)
    assert f"node {slow} is verifying its replica" in expect_wait(cluster, operation, 1)
    prevent_repair(cluster, fast)
    cluster.flip(fast, 5)
    cluster.begin_fetch(fast, 5, 0).add_done_callback(lambda task: task.exception())
    assert "no copy is removed until those that stay are verified" in expect_wait(cluster, operation, 20)


def test_result_of_one_operation_does_not_serve_the_next(cluster):
    kept = follower(cluster)
    finish(cluster, keep(cluster, kept, cluster.lead))
    cluster.flip(kept, 5)
    finish(cluster, keep(cluster, kept))
    assert cluster.lost_among(ALL) == []


def test_result_is_forgotten_while_the_operation_cannot_ask_for_it(cluster):
    kept = follower(cluster)
    groups = cluster.node_core(cluster.leader()).operations._groups
    attempts = []

    async def refuse(*arguments):
        attempts.append(arguments)
        raise Unavailable("the leader does not answer")

    groups.change = refuse
    operation = keep(cluster, kept)
    cluster.until(lambda: bool(attempts))
    groups.configuration = refuse
    cluster.flip(kept, 5)
    cluster.pass_time(requested_scans.FORGET_AFTER_S + 1)
    del groups.change, groups.configuration
    finish(cluster, operation)
    assert cluster.lost_among(ALL) == []


def test_rebuilt_replica_is_verified_again(cluster):
    slow = cluster.lead
    rebuilt = follower(cluster)
    slow_down(cluster, slow)
    replicas = cluster.node_core(rebuilt).replicas
    operation = keep(cluster, slow, rebuilt)
    expect_wait(cluster, operation, 1)
    slow_down(cluster, rebuilt, 30)
    cluster.process(rebuilt).post(replicas.on_damage_found, replicas.group(GROUP), "unreadable")
    assert f"node {rebuilt} is verifying its replica" in expect_wait(cluster, operation, 20)
    assert cluster.rebuilds() == 1


def test_scan_waits_until_the_replica_has_applied_what_is_committed(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        for module in (requested_scans, replica_scan):
            patch.setattr(module, "applied_and_stored", lambda _replica: 1)
        operation = keep(cluster, follower(cluster))
        expect_wait(cluster, operation)
    finish(cluster, operation)


def test_scan_covers_the_entries_that_arrive_while_it_runs(cluster):
    kept = follower(cluster)
    slow_down(cluster, kept, 3)
    operation = keep(cluster, kept)
    cluster.pass_time(1)
    (late,) = cluster.fill(1)
    cluster.flip(kept, late)
    finish(cluster, operation)
    assert cluster.lost_among([late]) == []


def test_new_controller_continues_the_verification_of_the_old_one(cluster, monkeypatch):
    controller = cluster.leader()
    kept = follower(cluster)
    scans = []
    scan = RequestedScans._scan
    monkeypatch.setattr(RequestedScans, "_scan", lambda *arguments: scans.append(arguments) or scan(*arguments))
    slow_down(cluster, kept)
    operation = keep(cluster, kept)
    expect_wait(cluster, operation, 1)
    cluster.stop(controller)
    finish(cluster, operation)
    assert (holders(cluster), len(scans)) == ([kept], 1)


def test_verifications_of_many_partitions_share_one_rate(cluster):
    cluster.create_topic("many", partitions=12, replicas=4)
    for number in cluster.nodes:
        slow_down(cluster, number, 0.5)
    clock = cluster.process(1).loop.time
    began = clock()
    finish(cluster, ask(cluster, "change_replication_factor", "many", 3))
    assert clock() - began >= 12 * 3 / 4 * 2 * 0.5  # A scan has at least two steps.


def test_two_dead_nodes_are_drained_one_after_the_other():
    with with_files(7, 5) as cluster:
        dead = [number for number in holders(cluster) if number != cluster.leader()][:2]
        for number in dead:
            cluster.stop(number)
        cluster.until(lambda: all(cluster.image(cluster.leader()).nodes[number].fenced for number in dead))
        for number in dead:
            finish(cluster, ask(cluster, "drain_node", NodeId(number)))
        assert len(holders(cluster)) == 5


@pytest.mark.parametrize("kind", ["drain_node", "remove_node"])
def test_drain_and_removal_verify_the_metadata_of_the_nodes_that_stay(cluster, kind):
    leaving = NodeId(spare(cluster))
    if kind == "remove_node":
        finish(cluster, ask(cluster, "drain_node", leaving))
    staying = next(number for number in holders(cluster) if number != cluster.leader())
    node = cluster.nodes[staying]
    generation = cluster.group(staying, CONTROLLER_GROUP).generation
    node.store.disk.files.lose(min(name for name in node.store.disk.files.names() if name.startswith(f"{generation}-")))
    node.logs.reader.forget()
    until_over(cluster, ask(cluster, kind, leaving))
    assert cluster.node_core(staying).repairer.files.repaired_files == 1


def test_node_does_not_leave_while_no_other_has_a_good_copy_of_the_metadata(cluster):
    leaving = spare(cluster)
    for number in cluster.others(leaving):
        scans = cluster.node_core(number).requested_scans
        scans._is_damaged = lambda _replica: True
        scans._obstacle_of = lambda _replica: "it is beyond repair"
    drain = ask(cluster, "drain_node", NodeId(leaving))
    assert "no copy is removed until those that stay are verified" in expect_wait(cluster, drain)


def before_call(cluster, method, action):
    """Run `action` once, just before the controller's next call of `method`."""
    operations = cluster.node_core(cluster.leader()).operations
    owner = operations._kept_copies if method == "verify" else operations._groups
    call = getattr(owner, method)
    calls = []

    async def intercept(*arguments, **options):
        if not calls:
            calls.append(arguments)
            action()
        return await call(*arguments, **options)

    setattr(owner, method, intercept)
    return calls


@pytest.mark.parametrize("step", ["configuration", "verify", "change"])
@pytest.mark.parametrize("factor", [1, 2])
def test_partition_stays_available_and_cancellable_if_a_kept_host_vanishes(cluster, step, factor):
    kept = follower(cluster)
    calls = before_call(cluster, step, lambda: cluster.cut_off(kept))
    operation = keep(cluster, *[kept, cluster.lead][:factor])
    assert f"node {kept} " in expect_wait(cluster, operation, 10)
    assert calls
    cluster.produce(cluster.lead, b"after", min_in_sync=1)
    assert until_over(cluster, ask(cluster, "cancel", operation.id)).state is OperationState.CANCELLED


def test_lower_factor_needs_an_answer_from_every_replica_that_stays():
    with with_files(5) as cluster:
        kept = follower(cluster)
        before_call(cluster, "change", lambda: cluster.cut_off(kept))
        others = sorted(set(cluster.nodes) - {kept}, key=lambda number: number != cluster.lead)
        expect_wait(cluster, keep(cluster, kept, *others[:2]))


def test_only_replica_keeps_leading_if_the_host_of_its_second_one_vanishes():
    with with_files(3, 1) as cluster:
        lead = cluster.lead
        added = next(number for number in cluster.others(lead) if number != cluster.leader())
        groups = cluster.node_core(cluster.leader()).operations._groups
        change = groups.change

        async def vanish_before_promotion(group, expected, target, timeout_ms):
            if len(target.voters) == 2:
                cluster.cut_off(added)
            await change(group, expected, target, timeout_ms)

        groups.change = vanish_before_promotion
        operation = keep(cluster, lead, added)
        expect_wait(cluster, operation, 10)
        assert until_over(cluster, ask(cluster, "cancel", operation.id)).state is OperationState.CANCELLED


def test_operation_names_the_kept_host_that_vanishes_after_the_others_have_lost_their_votes(cluster):
    kept = follower(cluster)
    leader = cluster.group(cluster.lead, GROUP)
    operation = keep(cluster, kept)
    cluster.until(lambda: leader.node.membership.is_joint)
    cluster.stop(kept)
    cluster.until(lambda: f"has no quorum without node {kept}:" in reason(cluster, operation))
    assert len(holders(cluster)) == 2
    cluster.nodes[kept].boot()
    finish(cluster, operation)
    assert cluster.lost_among(ALL) == []


def test_rollback_in_a_recovered_partition_does_not_wait_for_the_new_replica():
    leader, survivor, added = (ReplicaId(NodeId(number), StoreId(7)) for number in (1, 2, 3))
    learning = Membership(frozenset({leader}), learners=frozenset({survivor, added}))
    found = Configuration(learning, LogIndex(5), True, (leader, survivor), {}, LogIndex(5))
    step = rollback_step(found, (leader, survivor), (leader, survivor, added))
    assert step.target == Membership(frozenset({leader}))


@pytest.mark.parametrize("is_settled", [True, False])
def test_wait_for_a_majority_names_the_nodes_that_are_late(is_settled):
    replicas = [ReplicaId(NodeId(number), StoreId(7)) for number in (1, 2, 3)]
    found = Configuration(
        Membership(frozenset(replicas)), LogIndex(5), is_settled, tuple(replicas[:2]), {}, LogIndex(5)
    )
    assert ": waiting for node 3" in next_membership_step(found, replicas[1:]).waits
