"""The reconciler creates and removes replicas to match the metadata. It never acts on an outdated image or on another
disk's replicas."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.raft.types import Membership
from raftmq.core.records.state_machine import TopicKind
from raftmq.node.controller import reconciler
from raftmq.node.controller.reconciler import Reconciler, retention
from raftmq.node.partition.log_maintenance import Retention
from raftmq.node.replica import replication
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica
from raftmq.settings import TopicSettings
from tests.node.controller.nodes import Nodes, running

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with running() as nodes:
        yield nodes


@pytest.fixture
def log(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, int, GroupId]]:
    """Record every replica that is created or removed from now on, as (event, node, group)."""
    happened: list[tuple[str, int, GroupId]] = []
    create = ReplicaManager.create
    drop = ReplicaManager.drop

    def creating(
        self: ReplicaManager,
        group_id: GroupId,
        membership: Membership,
        eager: bool,
        is_new: bool = False,
        kind: TopicKind = TopicKind.RECORDS,
    ) -> Replica:
        happened.append(("new" if is_new else "perhaps lost", self.me.node, group_id))
        return create(self, group_id, membership, eager, is_new, kind)

    def dropping(self: ReplicaManager, group_id: GroupId, lives_on: bool = True) -> None:
        assert not lives_on
        happened.append(("gone", self.me.node, group_id))
        drop(self, group_id, lives_on)

    monkeypatch.setattr(ReplicaManager, "create", creating)
    monkeypatch.setattr(ReplicaManager, "drop", dropping)
    return happened


def delete(cluster: Nodes, name: str) -> None:
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).delete_topic(name, 10_000))


def running_groups(cluster: Nodes, number: int) -> list[int]:
    return [group for group in cluster.node_core(number).replicas.groups if group != CONTROLLER_GROUP]


def test_compact_only_topic_has_no_age_or_size_retention() -> None:
    def kept(**settings: Any) -> Retention | None:
        topic = TopicRecord(1, "prices", 3, (), TopicSettings(retention_ms=5, retention_bytes=7, **settings))
        return retention(topic)

    assert kept() == kept(cleanup_policy="compact_delete") == Retention(5, 7)
    assert kept(cleanup_policy="compact") is None


@pytest.mark.quick
def test_replicas_are_created_and_removed_with_their_topic(cluster: Nodes, log: list[tuple[str, int, GroupId]]) -> None:
    cluster.create_topic("orders", partitions=2)
    cluster.until(lambda: all(running_groups(cluster, number) == [1, 2] for number in (1, 2, 3)))
    delete(cluster, "orders")
    cluster.until(lambda: all(running_groups(cluster, number) == [] for number in (1, 2, 3)))
    cluster.pass_time(2)
    for number in (1, 2, 3):
        assert [what for what, node, _ in log if node == number] == ["new", "new", "gone", "gone"]
        assert not [group for group in cluster.node_core(number).replicas.leaders if group != CONTROLLER_GROUP]
    for number in (1, 2, 3):
        cluster.restart(number)
    cluster.settle()
    assert all(running_groups(cluster, number) == [] for number in (1, 2, 3)), "and nothing is left on disk"


def test_replicas_of_a_large_topic_are_created_a_few_at_a_time(
    cluster: Nodes, log: list[tuple[str, int, GroupId]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Creating thousands at once would block every node for so long that leaders step down."""
    monkeypatch.setattr(reconciler, "CREATED_AT_ONCE", 2)
    made: list[int] = []
    follow = Reconciler.reconcile

    def counting(self: Reconciler, image: MetadataImage) -> None:
        before = len(log)
        follow(self, image)
        made.append(len(log) - before)

    monkeypatch.setattr(Reconciler, "reconcile", counting)
    cluster.create_topic("orders", partitions=5)
    cluster.until(lambda: all(running_groups(cluster, number) == [1, 2, 3, 4, 5] for number in (1, 2, 3)))
    assert sorted(count for count in made if count) == [1, 1, 1, 2, 2, 2, 2, 2, 2]


