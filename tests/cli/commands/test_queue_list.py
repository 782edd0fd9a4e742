"""``raftmq queue list`` counts the messages of all queues with few calls."""

from __future__ import annotations

import pytest

import raftmq
from raftmq.cli import queue_backlogs
from raftmq.cli.exit_codes import ExitCode
from raftmq.errors import Unimplemented
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended


async def test_queue_list_counts_backlog_and_dead_letters_with_one_call_for_each_page(
    client_command: Command, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    for topic in ("idle", "jobs", "mails"):
        await client_command("topic", "create", topic, "--partitions", "2", "--queue", "workers")
    await client_command("produce", "jobs", stdin=b"a\nb\nc\nd\ne\n")
    await client_command("produce", "mails", stdin=b"a\n")
    await client_command("queue", "receive", "jobs", "workers", "--max", "1", "--then", "park")
    listed = await client_command("queue", "list")
    assert [line.split()[:6] for line in listed.out.splitlines() if "workers" in line] == [
        ["idle", "workers", "0", "0", "0", "0"],
        ["jobs", "workers", "4", "0", "0", "1"],
        ["mails", "workers", "1", "0", "0", "0"],
    ]
    assert (cluster.count("ListQueueActivity"), cluster.count("DescribeGroup")) == (1, 0)
    [jobs] = (await client_command("queue", "list", "jobs", "--json")).document
    assert jobs["counts"] == {"backlog": 4, "leased": 0, "delayed": 0, "parked": 1}
    monkeypatch.setattr(queue_backlogs, "PAGE_ROWS", 2)
    async with raftmq.connect(cluster.addresses) as client:
        assert len(await queue_backlogs.fetch_queue_backlogs(client, "")) == 3


async def test_queue_list_shows_unknown_counts_as_unknown(client_command: Command, cluster: Cluster) -> None:
    await client_command("topic", "create", "jobs", "--queue", "workers")
    cluster.script("ListQueueActivity", *[Fault(refuse=Unimplemented("no such method"))] * 2)
    listed = await client_command("queue", "list")
    assert (listed.code, listed.out.splitlines()[-1].split()[:6]) == (ExitCode.OK, ["jobs", "workers", *"----"])
    assert "could not be counted: no such method" in listed.err
    assert (await client_command("queue", "list", "--json")).document[0]["counts"] is None


async def test_commands_accept_an_amqp_name_only_for_a_topic_that_exists(client_command: Command) -> None:
    refused = await client_command("queue", "create", "pdf:render", "audit")
    assert "INVALID_ARGUMENT" in refused.err
    assert (await client_command("topic", "create", "pdf_x3a_render")).code == 0
    assert (await client_command("queue", "create", "pdf:render", "audit", "lease=5m")).code == 0
    assert "settings: lease_ms=5m" in (await client_command("queue", "describe", "pdf:render", "audit")).out
