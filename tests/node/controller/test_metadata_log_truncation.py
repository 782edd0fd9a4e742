"""The metadata log is truncated, and nodes get the metadata from their stored rows or from a snapshot."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftmq.common.auth.acl_rules import Resource, Rule
from raftmq.common.ids import CONTROLLER_GROUP, NodeId
from raftmq.core.metadata.acls import RulesSet
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.exchanges import Binding, BindingAdded, BindingRemoved, ExchangeDeclared, ExchangeKind
from raftmq.core.metadata.image import OperationState
from raftmq.core.metadata.quota import ClientQuotaDeleted, ClientQuotaSet
from raftmq.core.metadata.users import UserDeleted, UserSet
from raftmq.node.io_interfaces import DiskSpaceLevel, PutState, StateKind
from raftmq.node.replica.snapshots import transfer
from raftmq.testing.sim.world.node import PEER_PORT
from tests.node.controller.nodes import Nodes, formed
from tests.support.controller.operations import ask, move, spare, until_over
from tests.support.controller.recovery import produce, recover, repair, values

pytestmark = pytest.mark.extended

LOG_BYTES = 500


def truncating(nodes: int = 3) -> Nodes:
    cluster = Nodes(nodes)
    cluster.plan.metadata_log_bytes = LOG_BYTES
    cluster.plan.metadata_held_bytes = 0
    return cluster


@pytest.fixture
def cluster() -> Iterator[Nodes]:
    with formed(truncating()) as nodes:
        yield nodes


def decide(cluster: Nodes, *happened: Event) -> None:
    leader = cluster.leader()
    cluster.do(leader, cluster.at(leader).decide(lambda _: happened, 10_000))


def churn(cluster: Nodes) -> None:
    """Append more than `LOG_BYTES` to the log without changing what the metadata holds."""
    for _ in range(5):
        decide(cluster, ClientQuotaSet("c" * 100), ClientQuotaDeleted("c" * 100))


def truncate(cluster: Nodes) -> None:
    """Run until the leader's log no longer has any entry that it has now."""
    leader = cluster.leader()
    last = cluster.group(leader).node.last_index
    churn(cluster)
    cluster.until(lambda: cluster.group(leader).row.raft_start > last + 1)


def catch_up(cluster: Nodes, number: int) -> None:
    leader = cluster.leader()
    cluster.until(lambda: number in cluster.up() and cluster.image(number) == cluster.image(leader))
    cluster.pass_time(0.1)


def test_metadata_log_stays_short_and_an_idle_cluster_appends_nothing(cluster: Nodes) -> None:
    for _ in range(4):
        churn(cluster)
    cluster.pass_time(2)
    last = cluster.group(1).node.last_index
    assert all(cluster.group(number).stored_bytes < LOG_BYTES for number in cluster.nodes)
    cluster.pass_time(3)
    assert cluster.group(1).node.last_index == last


