"""The snippets of the README, the tutorial and the protocol pages run as printed. Only their ports are replaced."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import ClusterConfig, load
from tests.integration.clusters import configuration
from tests.integration.toolchains import ROOT, tool

pytestmark = pytest.mark.integration

NOT_FOR_SHARED_NODES = (
    ". .venv/bin/activate",
    "raftmq init quickstart && cd quickstart && raftmq up --detach",
    "make demo",
    "make test",
    "raftmq sim --seeds 1000",
    "raftmq chaos run isolate-leader",
)
"""The README's commands that install raftmq or start clusters of their own."""


def snippets(page: str, *, opening_only: bool = False) -> list[tuple[str, str]]:
    """Return the language and text of a page's code blocks, or of those before its first section."""
    text = (ROOT / page).read_text(encoding="utf-8")
    if opening_only:
        text = text.partition("\n## ")[0]
    return re.findall(r"^```(\w+)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def port_map(config: ClusterConfig) -> dict[str, str]:
    """Map each port of the sample cluster.yml, which the manual uses, to the same port of `config`."""
    pairs = zip(load(ROOT / "cluster.yml").nodes, config.nodes, strict=True)
    return {str(port): str(node.ports[key]) for sample, node in pairs for key, port in sample.ports.items()}


def with_ports(text: str, ports: Mapping[str, str]) -> str:
    return re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: ports[port[0]], text)


async def run(language: str, code: str, directory: Path, **variables: str) -> str:
    """Run a snippet, which must succeed, and return its standard output."""
    interpreter = {"sh": ["bash", "-e", "-o", "pipefail"], "python": [sys.executable]}[language]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    process = await asyncio.create_subprocess_exec(
        *interpreter,
        "-c",
        code,
        cwd=directory,
        env={**os.environ, "PATH": path, **variables},
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
    )
    output = (await process.communicate())[0].decode()
    assert process.returncode == 0, f"{code}\n{output}"
    return output


async def run_on(cluster: LocalCluster, language: str, code: str, directory: Path) -> str:
    code = with_ports(code, port_map(cluster.config))
    return await run(language, code, directory, RAFTMQ_BOOTSTRAP=cluster.bootstrap)


async def record_counts(cluster: LocalCluster) -> list[int]:
    """Return how many records each topic has received."""
    async with raftmq.connect(cluster.bootstrap) as client:
        offsets = [await client.list_offsets(topic.name) for topic in await client.admin.list_topics()]
    return [sum(partition.high_watermark for partition in topic) for topic in offsets]


async def test_readme_snippets_run_and_print_the_expected_output(cluster: LocalCluster, tmp_path: Path) -> None:
    outputs = []
    [shown] = [code for language, code in snippets("README.md") if language == "text"]
    for language, code in snippets("README.md"):
        if language == "sh":
            lines = code.splitlines()
            code = "\n".join(line for line in lines if line.partition("#")[0].strip() not in NOT_FOR_SHARED_NODES)
        if code and language != "text":
            outputs.append(await run_on(cluster, language, code, tmp_path))
    quick_start, python = outputs
    assert quick_start.endswith("\nhello\n")
    assert set(quick_start.splitlines()) <= set(shown.splitlines())
    assert python == "packing Order(id='a-17', cents=499)\n"


@pytest.mark.parametrize(("page", "counts"), [("kafka", [1]), ("rabbitmq", [1, 1]), ("sqs", [1])])
async def test_python_snippets_of_the_kafka_rabbitmq_and_sqs_docs_produce_records(
    cluster: LocalCluster, tmp_path: Path, page: str, counts: list[int]
) -> None:
    programs = [code for language, code in snippets(f"docs/build/{page}.md", opening_only=True) if language == "python"]
    await run_on(cluster, "python", "\n".join(programs), tmp_path)
    assert await record_counts(cluster) == counts


async def test_kcat_commands_of_the_kafka_docs_print_the_produced_record(cluster: LocalCluster, tmp_path: Path) -> None:
    tool("kcat")
    [commands] = [code for language, code in snippets("docs/build/kafka.md", opening_only=True) if language == "sh"]
    assert await run_on(cluster, "sh", commands, tmp_path) == "one pair of socks\n" * 2


@pytest.mark.slow
async def test_tutorial_commands_print_the_documented_output(tmp_path: Path) -> None:
    """One shell runs all commands. A `text` block is the exact output of the block before it."""
    ports = port_map(configuration(tmp_path))
    move_ports = shlex.join(["sed", "-i", ";".join(f"s/_port: {old}\\b/_port: {new}/" for old, new in ports.items())])
    separator = "--- end of block\n"
    commands: list[str] = []
    expected: dict[int, str] = {}
    for language, code in snippets("docs/learn/tutorial.md"):
        if language == "text":
            expected[len(commands) - 1] = code
        else:
            commands.append(code.replace("raftmq init\n", f"raftmq init\n{move_ports} cluster.yml\n"))
    script = "".join(f"{code}echo {separator}" for code in commands)
    output = await run("sh", f"trap 'raftmq down >&2' EXIT\n{with_ports(script, ports)}", tmp_path)

    outputs = output.split(separator)
    assert {number: outputs[number] for number in expected} == expected
    assert "degraded" in output
    assert output.count("exit code 1\n") == 2  # from `queue pipe` and `cluster status`
