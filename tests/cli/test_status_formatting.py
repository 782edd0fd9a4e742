"""The health line of ``raftmq cluster status``, and the tables beneath it."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from rich.console import Console

from raftmq.cli import status_formatting
from raftmq.cli.status_formatting import ClusterSnapshot, Health, Level
from raftmq.client.admin.cluster import Survey
from raftmq.client.types import (
    ClusterDescription,
    ClusterNodeDescription,
    ClusterVersion,
    NodeDescription,
    NodeLink,
    NodeView,
    PartitionDescription,
    ReplicaDescription,
    Restraint,
    ServerDescription,
    TopicDescription,
    VersionHold,
)
from raftmq.health.assessment import format_replica_count, warnings


def node(number: int, *, fenced: bool = False, disk: str = "ample") -> ClusterNodeDescription:
    info = NodeDescription(number, "127.0.0.1", 9400 + number, "abc"[number - 1], fenced)
    return ClusterNodeDescription(info, 1, 100, 1, 2, controller_voter=True, disk=disk)


def partition(number: int, *, leader: int | None = 1, in_sync: Sequence[int] = (1, 2, 3)) -> PartitionDescription:
    return PartitionDescription(number, number + 1, leader, 4, (1, 2, 3), tuple(in_sync))


def replica(number: int, *, role: str = "follower", suspect: bool = False) -> ReplicaDescription:
    return ReplicaDescription(
        topic="orders",
        partition=number,
        group_id=number + 1,
        role=role,
        term=4,
        leader=1,
        last_index=9,
        persisted_index=9,
        commit_index=9,
        applied_index=9,
        log_start_offset=0,
        log_end_offset=8,
        high_watermark=8,
        suspect=suspect,
        in_sync=(1, 2, 3) if role == "leader" else (),
        lag={1: 0, 2: 0, 3: 1500} if role == "leader" else {},
        chain_hash=b"\x01\x02",
        chain_index=9,
    )


TOPIC = TopicDescription("orders", 1, (partition(0), partition(1)), 3, 2, 1024)
CLUSTER = ClusterDescription("c", "local", (node(1), node(2), node(3)), 2, 3, (TOPIC,), ClusterVersion(17, 17))
GOOD = ClusterSnapshot(CLUSTER, {1: (replica(0, role="leader"),), 2: (replica(0),), 3: (replica(0),)})


def with_partition(changed: PartitionDescription) -> ClusterSnapshot:
    topic = replace(TOPIC, partitions=(changed, TOPIC.partitions[1]))
    return replace(GOOD, cluster=replace(CLUSTER, topics=(topic,)))


def test_a_cluster_without_fault_is_healthy() -> None:
    assert str(status_formatting.health(GOOD)) == "healthy: 3 nodes, controller on node 2; 2 partitions led and in sync"
    alone = replace(CLUSTER, nodes=(node(1),), controller=1, topics=(replace(TOPIC, partitions=(partition(0),)),))
    one = ClusterSnapshot(alone, {1: (replica(0, role="leader"),)})
    assert str(status_formatting.health(one)) == "healthy: 1 node, controller on node 1; 1 partition led and in sync"


def test_cluster_status_is_degraded_and_quotes_the_reason_that_an_unready_node_reports() -> None:
    snapshot = replace(GOOD, unready={1: (), 3: ("cluster: this node is refused: upgrade it",)})
    assert str(status_formatting.health(snapshot)) == "degraded: node 3: cluster: this node is refused: upgrade it"


def test_cluster_status_explains_an_unready_restarted_node_as_not_yet_admitted_to_the_cluster() -> None:
    process = ServerDescription(3, "0.1.0", 6, boot_count=1, max_message_bytes=1, max_batch_bytes=1)
    assert status_formatting.unready_reasons(node(3), process) == ()
    (why,) = status_formatting.unready_reasons(node(3), replace(process, boot_count=2))
    assert "has not been admitted to the cluster" in why
    assert status_formatting.unready_reasons(node(3), replace(process, boot_count=2, unready=("it says why",))) == (
        "it says why",
    )


def test_a_cluster_without_topics_is_healthy() -> None:
    empty = replace(GOOD, cluster=replace(CLUSTER, topics=()))
    assert status_formatting.health(empty) == Health(Level.HEALTHY, ("3 nodes, controller on node 2", "no topics yet"))


@pytest.mark.parametrize(
    ("snapshot", "line"),
    [
        (
            replace(GOOD, cluster=replace(CLUSTER, controller=None)),
            "unavailable: the controller has no leader: an election is in progress",
        ),
        (with_partition(partition(0, leader=None)), "unavailable: 1 partition without a leader: orders/0"),
        (
            with_partition(partition(0, in_sync=(1,))),
            "unavailable: 1 partition with too few in-sync replicas to accept writes: orders/0; "
            "1 partition with a replica out of sync on nodes 2, 3: orders/0",
        ),
        (
            with_partition(partition(0, in_sync=(1, 2))),
            "degraded: 1 partition with a replica out of sync on node 3: orders/0",
        ),
        (replace(GOOD, replicas={**GOOD.replicas, 3: None}), "degraded: node 3 down"),
        (
            replace(GOOD, survey=Survey({}, {4: ""})),
            "degraded: node 4 is not a member yet: once it is running, add it with "
            "'raftmq cluster add-node 4 --peer HOST:PEER_PORT'",
        ),
        (
            replace(GOOD, cluster=replace(CLUSTER, nodes=(node(1), node(2, fenced=True), node(3)))),
            "degraded: node 2 fenced: the controller has not received its heartbeats",
        ),
        (
            replace(GOOD, replicas={**GOOD.replicas, 2: (replica(0, suspect=True),)}),
            "degraded: suspect (may have lost synced data): node 2",
        ),
        (
            replace(GOOD, cluster=replace(CLUSTER, nodes=(node(1, disk="full"), node(2, disk="low"), node(3)))),
            "degraded: low disk space on node 1, 2: it rejects writes",
        ),
    ],
)
def test_status_describes_each_kind_of_fault(snapshot: ClusterSnapshot, line: str) -> None:
    assert str(status_formatting.health(snapshot)) == line


def surveyed(
    *nodes: int, cut: Sequence[tuple[int, int]] = (), restraints: tuple[Restraint, ...] = (), version: str = "9.8.7"
) -> ClusterSnapshot:
    """Return a snapshot of three nodes, of which only `nodes` respond."""
    views = {
        node: replace(
            CLUSTER,
            view=NodeView(
                node,
                version,
                tuple(
                    NodeLink(
                        other, other in nodes and (node, other) not in cut, other in nodes and (other, node) not in cut
                    )
                    for other in (1, 2, 3)
                    if other != node
                ),
                restraints=restraints if node == 1 else (),
            ),
        )
        for node in nodes
    }
    survey = Survey(views, {one: "no connection" for one in (1, 2, 3) if one not in nodes})
    return ClusterSnapshot(survey.cluster, dict.fromkeys(nodes, ()), survey=survey)


def test_status_reports_two_dead_voters_of_three_as_a_lost_quorum() -> None:
    lost = surveyed(1)
    assert status_formatting.health(lost).level is Level.UNAVAILABLE
    assert (
        status_formatting.health(lost).reasons[0].startswith("no quorum: nodes 2, 3 of the 3 that elect the controller")
    )
    assert (
        "election"
        in status_formatting.health(replace(surveyed(1, 2), cluster=replace(CLUSTER, controller=None))).reasons[0]
    )


@pytest.mark.parametrize(
    ("last_indexes", "is_lost"), [({1: 9, 2: 0}, True), ({1: 9, 2: 9, 3: 0}, False), ({1: 0, 2: 0, 3: 0}, False)]
)
def test_cluster_status_reports_lost_quorum_if_one_of_three_voters_is_down_and_another_lost_its_log(
    last_indexes: dict[int, int], is_lost: bool
) -> None:
    held = {node: (replace(replica(0), topic="", group_id=0, last_index=last),) for node, last in last_indexes.items()}
    seen = replace(surveyed(*held), cluster=replace(CLUSTER, controller=None), replicas=held)
    assert status_formatting.health(seen).reasons[0].startswith("no quorum: nodes 2, 3") is is_lost


def test_cluster_status_does_not_call_a_node_cut_off_while_it_waits_to_be_added() -> None:
    snapshot = replace(GOOD, unready={4: ("clients: node 4 is cut off from the cluster",)})
    expected = "degraded: node 4 is running, but has not registered with the controller yet"
    assert str(status_formatting.health(snapshot)) == expected


def test_cluster_status_reports_a_running_node_that_has_not_joined_yet_without_a_network_warning() -> None:
    seen = replace(surveyed(1, 2, 3, cut=[(1, 3)]), cluster=replace(CLUSTER, nodes=CLUSTER.nodes[:2]), unready={3: ()})
    reasons = status_formatting.health(seen).reasons
    assert any(reason.startswith("node 3 is running") for reason in reasons)
    assert not any("network" in reason for reason in reasons)


@pytest.mark.parametrize(
    ("cut", "words"),
    [
        ([(1, 2), (2, 1)], "nodes 1 and 2 cannot reach each other"),
        ([(1, 2)], "node 1 cannot reach node 2"),
        ([(1, 2), (2, 1), (3, 2), (2, 3)], "node 2 and nodes 1, 3 cannot reach each other"),
    ],
)
def test_cluster_status_reports_a_broken_link_between_nodes_without_calling_one_offline(
    cut: Sequence[tuple[int, int]], words: str
) -> None:
    [reason] = status_formatting.health(surveyed(1, 2, 3, cut=cut)).reasons
    assert reason.startswith(words)
    assert "away" not in reason


def test_cluster_status_names_the_lagging_consumer_group_for_which_producers_are_throttled() -> None:
    snapshot = surveyed(1, 2, 3, restraints=(Restraint("orders", (0,), "consumer group audit is behind", "audit"),))
    assert (
        str(status_formatting.health(snapshot))
        == "degraded: producers of orders are throttled: consumer group audit is behind"
    )
    assert rendered_status(snapshot).count("9.8.7") == 3


def with_access(snapshot: ClusterSnapshot, **access: Any) -> ClusterSnapshot:
    """As if each node had said this of its client port."""
    assert snapshot.survey is not None
    views = {
        node: replace(description, view=replace(description.view, **access))
        for node, description in snapshot.survey.views.items()
        if description.view
    }
    return replace(snapshot, survey=replace(snapshot.survey, views=views))


def test_status_warns_about_an_unsecured_cluster() -> None:
    assert "unsecured: anyone who can reach" in rendered_status(with_access(surveyed(1, 2, 3), open=True))
    assert "full access" not in rendered_status(with_access(surveyed(1, 2, 3), open=False)), "it may be too old to tell"
    closed = with_access(surveyed(1, 2, 3), open=False, certificate_expires=datetime.max.replace(tzinfo=UTC))
    assert "no permissions: anyone with a certificate" in rendered_status(closed)
    assert "full access" not in rendered_status(with_access(closed, enforces_permissions=True))


@pytest.mark.parametrize(
    "days, words",
    [
        (30, None),
        (10.5, "the certificate of node 1 expires in 10 days"),
        (0.97, "the certificate of node 1 expires in 23 h"),
        (-1, "the certificate of node 1 has expired"),
    ],
)
def test_status_reports_a_node_certificate_that_expires_soon(days: float, words: str | None) -> None:
    snapshot = surveyed(1, 2, 3)
    state = status_formatting.health(with_access(snapshot, certificate_expires=snapshot.taken + timedelta(days=days)))
    assert (state.level is Level.HEALTHY) == (words is None)
    assert words is None or words in str(state)


def test_status_is_degraded_if_a_node_cannot_use_its_certificate_files() -> None:
    state = status_formatting.health(with_access(surveyed(1, 2, 3), certificate_problems=("node.key is unreadable",)))
    assert state.level is Level.DEGRADED
    assert "node.key" in str(state)


def test_cluster_status_lists_an_expiring_client_certificate_unless_it_was_renewed() -> None:
    snapshot = surveyed(1, 2, 3)
    soon, late = (snapshot.taken + timedelta(days=days) for days in (3, 300))
    snapshot = with_access(snapshot, client_certificates=(("billing", soon), ("renewed", soon)))
    snapshot.survey.views[2] = with_access(snapshot, client_certificates=(("renewed", late),)).survey.views[2]
    assert status_formatting.health(snapshot).level is Level.HEALTHY
    assert ("billing" in rendered_status(snapshot), "renewed" in rendered_status(snapshot)) == (True, False)


@pytest.mark.parametrize(("factor", "is_chosen", "is_named"), [(1, False, True), (2, False, True), (1, True, False)])
def test_cluster_status_warns_about_a_low_replication_factor_unless_it_was_set_explicitly(
    factor: int, is_chosen: bool, is_named: bool
) -> None:
    topic = replace(TOPIC, replication_factor=factor, has_chosen_replicas=is_chosen)
    snapshot = replace(GOOD, cluster=replace(GOOD.cluster, topics=(topic,)))
    assert any(TOPIC.name in line for line in warnings(snapshot)) == is_named


def test_topic_whose_replication_factor_is_changing_is_displayed_with_both_replica_counts() -> None:
    assert format_replica_count(replace(TOPIC, replication_factor=1)) == "1 to 3 replicas"


def test_status_shows_a_recovering_replica_as_out_of_sync() -> None:
    behind = partition(0, in_sync=(1, 2))
    assert [with_partition(behind).out_of_sync_reason("orders", behind, number) for number in (1, 2, 3)] == [
        "", "", "catching up",
    ]  # fmt: skip
    suspect = replace(GOOD, replicas={**GOOD.replicas, 3: (replica(0, suspect=True),), 2: None})
    whole = partition(0)
    assert [suspect.out_of_sync_reason("orders", whole, number) for number in (1, 2, 3)] == ["", "", "suspect"]
    row = dict(
        zip(status_formatting.PARTITION_COLUMNS, status_formatting.partition_row(TOPIC, whole, suspect), strict=True)
    )
    assert (row["in sync"], row["out of sync"]) == ("1 2", "[yellow]3: suspect[/]")
    down = replace(GOOD, replicas={**GOOD.replicas, 3: None})
    assert down.out_of_sync_reason("orders", behind, 3) == "offline"
    assert status_formatting.partition_row(TOPIC, whole, GOOD)[6] == "-"


def test_cluster_status_reports_each_replicas_lag_behind_the_leader_or_none_if_unknown() -> None:
    assert [GOOD.lag("orders", 0, number) for number in (1, 2, 3)] == [0, 0, 1500]
    assert GOOD.lag("orders", 1, 1) is None


def rendered_status(snapshot: ClusterSnapshot) -> str:
    out = io.StringIO()
    Console(file=out, width=120).print(status_formatting.render(snapshot))
    return out.getvalue()


def test_status_begins_with_the_health_and_lists_all_nodes_and_partitions() -> None:
    lines = rendered_status(GOOD).splitlines()
    assert lines[0].strip() == str(status_formatting.health(GOOD))
    assert sum("127.0.0.1:940" in line for line in lines) == 3
    assert sum(line.startswith("orders") for line in lines) == 2
    assert "3: 1,500" in rendered_status(GOOD)


@pytest.mark.parametrize(
    ("version", "shown"),
    [
        ("0.6.0", "0.6.0"),
        ("0.6.0.dev20270105093000+g1a2b3c4d", "g1a2b3c4d"),
        ("0.6.0.dev20270105093000+g1a2b3c4d.s5e6f7a8b", "s5e6f7a8b"),
    ],
)
def test_status_shows_each_nodes_release_or_build_hash(version: str, shown: str) -> None:
    rows = [
        line for line in rendered_status(surveyed(1, 2, 3, version=version)).splitlines() if "127.0.0.1:940" in line
    ]
    assert [row.split()[-1] for row in rows] == [shown] * 3


BACK = "until it is enabled, nodes can be rolled back by one release"


@pytest.mark.parametrize(
    ("version", "line"),
    [
        (ClusterVersion(3, 3), "cluster version 3"),
        (ClusterVersion(2, 3, (3,)), f"cluster version 2; version 3 waits for node 3 (supports 2); {BACK}"),
        (ClusterVersion(1, 2, (), (9,)),
         f"cluster version 1; version 2 waits for node 9 (not registered yet); {BACK}"),
        (ClusterVersion(2, 3), f"cluster version 2; version 3 waits for the controller; {BACK}"),
        (ClusterVersion(1, 2), ""),  # of a new cluster, which uses it in a moment
        (ClusterVersion(1, 2, hold=VersionHold(2, 90_000_000)), "cluster version 1; version 2 is held back by "
         "timeouts.downgrade_window_ms for 25h more: until it is enabled, nodes can be rolled back by one "
         "release; 'raftmq cluster upgrade' enables it now"),
        (ClusterVersion(1, 2, hold=VersionHold(2, None, (1,), (3,))), "cluster version 1; version 2 is held back by "
         "node 1 (timeouts.downgrade_window_ms is 0 there) and by node 3 being down: until it is enabled, nodes can be "
         "rolled back by one release; 'raftmq cluster upgrade' enables it now"),
        (ClusterVersion(2, 2, (), (3,)),
         "cluster version 2; the next version would wait for node 3 (not registered yet)"),
    ],
)  # fmt: skip
def test_cluster_status_names_the_nodes_that_keep_the_cluster_version_from_being_raised(
    version: ClusterVersion, line: str
) -> None:
    nodes = tuple(replace(node, max_cluster_version=2) for node in CLUSTER.nodes)
    assert status_formatting.version_line(version, nodes) == line
    shown = replace(GOOD, cluster=replace(CLUSTER, nodes=nodes, version=version))
    assert line in " ".join(rendered_status(shown).split())
    version_json = status_formatting.as_json(shown)["version"]
    assert isinstance(version_json, dict)
    assert (version_json["version"], version_json["behind"], version_json["unheard"]) == (
        version.version,
        version.behind,
        version.unheard,
    )


def test_status_json_encodes_bytes_as_hex() -> None:
    document = status_formatting.as_json(GOOD)
    assert document["health"] == "healthy"
    replicas = document["replicas"]
    assert isinstance(replicas, dict)
    assert replicas["1"][0]["chain_hash"] == "0102"
    assert replicas["1"][0]["lag"] == {"1": 0, "2": 0, "3": 1500}


def test_status_json_has_null_replicas_for_an_unreachable_node() -> None:
    replicas = status_formatting.as_json(replace(GOOD, replicas={1: (), 2: None}))["replicas"]
    assert replicas == {"1": [], "2": None}
