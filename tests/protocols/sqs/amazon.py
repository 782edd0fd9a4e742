"""boto3's SQS and SNS clients for one node, for tests that run on an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

_SESSION = boto3.Session("any", "thing", region_name="us-east-1")


class Amazon:
    """Offers the methods of both clients as coroutines, without retries. `roots` holds the CA certificates for TLS."""

    def __init__(self, port: int | None, key: tuple[str, str] = ("any", "thing"), roots: Path | None = None) -> None:
        self.endpoint = f"{'https' if roots else 'http'}://127.0.0.1:{port}"
        self.sqs, self.sns = (
            _SESSION.client(
                service, endpoint_url=self.endpoint, aws_access_key_id=key[0], aws_secret_access_key=key[1],
                verify=roots and str(roots), config=Config(retries={"total_max_attempts": 1}, proxies={}),
            )
            for service in ("sqs", "sns")
        )  # fmt: skip

    def __enter__(self) -> Amazon:
        return self

    def __exit__(self, *_: object) -> None:
        self.sqs.close()
        self.sns.close()

    def __getattr__(self, name: str) -> Any:
        method = getattr(self.sqs if hasattr(self.sqs, name) else self.sns, name)
        return lambda **parameters: asyncio.to_thread(method, **parameters)

    async def topic(self, name: str, **attributes: str) -> str:
        attributes |= {"FifoTopic": "true"} if name.endswith(".fifo") else {}
        return str((await self.create_topic(Name=name, Attributes=attributes))["TopicArn"])

    async def subscribed(self, topic: str, queue: str, **attributes: str) -> str:
        """Create a queue, subscribe it to the topic, and return the subscription's ARN."""
        await self.create_queue(QueueName=queue, Attributes={"FifoQueue": "true"} if queue.endswith(".fifo") else {})
        answer = await self.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=queue_arn(queue), Attributes=attributes)
        return str(answer["SubscriptionArn"])

    async def drained(self, queue: str) -> list[Any]:
        """Receive, delete and return the messages that the queue has now."""
        found: list[Any] = []
        asked = {"MaxNumberOfMessages": 10, "MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"]}
        while messages := (await self.receive_message(QueueUrl=queue, **asked)).get("Messages"):
            found += messages
            entries = [{"Id": str(at), "ReceiptHandle": one["ReceiptHandle"]} for at, one in enumerate(messages)]
            await self.delete_message_batch(QueueUrl=queue, Entries=entries)
        return found

    async def bodies(self, queue: str) -> list[str]:
        return [message["Body"] for message in await self.drained(queue)]


def queue_arn(name: str) -> str:
    return f"arn:aws:sqs:us-east-1:000000000000:{name}"


async def refused(call: Awaitable[Any]) -> str:
    """Return the code and message of the error that `call` raises."""
    with pytest.raises(ClientError) as raised:
        await call
    return "{Code}: {Message}".format(**raised.value.response["Error"])
