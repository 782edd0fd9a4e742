"""``raftmq topic alter`` shows what a lower replication factor costs, and asks before it lowers an internal topic."""

from __future__ import annotations

import asyncio
import os
import pty
import sys

import pytest

from raftmq.common import rpc_methods
from raftmq.core.metadata.topics import GROUPS_TOPIC
from tests.cli.conftest import ENVIRONMENT, Command
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended


async def test_dry_run_of_a_lower_factor_shows_the_sizes_and_warns_of_a_single_copy(
    cluster: Cluster, client_command: Command
) -> None:
    cluster.call(rpc_methods.CREATE_TOPIC, name="t", partitions=1, replication_factor=2)
    await client_command("produce", "t", stdin=os.urandom(50_000).hex().encode() + b"\n")
    checked = await client_command("topic", "alter", "t", "replication_factor=1", "--dry-run", "--json")
    (move,) = checked.document["plan"]["moves"]
    assert move["bytes"] >= 50_000
    assert "with one replica, the records of t are lost" in checked.err


async def lower_in_a_terminal(cluster: Cluster, topic: str, answer: bytes, *options: str) -> None:
    terminal, end = pty.openpty()
    try:
        os.write(terminal, answer)
        command = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftmq", "topic", "alter", topic, "replication_factor=1", "--no-wait", *options,
            stdin=end, env=ENVIRONMENT | {"RAFTMQ_BOOTSTRAP": cluster.addresses},
        )  # fmt: skip
        await command.wait()
    finally:
        os.close(terminal)
        os.close(end)


def create_groups_topic(cluster: Cluster) -> None:
    (leader,) = (core for core in cluster.sim.node_cores if core.replicas.leads(0))
    cluster.sim.finish(cluster.sim.nodes[leader.me.node].process, leader.controller.ensure_groups_topic(10_000))
    cluster.pass_time(3)


@pytest.mark.parametrize(
    ("topic", "answer", "options", "begun"),
    [
        (GROUPS_TOPIC, b"n\n", (), 0),
        (GROUPS_TOPIC, b"y\n", (), 1),
        (GROUPS_TOPIC, b"n\n", ("--yes",), 1),
        ("t", b"n\n", (), 1),
    ],
)
async def test_terminal_asks_before_it_lowers_an_internal_topic(
    cluster: Cluster, topic: str, answer: bytes, options: tuple[str, ...], begun: int
) -> None:
    create_groups_topic(cluster)
    cluster.call(rpc_methods.CREATE_TOPIC, name="t", partitions=1, replication_factor=2)
    await lower_in_a_terminal(cluster, topic, answer, *options)
    assert len(cluster.call(rpc_methods.LIST_OPERATIONS).operations) == begun


async def test_script_lowers_an_internal_topic_without_a_question(cluster: Cluster, client_command: Command) -> None:
    create_groups_topic(cluster)
    ended = await client_command("topic", "alter", GROUPS_TOPIC, "replication_factor=1", "--no-wait")
    assert (ended.code, len(cluster.call(rpc_methods.LIST_OPERATIONS).operations)) == (0, 1)
