"""The example clients in Java, Rust and C++ log in to a secured cluster, and keep working when a node is killed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import raftmq
from tests.integration.secured import secured_cluster
from tests.integration.toolchains import DESCRIPTORS, ROOT, Command, copy_client, fetch_or_skip, java, run_build, tool

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(1_800)]

TOPIC = "orders"
OTHERS = [b"%d" % number for number in range(500)] + [bytes(5 * 2**20)]
"""Records that others have sent, compressed. The last one is above what gRPC clients take by default."""
EXPECTED = ["sent 200", "found 200 once", "packed 200", "billed 200"]


def rust(place: Path) -> Command:
    cargo = tool("cargo")
    fetch_or_skip([cargo, "fetch"], place)
    run_build([cargo, "build", "--quiet", "--offline"], place, RAFTMQ_DESCRIPTORS=str(DESCRIPTORS))
    return lambda arguments: [str(place / "target" / "debug" / "raftmq-example-client"), *arguments]


def cpp(place: Path) -> Command:
    cmake = tool("cmake")
    fetch_or_skip(
        [cmake, "-B", "build", f"-DRAFTMQ_PROTO={ROOT / 'proto'}"], place
    )  # finds what Debian has packages for
    run_build([cmake, "--build", "build", "--parallel", "2"], place)
    return lambda arguments: [str(place / "build" / "client"), *arguments]


@pytest.fixture(params=[java, rust, cpp], ids=lambda build: build.__name__)
def program(request: pytest.FixtureRequest, tmp_path: Path) -> Command:
    """Build an example client with freshly generated stubs."""
    command: Command = request.param(copy_client(request.param.__name__, tmp_path))
    return command


async def test_example_client_fails_over_when_its_first_node_is_killed(program: Command, tmp_path: Path) -> None:
    """Each record is stored once, and a queue and a consumer group receive all of them, although the first bootstrap
    node is killed."""
    async with secured_cluster(tmp_path) as secured:
        cluster = secured.cluster
        client = secured.admin
        await client.admin.create_topic(TOPIC, partitions=3, replication_factor=3, max_batch_bytes=8 * 2**20)
        async with client.producer(TOPIC, compression="zstd") as producer:
            await asyncio.gather(*(producer.send(value) for value in OTHERS))
        process = await asyncio.create_subprocess_exec(
            *program([TOPIC, *cluster.bootstrap.split(",")]),
            env=secured.environment,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
        )
        ending = asyncio.create_task(process.communicate())
        sending = asyncio.create_task(until_sent(client, len(OTHERS) + 20))
        await asyncio.wait([ending, sending], return_when=asyncio.FIRST_COMPLETED)
        sending.cancel()
        await cluster.kill(cluster.nodes[0])
        out, errors = await ending
    lines = out.decode().replace("\x1b[0m", "").splitlines()  # Maven resets colours regardless of its options
    assert (process.returncode, lines) == (0, EXPECTED), errors.decode()
    assert "trying again after" in errors.decode()


async def until_sent(client: raftmq.Client, count: int) -> None:
    async with client.consumer(TOPIC, start="earliest") as consumer:
        for _ in range(count):
            await anext(consumer)
