"""Runs every command that a diagnosis can suggest, and checks that no message is gone afterwards.

The commands are read from the source, so a new one is covered even if no test reaches the state that suggests it.
"""

from __future__ import annotations

import ast
import inspect
import re
import shlex
from collections.abc import Iterator, Mapping
from types import ModuleType

import pytest
from pamqp.commands import Basic

from raftmq.cli.exit_codes import ExitCode
from raftmq.cli.local_cluster import LocalCluster
from raftmq.node.monitoring import diagnostics, group_diagnostics, hanging_transactions
from tests.cli.conftest import Command, against, raftmq_command
from tests.protocols.amqp.client import connected, until
from tests.server.console.api import Api

__all__ = ["raftmq_command"]

pytestmark = pytest.mark.integration

QUEUES = (("jobs", "amqp"), ("jobs.dead", "amqp"), ("mails", "mailer"))
VALUES = {
    **dict.fromkeys(("topic.name", "part.topic"), "mails"),
    **dict.fromkeys(("partition.partition", "part.partition", "start"), "0"),
    **dict.fromkeys(("quote(name)", "quote(throttle.group)"), "audit"),
    **dict.fromkeys(("node", "number"), "3"),
    "node.drain_operation_id": "1",
    "part.lost_end": "LOST",
}
"""The value of each expression in a command. An unknown expression fails the test."""


def commands_in(module: ModuleType, values: Mapping[str, str]) -> Iterator[str]:
    tree = ast.parse(inspect.getsource(module))
    pieces = {id(piece) for node in ast.walk(tree) if isinstance(node, ast.JoinedStr) for piece in node.values}
    for node in ast.walk(tree):
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        if id(node) not in pieces and isinstance(parts[0], ast.Constant) and str(parts[0].value).startswith("raftmq "):
            yield "".join(
                values[ast.unparse(part.value)] if isinstance(part, ast.FormattedValue) else ast.literal_eval(part)
                for part in parts
            )


async def create_backlogs(cluster: LocalCluster, api: Api) -> None:
    """Leave messages in a queue, in its dead-letter queue, parked in a queue group, and unread by a consumer group."""
    async with connected(cluster) as amqp:
        await amqp.declare("jobs.dead")
        await amqp.declare("jobs", x_dead_letter_exchange="", x_dead_letter_routing_key="jobs.dead")
        await amqp.publish("jobs", b"1", b"2", b"3", b"4")
        for _ in range(2):
            amqp.send(Basic.Reject((await until(lambda: amqp.get("jobs", no_ack=False))).tag, requeue=False))

        async def has_dead_letters() -> bool:
            return await amqp.count("jobs.dead") == 2

        await until(has_dead_letters)
    await api.topic("mails", *"abcd")
    await api.park("mails", "mailer", "ADDRESS", "550", 2)
    await api("Groups.CommitOffsets", group="audit", offsets=[{"topic": "mails", "offset": 1}])


async def backlog(api: Api) -> tuple[int, int]:
    """Return the number of unfinished messages in all queues, and the consumer group's lag."""
    queues = [await api("Queue.DescribeGroup", topic=topic, group=group) for topic, group in QUEUES]
    states = ("ready", "unseen", "waiting", "leased", "delayed", "parked")
    group = await api("Groups.DescribeConsumerGroup", group="audit")
    return (
        sum(int(part[state]) for queue in queues for part in queue["partitions"] for state in states),
        sum(int(part["lag"]) for part in group["partitions"]),
    )


async def follow(lines: set[str], command: Command, api: Api) -> list[str]:
    """Run each command, confirm it if it asks, and apply the plan that it offers. Return the plans' outcomes."""
    outcomes = []

    async def is_complete() -> bool:  # a dead letter is in two queues for a moment
        return await backlog(api) == (8, 3)

    await until(is_complete)
    for line in sorted(lines):
        words = shlex.split(line.replace("HOST:PEER_PORT", "127.0.0.1:1"))[1:]
        ended = await command(*words)
        if "--yes" in ended.err:
            ended = await command(*words, "--yes")
        assert ended.code != ExitCode.USAGE or "Usage:" not in ended.err, f"{line}: {ended.err}"
        if offered := re.search(r"'raftmq (apply \S+)'", ended.err):
            outcomes.append((await command(*offered[1].split())).out)
        assert await backlog(api) == (8, 3), line
    return outcomes


async def test_cli_commands_suggested_by_queue_diagnostics_run_without_losing_messages(
    cluster: LocalCluster, raftmq_command: Command
) -> None:
    api = Api(cluster)
    await create_backlogs(cluster, api)
    lines = {
        line
        for topic, group in QUEUES[1:]
        for line in commands_in(group_diagnostics, VALUES | {"topic": topic, "name": group})
    }
    # This advice is only for a lost tiered object, and says that it skips messages. test_lost_objects.py covers it.
    lines -= {f"raftmq queue seek {topic} {group} LOST --partition 0" for topic, group in QUEUES}
    explained = await api("Monitoring.Explain", queue={"topic": "jobs.dead", "group": "amqp"})
    assert explained["cause"].endswith("no consumer is receiving them; the queue receives the dead letters of jobs")
    start, *steps = explained["steps"]
    assert start["text"] == "start the application that consumes this queue"
    assert {step["command"] for step in steps} <= lines
    outcomes = await follow(lines, against(cluster.bootstrap, raftmq_command), api)
    assert outcomes == ["Moved 2 messages back.\n", "Redrove 2 dead letters.\n"]


@pytest.mark.slow
@pytest.mark.new_nodes
async def test_cli_commands_suggested_by_cluster_and_transaction_diagnostics_lose_no_message(
    cluster: LocalCluster, raftmq_command: Command
) -> None:
    api = Api(cluster)
    await create_backlogs(cluster, api)
    lines = {*commands_in(diagnostics, VALUES), *commands_in(hanging_transactions, {"name": "billing"})}
    assert {"raftmq cluster drain 3", "raftmq cluster recover", "raftmq serve --node 3"} <= lines
    lines.remove("raftmq serve --node 3")  # it starts a node, as the test's own cluster does
    await follow(lines, against(cluster.bootstrap, raftmq_command), api)
