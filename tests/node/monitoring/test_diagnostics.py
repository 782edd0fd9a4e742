"""Each diagnosis names its cause, the evidence for it, and a step that helps."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftmq.common.auth.permissions import allow_everything
from raftmq.common.durations import describe_duration
from raftmq.health.assessment import ClusterSnapshot, Level
from raftmq.health.types import (
    NodeLink,
    OperationDescription,
    Restraint,
    TopicDescription,
)
from raftmq.node.monitoring import diagnostics
from raftmq.node.monitoring.diagnostics import Explanation
from raftmq.node.monitoring.group_diagnostics import explain_group, explain_queue
from raftmq.v1 import groups_pb2, monitoring_pb2, queue_pb2
from tests.support.monitoring.explaining import PARTITION, TOPIC, snapshot

NOW = 1_000_000_000


def partition(**changes: object) -> TopicDescription:
    return replace(TOPIC, partitions=(replace(PARTITION, **changes),))  # type: ignore[arg-type]


LOST = partition(leader=None, in_sync=())
BEHIND = Restraint("orders", (0,), "billing is furthest behind", "billing")


def commands(found: Explanation) -> str:
    return " | ".join(command for _, command in found.steps)


@pytest.mark.parametrize(
    ("seen", "level", "cause", "command"),
    [
        (snapshot(), Level.HEALTHY, "node 1 is the leader", ""),
        (snapshot(2, 3, topic=LOST), Level.UNAVAILABLE, "its replicas are down: nodes 2, 3", "cluster recover"),
        (snapshot(topic=LOST), Level.UNAVAILABLE, "an election is in progress", "explain partition orders 0"),
        (snapshot(2, 3, topic=partition(in_sync=(1,))), Level.UNAVAILABLE, "rejects writes", "explain node 2"),
        (snapshot(2, topic=partition(in_sync=(1, 3))), Level.DEGRADED, "node 2 not in sync", "explain node 2"),
        (snapshot(restraints=(BEHIND,)), Level.DEGRADED, "throttled: billing", "group describe billing"),
        (snapshot(topic=partition(leader=2), disk="full"), Level.UNAVAILABLE, "disk of its leader", "orders -p 0"),
    ],
)
def test_explain_partition_gives_the_health_level_the_cause_and_a_suggested_command(
    seen: ClusterSnapshot, level: Level, cause: str, command: str
) -> None:
    topic = seen.cluster.topics[0]
    found = diagnostics.explain_partition(seen, topic, topic.partitions[0], allow_everything)
    assert (found.level, cause in found.cause, command in commands(found)) == (level, True, True), found


def test_explain_partition_does_not_name_a_group_that_the_caller_may_not_see() -> None:
    seen = snapshot(restraints=(BEHIND,))
    topic = seen.cluster.topics[0]
    found = diagnostics.explain_partition(seen, topic, topic.partitions[0], lambda _, name: name != "billing")
    assert found.level is Level.DEGRADED
    assert "billing" not in repr(found)


@pytest.mark.parametrize(
    ("seen", "cause", "command"),
    [
        (snapshot(), "is healthy", ""),
        (snapshot(2), "down or unreachable", "raftmq serve --node 2"),
        (snapshot(2, heard=True), "other nodes can reach it", ""),
        (snapshot(disk="low"), "nearly full", "topic list"),
        (snapshot(leaving=True, replicas=0), "drained", "cluster remove-node 2"),
        (snapshot(replicas=0), "has no replicas", "cluster balance"),
    ],
)
def test_explain_node_names_the_cause_of_each_node_problem_and_suggests_a_command(
    seen: ClusterSnapshot, cause: str, command: str
) -> None:
    found = diagnostics.explain_node(seen, 2)
    assert found is not None
    assert cause in found.cause, found
    assert command in commands(found)
    assert diagnostics.explain_node(seen, 9) is None


def test_explain_node_suggests_killing_a_hung_process_before_starting_another() -> None:
    """The process holds its ports, so no other can start, and its disk is not the cause."""
    seen = snapshot(2, disk="low")
    assert seen.survey is not None
    found = diagnostics.explain_node(replace(seen, survey=replace(seen.survey, hanging=frozenset({2}))), 2)
    assert found is not None
    assert "hangs" in found.cause
    assert commands(found).startswith(" | kill -9 PID | systemctl start raftmq")
    assert "its disk was nearly full when it last reported" in found.evidence[0]


@pytest.mark.parametrize("sign_of_life", ["accepts connections", "is heard"])
def test_running_nodes_that_do_not_respond_are_not_called_down_and_no_recovery_is_offered(sign_of_life: str) -> None:
    seen = snapshot(2, 3, topic=LOST, heard=sign_of_life == "is heard")
    survey = replace(seen.survey, hanging=frozenset({2, 3} if sign_of_life == "accepts connections" else ()))
    seen = replace(seen, survey=survey, cluster=replace(seen.cluster, controller=None))
    partition = diagnostics.explain_partition(seen, LOST, LOST.partitions[0], allow_everything)
    assert "network" in partition.steps[0][0]
    for found in (partition, diagnostics.explain_cluster(seen), diagnostics.explain_node(seen, 2)):
        assert "down" not in repr(found)
        assert "recover" not in repr(found)


@pytest.mark.parametrize("is_relayed", [False, True])
def test_missing_leader_is_blamed_on_a_broken_link_unless_a_relay_bypasses_it(is_relayed: bool) -> None:
    seen = snapshot_with_node_view(links=(NodeLink(1, is_relayed, heard=True, relays=(3,) if is_relayed else ()),))
    seen = replace(seen, cluster=replace(seen.cluster, controller=None))
    partition = diagnostics.explain_partition(seen, LOST, LOST.partitions[0], allow_everything)
    for found in (partition, diagnostics.explain_cluster(seen)):
        assert ("election" if is_relayed else "links") in found.cause
    assert ("relayed by node 3" in diagnostics.explain_node(seen, 2).cause) == is_relayed


def test_explain_node_names_a_probation_that_another_node_reports() -> None:
    seen = snapshot_with_node_view(probation_node_ids=(3,))
    assert "falling behind" in diagnostics.explain_node(seen, 3).cause
    assert diagnostics.explain_node(seen, 2).level is Level.HEALTHY


def snapshot_with_node_view(**changes: object) -> ClusterSnapshot:
    """Return a snapshot in which `changes` apply to node 2's report about itself."""
    seen = snapshot()
    assert seen.survey is not None
    views = {
        node: replace(
            description, view=replace(description.view, **{"time_ms": NOW} | changes if node == 2 else {"time_ms": NOW})
        )
        for node, description in seen.survey.views.items()
    }
    return replace(seen, survey=replace(seen.survey, views=views))


