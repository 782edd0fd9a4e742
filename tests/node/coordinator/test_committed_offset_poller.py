"""What consumer groups have committed decides how deep a partition is, and what may be removed: on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.consumer_groups.commands import DeleteGroup
from raftmq.core.metadata.topics import GROUPS_TOPIC, CreateTopic
from raftmq.errors import InvalidArgument, NotLeader, NotReady, QueueFull
from raftmq.internal.v1 import groups_pb2
from raftmq.node.coordinator.committed_offset_poller import READ_POSITIONS
from raftmq.node.replica.leader.depth_limits import FRESH_MS
from raftmq.settings import DepthLimit, Overflow, TopicSettings
from raftmq.testing.sim.world.network import Cut
from tests.limits import settings_for
from tests.node.controller.nodes import formed
from tests.support.coordinator.positions import GROUP, LIMIT, NEWS_S, Cluster


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with formed(Cluster()) as cluster:
        yield cluster


def test_a_partition_is_as_deep_as_its_slowest_consumer_group_is_behind(cluster: Cluster) -> None:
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


def test_what_consumer_groups_have_read_is_not_dropped_either_while_it_makes_no_difference(cluster: Cluster) -> None:
    dropping = DepthLimit(max_records=3, overflow=Overflow.DROP_OLDEST)
    cluster.begin(dropping)
    cluster.produce(3, dropping)
    cluster.commit("readers", 3)
    cluster.produce(3, dropping)
    assert cluster.log_start() == 0
    cluster.produce(1, dropping)
    assert cluster.log_start() == 4, "it takes from the slowest what it has not read"


def test_what_all_groups_have_to_read_stays_until_consumer_groups_have_committed_it(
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


def test_nothing_is_removed_by_a_node_that_cannot_hear_of_the_first_consumer_group(cluster: Cluster) -> None:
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
        cluster.network.cut(source, target, Cut.DROP)
    cluster.produce(6, DepthLimit())
    assert cluster.work_off() == 6
    cluster.pass_time(NEWS_S)
    assert GROUPS_TOPIC in cluster.image(leader).topics, "whoever has to know has them made who could tell"
    assert (GROUPS_TOPIC in cluster.image(down).topics, cluster.log_start()) == (False, 0)
    assert cluster.leader(GROUP) == down
    cluster.network.heal_all()
    cluster.until(lambda: cluster.log_start() == 6)


async def transfer(cluster: Cluster, source: int, target: int) -> None:
    cluster.node_core(source).local_partitions.transfer(GROUP, NodeId(target))


def test_whoever_begins_to_read_finds_what_it_was_told_of_though_the_leader_has_not_heard_of_it(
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


def test_one_coordinator_that_is_silent_does_not_hold_up_what_the_others_tell(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.begin(LIMIT)
    cluster.produce(3)
    heard, silent = names(cluster)
    cluster.commit(heard, 0)
    cluster.commit(silent, 2)
    cluster.silence(cluster.coordinator_of(silent), monkeypatch)
    cluster.commit(heard, 3)
    cluster.produce(2)
    with pytest.raises(QueueFull):
        cluster.produce(1)  # what the silent one said last still counts


def test_nothing_is_dropped_by_what_was_known_long_ago(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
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


def names(cluster: Cluster) -> tuple[str, str]:
    """Of two groups that have not the same coordinator."""
    first, *others = (f"readers-{number}" for number in range(100))
    return first, next(other for other in others if cluster.coordinator_of(other) != cluster.coordinator_of(first))


def test_only_a_coordinator_answers(cluster: Cluster) -> None:
    cluster.begin(LIMIT)
    leader = cluster.leader()
    positions = cluster.node_core(leader)._positions
    asked = groups_pb2.ReadPositionsRequest(coordinator=CONTROLLER_GROUP, topic_ids=[1])
    with pytest.raises(NotLeader):
        cluster.do(leader, positions.handle(asked, 1_000))
    with pytest.raises(InvalidArgument):
        cluster.do(leader, positions.peer_methods.call(READ_POSITIONS.name, b"\xff", 1_000))


def test_a_coordinator_does_not_answer_for_topics_of_which_it_has_yet_to_hear(cluster: Cluster) -> None:
    cluster.begin(LIMIT)
    at = cluster.coordinators()[0]
    leader = cluster.leader(at)
    positions, next_id = cluster.node_core(leader)._positions, cluster.image(leader).next_topic_id
    asked = groups_pb2.ReadPositionsRequest(coordinator=at, topic_ids=[cluster.topic.topic_id])
    cluster.do(leader, positions.handle(asked, 1_000))
    asked.topic_ids.append(next_id)
    with pytest.raises(NotReady):
        cluster.do(leader, positions.handle(asked, 1_000))


def test_there_are_no_consumer_groups_while_there_can_be_none() -> None:
    """A node is missing, so that the topic in which they would stand cannot be made. Records are dropped anyway."""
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
