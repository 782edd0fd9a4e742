"""The example gRPC clients in Go, Java and Node, and a command-line tool, against real nodes.

Each needs its toolchain and, the first time, its language's package registry. If either is missing, the test is skipped
and says which.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.common.ids import NodeId
from raftmq.core.records.batch import partition_for_key
from tests.integration.toolchains import DESCRIPTORS, ROOT, copy_client, fetch_or_skip, java, tool

pytestmark = pytest.mark.integration

COUNT = 100
PACKED = {"apples": 1, "eggs": 2, "flour": 1, "milk": 1}
"""At which attempt the programs are done with the messages of a queue: one of them fails at first."""


def own_buf() -> Path:
    buf = Path(sys.executable).with_name("buf")
    if not buf.exists():
        pytest.skip("there is no buf here")
    return buf


@pytest.fixture
def go_client(tmp_path: Path) -> Path:
    """The program in examples/grpc/go, built with stubs that are generated now."""
    go = tool("go")
    place = copy_client("go", tmp_path)
    fetch_or_skip([go, "mod", "download"], place, GOTOOLCHAIN="local")
    proto = ROOT / "proto"
    subprocess.run([own_buf(), "generate", proto, "--path", proto / "raftmq" / "v1"], cwd=place, check=True)
    subprocess.run([go, "build", "-o", "bin/", ".", "./hello"], cwd=place, check=True)
    return place / "bin" / "client"


@pytest.fixture(scope="module")
def node_client(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], list[str]]:
    """Return a function that gives the command for a program of examples/grpc/node. Its stubs come from the descriptor
    set."""
    node, npm = tool("node"), tool("npm")
    place = copy_client("node", tmp_path_factory.mktemp("clients"))
    fetch_or_skip([npm, "ci", "--ignore-scripts", "--no-audit", "--no-fund"], place)
    return lambda name: [node, str(place / f"{name}.js"), str(DESCRIPTORS)]


async def run(*command: str) -> Any:
    """Run a program, check that it succeeds, and return its output parsed as JSON."""
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    out, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    return json.loads(out)


async def check(cluster: LocalCluster, command: Sequence[str], no_such_topic: str) -> list[Any]:
    """Run the program against each node separately, check its results whichever node leads, and return its outputs."""
    addresses = {node: str(cluster.config.node(node).client_address) for node in cluster.nodes}
    all_told = await asyncio.gather(
        *(run(*command, address, f"topic-{node}", str(COUNT)) for node, address in addresses.items())
    )
    for told in all_told:
        dealt = [int(partition_for_key(b"key %d" % (n % 20), 3)) for n in range(COUNT)]
        assert told["keyed"] == [dealt.count(partition) for partition in range(3)]
        first = told["keyed"][0]
        assert told["streamed"] == list(range(first, first + COUNT))
        keyed = [f"keyed {n}" for n in range(COUNT) if dealt[n] == 0]
        assert told["read"] == keyed + [f"streamed {n}" for n in range(COUNT)]
        assert told["refused"] == f"{no_such_topic} UNKNOWN_TOPIC NOT_APPLIED"
    assert len({told["cluster_id"] for told in all_told}) == 1
    return all_told


@pytest.mark.slow
@pytest.mark.timeout(1_800)  # most of it is the compiler's
async def test_go_example_produces_and_consumes_through_every_node(cluster: LocalCluster, go_client: Path) -> None:
    all_told = await check(cluster, [str(go_client)], "NotFound")
    assert [told["packed"] for told in all_told] == [PACKED] * 3
    assert [told["consumed"] for told in all_told] == [2 * COUNT] * 3


async def check_first_program(cluster: LocalCluster, command: Sequence[str]) -> None:
    """Run a first program of docs/grpc.md, which prints the record that it has sent."""
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("greetings")
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    output, _ = await process.communicate()
    assert (process.returncode, output.replace(b"\x1b[0m", b"")) == (0, b"hello\n")  # Maven always resets colours.


@pytest.mark.slow
@pytest.mark.timeout(1_800)
async def test_go_hello_example_prints_the_record_it_sent(cluster: LocalCluster, go_client: Path) -> None:
    await check_first_program(cluster, [str(go_client.with_name("hello")), cluster.bootstrap.split(",")[0]])


@pytest.mark.slow
@pytest.mark.timeout(1_800)
async def test_java_hello_example_prints_the_record_it_sent(cluster: LocalCluster, tmp_path: Path) -> None:
    command = java(copy_client("java", tmp_path))(cluster.bootstrap.split(",")[:1])
    await check_first_program(cluster, [*command, "-Dexec.mainClass=client.Hello"])


async def test_nodejs_hello_example_prints_the_record_it_sent(
    cluster: LocalCluster, node_client: Callable[[str], list[str]]
) -> None:
    await check_first_program(cluster, [*node_client("hello"), cluster.bootstrap.split(",")[0]])


async def test_nodejs_example_produces_and_consumes_through_every_node(
    cluster: LocalCluster, node_client: Callable[[str], list[str]]
) -> None:
    await check(cluster, node_client("main"), "NOT_FOUND")


async def test_nodejs_examples_use_a_queue_and_an_exchange(
    cluster: LocalCluster, node_client: Callable[[str], list[str]]
) -> None:
    first, second, _ = (str(cluster.config.node(node).client_address) for node in cluster.nodes)
    queue, reached = await asyncio.gather(
        run(*node_client("queue"), first, "orders"), run(*node_client("exchange"), second, "events")
    )
    assert queue == {"late": ["LEASE_EXPIRED", "done"], "packed": PACKED}
    assert reached == {
        "orders.us.created": ["events-mails"],
        "orders.eu.created": ["events-mails", "events-audit"],
        "orders.eu.paid": ["events-audit"],
        "refunds.eu": "UNROUTABLE",
    }


async def test_python_consumer_resumes_from_offsets_committed_by_a_nodejs_member(
    cluster: LocalCluster, node_client: Callable[[str], list[str]]
) -> None:
    """The next member, in any language, resumes from the committed offsets without waiting for a session timeout."""
    address = str(cluster.config.node(NodeId(3)).client_address)
    first, second = ([b"%s %d" % (turn, n) for n in range(20)] for turn in (b"first", b"second"))
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=3, replication_factor=3)
        async with client.producer("orders") as producer:
            await asyncio.gather(*(producer.send(value, key=value) for value in first))
            told = await run(*node_client("group"), address, "orders", "billing", str(len(first)))
            assert sorted(told["read"]) == sorted(value.decode() for value in first)
            assert not (await client.groups.describe("billing")).members
            await asyncio.gather(*(producer.send(value, key=value) for value in second))
        async with client.consumer("orders", group="billing") as consumer:
            assert {(await anext(consumer)).value for _ in second} == set(second)


async def test_buf_curl_calls_the_api_with_the_descriptor_set(cluster: LocalCluster) -> None:
    """These are the calls of docs/grpc.md. In JSON, bytes are base64 and 64-bit integers are strings."""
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
