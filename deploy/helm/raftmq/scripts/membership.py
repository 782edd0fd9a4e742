"""Adds and removes nodes when ``replicas`` changes. As a program, it adds the configured nodes that are not members."""

import asyncio
import os
from collections.abc import Awaitable

import raftmq
from raftmq.client import Client
from raftmq.client.types import ClusterDescription, OperationDescription
from raftmq.config import ClusterConfig, load
from raftmq.errors import RaftmqError

RETRY_S = 2
QUORUM_NODES = 3
OPERATION_TIMEOUT_MS = 24 * 3600 * 1000


def _connect() -> Client:
    return raftmq.connect(os.environ["RAFTMQ_BOOTSTRAP"], tls=os.environ["RAFTMQ_TLS"])


async def _finish(client: Client, started: Awaitable[OperationDescription]) -> None:
    operation = await started
    if not operation.is_over:
        operation = await client.cluster.wait(operation.operation_id, timeout_ms=OPERATION_TIMEOUT_MS)
    if operation.state == "cancelled":
        raise SystemExit(f"{operation.kind} was cancelled: {operation.reason}")


async def _finish_running(client: Client) -> None:
    """Wait for the operations that an interrupted run has started."""
    for operation in await client.cluster.operations():
        if not operation.is_over:
            print(f"waiting for operation {operation.operation_id} ({operation.kind})")
            await client.cluster.wait(operation.operation_id, timeout_ms=OPERATION_TIMEOUT_MS)


async def are_others_in_sync(host: int) -> bool:
    """Return whether every replica that is not on this host is in sync. Raises RaftmqError."""
    async with _connect() as client:
        cluster = await client.cluster.describe()
    own = {node.info.node_id for node in cluster.nodes if host in (node.info.node_id, node.info.parent_node_id)}
    partitions = (partition for topic in cluster.topics for partition in topic.partitions)
    return all(own.union(partition.in_sync).issuperset(partition.replicas) for partition in partitions)


def check_remaining_nodes(cluster: ClusterDescription, last: int) -> None:
    """End the program unless the nodes up to `last` can take over from all the others.

    The cluster checks each drain alone, and counts on nodes that are about to leave too. A drain that it has accepted
    would then wait forever for a node to move its replicas to.
    """
    hosts = [node for node in cluster.nodes if not node.info.parent_node_id]
    if all(node.info.node_id <= last for node in hosts):
        return
    staying = {node.info.node_id for node in hosts if node.info.node_id <= last and not node.leaving}
    if len(staying) < (least := min(QUORUM_NODES, len(hosts))):
        raise SystemExit(f"only {len(staying)} nodes would remain, but the controller quorum needs {least}")
    for topic in cluster.topics:
        if (replicas := topic.replication_factor) > len(staying):
            raise SystemExit(f"only {len(staying)} nodes would remain, but {topic.name} has {replicas} replicas")
    for node in cluster.nodes:
        if node.info.fenced and (node.info.parent_node_id or node.info.node_id) in staying:
            raise SystemExit(f"node {node.info.node_id} is down: start or repair it before you lower replicas")


async def remove_nodes_above(last: int) -> list[int]:
    """Drain and remove the nodes with a higher id than `last`, and return all such nodes that were ever removed."""
    async with _connect() as client:
        # The first check keeps this run from waiting for an earlier drain that cannot finish.
        check_remaining_nodes(await client.cluster.describe(), last)
        await _finish_running(client)
        cluster = await client.cluster.describe()
        check_remaining_nodes(cluster, last)
        leaving = [node for node in cluster.nodes if not node.info.parent_node_id and node.info.node_id > last]
        to_drain = [node.info.node_id for node in leaving if not node.leaving]
        for node_id in to_drain:
            await client.cluster.drain_node(node_id, validate_only=True)
        # The drains run together, so that no replica moves to a node that is about to leave too.
        drains: list[OperationDescription] = []
        try:
            for node_id in to_drain:
                print(f"draining node {node_id}")
                drains.append(await client.cluster.drain_node(node_id))
        except RaftmqError:
            for drain in drains:
                await _undo(client, drain)
            raise
        await _finish_running(client)
        for node in leaving:
            await _finish(client, client.cluster.remove_node(node.info.node_id))
            print(f"removed node {node.info.node_id}")
        removed = {*(await client.cluster.describe()).removed, *(node.info.node_id for node in leaving)}
    return sorted(node for node in removed if node > last)


async def _undo(client: Client, drain: OperationDescription) -> None:
    if (await client.cluster.operation(drain.operation_id)).is_over:
        await client.cluster.add_node(drain.node_id)
    else:
        await client.cluster.cancel_operation(drain.operation_id)


async def add_missing_nodes(config: ClusterConfig) -> None:
    """Add each configured node as soon as it runs, and then give the new nodes their share of the partitions."""
    needs_balance = False
    while True:
        try:
            async with _connect() as client:
                members = {node.info.node_id for node in (await client.cluster.describe()).nodes}
                missing = [node for node in config.nodes if node.id not in members]
                needs_balance |= bool(missing)
                for node in missing:
                    await _finish(client, client.cluster.add_node(node.id, node.host, node.peer_port))
                    print(f"added node {node.id}")
                # A host's additional processes join by themselves, soon after its main process.
                if not needs_balance or members.issuperset(config.process_ids):
                    if needs_balance:
                        await _finish(client, client.cluster.balance())
                    print(f"all {len(config.nodes)} nodes are members")
                    return
        except RaftmqError as error:
            print(f"waiting: {error}")
        await asyncio.sleep(RETRY_S)


if __name__ == "__main__":
    asyncio.run(add_missing_nodes(load(os.environ["RAFTMQ_CONFIG"])))
