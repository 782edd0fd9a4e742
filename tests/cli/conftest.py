"""The real ``raftmq`` command as a process, against simulated nodes."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.support.client.cluster import Cluster, simulated_cluster

ROOT = Path(__file__).parents[2]


@dataclass(frozen=True)
class CommandResult:
    code: int
    out: str
    err: str

    @property
    def document(self) -> Any:
        return json.loads(self.out)


Command = Callable[..., Coroutine[Any, Any, CommandResult]]


@pytest.fixture
def nodes() -> int:
    return 2


@pytest.fixture
async def cluster(nodes: int) -> AsyncIterator[Cluster]:
    async with simulated_cluster(nodes) as cluster:
        yield cluster


@pytest.fixture
def closed_address() -> Iterator[str]:
    """An address that nobody listens at."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # and does not listen
        yield f"127.0.0.1:{closed.getsockname()[1]}"


ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("RAFTMQ_")} | {"NO_COLOR": "1"}


@pytest.fixture
def raftmq_command(tmp_path: Path) -> Command:
    """Run ``raftmq`` with the given arguments in an empty directory, and wait for it to exit."""

    async def run(*arguments: str, stdin: bytes = b"", **variables: str) -> CommandResult:
        with TemporaryDirectory() as streams:
            files = [Path(streams, name) for name in ("in", "out", "err")]
            for file, content in zip(files, (stdin, b"", b""), strict=True):
                file.write_bytes(content)
            with files[0].open("rb") as given, files[1].open("wb") as out, files[2].open("wb") as err:
                command = await asyncio.create_subprocess_exec(
                    sys.executable, "-m", "raftmq", *arguments,
                    stdin=given, stdout=out, stderr=err, cwd=tmp_path, env=ENVIRONMENT | variables,
                )  # fmt: skip
            try:
                code = await command.wait()
            finally:
                if command.returncode is None:  # the test has given up
                    command.kill()
                    await command.wait()
            return CommandResult(code, files[1].read_bytes().decode(), files[2].read_bytes().decode())

    return run


def against(addresses: str, command: Command) -> Command:
    """Return `command` with `addresses` as its bootstrap addresses."""
    return partial(command, RAFTMQ_BOOTSTRAP=addresses)


@pytest.fixture
def client_command(cluster: Cluster, raftmq_command: Command) -> Command:
    """Run ``raftmq`` against the simulated cluster."""
    return against(cluster.addresses, raftmq_command)
