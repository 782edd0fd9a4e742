"""``consume --json`` and ``produce --format records`` keep a record as it is."""

from __future__ import annotations

import json

import pytest

from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("more", [{}, {"timestamp_ms": 1_700_000_000_000}])
async def test_null_header_value_stays_distinct_from_an_empty_one(
    client_command: Command, cluster: Cluster, more: dict[str, int]
) -> None:
    cluster.create("orders")
    headers = [{"name": "null", "value": None}, {"name": "empty", "value": ""}, {"name": "text", "value": "a"}]
    line = json.dumps({"value": "x", "headers": headers, **more}).encode() + b"\n"
    assert (await client_command("produce", "orders", "--format", "records", stdin=line)).code == 0
    assert (await client_command("consume", "orders", "--json")).document["headers"] == headers
