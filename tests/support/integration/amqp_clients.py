"""Helpers that run the programs of AMQP client libraries against a real cluster."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raftmq.cli.local_cluster import LocalCluster


def addresses(cluster: LocalCluster) -> list[str]:
    return [f"127.0.0.1:{node.amqp_port}" for node in cluster.config.nodes]


def kill_first(cluster: LocalCluster) -> str:
    return f"kill -9 {cluster.pid(cluster.nodes[0])}"


async def told(command: Sequence[str], directory: Path, **variables: str) -> Any:
    """Run a program that must succeed, and return its last line of output, parsed as JSON."""
    process = await asyncio.create_subprocess_exec(
        *command, cwd=directory, env={**os.environ, **variables}, stdout=subprocess.PIPE
    )
    out, _ = await process.communicate()
    print(out.decode())
    assert process.returncode == 0
    return json.loads(out.splitlines()[-1])