def test_explain_node_and_explain_cluster_name_a_slow_disk_and_its_fsync_time() -> None:
    seen = snapshot_with_node_view(slow_sync_ms=1_500)
    found = diagnostics.explain_node(seen, 2)
    assert found is not None
    assert "a sync takes 1.5 s," in found.cause
    assert diagnostics.explain_cluster(seen).cause == "the disk of node 2 is slow: a sync takes 1.5 s"


@pytest.mark.parametrize(
    ("time_ms", "expected_text"),
    [(NOW + 59_000, None), (NOW + 7 * 86_400_000, "node 2 is 7 days ahead"), (NOW - 300_000, "node 2 is 5 min behind")],
)
def test_explain_cluster_reports_clock_skew(time_ms: int, expected_text: str | None) -> None:
    found = diagnostics.explain_cluster(snapshot_with_node_view(time_ms=time_ms))
    assert (found.level is Level.HEALTHY) == (expected_text is None)
    assert expected_text is None or expected_text in found.cause


def test_explain_cluster_points_to_failed_nodes_and_partitions() -> None:
    assert diagnostics.explain_cluster(snapshot()).level is Level.HEALTHY
    found = diagnostics.explain_cluster(snapshot(2, 3, topic=partition(leader=None, in_sync=())))
    assert found.level is Level.UNAVAILABLE
    assert commands(found).startswith(
        "raftmq explain node 2 | raftmq explain node 3 | raftmq explain partition orders 0"
    )


def test_explain_operation_shows_progress_and_the_cancel_command() -> None:
    running = OperationDescription(
        7, "drain_node", "running", 2, "", 0, 0, 5, 2, "waits for orders/0", NOW - 5_000, None
    )
    found = diagnostics.explain_operation(running, NOW)
    assert (found.cause, found.evidence[1]) == ("the operation is running: waits for orders/0", "3 of 5 replicas moved")
    assert "raftmq cluster operations cancel 7" in commands(found)
    assert diagnostics.explain_operation(replace(running, state="done", ended_ms=NOW), NOW).level is Level.HEALTHY


# -- groups ------------------------------------------------------------------------------------------------------------


