"""Runs the command line with JSON output, for tests of backups."""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any


async def command(*arguments: str) -> tuple[int, Any]:
    """Run ``raftmq ... --json``, and return its exit code and parsed output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftmq", *arguments, "--json", stdout=asyncio.subprocess.PIPE
    )
    out, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, json.loads(out) if out else None