@pytest.mark.quick
def test_metadata_replay_after_a_restart_creates_and_removes_no_replica(
    cluster: Nodes, log: list[tuple[str, int, GroupId]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The metadata log has the creation of a since deleted topic before its deletion."""
    monkeypatch.setattr(replication, "READ_BYTES", 1)  # one entry at a time: every image of the past is seen
    cluster.create_topic("old", partitions=2)
    delete(cluster, "old")
    cluster.create_topic("orders", partitions=2)
    cluster.pass_time(2)
    log.clear()
    seen: set[int] = set()
    follow = Reconciler.reconcile

    def watching(self: Reconciler, image: MetadataImage) -> None:
        seen.add(image.version)
        follow(self, image)

    monkeypatch.setattr(Reconciler, "reconcile", watching)
    for number in (1, 2, 3):
        cluster.restart(number)
    cluster.settle()
    cluster.pass_time(2)
    assert len(seen) > 4, "the past must have passed by"
    assert log == []
    assert all(running_groups(cluster, number) == [3, 4] for number in (1, 2, 3))


def test_restarted_follower_replays_all_metadata_before_reconciling(
    cluster: Nodes, log: list[tuple[str, int, GroupId]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A recreated replica of a topic that has since been deleted would have forgotten its votes."""
    monkeypatch.setattr(replication, "READ_BYTES", 1)
    cluster.create_topic("old", partitions=2)
    delete(cluster, "old")
    cluster.create_topic("orders", partitions=2)
    cluster.pass_time(2)
    term = cluster.group(1).node.term
    log.clear()
    (follower, _) = cluster.others(cluster.leader())
    cluster.restart(follower)
    cluster.settle()
    cluster.pass_time(2)
    assert cluster.group(follower).node.term == term, "otherwise it waited for an entry of the new term"
    assert log == []
    assert running_groups(cluster, follower) == [3, 4]


def test_reconciler_changes_no_replica_without_a_controller(
    cluster: Nodes, log: list[tuple[str, int, GroupId]]
) -> None:
    """The metadata on the disk may be stale, because the other nodes may have continued without this one."""
    cluster.create_topic("orders")
    cluster.stop(3)
    delete(cluster, "orders")
    for number in (1, 2):
        cluster.stop(number)
    log.clear()
    cluster.nodes[3].boot()
    cluster.pass_time(5)
    assert log == []
    assert running_groups(cluster, 3) == [1]
    for number in (1, 2):
        cluster.nodes[number].boot()
    cluster.until(lambda: len(cluster.up()) == 3 and running_groups(cluster, 3) == [])


def test_returning_node_creates_the_replicas_assigned_while_it_was_offline(cluster: Nodes) -> None:
    cluster.stop(3)
    topic = cluster.create_topic("orders", partitions=3)
    cluster.nodes[3].boot()
    cluster.until(lambda: len(cluster.up()) == 3 and running_groups(cluster, 3) == [1, 2, 3])
    for partition in topic.partitions:
        leader = cluster.leader(partition.group)
        cluster.until(lambda group=partition.group, at=leader: len(cluster.node_core(at).replicas.in_sync(group)) == 3)  # type: ignore[misc]


def test_node_does_not_delete_a_replica_whose_raft_group_id_the_controller_never_assigned(cluster: Nodes) -> None:
    """The group belongs to a different history than this node's metadata, so its content is unknown."""
    replicas = cluster.node_core(1).replicas
    strange = cluster.process(1)

    def create() -> None:
        replicas.create(GroupId(77), Membership(frozenset({replicas.me})), eager=False)

    strange.post(create)
    cluster.create_topic("orders")
    cluster.pass_time(2)
    assert running_groups(cluster, 1) == [1, 77]


# -- disks that lost something ---------------------------------------------------------------------------------------


def lose_and_return(cluster: Nodes, number: int) -> None:
    cluster.until(lambda: cluster.nodes[number].lose_synced_writes(3))
    cluster.nodes[number].boot()
    cluster.settle()
    assert cluster.nodes[number].store.identity.suspect
    cluster.until(lambda: not any(group.node.suspect for group in cluster.node_core(number).replicas.groups.values()))


def test_replica_lost_because_the_disk_dropped_fsynced_writes_is_recreated_and_catches_up(
    cluster: Nodes, log: list[tuple[str, int, GroupId]]
) -> None:
    cluster.create_topic("orders")
    node = cluster.nodes[3]
    log.clear()
    # Everything that was synced since the topic was created is gone, and the row of its replica with it.
    assert node.lose_synced_writes(node.store.max_losable_batches)
    node.boot()
    cluster.settle()
    cluster.until(lambda: running_groups(cluster, 3) == [1])
    assert ("perhaps lost", 3, GroupId(1)) in log, "otherwise its row was not among what was lost"
    cluster.until(lambda: not cluster.group(3, 1).node.suspect)


def test_node_that_once_lost_disk_writes_does_not_treat_replicas_of_newer_topics_as_damaged(
    cluster: Nodes, log: list[tuple[str, int, GroupId]]
) -> None:
    """The loss is remembered permanently and may cover every group id, so a single replica would stay
    suspect forever."""
    cluster.create_topic("before")
    lose_and_return(cluster, 3)
    lost = cluster.nodes[3].store.identity.lost
    assert lost is not None
    log.clear()
    for name in ("a", "b", "c"):
        (partition,) = cluster.create_topic(name, partitions=1, replicas=1).partitions
        cluster.leader(partition.group)
    assert {what for what, _, _ in log} == {"new"}
    assert {node for _, node, _ in log} == {1, 2, 3}


# -- what a node can say of topics -----------------------------------------------------------------------------------


@pytest.mark.quick
def test_restarted_node_considers_its_metadata_stale_until_a_controller_is_elected(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    assert all(cluster.at(number).is_current() for number in (1, 2, 3))
    for number in (1, 2, 3):
        cluster.stop(number)
    cluster.nodes[1].boot()
    cluster.until(lambda: cluster.up() == [1])
    cluster.pass_time(5)
    assert not cluster.at(1).is_current(), "others may know of topics that it does not"
    for number in (2, 3):
        cluster.nodes[number].boot()
    cluster.until(lambda: len(cluster.up()) == 3 and all(cluster.at(number).is_current() for number in (1, 2, 3)))


def test_restarted_node_reports_up_to_date_metadata_only_after_applying_what_it_missed(cluster: Nodes) -> None:
    """A fully applied log that ends in the current term does not prove that nothing was committed after it."""
    down = next(number for number in (1, 2, 3) if number != cluster.leader())
    cluster.stop(down)
    cluster.create_topic("meanwhile")
    cluster.nodes[down].boot()
    cluster.until(lambda: down in cluster.up() and cluster.at(down).was_current())
    assert "meanwhile" in cluster.at(down).image.topics
