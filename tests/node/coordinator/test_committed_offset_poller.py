"""Committed consumer offsets determine a partition's depth and which records may be removed, on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.consumer_groups.commands import DeleteGroup
from raftmq.core.metadata.topics import GROUPS_TOPIC, CreateTopic
from raftmq.errors import InvalidArgument, NotLeader, NotReady, QueueFull
from raftmq.internal.v1 import groups_pb2
from raftmq.node.coordinator.committed_offset_poller import READ_POSITIONS
from raftmq.node.partition.leader.depth_limits import FRESH_MS
from raftmq.settings import DepthLimit, Overflow, TopicSettings
from raftmq.testing.sim.world.network import CutMode
from tests.limits import settings_for
from tests.node.controller.nodes import formed
from tests.support.coordinator.positions import GROUP, LIMIT, NEWS_S, Cluster

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with formed(Cluster()) as cluster:
        yield cluster


def test_throttle_has_the_whole_name_of_a_group_that_begins_like_a_kind_of_group(cluster: Cluster) -> None:
    cluster.begin(LIMIT)
    cluster.commit("queue group a", 0)
    with pytest.raises(QueueFull):
        cluster.produce(4)
    assert [throttle.group for throttle in cluster.restraints()] == ["queue group a"]


def test_partition_depth_is_the_lag_of_the_slowest_consumer_group(cluster: Cluster) -> None:
    cluster.begin(LIMIT)
    cluster.produce(3)
    with pytest.raises(QueueFull):
        cluster.produce(1)
    cluster.commit("fast", 2)
    assert [one.base_offset for one in cluster.produce(2)] == [3, 4]
    with pytest.raises(QueueFull):
        cluster.produce(1)
    cluster.commit("slow", 1)
    cluster.commit("fast", 5)
    with pytest.raises(QueueFull, match="consumer group slow is furthest behind") as caught:
        cluster.produce(1)
    assert caught.value.metadata["behind"] == "consumer group slow"
    [throttle] = cluster.restraints()
    assert (throttle.topic, list(throttle.partitions), throttle.group) == ("orders", [0], "slow")
    assert "refused" in throttle.cause
    cluster.change("slow", DeleteGroup())
    cluster.pass_time(NEWS_S)
    cluster.produce(3)
    assert cluster.log_start() == 0, "a limit that refuses removes nothing"


def test_drop_oldest_removes_nothing_while_unread_records_fit_the_limit(cluster: Cluster) -> None:
    dropping = DepthLimit(max_records=3, overflow=Overflow.DROP_OLDEST)
    cluster.begin(dropping)
    cluster.produce(3, dropping)
    cluster.commit("readers", 3)
    cluster.produce(3, dropping)
    assert cluster.log_start() == 0
    cluster.produce(1, dropping)
    assert cluster.log_start() == 4, "it takes from the slowest what it has not read"


def test_topic_retained_until_all_groups_consume_it_is_trimmed_only_up_to_the_committed_offset(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.begin(DepthLimit())
    cluster.keep_for_all()
    cluster.commit("readers", 0)
    cluster.produce(6, DepthLimit())
    assert cluster.work_off() == 6
    cluster.pass_time(NEWS_S)
    assert cluster.log_start() == 0
    lead = cluster.leader(GROUP)
    cluster.commit("readers", 4)
    assert cluster.log_start() == 4
    # A coordinator that cannot be asked: nobody knows any more what groups there are.
    cluster.silence(cluster.coordinators()[0], monkeypatch)
    cluster.pass_time(FRESH_MS / 1_000)
    cluster.commit("readers", 6)
    assert cluster.leader(GROUP) == lead
    assert cluster.log_start() == 4
    monkeypatch.undo()
    cluster.pass_time(NEWS_S)
    assert cluster.log_start() == 6


def test_partition_leader_cut_off_from_the_controller_trims_no_consumed_records_until_it_reconnects(
    cluster: Cluster,
) -> None:
    leader = cluster.leader()
    wish = CreateTopic("orders", partitions=1, replication_factor=3)
    cluster.topic = cluster.do(leader, cluster.at(leader).create_topic(wish, 20_000))
    cluster.pass_time(NEWS_S)
    if cluster.leader(GROUP) == leader:
        cluster.do(leader, transfer(cluster, leader, cluster.others(leader)[0]))
        cluster.until(lambda: not cluster.group(leader, GROUP).is_leader)
    down = cluster.leader(GROUP)
    cluster.keep_for_all()
    cluster.until(lambda: bool(cluster.image(down).queue_groups))
    for source, target in ((down, leader), (leader, down)):
        cluster.network.cut(source, target, CutMode.DROP)
    cluster.produce(6, DepthLimit())
    assert cluster.work_off() == 6
    cluster.pass_time(NEWS_S)
    assert GROUPS_TOPIC in cluster.image(leader).topics, "whoever has to know has them made who could tell"
    assert (GROUPS_TOPIC in cluster.image(down).topics, cluster.log_start()) == (False, 0)
    assert cluster.leader(GROUP) == down
    cluster.network.heal_all()
    cluster.until(lambda: cluster.log_start() == 6)


async def transfer(cluster: Cluster, source: int, target: int) -> None:
    cluster.node_core(source).replicas.transfer(GROUP, NodeId(target))


@pytest.mark.quick
def test_consumed_records_are_not_trimmed_while_a_group_coordinator_is_unreachable(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.begin(DepthLimit())
    cluster.keep_for_all()
    cluster.produce(5, DepthLimit())
    cluster.pass_time(NEWS_S)
    cluster.silence(cluster.coordinators()[0], monkeypatch)  # whom anybody may join now
    assert cluster.group_start() == 0
    assert cluster.work_off() == 5
    cluster.pass_time(NEWS_S)
    assert (cluster.log_start(), cluster.group_start()) == (0, 5), "it was told that there are records from 0 on"
    monkeypatch.undo()
    cluster.pass_time(NEWS_S)
    assert cluster.log_start() == 5


def test_unresponsive_group_coordinator_does_not_stop_offset_polling_from_other_coordinators(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.begin(LIMIT)
    cluster.produce(3)
    heard, silent = groups_with_different_coordinators(cluster)
    cluster.commit(heard, 0)
    cluster.commit(silent, 2)
    cluster.silence(cluster.coordinator_of(silent), monkeypatch)
    cluster.commit(heard, 3)
    cluster.produce(2)
    with pytest.raises(QueueFull):
        cluster.produce(1)  # what the silent one said last still counts


def test_drop_oldest_does_not_act_on_stale_committed_offsets(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    dropping = DepthLimit(max_records=3, overflow=Overflow.DROP_OLDEST)
    cluster.begin(dropping)
    cluster.produce(3, dropping)
    cluster.silence(cluster.coordinators()[0], monkeypatch)
    cluster.pass_time(FRESH_MS / 1_000 + NEWS_S)
    with pytest.raises(QueueFull):
        cluster.produce(1, dropping)
    assert cluster.log_start() == 0
    monkeypatch.undo()
    cluster.pass_time(NEWS_S)
    cluster.produce(1, dropping)
    assert cluster.log_start() == 1


def groups_with_different_coordinators(cluster: Cluster) -> tuple[str, str]:
    """Return the names of two groups that have different coordinators."""
    first, *others = (f"readers-{number}" for number in range(100))
    return first, next(other for other in others if cluster.coordinator_of(other) != cluster.coordinator_of(first))


def test_peer_request_for_committed_offsets_rejects_a_non_coordinator_and_malformed_bytes(cluster: Cluster) -> None:
    cluster.begin(LIMIT)
    leader = cluster.leader()
    positions = cluster.node_core(leader)._positions
    asked = groups_pb2.ReadPositionsRequest(coordinator=CONTROLLER_GROUP, topic_ids=[1])
    with pytest.raises(NotLeader):
        cluster.do(leader, positions.handle(asked, 1_000))
    with pytest.raises(InvalidArgument):
        cluster.do(leader, positions.peer_methods.call(READ_POSITIONS.name, b"\xff", 1_000))


def test_peer_request_for_committed_offsets_of_a_topic_not_yet_known_fails_as_not_ready(cluster: Cluster) -> None:
    cluster.begin(LIMIT)
    at = cluster.coordinators()[0]
    leader = cluster.leader(at)
    positions = cluster.node_core(leader)._positions
    next_id = cluster.image(leader).next_topic_id
    asked = groups_pb2.ReadPositionsRequest(coordinator=at, topic_ids=[cluster.topic.topic_id])
    cluster.do(leader, positions.handle(asked, 1_000))
    asked.topic_ids.append(next_id)
    with pytest.raises(NotReady):
        cluster.do(leader, positions.handle(asked, 1_000))


def test_drop_oldest_trims_the_log_even_if_the_consumer_offsets_topic_cannot_be_created() -> None:
    """A node is down, so the topic that stores consumer groups cannot be created."""
    dropping = DepthLimit(max_records=3, overflow=Overflow.DROP_OLDEST)
    with formed(Cluster()) as cluster:
        leader = cluster.leader()
        down = cluster.others(leader)[0]
        cluster.stop(down)
        cluster.until(lambda: cluster.image(leader).nodes[NodeId(down)].fenced)
        wish = CreateTopic(
            "orders", partitions=1, replication_factor=2, settings=TopicSettings(2, **settings_for(dropping))
        )
        cluster.topic = cluster.do(leader, cluster.at(leader).create_topic(wish, 20_000))
        cluster.pass_time(NEWS_S)
        assert len(cluster.produce(6, dropping)) == 6
        assert cluster.log_start() >= 3
