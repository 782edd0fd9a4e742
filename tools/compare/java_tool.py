"""Runs a Java benchmark, and reads its reports while it runs."""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from tools.compare.cluster import TIMEOUT_S, Cluster, Usage, WrongResult

RAMP_S = 4
MEASURED_S = 10
_JAVA = (
    "java",
    "-Xmx512m",
    "-XX:+UseSerialGC",
    "-XX:TieredStopAtLevel=1",  # The optimizing compiler would take a core from the brokers.
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
    "-Duser.language=en",
    "-Duser.country=US",
)


@asynccontextmanager
async def running(jars: Path, main_class: str, *arguments: object) -> AsyncIterator[JavaTool]:
    process = await asyncio.create_subprocess_exec(
        *_JAVA,
        *map(str, ("-cp", jars / "*", main_class, *arguments)),
        env={"PATH": os.environ["PATH"]},  # PerfTest takes variables such as RATE and SIZE for options.
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    assert process.stdout is not None
    try:
        yield JavaTool(main_class, process.stdout)
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


class JavaTool:
    def __init__(self, name: str, output: asyncio.StreamReader) -> None:
        self._name = name
        self._output = output
        self._last_lines = deque[str](maxlen=10)

    async def next_report(self, pattern: str) -> re.Match[str]:
        """Wait for the next line that matches `pattern`."""
        async with asyncio.timeout(TIMEOUT_S):
            async for data in self._output:
                self._last_lines.append(line := data.decode(errors="replace"))
                if report := re.search(pattern, line):
                    return report
        raise WrongResult(f"{self._name} has ended without a result:\n{''.join(self._last_lines)}")

    async def reports_for(self, pattern: str, seconds: float) -> list[re.Match[str]]:
        """Return the reports of the next `seconds`, for a tool that prints one each second."""
        until_s = time.perf_counter() + seconds - 0.5
        reports = []
        while time.perf_counter() < until_s:
            reports.append(await self.next_report(pattern))
        return reports

    async def steady_reports(self, pattern: str, cluster: Cluster) -> tuple[list[re.Match[str]], Usage]:
        """Let the tool warm up, and return the reports that follow with what the nodes have used meanwhile."""
        await self.next_report(pattern)
        await self.reports_for(pattern, RAMP_S - 1)
        with cluster.measure() as usage:
            reports = await self.reports_for(pattern, MEASURED_S)
        return reports, usage
