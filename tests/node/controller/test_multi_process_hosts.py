"""Tests hosts with several processes in the simulator, with a client that produces meanwhile."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from raftmq.common.ids import NodeId
from raftmq.core.metadata.image import OperationState
from tests.node.controller.nodes import Nodes, running
from tests.support.controller.operations import ask, until_over

pytestmark = pytest.mark.extended

PARTITIONS = 6


def processes_of(cluster: Nodes, host: int) -> list[int]:
    return [number for number in cluster.nodes if number % 1000 == host]


def stop_host(cluster: Nodes, host: int) -> None:
    for number in processes_of(cluster, host):
        cluster.stop(number)


def start_host(cluster: Nodes, host: int) -> None:
    for number in processes_of(cluster, host):
        cluster.nodes[number].boot()


def wait_until_in_sync(cluster: Nodes) -> None:
    cluster.settle()

    def is_in_sync() -> bool:
        cores = [cluster.node_core(number) for number in cluster.up()]
        return all(
            len(core.replicas.in_sync(group)) == 3 and not any(one.fenced for one in image.nodes.values())
            for core in cores
            for image in [core.controller.image]
            for group in image.groups
        )

    for _ in range(120):
        cluster.pass_time(0.5)
        if is_in_sync():
            return
    raise AssertionError(cluster.describe())


@contextmanager
def producing(cluster: Nodes) -> Iterator[list[bytes]]:
    """Produce until the block ends, and yield the acknowledged values. Then check that exactly these are stored."""
    cluster.create_topic("orders", PARTITIONS)
    process, client = cluster.client()
    acknowledged: list[bytes] = []
    is_done = False

    async def produce_and_read() -> list[bytes | None]:
        async with client:
            async with client.producer("orders") as producer:
                while not is_done:
                    value = b"%d" % len(acknowledged)
                    await producer.send(value, partition=len(acknowledged) % PARTITIONS)
                    acknowledged.append(value)
                    await asyncio.sleep(0.1)
            async with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
                return [record.value async for record in consumer]

    task = cluster.spawn(process, produce_and_read())
    yield acknowledged
    is_done = True
    cluster.until(task.done, 60)
    assert sorted(filter(None, task.result()), key=int) == acknowledged


def wait_for_writes(cluster: Nodes, acknowledged: list[bytes]) -> None:
    """Run until every partition has acknowledged another record."""
    target = len(acknowledged) + PARTITIONS + 1
    cluster.until(lambda: len(acknowledged) >= target)


@pytest.mark.parametrize(
    ("seed", "processes"), [(1, 2), *(pytest.param(seed, 4, marks=pytest.mark.slow) for seed in range(2, 7))]
)
def test_power_cut_of_each_host_in_turn_loses_no_acked_record(seed: int, processes: int) -> None:
    with running(seed=seed, processes=processes) as cluster, producing(cluster) as acknowledged:
        assert {voter.node for voter in cluster.group(1).voters()} == {1, 2, 3}
        for host in (1, 2, 3):
            wait_for_writes(cluster, acknowledged)
            stop_host(cluster, host)
            wait_for_writes(cluster, acknowledged)
            start_host(cluster, host)
            wait_until_in_sync(cluster)


def test_broker_processes_can_be_added_host_by_host_and_one_removed_while_producing() -> None:
    """Each host has the new number only in its own file, so the main processes must have the others added."""
    with running() as cluster, producing(cluster) as acknowledged:
        for host in (1, 2, 3):
            cluster.stop(host)
            cluster.add_host_processes(host, 2)
            start_host(cluster, host)
            wait_until_in_sync(cluster)
        assert until_over(cluster, ask(cluster, "balance")).state is OperationState.DONE
        loads = cluster.image(cluster.leader()).loads
        assert {node: (load.replicas, load.leaders) for node, load in loads.items()} == dict.fromkeys(
            cluster.nodes, (3, 1)
        )
        for method in ("drain_node", "remove_node"):
            assert until_over(cluster, ask(cluster, method, NodeId(1002))).state is OperationState.DONE
        cluster.pass_time(3)
        assert 1002 not in cluster.image(2).nodes, "a removed process is not added again"
        assert cluster.node_core(2).unreachable_processes == ()
        wait_for_writes(cluster, acknowledged)


@pytest.mark.slow
def test_multi_process_host_is_drained_and_removed_with_one_operation_each() -> None:
    with running(nodes=4, processes=2) as cluster, producing(cluster) as acknowledged:
        for method in ("drain_node", "remove_node"):
            assert until_over(cluster, ask(cluster, method, NodeId(1))).state is OperationState.DONE
        for number in processes_of(cluster, 1):
            cluster.retire(cluster.nodes[number])
        wait_for_writes(cluster, acknowledged)
        leader = cluster.leader()
        assert cluster.image(leader).nodes.keys() == cluster.nodes.keys()
        assert {voter.node for voter in cluster.group(leader).voters()} == {2, 3, 4}


@pytest.mark.slow
def test_a_host_that_lost_its_disk_is_repaired_with_one_operation() -> None:
    with running(processes=2) as cluster, producing(cluster) as acknowledged:
        wait_for_writes(cluster, acknowledged)
        for number in processes_of(cluster, 3):
            cluster.replace_disk(number, store=7000 + number)
        cluster.pass_time(3)
        assert until_over(cluster, ask(cluster, "repair_node", NodeId(3))).state is OperationState.DONE
        image = cluster.image(cluster.leader())
        disks = {one for _, partition in image.partitions() for one in partition.replicas if one.node % 1000 == 3}
        assert disks == {(3, 7003), (1003, 8003)}


def test_all_broker_processes_of_a_host_recover_after_its_disk_is_rolled_back() -> None:
    with running(processes=2) as cluster:
        copies = {number: cluster.nodes[number].store.disk.copy() for number in processes_of(cluster, 3)}
        stop_host(cluster, 3)
        start_host(cluster, 3)
        cluster.settle()
        cluster.pass_time(1)
        for number, copy in copies.items():
            cluster.nodes[number].put_back(copy)
        start_host(cluster, 3)
        cluster.until(lambda: not any(cluster.nodes[number].is_put_back for number in copies))


def test_hosts_main_broker_process_reports_a_stopped_sibling_process_as_down() -> None:
    with running(processes=2) as cluster:
        cluster.until(lambda: not cluster.node_core(2).unreachable_processes)
        cluster.stop(1002)
        cluster.until(lambda: cluster.node_core(2).unreachable_processes == (1002,))
        assert not cluster.node_core(1).unreachable_processes
