"""``raftmq logs`` prints the log files of the nodes that ``raftmq up`` started."""

from __future__ import annotations

import asyncio
import heapq
import re
import sys
from collections import deque
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli.command_runner import DEFAULT_CONFIG, ConfigOption, run, stop_on_broken_pipe
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.local_cluster import LocalCluster
from raftmq.config import load

POLL_INTERVAL_S = 0.25
_TIMESTAMP = re.compile(rb"timestamp='([^'Z]*)")


def logs(
    node: Annotated[int | None, typer.Option("--node", min=1, metavar="ID", help="Show only this node's log.")] = None,
    maximum: Annotated[
        int, typer.Option("--max", min=0, metavar="N", help="Start with the last N lines of the logs.")
    ] = 100,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Keep printing new lines until Ctrl-C.")] = False,
    config: ConfigOption = DEFAULT_CONFIG,
) -> None:
    """Print the logs of the nodes that 'raftmq up' started, merged by time.

    A node that runs with 'raftmq serve' logs to standard error instead, where its service manager collects the lines.
    """
    run(lambda: _print_logs(config, node, maximum, follow))


async def _print_logs(config: Path, only: int | None, maximum: int, follow: bool) -> None:
    cluster = LocalCluster(load(config), config_file=config)
    nodes = cluster.nodes if only is None else (cluster.config.host(only).node_id,)
    files = [LogFile(cluster.log_file(node)) for node in nodes]
    if not any(file.path.exists() for file in files):
        raise CommandError(
            f"there is no log file at {files[0].path}",
            hint="only 'raftmq up' writes log files; for 'raftmq serve', use journalctl, docker logs or kubectl logs",
        )
    _print_new_lines(files, maximum)
    if follow:
        async with stop_on_broken_pipe():
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                _print_new_lines(files, None)


def _print_new_lines(files: Sequence[LogFile], maximum: int | None) -> None:
    merged = heapq.merge(*(file.new_lines() for file in files), key=lambda entry: entry[0])
    sys.stdout.buffer.writelines(line for _, line in deque(merged, maxlen=maximum))
    sys.stdout.buffer.flush()


class LogFile:
    """Reads a log file incrementally. The file may be missing, and may be truncated by log rotation."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._position = 0
        self._last_timestamp = b""

    def new_lines(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield each complete new line with its timestamp. A line without one gets that of the previous line."""
        if not self.path.exists():
            return
        if self.path.stat().st_size < self._position:
            self._position = 0
        with self.path.open("rb") as file:
            file.seek(self._position)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._position += len(line)
                if match := _TIMESTAMP.match(line):
                    self._last_timestamp = match[1]
                yield self._last_timestamp, line