def group(*members: groups_pb2.GroupMember, lag: int = 0, waits_ms: int = 0, committed_ms: int | None = None):  # type: ignore[no-untyped-def]
    part = groups_pb2.GroupPartition(topic="orders", partition=1, lag=lag, committed_offset=5)
    part.lag_time.FromMilliseconds(waits_ms)
    part.member_id = members[0].member_id if members else ""
    if committed_ms is not None:
        part.committed_at.FromMilliseconds(NOW - committed_ms)
    other = groups_pb2.GroupPartition(topic="orders", partition=2)
    return groups_pb2.DescribeConsumerGroupResponse(group="billing", members=members, partitions=[part, other])


def member(heard_ms: int = 100, **fields: object) -> groups_pb2.GroupMember:
    made = groups_pb2.GroupMember(member_id="m1", client_id="biller", **fields)  # type: ignore[arg-type]
    made.session_timeout.FromMilliseconds(30_000)
    made.last_heard.FromMilliseconds(heard_ms)
    return made


@pytest.mark.parametrize(
    ("seen", "cause"),
    [
        (group(), "no members and no lag"),
        (group(lag=5, waits_ms=60_000), "no members, and records are waiting"),
        (group(member(), lag=5, waits_ms=500, committed_ms=100), "up to date"),
        (group(member(20_000), lag=5, waits_ms=60_000), "biller has sent no heartbeat for 20 s"),
        (group(member(revoking=[groups_pb2.TopicPartitions(topic="orders")]), lag=5), "is rebalancing"),
        (group(member(), lag=5, waits_ms=600_000), "biller reads orders/1, and has committed nothing yet"),
        (group(member(), lag=5, waits_ms=600_000, committed_ms=500_000), "committed nothing for 8 min"),
        (group(member(), lag=5, waits_ms=600_000, committed_ms=100), "more slowly than records arrive"),
    ],
)
def test_explain_consumer_group_gives_the_cause_of_its_lag(
    seen: groups_pb2.DescribeConsumerGroupResponse, cause: str
) -> None:
    found = explain_group(seen, NOW)
    assert cause in found.cause, found
    assert found.level is Level.HEALTHY or found.steps


@pytest.mark.parametrize(
    ("counts", "settings", "cause", "command"),
    [
        ({}, {}, "is healthy", ""),
        ({"ready": 5}, {"paused": True}, "paused", "queue resume orders packing"),
        (
            {"ready": 5, "breaker_trying": True},
            {"breaker_failures": 3},
            "circuit breaker",
            "queue resume orders packing",
        ),
        ({"unseen": 5}, {}, "no consumer is receiving them", "queue peek orders packing --state ready"),
        ({"parked": 2}, {}, "has 2 dead letters", "queue redrive orders packing"),
        ({"waiting": 50, "leased": 1}, {}, "with the same key", "--state leased"),
        ({"ready": 500, "leased": 2}, {}, "may be too few", ""),
    ],
)
def test_explain_queue_names_the_cause_of_each_queue_problem_and_suggests_a_command(
    counts: dict[str, object], settings: dict[str, object], cause: str, command: str
) -> None:
    described = queue_pb2.DescribeGroupResponse(partitions=[queue_pb2.QueueCounts(**counts)])  # type: ignore[arg-type]
    described.group.topic, described.group.group = "orders", "packing"
    described.group.settings.MergeFrom(queue_pb2.QueueGroupSettings(**settings))  # type: ignore[arg-type]
    found = explain_queue(described)
    assert cause in found.cause, found
    assert command in commands(found)


def test_explain_queue_points_to_the_consumer_of_a_long_held_message() -> None:
    described = queue_pb2.DescribeGroupResponse(partitions=[queue_pb2.QueueCounts(ready=5, leased=2)])
    found = explain_queue(described, held_ms=240_000)
    assert ("a consumer has held a message for 4 min" in found.cause, "raftmq connection list" in commands(found)) == (
        True,
        True,
    )


def test_durations_are_formatted_in_readable_units() -> None:
    assert [describe_duration(ms) for ms in (900, 119_000, 120_000, 7_200_000, 200_000_000)] == [
        "0 s",
        "119 s",
        "2 min",
        "2 h",
        "2 days",
    ]


def test_queue_is_diagnosed_as_healthy_while_a_policy_forwards_its_dead_letter() -> None:
    described = queue_pb2.DescribeGroupResponse(partitions=[queue_pb2.QueueCounts(parked=1)])
    described.group.effective_settings.dead_letter_topic = "sink"
    described.group.effective_settings.dead_letter_remove = True
    activity = monitoring_pb2.QueueActivity(parked=1, forwarding=1)
    assert explain_queue(described, activity=activity).level is Level.HEALTHY
