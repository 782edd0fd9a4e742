"""A lightweight client for SQS's JSON protocol, without an SDK, retries or validation."""

from __future__ import annotations

import io
import json
import ssl
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from raftmq.cli.local_cluster import LocalCluster

Json = dict[str, Any]


class Refused(Exception):
    def __init__(self, status: int, document: Json) -> None:
        super().__init__(status, document)
        self.status, self.name, self.text = status, document["__type"].partition("#")[2], document["message"]


def arn(queue: str) -> str:
    return f"arn:aws:sqs:us-east-1:000000000000:{queue}"


def redrive(target: str, count: int) -> str:
    return json.dumps({"deadLetterTargetArn": arn(target), "maxReceiveCount": count})


def entries(rows: list[Json]) -> list[Json]:
    return [{"Id": str(number), **row} for number, row in enumerate(rows)]


class SqsJsonClient:
    def __init__(self, session: aiohttp.ClientSession) -> None:
        self.session = session

    async def post(self, operation: str, body: bytes) -> Json:
        async with self.session.post(
            "/", data=io.BytesIO(body), headers={"X-Amz-Target": f"AmazonSQS.{operation}"}
        ) as answer:
            document: Json = json.loads(await answer.read())
        if answer.status != 200:
            raise Refused(answer.status, document)
        return document

    async def ask(self, operation: str, queue: str = "", **parameters: Any) -> Json:
        return await self.post(operation, json.dumps({"QueueUrl": queue, **parameters}).encode())

    async def create(self, name: str, **attributes: object) -> str:
        given = {key: str(value) for key, value in attributes.items()}
        given |= {"FifoQueue": "true"} if name.endswith(".fifo") else {}
        await self.ask("CreateQueue", QueueName=name, Attributes=given)
        return name

    async def attributes(self, queue: str) -> dict[str, str]:
        return dict((await self.ask("GetQueueAttributes", queue, AttributeNames=["All"]))["Attributes"])

    async def counts(self, queue: str) -> tuple[int, ...]:
        """Return the numbers of visible, in-flight and delayed messages."""
        found = await self.attributes(queue)
        return tuple(int(found[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed"))

    async def send(self, queue: str, *bodies: str, **more: Any) -> list[Json]:
        sent = []
        for first in range(0, len(bodies), 10):
            batch = entries([{"MessageBody": body, **more} for body in bodies[first : first + 10]])
            document = await self.ask("SendMessageBatch", queue, Entries=batch)
            assert "Failed" not in document
            sent += document["Successful"]
        return sent

    async def receive(self, queue: str, most: int = 10, wait: int = 0, **more: Any) -> list[Json]:
        asked = {"MessageAttributeNames": ["All"], "AttributeNames": ["All"], **more}
        document = await self.ask("ReceiveMessage", queue, MaxNumberOfMessages=most, WaitTimeSeconds=wait, **asked)
        return list(document.get("Messages", ()))

    async def delete(self, queue: str, message: Json) -> None:
        await self.ask("DeleteMessage", queue, ReceiptHandle=message["ReceiptHandle"])

    async def hide(self, queue: str, message: Json, seconds: int) -> None:
        handle = message["ReceiptHandle"]
        await self.ask("ChangeMessageVisibility", queue, ReceiptHandle=handle, VisibilityTimeout=seconds)

    async def task(self, source: str) -> Json:
        """The newest move task."""
        return dict((await self.ask("ListMessageMoveTasks", SourceArn=arn(source)))["Results"][0])


@asynccontextmanager
async def sqs_json_client(
    cluster: LocalCluster, node: int = 1, tls: ssl.SSLContext | None = None
) -> AsyncIterator[SqsJsonClient]:
    address = f"{'https://localhost' if tls else 'http://127.0.0.1'}:{cluster.config.nodes[node - 1].sqs_port}"
    async with aiohttp.ClientSession(address, connector=aiohttp.TCPConnector(limit=0, ssl=tls or False)) as session:
        yield SqsJsonClient(session)


async def refused(answer: Awaitable[Any]) -> str:
    """Return the name of the error that `answer` raises."""
    try:
        found = await answer
    except Refused as error:
        return error.name
    raise AssertionError(f"it was not refused: {found}")


async def metric(cluster: LocalCluster, node: int, name: str, family: str = "raftmq_sqs") -> float:
    async with aiohttp.request("GET", f"http://127.0.0.1:{cluster.config.nodes[node - 1].http_port}/metrics") as page:
        lines = (await page.text()).splitlines()
    return next((float(line.split()[-1]) for line in lines if line.startswith(f"{family}_{name} ")), 0)
