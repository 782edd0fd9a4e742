"""Runs the test suites of Kafka client libraries."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path


async def run(command: Sequence[str], directory: Path, **variables: str) -> str:
    """Run a suite that must succeed, and return its output."""
    environment: Mapping[str, str] = {**os.environ, **variables}
    process = await asyncio.create_subprocess_exec(
        *command, cwd=directory, env=environment, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
    )
    out, _ = await process.communicate()
    text = out.decode(errors="replace")
    assert process.returncode == 0, text[-20_000:]
    return text
