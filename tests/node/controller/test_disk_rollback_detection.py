"""A node whose disk was restored from an older copy has forgotten its votes and acknowledgements, and must not vote."""

from __future__ import annotations

import pytest

from raftmq.common.ids import BootCount, NodeId, Term
from raftmq.node.controller import disk_rollback_detection
from raftmq.node.controller.disk_rollback_detection import Epoch, SentEpochs, _is_consistent_with
from raftmq.node.io_interfaces import Frame, LeaderNotice
from raftmq.testing.sim.world.network import CutMode
from tests.node.controller.nodes import Nodes, running

BOOT = BootCount(1)


def roll_back_disk(cluster: Nodes, number: int, copy: object) -> None:
    node = cluster.nodes[number]
    node.put_back(copy)  # type: ignore[arg-type]
    node.boot()


def has_no_suspect_replica(cluster: Nodes, number: int) -> bool:
    node_core = cluster.nodes[number].node_core
    return node_core is not None and not any(g.row.suspect for g in node_core.replicas.groups.values())


def test_rolled_back_node_does_not_help_elect_a_leader_missing_committed_data() -> None:
    with running() as cluster:
        cluster.create_topic("before")
        copy = cluster.nodes[3].store.disk.copy()
        cluster.restart(3)
        cluster.settle()
        cluster.pass_time(1)
        cluster.stop(2)
        cluster.create_topic("forgotten")
        cluster.stop(1)

        roll_back_disk(cluster, 3, copy)
        cluster.nodes[2].boot()
        cluster.pass_time(20)
        assert cluster.at(2).controller() is None, "no majority knows all that was committed"

        cluster.nodes[1].boot()
        cluster.settle()
        cluster.until(lambda: has_no_suspect_replica(cluster, 3))
        assert {"before", "forgotten"} <= cluster.image(3).topics.keys()


def test_node_whose_disk_is_restored_to_a_copy_from_the_same_run_detects_it_and_catches_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(disk_rollback_detection, "RENEW_S", 5.0)
    with running() as cluster:
        copy = cluster.nodes[3].store.disk.copy()
        cluster.pass_time(11)
        roll_back_disk(cluster, 3, copy)
        cluster.until(lambda: not cluster.nodes[3].is_put_back)
        cluster.settle()
        cluster.until(lambda: has_no_suspect_replica(cluster, 3))


def test_two_rolled_back_disks_of_three_require_an_operator_recovery() -> None:
    with running() as cluster:
        copies = {number: cluster.nodes[number].store.disk.copy() for number in (2, 3)}
        for number in copies:
            cluster.restart(number)
            cluster.settle()
        cluster.pass_time(1)
        cluster.create_topic("forgotten")
        for number, copy in copies.items():
            roll_back_disk(cluster, number, copy)
        cluster.pass_time(10)
        assert cluster.at(1).controller() is None, "two of three have forgotten something"

        made, _ = cluster.do(1, cluster.node_core(1).recovery.plan())
        cluster.do(1, cluster.node_core(1).recovery.execute_plan(made.id))
        assert cluster.leader() == 1
        assert "forgotten" in cluster.image(1).topics


def test_cluster_recovery_excludes_two_nodes_whose_disks_were_rolled_back_to_old_copies() -> None:
    with running() as cluster:
        copies = {number: cluster.nodes[number].store.disk.copy() for number in (2, 3)}
        for number in copies:
            cluster.restart(number)
            cluster.settle()
        cluster.pass_time(1)
        for ends in ((2, 3), (3, 2)):
            cluster.network.cut(*ends, CutMode.REFUSE)
        for number, copy in copies.items():
            roll_back_disk(cluster, number, copy)
        cluster.until(lambda: all(cluster.process(number).has_lost_history for number in copies))
        cluster.network.heal_all()
        cluster.pass_time(5)
        assert "what it may have lost: waiting for node 3." in cluster.process(2).waiting_for

        made, _ = cluster.do(1, cluster.node_core(1).recovery.plan())
        assert [disk.node for disk in made.given_up] == [2, 3]
        cluster.do(1, cluster.node_core(1).recovery.execute_plan(made.id))
        assert cluster.leader() == 1
        cluster.until(lambda: "repair-node 2" in cluster.process(2).waiting_for)


@pytest.mark.parametrize(
    ("held", "confirmed", "shown", "is_known"),
    [
        (2, 2, 3, True),  # as it should be
        (3, 2, 3, True),  # the answer was lost
        (1, 2, 3, True),  # the witness is the older copy
        (4, 2, 3, False),
        (3, 2, -3, False),  # two copies went on from the same point
        (1, None, 1, True),
        (1, None, -1, False),
    ],
)
def test_peer_detects_a_disk_restored_from_an_old_copy_by_comparing_its_epoch_with_the_last_seen(
    held: int, confirmed: int | None, shown: int, is_known: bool
) -> None:
    def epoch(number: int) -> Epoch:
        return Epoch(abs(number), number, BOOT)

    assert _is_consistent_with(epoch(held), None if confirmed is None else epoch(confirmed), epoch(shown)) is is_known


def test_disk_epoch_for_rollback_detection_advances_on_restart_only_after_a_peer_confirmed_it() -> None:
    pending = SentEpochs().next(BOOT, lambda count: b"\1" * count)
    assert pending.next(BootCount(2), lambda count: b"\2" * count) == pending
    after = SentEpochs(confirmed=pending.pending).next(BootCount(2), lambda count: b"\2" * count)
    assert after.pending is not None
    assert (after.pending.number, after.pending.boot_count) == (2, 2)


def test_leader_notices_outlast_a_full_buffer_of_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_rollback_detection, "FRAMES_HELD_MAX", 1)
    with running() as cluster:
        topic = cluster.create_topic("orders", partitions=3, replicas=1)
        core = cluster.node_core(2)
        sender = cluster.process(1)
        witness = core.epochs._witnesses.pop(sender.info.store)
        notices = [LeaderNotice(one.group, Term(99), NodeId(1), (NodeId(1),), 1) for one in topic.partitions]

        async def receive() -> None:
            for notice in notices:
                core.epochs.on_frame(witness, Frame(notices=(notice,)))

        cluster.do(2, receive())
        cluster.until(lambda: all(core.replicas.leaders.get(notice.group) == notice for notice in notices))
