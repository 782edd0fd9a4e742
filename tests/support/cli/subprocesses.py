"""Runs the command line in a process of its own."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path


async def run(folder: Path, *arguments: str) -> str:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftmq", *arguments, cwd=folder, stdout=asyncio.subprocess.PIPE
    )
    out, _ = await process.communicate()
    assert process.returncode == 0
    return out.decode()