def test_truncated_metadata_survives_a_power_failure_of_all_nodes(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    produce(cluster, 5)
    truncate(cluster)
    cluster.create_topic("later")
    topics = cluster.image(cluster.leader()).topics
    for number in cluster.nodes:
        cluster.stop(number)
    for node in cluster.nodes.values():
        node.boot()
    cluster.until(lambda: len(cluster.up()) == 3 and all(cluster.at(number).is_current() for number in cluster.nodes))
    assert all(cluster.group(number).row.raft_start > 1 for number in cluster.nodes)
    assert all(cluster.image(number).topics == topics for number in cluster.nodes)
    assert values(cluster) == list(range(5))


@pytest.mark.parametrize("absence", ["down", "partitioned"])
def test_node_behind_the_truncated_metadata_log_installs_a_snapshot_and_updates_its_replicas(absence: str) -> None:
    """A partitioned node keeps running, so everything that follows its image sees the image jump."""
    with formed(truncating(4)) as cluster:
        moved = cluster.create_topic("moved")
        down = next(disk.node for disk in moved.partitions[0].replicas if disk.node != cluster.leader())
        deleted = cluster.create_topic("replaced", replicas=4)
        rule = Rule("ada", Resource.TOPIC, "*", allow=1)
        decide(cluster, ExchangeDeclared("events", ExchangeKind.DIRECT), BindingAdded("events", Binding("moved")))
        decide(cluster, UserSet("ada", 1, ()), RulesSet((rule,)))
        catch_up(cluster, down)
        if absence == "down":
            cluster.stop(down)
        else:
            cluster.cut_off(down)

        leader = cluster.leader()
        cluster.do(leader, cluster.at(leader).delete_topic("replaced", 10_000))
        created = cluster.create_topic("replaced", replicas=4)
        decide(cluster, BindingRemoved("events", Binding("moved")), BindingAdded("events", Binding("replaced")))
        decide(cluster, UserDeleted("ada"), RulesSet((replace(rule, allow=0),)))
        assert until_over(cluster, move(cluster, moved, down, spare(cluster, moved))).state is OperationState.DONE
        truncate(cluster)

        if absence == "down":
            cluster.nodes[down].boot()
        else:
            cluster.network.heal_all()
        catch_up(cluster, down)
        assert cluster.node_core(down).received.stats.done == 1
        group = created.partitions[0].group
        assert group != deleted.partitions[0].group
        assert list(cluster.node_core(down).replicas.groups) == [CONTROLLER_GROUP, group]
        assert (cluster.image(down).users.names(), cluster.image(down).rules) == ([], {})
        cluster.until(lambda: down in cluster.node_core(cluster.leader(group)).replicas.in_sync(group))
        cluster.restart(down)
        catch_up(cluster, down)
        assert cluster.node_core(down).received.stats.begun == 0, "the installed snapshot is on the disk"


def test_new_node_joins_from_a_metadata_snapshot(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    truncate(cluster)
    cluster.add().boot()
    operation = until_over(cluster, ask(cluster, "add_node", NodeId(4), "127.0.0.1", PEER_PORT + 4))
    assert operation.state is OperationState.DONE
    catch_up(cluster, 4)
    assert cluster.node_core(4).received.stats.done >= 1


def test_replaced_disk_is_repaired_after_the_metadata_log_was_truncated(cluster: Nodes) -> None:
    group = cluster.create_topic("orders").partitions[0].group
    produce(cluster, 5)
    truncate(cluster)
    lost = cluster.others(cluster.leader())[0]
    cluster.replace_disk(lost, 900)
    cluster.pass_time(2)
    repair(cluster, lost)
    catch_up(cluster, lost)
    assert cluster.group(lost).row.raft_start > 1
    assert cluster.group(lost, group).machine.next_offset == 5


def test_cluster_recovers_from_one_disk_with_a_truncated_metadata_log(cluster: Nodes) -> None:
    cluster.create_topic("orders")
    produce(cluster, 5)
    truncate(cluster)
    catch_up(cluster, 1)
    for lost in (2, 3):
        cluster.replace_disk(lost, 900 + lost)
    cluster.restart(1)
    cluster.pass_time(2)
    assert cluster.group(1).row.raft_start > 1
    recover(cluster, 1)
    for lost in (2, 3):
        repair(cluster, lost)
    cluster.until(lambda: len(cluster.group(1).node.membership.voters) == 3)
    assert values(cluster) == list(range(5))


def test_node_whose_stored_metadata_was_deleted_rebuilds_it_from_its_peers(cluster: Nodes) -> None:
    truncate(cluster)
    damaged = cluster.others(cluster.leader())[0]
    catch_up(cluster, damaged)
    generation = cluster.group(damaged).generation
    store = cluster.nodes[damaged].store
    rows = list(store.state(generation, StateKind.METADATA))
    store.write([PutState(generation, StateKind.METADATA, key, None) for key, _ in rows])
    store.sync()
    cluster.restart(damaged)
    cluster.nodes[damaged].store.corrupted = 1  # the checker accepts a halted replica only after injected damage
    catch_up(cluster, damaged)
    assert cluster.node_core(damaged).events.elections.started_over == 1


def test_metadata_snapshot_is_transferred_despite_a_full_disk_and_the_concurrent_transfer_limit(cluster: Nodes) -> None:
    leader = cluster.leader()
    down = cluster.others(leader)[0]
    cluster.cut_off(down)
    truncate(cluster)
    cluster.node_core(down).replicas.heartbeats.disk = DiskSpaceLevel.FULL
    cluster.node_core(leader).snapshots._transfers_in_flight[False] = transfer.AT_ONCE
    for _ in range(transfer.AT_ONCE):
        cluster.do(down, cluster.node_core(down).received._fetch_semaphore.acquire())
    cluster.network.heal_all()
    catch_up(cluster, down)
    assert cluster.node_core(down).received.stats.done == 1


def test_metadata_entries_are_kept_for_a_briefly_unreachable_node(cluster: Nodes) -> None:
    leader = cluster.leader()
    cluster.at(leader).truncation.held_bytes_max = 1 << 20
    down = cluster.others(leader)[0]
    cluster.cut_off(down)
    churn(cluster)
    cluster.pass_time(1)
    cluster.network.heal_all()
    catch_up(cluster, down)
    assert cluster.node_core(down).received.stats.begun == 0
