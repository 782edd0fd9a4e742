"""The log tick and the wall stamp of log entries."""

import pytest

from raftmq.common.ids import NodeId, Tick
from raftmq.core.metadata.topics import CreateTopic
from raftmq.node.replica.log import MAX_DRIFT_MS, LogClock
from raftmq.settings import TopicSettings
from tests.node.controller.nodes import formed
from tests.support.replica.host import GROUP, Partition

pytestmark = pytest.mark.extended

DAY_MS = 86_400_000


def test_log_clock_of_a_new_leader_continues_from_the_last_entrys_logical_time() -> None:
    clock = LogClock(now=Tick(5_000), wall_ms=1_000_000, last_log_tick=70, last_wall_ms=900_000)
    assert clock.stamp(Tick(5_000), 1_000_000) == (70, 1_000_000)
    assert clock.stamp(Tick(5_250), 1_000_250) == (320, 1_000_250)


def test_log_entry_timestamp_never_decreases_when_the_wall_clock_is_behind() -> None:
    clock = LogClock(now=Tick(0), wall_ms=50, last_log_tick=0, last_wall_ms=1_000)
    assert clock.stamp(Tick(10), 60) == (10, 1_000)
    assert clock.stamp(Tick(20), 2_000) == (20, 2_000)
    assert clock.stamp(Tick(30), 1_500) == (30, 2_000)


def test_entry_timestamps_ignore_a_large_forward_wall_clock_jump_and_the_jump_is_counted() -> None:
    clock = LogClock(now=Tick(0), wall_ms=1_000_000, last_log_tick=0, last_wall_ms=0)
    _, wall = clock.stamp(Tick(100), 1_000_000 + 2 * MAX_DRIFT_MS)
    assert wall == 1_000_100
    assert clock.jumps == 1
    _, wall = clock.stamp(Tick(200), 1_000_205)
    assert wall == 1_000_205
    assert clock.jumps == 1


def test_log_entry_timestamps_keep_advancing_when_the_wall_clock_is_set_back() -> None:
    clock = LogClock(now=Tick(0), wall_ms=10 * MAX_DRIFT_MS, last_log_tick=0, last_wall_ms=9 * MAX_DRIFT_MS)
    assert clock.stamp(Tick(500), 1_000) == (500, 10 * MAX_DRIFT_MS + 500)


@pytest.mark.parametrize("days", [365, -365])
def test_leader_with_a_wrong_wall_clock_does_not_affect_timestamps_or_retention(days: int) -> None:
    """Otherwise all records would expire at once, or a year too early."""
    with formed(Partition()) as partition:
        controller = partition.leader()
        spec = CreateTopic(
            "orders", partitions=1, replication_factor=3, settings=TopicSettings(retention_ms=7 * DAY_MS)
        )
        partition.do(controller, partition.at(controller).create_topic(spec, 20_000))
        right = partition.lead
        wrong = partition.others(right)[0]
        partition.produce(right, b"a")
        partition.nodes[wrong].clock.jump_wall(days * DAY_MS)
        partition.pass_time(5)
        partition.node_core(right).replicas.transfer(GROUP, NodeId(wrong))
        partition.until(lambda: partition.lead == wrong)
        partition.pass_time(10)
        assert partition.group(wrong, GROUP).machine.log_start_offset == 0
        ack = partition.produce(wrong, b"b")
        assert abs(ack.wall_ms - partition.nodes[right].clock.wall_ms()) < 1_000
