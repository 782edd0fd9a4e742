"""The first program in Java, and a command-line tool, against real nodes. See client_libraries for Go and Node.js.

Each needs its toolchain and, the first time, its language's package registry. If either is missing, the test is skipped
and says which.
"""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from tests.integration.toolchains import DESCRIPTORS, copy_client, java

pytestmark = pytest.mark.integration


def own_buf() -> Path:
    buf = Path(sys.executable).with_name("buf")
    if not buf.exists():
        pytest.skip("there is no buf here")
    return buf


async def run(*command: str) -> Any:
    """Run a program, check that it succeeds, and return its output parsed as JSON."""
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return json.loads(out)


@pytest.mark.slow
@pytest.mark.timeout(1_800)
async def test_java_hello_example_prints_the_record_it_sent(cluster: LocalCluster, tmp_path: Path) -> None:
    command = java(copy_client("java", tmp_path))(cluster.bootstrap.split(",")[:1])
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("greetings")
    process = await asyncio.create_subprocess_exec(
        *command, "-Dexec.mainClass=client.Hello", stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert (process.returncode, output.replace(b"\x1b[0m", b"")) == (0, b"hello\n")  # Maven always resets colours.


async def test_buf_curl_calls_the_api_with_the_descriptor_set(cluster: LocalCluster) -> None:
    """These are the calls of examples/grpc/README.md. In JSON, bytes are base64 and 64-bit integers are strings."""
    buf = own_buf()
    address = str(cluster.config.node(NodeId(2)).client_address)

    async def call(method: str, request: object) -> Any:
        options = ["--schema", str(DESCRIPTORS), "--protocol", "grpc", "--http2-prior-knowledge"]
        return await run(
            str(buf), "curl", *options, "--data", json.dumps(request), f"http://{address}/raftmq.v1.{method}"
        )

    await call("Admin/CreateTopic", {"name": "orders", "partitions": 1, "queueGroups": [{"name": "billing"}]})
    produced = await call("Broker/Produce", {"topic": "orders", "records": [{"key": "Yw==", "value": "aGVsbG8="}]})
    assert produced["receipt"]["count"] == 1
    offsets = await call("Broker/ListOffsets", {"topic": "orders", "appendedAt": "2020-01-01T00:00:00Z"})
    assert offsets["partitions"][0]["highWatermark"] == "1"
    fetched_back = await call("Broker/Fetch", {"topic": "orders", "partition": 0, "offset": "0"})
    assert fetched_back["nextOffset"] == "1"
    queue = {"topic": "orders", "group": "billing"}
    [message] = (await call("Queue/Receive", queue | {"maxWait": "10s"}))["messages"]
    assert "failures" not in await call("Queue/Ack", queue | {"tokens": [message["token"]]})
