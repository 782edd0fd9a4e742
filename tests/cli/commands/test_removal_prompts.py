"""A command that would delete existing messages counts them and asks. Any other change needs no confirmation."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

import pytest

import raftmq
from raftmq.cli.exit_codes import ExitCode
from raftmq.protocols.amqp.declarations import Declaration
from tests.cli.conftest import Command
from tests.rabbitmq.exports import policy, queue
from tests.support.client.cluster import Cluster

pytestmark = pytest.mark.extended


@pytest.fixture
def nodes() -> int:
    return 1


@pytest.fixture
async def run(client_command: Command) -> Command:
    """Run a command line against a queue whose four messages are waiting."""

    async def run(line: str, stdin: bytes = b""):
        return await client_command(*shlex.split(line), stdin=stdin)

    await run("topic create jobs --partitions 1 --queue workers")
    await run("produce jobs --key-separator :", b"a:1\nb:2\nc:3\nd:4\n")
    return run


async def test_commands_count_what_they_would_delete_and_change_nothing_without_an_answer(run: Command) -> None:
    for line, count in {
        "topic alter jobs retention=6m": "once they are 6 min old. This affects up to 4 existing records",
        "topic alter jobs --compact": "up to 4 existing records",
        "topic alter jobs max_depth_records=1 overflow=drop_oldest": "up to 3 existing records",
        "queue set jobs workers max_depth_records=3 overflow=drop_oldest": "up to 1 existing message",
        "queue set jobs workers message_ttl=1h": "up to 4 existing messages",
        "queue create jobs late start=latest retention=delete_on_ack": "up to 4 existing messages",
        """policy set short '^jo' '{"max-length": 1}'""": "up to 3 existing messages",
        """policy set brief '^jo' '{"message-ttl": 60000}' --operator""": "up to 4 existing messages",
        "topic delete-records jobs --before 3": "Delete 3 records",
        "topic delete jobs": "The topic has 4 records",
        "queue purge jobs workers": "4 now",
        "queue seek jobs workers 3": "skip up to 3 unprocessed messages",
        "queue seek jobs workers latest": "skip up to 4 unprocessed messages",
        "queue delete jobs workers": "4 unprocessed messages",
    }.items():
        result = await run(line)
        assert (result.code, count in " ".join(f"{result.err} {result.out}".split())) == (ExitCode.USAGE, True), line
    assert (await run("policy list --json")).document == []
    [group] = (await run("queue list --json")).document
    assert group["version"] == 1
    assert (await run("topic describe jobs --json")).document["retention_ms"] == 0


async def test_changes_that_delete_nothing_and_confirmed_ones_are_made(run: Command) -> None:
    for line in (
        "queue set jobs workers max_depth_records=4 overflow=drop_oldest",
        "queue set jobs workers message_ttl=1h at_expiry=park",
        "queue set jobs other message_ttl=1h",
        """policy set elsewhere '^mails' '{"max-length": 1}'""",
        "topic alter jobs retention=7d --yes",
        "topic alter jobs retention=8d",
    ):
        assert (await run(line)).code == ExitCode.OK, line
    assert (await run("topic alter jobs retention=1d", b"y\n")).code == ExitCode.OK


async def test_deleting_a_policy_asks_if_the_next_one_deletes_messages(run: Command) -> None:
    assert (await run("""policy set keep '^jobs' '{"max-length": 100}' --priority 5""")).code == ExitCode.OK
    assert (await run("""policy set short '.' '{"max-length": 2}'""")).code == ExitCode.OK
    result = await run("policy delete keep")
    assert (result.code, "up to 2 existing messages" in " ".join(result.err.split())) == (ExitCode.USAGE, True)
    assert (await run("policy delete short")).code == ExitCode.OK


async def test_forced_deletion_of_a_virtual_host_counts_its_messages(run: Command) -> None:
    await run("vhost create shop")
    await run("topic create shop~orders --partitions 1")
    await run("produce shop~orders", b"1\n2\n")
    result = await run("vhost delete shop --force")
    assert (result.code, "up to 2 messages" in result.err) == (ExitCode.USAGE, True)
    assert (await run("vhost delete shop --force --yes")).code == ExitCode.OK


async def test_deleting_a_delayed_exchange_or_its_virtual_host_counts_the_waiting_messages(
    run: Command, cluster: Cluster
) -> None:
    await run("vhost create shop")
    await run("topic create shop~raftmq.delayed --partitions 1 --queue amqp")
    await run("produce shop~raftmq.delayed", b"1\n2\n3\n")
    result = await run("vhost delete shop")
    assert (result.code, "up to 3 messages" in result.err) == (ExitCode.USAGE, True)

    delayed = Declaration("later", type="x-delayed-message", arguments={"x-delayed-type": "fanout"})
    async with raftmq.connect(cluster.addresses) as client:
        await client.exchanges.declare("shop~later", "fanout", label=delayed.label)
        await client.exchanges.declare("shop~now", "fanout")
    result = await run("exchange delete shop~later")
    assert (result.code, "up to 3 messages" in result.err) == (ExitCode.USAGE, True)
    assert (await run("exchange delete shop~now")).code == ExitCode.OK


async def test_rabbitmq_import_skips_a_policy_that_would_delete_existing_messages(run: Command) -> None:
    export: dict[str, object] = {"queues": [queue("mails"), queue("texts")]}
    await run("rabbitmq import -", json.dumps(export).encode())
    await run("produce mails", b"1\n2\n3\n")
    export["policies"] = [policy("short", "^(mails|texts)$", {"max-length": 1})]
    report = (await run("rabbitmq import - --json", json.dumps(export).encode())).document
    assert any(one["names"] == ["for mails"] and "existing messages" in one["why"] for one in report["left_out"])
    assert any("policy short could delete existing messages" in one["why"] for one in report["changed"])
    assert (await run("policy list --json")).document == []
    limits = {one["topic"]: one["settings"]["max_depth_records"] for one in (await run("queue list --json")).document}
    assert (limits["mails"], limits["texts"]) == (0, 1)


async def test_definitions_file_does_not_create_a_queue_group_that_would_delete_existing_records(
    run: Command, tmp_path: Path
) -> None:
    groups = {"late": {"start": "latest", "retention": "delete_on_ack"}, "whole": {"retention": "delete_on_ack"}}
    (file := tmp_path / "definitions.yml").write_text(json.dumps({"topics": {"jobs": {"queue_groups": groups}}}))
    result = await run(f"definitions apply {file} --json")
    assert [row["state"] for row in result.document] == ["unchanged", "different", "created"]
    assert "up to 4 existing messages" in result.document[1]["detail"]


async def test_group_commands_count_the_records_that_only_the_group_still_keeps(run: Command) -> None:
    assert (await run("group reset audit --topic jobs --to 0")).code == ExitCode.OK
    assert (await run("group reset audit --topic jobs --shift 1")).code == ExitCode.OK, "the records stay in the topic"
    assert (await run("queue set jobs workers retention=all_groups")).code == ExitCode.OK
    for line, count in {
        "group reset audit --topic jobs --to latest": "up to 3 messages",
        "group reset audit --topic jobs --shift 2": "up to 2 messages",
        "group delete audit": "up to 3 messages",
    }.items():
        result = await run(line)
        assert (result.code, count in result.err) == (ExitCode.USAGE, True), line
    assert (await run("group reset audit --topic jobs --to earliest")).code == ExitCode.OK
    assert (await run("group reset audit --topic jobs --to latest --yes")).code == ExitCode.OK
