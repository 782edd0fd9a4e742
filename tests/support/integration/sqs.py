"""Helpers for tests of the SQS listener on a real cluster."""

from __future__ import annotations

from typing import Any

from tests.protocols.amqp.client import until
from tests.protocols.sqs.speaker import Json, SqsJsonClient


def bodies(messages: list[Json]) -> list[str]:
    return [message["Body"] for message in messages]


async def wait_for_value(ask: Any, *arguments: Any, value: object) -> None:
    async def holds() -> bool:
        return bool(await ask(*arguments) == value)

    await until(holds)


async def status_of(sqs: SqsJsonClient, source: str) -> str:
    return str((await sqs.task(source))["Status"])
