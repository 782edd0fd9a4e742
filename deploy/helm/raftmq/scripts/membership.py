"""Adds and removes nodes when ``replicas`` changes. As a program, it adds the configured nodes that are not members."""

import asyncio
import os
from collections.abc import Awaitable

import raftmq
from raftmq.client import Client
from raftmq.client.types import OperationDescription
from raftmq.config import ClusterConfig, load
from raftmq.errors import RaftmqError

RETRY_S = 2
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


async def remove_nodes_above(last: int) -> list[int]:
    """Drain and remove the nodes with a higher id than `last`, and return all such nodes that were ever removed."""
    async with _connect() as client:
        await _finish_running(client)
        hosts = [node for node in (await client.cluster.describe()).nodes if not node.info.parent_node_id]
        leaving = [node for node in hosts if node.info.node_id > last]
        # The drains run together, so that no replica moves to a node that is about to leave too.
        drains: list[OperationDescription] = []
        try:
            for node in (node for node in leaving if not node.leaving):
                print(f"draining node {node.info.node_id}")
                drains.append(await client.cluster.drain_node(node.info.node_id))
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
