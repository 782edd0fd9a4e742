"""The libraries' own tests and their examples, on a secured cluster."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Mapping
from functools import partial
from pathlib import Path

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.net.login import log_in_with_password
from raftmq.common.tls.client import open_channel
from raftmq.testing.cluster_launcher import configuration
from raftmq.v1 import access_pb2_grpc
from tests.integration.secured import PASSWORD, Secured
from tests.integration.toolchains import tool

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]


async def output_of(*command: str | Path, env: Mapping[str, str], cwd: Path | None = None, until: str = "") -> str:
    """Run a program, and return its output. With `until`, it gets SIGTERM once it has printed that line."""
    process = await asyncio.create_subprocess_exec(*command, env=env, cwd=cwd, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    lines = []
    async for line in process.stdout:
        lines.append(line.decode())
        if until and lines[-1].rstrip() == until:
            process.terminate()
    assert await process.wait() == 0, "".join(lines)
    return "".join(lines)


@pytest.fixture
async def other_clusters(tmp_path: Path) -> AsyncIterator[dict[str, str]]:
    """Variables with the addresses of two clusters of one node, in plain text."""
    clusters = {}
    try:
        for name in ("east", "west"):
            (tmp_path / name).mkdir()
            cluster = clusters[name] = LocalCluster(configuration(name, tmp_path / name, 1))
            await cluster.start_all()
            await cluster.wait_ready()
        yield {f"RAFTMQ_TEST_{name.upper()}": cluster.bootstrap for name, cluster in clusters.items()}
    finally:
        for cluster in clusters.values():
            await cluster.kill(1)


@pytest.fixture
async def environment(secured: Secured, other_clusters: dict[str, str]) -> dict[str, str]:
    """The variables for a library's own tests, which also get a session token of alice and one of bob."""
    await secured.admin.users.add("bob", PASSWORD)
    async with open_channel(secured.cluster.bootstrap.split(",")[0], secured.files / "admin.pem", ()) as channel:
        login = access_pb2_grpc.AccessStub(channel).Login
        tokens = [(await log_in_with_password(user, PASSWORD, login())).token for user in ("alice", "bob")]
    (secured.files / "sessions.txt").write_text("\n".join(tokens))
    return secured.admin_environment | other_clusters | {"RAFTMQ_TEST_FILES": str(secured.files)}


async def test_the_go_library_passes_its_tests(go_library: Path, environment: dict[str, str]) -> None:
    output = await output_of(
        tool("go"), "test", "-v", "-count=1", "-parallel=6", "-timeout=5m", "./raftmq", cwd=go_library, env=environment
    )
    assert "--- PASS" in output
    assert "--- SKIP" not in output


async def test_the_typescript_library_passes_its_tests(typescript_library: Path, environment: dict[str, str]) -> None:
    files = sorted((typescript_library / "dist/test").glob("*.test.js"))
    command = [tool("node"), "--test", "--test-reporter=tap", *files]
    output = await output_of(*command, cwd=typescript_library, env=environment)
    assert "\nok 1 " in output
    assert "# skipped 0\n" in output


@pytest.mark.parametrize("module", ["commonjs", "node16"])
async def test_typescript_library_compiles_and_loads_in_a_commonjs_project(
    node_examples: Path, typescript_library: Path, typescript_5: Path, module: str
) -> None:
    """Jest's default mode cannot ``require`` an ES module, so Node.js is not allowed to either."""
    source = node_examples / f"{module}.cts"
    source.write_text(
        'import { connect } from "raftmq-client";\nimport { Admin } from "raftmq-client/v1/admin";\n'
        "console.log(typeof connect, Admin.name);\n"
    )
    types = ["--types", "node", "--typeRoots", str(typescript_library / "node_modules/@types")]
    options = ["--strict", "--target", "es2020", "--module", module, *types]
    await output_of(typescript_5, *options, source, env=os.environ, cwd=node_examples)
    command = [tool("node"), "--no-experimental-require-module", source.with_suffix(".cjs")]
    assert await output_of(*command, env=os.environ) == "function Admin\n"


async def check_examples(secured: Secured, producer: list[str], worker: list[str], member: list[str]) -> None:
    run = partial(output_of, env=secured.environment)
    await secured.admin.admin.create_topic("orders", partitions=3)
    assert await run(*producer) == "stored at offset 0\n"
    assert await run(*worker, until="packed a book") == "packed a book\n"
    assert await run(*member, until="billed a book") == "billed a book\n"
    _, counts = await secured.admin.queues.describe_group("orders", "packing")
    group = await secured.admin.groups.describe("billing")
    assert sum(partition.acked for partition in counts) == 1
    assert (sum(partition.committed or 0 for partition in group.partitions), len(group.members)) == (1, 0)


async def test_go_client_example_programs_produce_and_process_an_order_on_a_secured_cluster(
    go_examples: Path, secured: Secured
) -> None:
    await check_examples(secured, *([str(go_examples / name)] for name in ("producer", "worker", "member")))
    assert await output_of(go_examples / "examples", env=secured.environment) == "packed a book\n"


async def test_nodejs_client_example_programs_produce_and_process_an_order(
    node_examples: Path, secured: Secured
) -> None:
    node = tool("node")
    await check_examples(
        secured, *([node, str(node_examples / f"{name}.js")] for name in ("producer", "queue", "group"))
    )
    published = await output_of(node, node_examples / "exchange.js", env=secured.admin_environment)
    assert published == "published to orders\n"
