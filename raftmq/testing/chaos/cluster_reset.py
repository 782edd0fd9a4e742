"""Empties a cluster between two tests, which costs a fraction of starting a new one."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from raftmq.client import Client
from raftmq.client.admin.rpc_caller import RpcCaller
from raftmq.definitions.inventory import list_existing_resources
from raftmq.errors import NotFound

_RESOURCE_KINDS = {"vhost", "policy", "user", "acls", "topic", "group", "exchange", "binding"}


async def describe_contents(client: Client) -> object:
    """Return all that a test can create or change, to compare it with that of a new cluster."""
    cluster = await client.cluster.describe()
    return (
        await list_existing_resources(RpcCaller(client._router).call, _RESOURCE_KINDS),
        await client.groups.list(),
        await client.admin.list_quotas(),
        (await client.queues.list_temporary()).total,
        [operation.operation_id for operation in await client.cluster.operations()],
        [node.info.node_id for node in cluster.nodes],
    )


async def delete_what_applications_create(client: Client) -> None:
    """Abort open transactions, and delete exchanges, topics with their queues, and consumer groups.

    Raises RaftmqError, such as GroupNotEmpty if a test has left a member running.
    """
    for transaction in await client.transactions.list("open"):
        await client.transactions.abort(transaction.id)
    for exchange in await client.exchanges.list():
        await client.exchanges.delete(exchange.name, force=True)
    await asyncio.gather(*(client.admin.delete_topic(topic.name) for topic in await client.admin.list_topics()))
    for group in await client.groups.list():
        with suppress(NotFound):  # it has gone with its topics
            await client.groups.delete(group.group)
