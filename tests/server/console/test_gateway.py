"""The console's JSON API, which programs can use and other sites cannot."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import aiohttp
import pytest

from tests.server.console.api import Api

pytestmark = pytest.mark.integration


async def ask(url: str, body: object = None, **headers: str) -> tuple[int, Any]:
    """Post a request, and return the status and JSON body of the response."""
    async with aiohttp.ClientSession() as session:
        data = body if isinstance(body, str) else json.dumps(body or {})
        headers = {"Content-Type": "application/json"} | {
            name.replace("_", "-"): text for name, text in headers.items()
        }
        async with session.post(url, data=data, headers=headers) as answer:
            return answer.status, await answer.json()


async def test_json_api_matches_grpc_and_rejects_cross_site_requests(api: Api) -> None:
    """Any program can call any method with JSON and gets the same errors as over gRPC.

    Other sites cannot change anything.
    """
    url = f"{api.address}/api"
    status, created = await ask(f"{url}/Admin/CreateTopic", {"name": "orders", "partitions": 1})
    assert (status, created["topic"]["name"]) == (200, "orders")
    rejections = await asyncio.gather(
        ask(f"{url}/Admin/DeleteTopic", {"name": "none"}),
        ask(f"{url}/Admin/DeleteTopic", {"name": "orders", "colour": "red"}),
        ask(f"{url}/Admin/DeleteTopic", "{" * 100),
        ask(f"{url}/Admin/Explode"),
        ask(f"{url}/Broker/Subscribe"),
        ask(f"{url}/Admin/DeleteTopic", {"name": "orders"}, Origin="https://evil.example"),
        ask(f"{url}/Admin/DeleteTopic", {"name": "orders"}, Sec_Fetch_Site="cross-site"),
        ask(f"{url}/Admin/DeleteTopic", {"name": "orders"}, Host="evil.example"),
        ask(f"{url}/Admin/DeleteTopic", {"name": "orders"}, Content_Type="text/plain"),
    )
    assert [(status, error["reason"]) for status, error in rejections] == [
        (404, "UNKNOWN_TOPIC"), (400, "INVALID_ARGUMENT"), (400, "INVALID_ARGUMENT"), (501, "UNIMPLEMENTED"),
        (501, "UNIMPLEMENTED"), (403, "PERMISSION_DENIED"), (403, "PERMISSION_DENIED"), (403, "PERMISSION_DENIED"),
        (400, "INVALID_ARGUMENT"),
    ]  # fmt: skip
    status, listed = await ask(f"{url}/Admin/ListTopics")
    assert (status, [topic["name"] for topic in listed["topics"]]) == (200, ["orders"])
