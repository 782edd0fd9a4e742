"""Runs one temporary node for ``raftmq bench scale``, and measures its starts, freezes, writes and disk use."""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from raftmq.cli import output
from raftmq.cli.commands.bench import resource_usage
from raftmq.cli.commands.bench.connection import connect, use_tls
from raftmq.cli.commands.bench.resource_usage import ResourceReading
from raftmq.cli.commands.bench.target_cluster import new_folder
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client import Client
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError
from raftmq.node.storage import space_reserve
from raftmq.testing import cluster_launcher

NODE = NodeId(1)
POLL_SECONDS = 0.01
"""The pause between health checks. A freeze may be longer than measured by this much."""
QUIET_BYTES = 1_000_000
"""A node counts as quiet while it writes less than this in all."""
TIMEOUT_SECONDS = 3600.0
_HEALTH_CHECK = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


@dataclass(slots=True)
class HealthCheckResults:
    """The results of the health checks during one operation."""

    first_answer_at: float | None = None
    longest_seconds: float = 0.0
    """The most CPU time that the node used during one health check after the first."""


@frozen
class StartupCost:
    """The cost of one start of a node, from its launch until it serves all its data."""

    cpu_seconds: float
    seconds: float
    healthy_seconds: float
    """The time until the first health check was answered."""
    freeze_seconds: float


class WatchedNode:
    """A cluster of one node that may be killed and started again. `client` belongs to its current process."""

    client: Client

    def __init__(self, cluster: LocalCluster, quiet_seconds: float) -> None:
        self._cluster = cluster
        self._config = cluster.config.node(NODE)
        self._quiet_seconds = quiet_seconds
        self._is_connected = False
        self.address = cluster.bootstrap
        self.directory = self._config.data_directory

    def read_counters(self) -> ResourceReading:
        """Read the counters of the node's process. Raises CommandError if it has ended."""
        if (pid := self._cluster.pid(NODE)) is not None:
            with suppress(OSError):
                return resource_usage.read(pid)
        raise CommandError(f"the node has ended: {self._cluster.log_tail(NODE)}")

    def disk_bytes(self, *, reserve: bool = False) -> int:
        """Return the space that the node's data takes on the disk, or that of its `reserve`, which has a fixed size."""
        total = 0
        for path in self.directory.rglob("*"):
            if (path.parent.name == space_reserve.DIRECTORY) == reserve:
                with suppress(FileNotFoundError):
                    total += path.stat().st_blocks * 512
        return total

    async def settle(self) -> ResourceReading:
        """Wait until the node has finished its deferred writes, and return its counters. Raises CommandError."""
        began = since = self.read_counters()
        while (now := self.read_counters()).at < since.at + self._quiet_seconds:
            if now.at > began.at + TIMEOUT_SECONDS:
                raise CommandError("the node keeps writing to its disk although no client uses it")
            if now.written_bytes >= since.written_bytes + QUIET_BYTES:
                since = now
            await asyncio.sleep(0.1)
        return now

    async def start(self, serves: Callable[[], Awaitable[bool]]) -> StartupCost:
        """Start the node, and wait until `serves` returns true. Raises CommandError."""
        began = time.monotonic()
        await self._cluster.start(NODE)
        async with self.watch_for_freezes() as freezes:
            while not await self._is_listening():
                self._check_startup_progress(began)
                await asyncio.sleep(POLL_SECONDS)
            self.client = await connect(self.address).__aenter__()
            self._is_connected = True
            while not await _condition_holds(serves) or freezes.first_answer_at is None:
                self._check_startup_progress(began)
                await asyncio.sleep(5 * POLL_SECONDS)
            ended = self.read_counters()
        return StartupCost(
            ended.cpu_seconds, ended.at - began, freezes.first_answer_at - began, freezes.longest_seconds
        )

    async def stop(self, *, kill: bool) -> None:
        """End the node's process with SIGKILL or SIGTERM, if it runs."""
        if self._is_connected:
            self._is_connected = False
            await self.client.close()
        await (self._cluster.kill(NODE) if kill else self._cluster.stop(NODE))

    async def back_up(self) -> str:
        """Run ``raftmq backup`` in another process, and delete the backup. Return its error, or "" if it succeeded."""
        target = self.directory.with_name("backup")
        arguments = ("-m", "raftmq", "backup", str(target), "--bootstrap", self.address)
        pipe = asyncio.subprocess.PIPE
        nowhere = asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=nowhere, stderr=pipe)
        _, error = await process.communicate()
        await asyncio.to_thread(shutil.rmtree, target, ignore_errors=True)
        return f"exit code {process.returncode}: {error.decode(errors='replace')}" if process.returncode else ""

    @asynccontextmanager
    async def watch_for_freezes(self) -> AsyncIterator[HealthCheckResults]:
        """Check the node's health continuously during the block, which must leave this event loop mostly idle."""
        freezes = HealthCheckResults()
        is_over = False

        async def check_again_and_again() -> None:
            while not is_over:
                before = self.read_counters()
                if await self._is_healthy():
                    after = self.read_counters()
                    if freezes.first_answer_at is None:
                        freezes.first_answer_at = after.at
                    else:
                        freezes.longest_seconds = max(freezes.longest_seconds, after.cpu_seconds - before.cpu_seconds)
                await asyncio.sleep(POLL_SECONDS)

        if self._is_connected and await self._is_healthy():
            freezes.first_answer_at = time.monotonic()
        checking = asyncio.create_task(check_again_and_again())
        try:
            yield freezes
        except BaseException:
            checking.cancel()
            await asyncio.gather(checking, return_exceptions=True)
            raise
        is_over = True
        await checking  # a freeze that is in progress counts in full

    def _check_startup_progress(self, began: float) -> None:
        if self.read_counters().at > began + TIMEOUT_SECONDS:
            raise CommandError(f"the node does not serve its data: {self._cluster.log_tail(NODE)}")

    async def _is_listening(self) -> bool:
        return await _send_and_receive(self._config.entry.client_port, b"") is not None

    async def _is_healthy(self) -> bool:
        return (await _send_and_receive(self._config.entry.http_port, _HEALTH_CHECK) or b"").startswith(b"HTTP/1.1 200")


async def _send_and_receive(port: int, request: bytes) -> bytes | None:
    """Send `request`, unless it is empty, to a local port and return the response. Return None if that fails."""
    with suppress(OSError):
        reader, writer = await asyncio.open_connection(cluster_launcher.HOST, port)
        try:
            writer.write(request)
            return await reader.read() if request else b""
        finally:
            writer.close()
    return None


async def _condition_holds(condition: Callable[[], Awaitable[bool]]) -> bool:
    try:
        return await condition()
    except RaftmqError as error:
        if not error.retriable:
            raise
        return False


@asynccontextmanager
async def watched_node(directory: Path, quiet_seconds: float) -> AsyncIterator[WatchedNode]:
    """Yield a running node with default settings in a new subdirectory of `directory`, which is removed if the block
    succeeds."""
    folder = await asyncio.to_thread(new_folder, directory)
    cluster = LocalCluster(cluster_launcher.configuration("bench", folder, count=1))
    node = WatchedNode(cluster, quiet_seconds)

    async def is_ready() -> bool:
        await cluster.wait_ready()
        return True

    try:
        with use_tls(None):
            await node.start(is_ready)
            yield node
    except BaseException:
        output.print_notice(f"logs and data were kept in {folder}")
        raise
    finally:
        await node.stop(kill=True)
    await asyncio.to_thread(shutil.rmtree, folder)
