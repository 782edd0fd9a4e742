"""The client turns off gRPC's fork handlers, and explains the timeouts that a mocked clock causes."""

from __future__ import annotations

import os
import subprocess
import sys
import time

import pytest

import raftmq
from raftmq import errors
from raftmq.client.net.grpc_process import FORK_SUPPORT
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended

FORKING_PROGRAM = """
import asyncio, os, grpc
from raftmq.client.net.connection import Address, NodeChannel

async def main():
    channel = NodeChannel(Address("127.0.0.1", 1))  # it does not connect before its first call
    if not (child := os.fork()):
        os._exit(len(os.listdir("/proc/self/task")))
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 1, os.environ.get("GRPC_ENABLE_FORK_SUPPORT"))
    await channel.close()

asyncio.run(main())
"""


def run_forking_program(**setting: str) -> list[str]:
    """Return whether the child had only its own thread, and the variable's value after connecting."""
    environment = {name: value for name, value in os.environ.items() if name != FORK_SUPPORT} | setting
    command = [sys.executable, "-W", "ignore", "-c", FORKING_PROGRAM]
    return subprocess.check_output(command, env=environment, text=True).split()


@pytest.mark.skipif(sys.platform != "linux", reason="it counts threads in /proc")
def test_grpc_starts_no_threads_in_a_forked_child_unless_the_user_asks_for_that() -> None:
    assert run_forking_program() == ["True", "None"]
    assert run_forking_program(**{FORK_SUPPORT: "1"})[1] == "1"


async def test_connecting_with_a_clock_that_is_mocked_to_the_past_names_the_cause(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: 1_577_836_800.0)
    with pytest.raises(errors.PreconditionFailed, match="behind the system's clock"):
        async with raftmq.connect(cluster.addresses):
            pass
