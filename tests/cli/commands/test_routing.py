"""Exchanges, requests, quotas and full topics as a script sees them, with the real nodes."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator

import pytest

from tests.cli.conftest import ENVIRONMENT, Command, against
from tests.integration.clusters import Spare

pytestmark = pytest.mark.integration

OK = 0
REFUSED = 4
UNAVAILABLE = 3
TIMEOUT = "60s"


@pytest.fixture
async def command(spare: Spare, raftmq_command: Command) -> AsyncIterator[Command]:
    """Runs ``raftmq`` against real nodes."""
    async with spare.lent() as cluster:
        yield against(cluster.bootstrap, raftmq_command)


async def read(command: Command, topic: str, count: int) -> list[str]:
    """The values of a topic's first records, sorted."""
    return sorted((await command("consume", topic, "--from", "earliest", "--max", str(count))).out.split())


async def test_published_records_reach_the_topics_bound_to_the_exchange(command: Command) -> None:
    for topic in ("mails", "audit"):
        assert (await command("topic", "create", topic, "--partitions", "1")).code == OK
    assert (await command("exchange", "declare", "events", "--type", "topic")).code == OK
    for topic, pattern in (("mails", "orders.*.created"), ("audit", "#")):
        assert (await command("exchange", "bind", "events", "--topic", topic, "-k", pattern)).code == OK
    traced = await command("exchange", "trace", "events", "-k", "orders.eu.created", "--json")
    assert sorted(traced.document["topics"]) == ["audit", "mails"]
    created = await command("publish", "events", "-k", "orders.eu.created", stdin=b"one\ntwo\n")
    assert created.code == OK, created.err
    assert "2 records acknowledged by topic mails" in created.err
    assert (await command("publish", "events", "-k", "orders.eu.paid", stdin=b"three\n")).code == OK
    assert await read(command, "audit", 3) == ["one", "three", "two"]
    assert await read(command, "mails", 2) == ["one", "two"]
    assert (await command("exchange", "delete", "events")).code == OK
    gone = await command("publish", "events", stdin=b"x\n")
    assert (gone.code, "UNKNOWN_EXCHANGE" in gone.err) == (REFUSED, True)


async def test_queue_pipe_command_with_reply_sends_the_subprocess_output_back_to_the_requester(
    command: Command,
) -> None:
    for topic in ("quotes", "replies"):
        assert (await command("topic", "create", topic, "--partitions", "1")).code == OK
    asked, sold = await asyncio.gather(
        command("request", "quotes", "an apple", "--reply-to", "replies", "--timeout", TIMEOUT),
        command(
            "queue",
            "pipe",
            "quotes",
            "sellers",
            "--max",
            "1",
            "--wait",
            TIMEOUT,
            "--reply",
            "--",
            "tr",
            "a",
            "A",
        ),
    )
    assert (sold.code, sold.err) == (OK, "1 messages done\n")
    assert (asked.code, asked.out) == (OK, "An Apple\n")
    (await command("produce", "quotes", stdin=b"nobody asks\n"))
    idle = await command("queue", "pipe", "quotes", "sellers", "--max", "1", "--wait", TIMEOUT, "--reply", "--", "cat")
    assert (idle.code, idle.err) == (OK, "1 messages done\n")
    assert await read(command, "replies", 1) == ["An", "Apple"]


async def test_quota_commands_set_list_and_delete_quotas_on_a_running_cluster(command: Command) -> None:
    assert (await command("quota", "set", "reports", "--requests", "1")).code == OK
    assert (await command("quota", "set", "--produce-bytes", "1000000")).code == OK
    listed = await command("quota", "list", "--json")
    assert [(one["client_id"], one["requests_per_s"]) for one in listed.document] == [("", 0), ("reports", 1)]
    assert (await command("quota", "delete", "reports")).code == OK
    left = await command("quota", "list", "--json")
    assert [one["client_id"] for one in left.document] == [""]


async def test_produce_to_a_full_topic_waits_until_the_limit_is_raised(command: Command, tmp_path) -> None:
    made = await command(
        "topic", "create", "jobs", "--partitions", "1", "--max-depth-records", "3", "--overflow", "reject"
    )
    assert made.code == OK, made.err
    assert (await command("produce", "jobs", stdin=b"1\n2\n3\n")).code == OK
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), asyncio.subprocess.PIPE)
    produce = sys.executable, "-m", "raftmq", "produce", "jobs"
    waiting = await asyncio.create_subprocess_exec(*produce, env=ENVIRONMENT | command.keywords, cwd=tmp_path, **pipes)
    try:
        waiting.stdin.write(b"4\n")
        waiting.stdin.close()
        notice = (await waiting.stderr.readline()).decode()
        altered = await command("topic", "alter", "jobs", "--max-depth-records", "4", "--json")
        assert (await waiting.wait(), "jobs is full: waiting for capacity" in notice) == (OK, True), notice
    finally:
        if waiting.returncode is None:
            waiting.kill()
            await waiting.wait()
    assert altered.document["max_depth_records"] == 4
    newest = await command("topic", "alter", "jobs", "--overflow", "drop-oldest")
    assert newest.code == OK, newest.err
    assert (await command("produce", "jobs", stdin=b"5\n")).code == OK
    assert await read(command, "jobs", 4) == ["2", "3", "4", "5"]
