"""A client for a node's JSON API, with which tests set up their data."""

from __future__ import annotations

import base64
from typing import Any

import aiohttp

from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId


class Refused(Exception):
    """An API error. Its text is the reason, followed by the message."""


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Api:
    def __init__(self, cluster: LocalCluster, node: int = 1) -> None:
        self.address = f"http://127.0.0.1:{cluster.config.node(NodeId(node)).entry.http_port}"

    async def __call__(self, method: str, /, **fields: Any) -> Any:
        url = f"{self.address}/api/{method.replace('.', '/')}"
        async with aiohttp.ClientSession() as session, session.post(url, json=fields) as response:
            answer = await response.json()
        if response.status != 200:
            raise Refused(f"{answer['reason']}: {answer['message']}")
        return answer

    async def topic(self, name: str, *values: str, partitions: int = 1) -> None:
        """Create a topic, with `values` in its first partition."""
        await self("Admin.CreateTopic", name=name, partitions=partitions)
        if values:
            await self.produce(name, *values)

    async def produce(self, topic: str, *values: str, partition: int | None = 0, key: str | None = None) -> None:
        records = [{"value": b64(value), "key": key and b64(key)} for value in values]
        await self("Broker.Produce", topic=topic, partition=partition, records=records)

    async def park(self, topic: str, group: str, reason: str, error: str, count: int = 1) -> None:
        """Dead-letter the next `count` messages."""
        while count:
            response = await self(
                "Queue.Receive", topic=topic, group=group, maxMessages=count, maxWait="30s", worker="w-7"
            )
            tokens = [message["token"] for message in response["messages"]]
            await self("Queue.Park", topic=topic, group=group, tokens=tokens, reason=reason, error=error)
            count -= len(tokens)

    async def causes(self, topic: str, group: str) -> dict[str, int]:
        """Return the number of dead letters by "REASON: error"."""
        counted = await self("Monitoring.CountDeadLetters", topic=topic, group=group)
        return {f"{cause['reason']}: {cause['error']}": int(cause["count"]) for cause in counted["causes"]}
