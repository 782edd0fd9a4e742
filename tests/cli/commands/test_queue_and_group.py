"""``raftmq queue`` and ``raftmq group`` as a script sees them, with the real nodes."""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from unittest.mock import ANY

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.membership import Partition
from tests.cli.conftest import Command, CommandResult, against
from tests.integration.clusters import Spare
from tests.integration.workload import until
from tests.support.integration.observe import CLOCK

pytestmark = pytest.mark.extended

OK = 0
FAILED = 1
USAGE = 2
REFUSED = 4
TIMEOUT = "60s"
KEPT_S = 30
"""So long the partitions of an --instance wait for it."""


@pytest.fixture
async def nodes(spare: Spare) -> AsyncIterator[LocalCluster]:
    """Three, with a topic ``jobs`` of two partitions, five records in the first."""
    async with spare.lent() as cluster:
        async with raftmq.connect(cluster.bootstrap) as client:
            await client.admin.create_topic("jobs", partitions=2)
            async with client.producer("jobs") as producer:
                for number in range(5):
                    await producer.send(b"%d" % number, partition=0)
        yield cluster


@pytest.fixture
def command(nodes: LocalCluster, raftmq_command: Command) -> Command:
    """Runs ``raftmq`` against them."""
    return against(nodes.bootstrap, raftmq_command)


def cells(ended: CommandResult) -> list[list[str]]:
    return [line.split() for line in ended.out.splitlines()]


@pytest.mark.integration
async def test_cli_suggests_queue_list_for_a_share_group_and_consume_for_an_amqp_stream(
    command: Command, nodes: LocalCluster
) -> None:
    async with raftmq.connect(nodes.bootstrap) as client:
        label = '{"name": "events", "arguments": {"x-queue-type": "stream"}}'
        await client.admin.create_topic("events", partitions=1, amqp_settings=label)
    assert (await command("queue", "create", "jobs", "billing", "kind=share")).code == OK
    assert "raftmq queue list" in (await command("group", "list")).err
    assert "raftmq queue list" in (await command("group", "describe", "billing")).err
    stream = await command("queue", "describe", "events", "amqp")
    assert (stream.code, "raftmq consume events" in stream.err, "receive" in stream.err) == (REFUSED, True, False)


@pytest.mark.integration
async def test_a_queue_is_created_paused_and_resumed(command: Command) -> None:
    created = await command("queue", "create", "mails", "send", "attempts_max=2", "--json")
    assert (created.err, created.document["settings"]["attempts_max"]) == ("created topic mails\n", 2)
    assert (await command("queue", "create", "mails", "send")).code == REFUSED
    assert (await command("queue", "pause", "mails", "send")).code == OK
    assert "paused" in (await command("queue", "describe", "mails", "send")).out
    partly = await command("queue", "resume", "mails", "send", "--partition", "0")
    assert (partly.code, "cannot be resumed on its own" in partly.err) == (FAILED, True)
    assert (await command("queue", "resume", "mails", "send")).code == OK
    settings = (await command("queue", "create", "mails", "send", "--exist-ok", "--json")).document["settings"]
    assert (settings["paused"], settings["attempts_max"]) == (False, 2)


@pytest.mark.integration
async def test_cli_queue_commands_create_alter_list_receive_from_and_delete_a_queue(command: Command) -> None:
    none = await command("queue", "list")
    assert (none.code, none.out, none.err) == (OK, "", "no queue groups\n")
    wanted = ("queue", "set", "jobs", "mail", "attempts_max=2", "at_end=park", "lease_ms=60000")
    tried = await command(*wanted, "--dry-run")
    assert (tried.code, tried.out) == (OK, "group mail of topic jobs would be at version 1\n")
    assert (await command("queue", "list")).out == ""
    made = await command(*wanted)
    assert (made.code, made.out) == (OK, "group mail of topic jobs is now at version 1\n")
    altered = await command("queue", "set", "jobs", "mail", "lease_ms=50000", "--json")
    settings = altered.document["settings"]
    assert (altered.document["version"], settings["attempts_max"], settings["lease_ms"]) == (2, 2, 50_000)
    listed = await command("queue", "list", "jobs")
    assert cells(listed)[0] == ["topic", "group", "backlog", "leased", "delayed", "parked", "version", "paused"]
    assert [row[:2] + row[-2:] for row in cells(listed)[1:]] == [["jobs", "mail", "2", "no"]]

    parked = await command("queue", "receive", "jobs", "mail", "--max", "2", "--then", "park", "--wait", TIMEOUT)
    assert (parked.code, parked.out) == (OK, "0\n1\n")
    taken = await command("queue", "receive", "jobs", "mail", "--json", "--wait", "0")  # what is there needs no waiting
    assert (taken.document["offset"], taken.document["value"], taken.document["attempt"]) == (2, "2", 1)
    described = await command("queue", "describe", "jobs", "mail")
    assert described.out.endswith("settings: lease_ms=50s attempts_max=2\n")
    assert cells(described)[1:-1] == [
        ["partition", "unseen", "ready", "waiting", "leased", "delayed", "parked", "done"],
        ["0", "0", "2", "0", "0", "0", "2", "1"],
        ["1", "0", "0", "0", "0", "0", "0", "0"],
        ["all", "0", "2", "0", "0", "0", "2", "1"],
    ]
    peeked = await command("queue", "peek", "jobs", "mail", "--json")
    assert [(one["offset"], one["value"], one["reason"]) for one in peeked.document] == [
        (0, "0", "queue receive"),
        (1, "1", "queue receive"),
    ]
    first = await command("queue", "peek", "jobs", "mail", "--max", "1")
    assert (len(cells(first)), first.err) == (2, "there are more: --partition 0 --offset 1\n")
    second = await command("queue", "peek", "jobs", "mail", "-p", "0", "--offset", "1", "--json")
    assert ([one["offset"] for one in second.document], second.err) == ([1], "")
    leased = await command("queue", "peek", "jobs", "mail", "--state", "leased")
    assert (leased.out, leased.err) == ("", "no messages are leased\n")

    redriven = await command("queue", "redrive", "jobs", "mail", "-p", "0", "--offset", "1", "--json")
    assert redriven.document == [{"partition": 0, "matched": 1, "redriven": 1, "looping": 0, "remaining": 0}]
    late = await command("queue", "cancel", "jobs", "0", "2")
    assert (late.code, "too late to cancel the delivery for these queue groups: mail" in late.err) == (FAILED, True)
    resumed = await command("queue", "resume", "jobs", "mail")
    assert (resumed.code, "is not paused, and its circuit breaker is closed in" in resumed.out) == (OK, True)
    piped = await command(
        "queue", "pipe", "jobs", "shout", "--max", "5", "--wait", TIMEOUT, "--publish", "--", "tr", "1", "x"
    )
    assert (piped.code, piped.err) == (OK, "5 messages done\n")
    failing = ("queue", "pipe", "jobs", "other", "--max", "1", "--wait", TIMEOUT, "--", "false")
    rules = ("breaker_failures=1", "breaker_pause_ms=3600000")
    assert (await command("queue", "set", "jobs", "other", *rules)).code == OK
    failed = await command(*failing)
    assert (failed.code, "failed 1 times" in failed.err) == (FAILED, True)
    broken = await command("queue", "describe", "jobs", "other")
    assert [row[8:] for row in cells(broken)[1:-1]] == [["breaker"], ["open", "until", ANY], ["closed"], []]
    assert datetime.fromisoformat(cells(broken)[2][10]).tzinfo is not None
    document = (await command("queue", "describe", "jobs", "other", "--json")).document["partitions"]
    assert [(one["breaker_opened"], one["breaker_trying"]) for one in document] == [(1, False), (0, False)]
    assert [one["breaker_open_until_ms"] is None for one in document] == [False, True]
    elsewhere = await command("queue", "resume", "jobs", "other", "-p", "1")
    assert (elsewhere.code, "is not paused, and its circuit breaker is closed in partition 1" in elsewhere.out) == (
        OK,
        True,
    )
    assert cells(await command("queue", "describe", "jobs", "other"))[2][8] == "open"
    assert (await command("queue", "resume", "jobs", "other", "-p", "0")).code == OK
    repaired = await command("queue", "describe", "jobs", "other")
    assert [row[8:] for row in cells(repaired)[1:-1]] == [["breaker"], ["closed"], ["closed"], []]
    consumed = await command("consume", "jobs", "--from", "earliest", "--max", "10")
    assert sorted(consumed.out.split()) == sorted("01234" + "0x234")
    unknown = await command("queue", "processed", "jobs", "shout", "job-1")
    assert (unknown.code, "not recorded as processed: job-1" in unknown.err) == (FAILED, True)
    sought = await command("queue", "seek", "jobs", "mail", "4", "--yes")
    assert (sought.code, cells(sought)[1]) == (OK, ["0", "4"])
    recreated = await command("queue", "seek", "jobs", "mail", "earliest", "--yes")
    assert (recreated.code, cells(recreated)[1:]) == (OK, [["0", "0"], ["1", "0"]])
    again = await command("queue", "receive", "jobs", "mail", "-p", "0", "--max", "2", "--wait", TIMEOUT)
    assert again.out == "0\n1\n"
    purged = await command("queue", "purge", "jobs", "mail", "--yes")
    assert (purged.code, purged.out.split()[0], int(purged.out.split()[1]) > 0) == (OK, "purged", True)
    again = await command("queue", "purge", "jobs", "mail", "--yes", "--json")
    assert json.loads(again.out) == {"purged": 0}
    deleted = await command("queue", "delete", "jobs", "mail", "--yes")
    assert deleted.out == "deleted group mail of topic jobs\n"
    gone = await command("queue", "describe", "jobs", "mail")
    assert (gone.code, "UNKNOWN_QUEUE_GROUP" in gone.err) == (REFUSED, True)


@pytest.mark.integration
async def test_queue_commands_extend_ack_release_and_retry_leased_messages_by_token(command: Command) -> None:
    hold = ("queue", "receive", "jobs", "mail", "--then", "hold", "--wait", TIMEOUT, "--lease", "1h")
    held = await command(*hold, "--max", "4", "--worker", "[/me]", "-p", "0")
    assert held.code == OK
    tokens, values = zip(*(line.split(" ") for line in held.out.splitlines()), strict=True)
    assert values == ("0", "1", "2", "3")
    leased = await command("queue", "peek", "jobs", "mail", "--state", "leased")
    assert [row[:4] + row[5:6] for row in cells(leased)[1:]] == [["0", value, value, "1", "[/me]"] for value in values]
    for arguments in (
        ("extend", tokens[3], "--lease", "2h"),
        ("ack", tokens[0]),
        ("release", tokens[1]),
        ("retry", tokens[2], "--delay", "1h", "--error", "busy"),
        ("park", tokens[3], "--reason", "bad", "--error", "[/tmp/x] is not there"),
    ):
        assert (await command("queue", arguments[0], "jobs", "mail", *arguments[1:])).code == OK
    counted = (await command("queue", "describe", "jobs", "mail", "--json")).document["partitions"][0]
    assert {state: counted[state] for state in ("ready", "leased", "delayed", "parked", "done")} == {
        "ready": 2, "leased": 0, "delayed": 1, "parked": 1, "done": 1
    }  # fmt: skip
    late = await command("queue", "retry", "jobs", "mail", tokens[0], tokens[1])
    assert (
        late.code,
        late.err.count("LEASE_EXPIRED"),
        "the request failed for 2 of 2 messages" in late.err,
    ) == (
        FAILED,
        2,
        True,
    )
    letters = await command("queue", "peek", "jobs", "mail")
    assert "bad" in letters.out
    assert "[/tmp/x] is not there" in letters.out
    assert (await command("queue", "redrive", "jobs", "mail", "--parked-before", "1h", "--json")).document == [
        {"partition": partition, "matched": 0, "redriven": 0, "looping": 0, "remaining": 0} for partition in range(2)
    ]
    driven = await command("queue", "redrive", "jobs", "mail", "--parked-after", "1h", "--json")
    assert sum(one["redriven"] for one in driven.document) == 1


@pytest.mark.integration
async def test_queue_commands_skip_a_message_with_an_already_processed_deduplication_key(command: Command) -> None:
    """Two messages have the same order id, and it is processed once."""
    assert (await command("produce", "jobs", "-p", "1", "-H", "order=7", stdin=b"a\nb\n")).code == OK
    piped = await command(
        "queue", "pipe", "jobs", "packing", "--max", "7", "--wait", TIMEOUT, "--processed-key", "header:order",
        "--publish", "--", "sed", "s/^/packed /",
    )  # fmt: skip
    assert (piped.code, piped.err) == (
        OK,
        "7 messages done; 1 of them were duplicates of messages that were already processed\n",
    )
    (found,) = (await command("queue", "processed", "jobs", "packing", "7", "--json")).document
    assert (found["key"], found["partition"], found["offset"]) == ("7", 1, 0)
    published = await command("consume", "jobs", "-p", "1", "--from", "earliest", "--max", "3")
    assert published.out == "a\nb\npacked a\n"

    held = await command(
        "queue", "receive", "jobs", "mail", "-p", "1", "--max", "2", "--then", "hold", "--wait", TIMEOUT,
        "--lease", "1h",
    )  # fmt: skip
    tokens = [line.split()[0] for line in held.out.splitlines()]
    few = await command("queue", "ack", "jobs", "mail", *tokens, "--processed-key", "7")
    assert (few.code, "give one key per token" in few.err) == (USAGE, True)
    keys = ("--processed-key", "7") * 2
    acked = await command("queue", "ack", "jobs", "mail", *tokens, *keys)
    assert (acked.code, acked.err) == (OK, "already processed as duplicates: 7\n")
    known = await command("queue", "processed", "jobs", "mail", "7")
    assert (known.code, cells(known)[1][:3]) == (OK, ["7", "1", "0"])


@pytest.mark.integration
async def test_produce_options_set_priority_delay_and_expiry(command: Command) -> None:
    send = ("produce", "jobs", "-p", "1")
    assert (await command(*send, "-H", "tenant=a", stdin=b"plain\n")).code == OK
    assert (await command(*send, "--priority", "9", stdin=b"urgent\n")).code == OK
    assert (await command(*send, "--expires-at", "2020-01-31", stdin=b"stale\n")).code == OK
    scheduled = await command(*send, "--deliver-at", "2h", stdin=b"later\n")
    assert scheduled.err == "1 record acknowledged: 1 in partition 1 at offset 3\n"
    nobody = await command("queue", "cancel", "jobs", "1", "3")
    assert (nobody.code, "topic jobs has no queue group: nothing was cancelled" in nobody.err) == (FAILED, True)
    once = await command(*send, "--deliver-at", "2h", "--message-id", "once", "--json", stdin=b"one\ntwo\n")
    assert once.document["offsets"] == {"1": [4, 5]}
    run = {"topic": "jobs", "partition": 1, "first_offset": 4, "last_offset": 5}
    assert once.document["scheduled"] == [run]

    taken = await command("queue", "receive", "jobs", "mail", "-p", "1", "--max", "2", "--json", "--wait", TIMEOUT)
    messages = [json.loads(line) for line in taken.out.splitlines()]
    assert [(message["value"], message["headers"]) for message in messages] == [
        ("urgent", []), ("plain", [{"name": "tenant", "value": "a"}])
    ]  # fmt: skip
    assert (await command("queue", "cancel", "jobs", "1", "3")).out == "cancelled for mail\n"
    delayed = await command("queue", "peek", "jobs", "mail", "--state", "delayed")
    assert [row[1:3] for row in cells(delayed)[1:]] == [["4", "one"], ["5", "two"]]
    none = await command("queue", "receive", "jobs", "mail", "-p", "1", "--wait", "0")
    assert (none.out, "2 are delayed" in none.err) == ("", True)
    assert (await command("queue", "set", "jobs", "mail", "paused=true")).code == OK
    paused = await command("queue", "receive", "jobs", "mail", "--wait", "0")
    assert (paused.out, "the group is paused; resume it" in paused.err) == ("", True)


@pytest.mark.integration
async def test_queue_over_its_depth_limit_drops_the_oldest_and_reports_the_count(command: Command) -> None:
    altered = await command(
        "queue", "set", "jobs", "mail", "max_depth_records=1", "overflow=drop_oldest", "--yes", "--json"
    )
    settings = altered.document["settings"]
    assert (settings["max_depth_records"], settings["overflow"]) == (1, "drop_oldest")

    async def is_relieved() -> bool:
        described = await command("queue", "describe", "jobs", "mail", "--json")
        return [one["overflowed"] for one in described.document["partitions"]] == [4, 0]

    await until(is_relieved)
    described = await command("queue", "describe", "jobs", "mail")
    assert [row[8:] for row in cells(described)[1:-1]] == [["overflowed"], ["4"], ["0"], ["4"]]
    taken = await command("queue", "receive", "jobs", "other", "--max", "5", "--wait", TIMEOUT)
    assert taken.out.split() == ["0", "1", "2", "3", "4"]
    refused = await command("queue", "set", "jobs", "mail", "overflow=sample", "sample_one_in=1")
    assert (refused.code, "sample_one_in is 1, but must be 2 to" in refused.err) == (
        REFUSED,
        True,
    )


@pytest.mark.integration
async def test_group_commands_reset_commit_describe_and_delete_offsets(command: Command) -> None:
    tried = await command("group", "reset", "readers", "--topic", "jobs", "--to", "2", "--dry-run")
    assert (tried.code, tried.err.splitlines()[-1]) == (OK, "nothing was changed")
    assert cells(tried) == [["partition", "before", "after"], ["jobs/0", "-", "2"], ["jobs/1", "-", "0"]]
    none = await command("group", "list")
    assert (none.code, none.out, none.err) == (OK, "", "no groups\n")

    assert (await command("group", "reset", "readers", "-t", "jobs", "--to", "2")).code == OK
    back = await command("group", "reset", "readers", "-t", "jobs", "--shift=-1", "-p", "0", "--json")
    assert back.document == [{"partition": 0, "before": 2, "after": 1}]
    recreated = await command("group", "reset", "readers", "-t", "jobs", "--to", "earliest", "-p", "0", "--json")
    assert recreated.document == [{"partition": 0, "before": 1, "after": 0}]
    note = ("--metadata", "by ann")
    assert (await command("group", "reset", "readers", "-t", "jobs", "--to", "1", "-p", "0", *note)).code == OK
    assert cells(await command("group", "list"))[1:] == [["readers", "0"]]
    described = await command("group", "describe", "readers")
    assert "no members" in described.out
    first = next(row for row in cells(described) if row[0] == "jobs/0")
    assert (first[1:4], first[-2:]) == (["1", "5", "4"], ["by", "ann"])
    unread = await command("consume", "jobs", "-p", "0", "--from", "1", "--max", "1", "--json")
    began = CLOCK.wall_ms()
    as_json = (await command("group", "describe", "readers", "--json")).document
    lags = [(one["partition"], one["lag"], one["metadata"]) for one in as_json["partitions"]]
    assert lags == [(0, 4, "by ann"), (1, 0, "")]
    behind_ms, nothing = (one["lag_ms"] for one in as_json["partitions"])
    assert began <= json.loads(unread.out)["append_time_ms"] + behind_ms <= CLOCK.wall_ms()
    assert nothing == 0
    committed_at_ms = as_json["partitions"][0]["committed_at_ms"]
    assert datetime.fromisoformat(first[-3]).timestamp() == committed_at_ms // 1000

    text = "[/x] by hand"
    committed = await command("group", "commit", "readers", "jobs/0=3", "jobs/1=0", "--metadata", text)
    assert (committed.code, committed.err) == (OK, "group readers resumes at jobs/0=3, jobs/1=0\n")
    assert [row[-3:] for row in cells(await command("group", "describe", "readers"))[-2:]] == [text.split()] * 2
    beyond = await command("group", "commit", "readers", "jobs/0=99999")
    assert (beyond.code, "jobs/0 ends at offset" in beyond.err) == (4, True)
    back = await command("group", "commit", "readers", "jobs/0=1")
    assert (back.code, "is already committed: reset the offsets" in back.err) == (REFUSED, True)
    assert (await command("group", "delete", "readers", "--topic", "jobs", "-p", "1", "--yes")).code == OK
    left = (await command("group", "describe", "readers", "--json")).document["partitions"]
    assert [one["partition"] for one in left] == [0]

    unasked = await command("group", "delete", "readers")
    assert (unasked.code, "nothing was done: this command asks for confirmation" in unasked.err) == (2, True)
    forgotten = await command("group", "delete", "readers", "--yes")
    assert (forgotten.code, forgotten.err) == (OK, "deleted group readers\n")
    gone = await command("group", "describe", "readers")
    assert (gone.code, "UNKNOWN_GROUP" in gone.err, "'raftmq group list'" in gone.err) == (REFUSED, True, True)


@pytest.mark.integration
async def test_consume_commits_printed_records_and_leaves_its_group_on_sigterm(
    command: Command, nodes: LocalCluster
) -> None:
    for expected in ("0\n1\n", "2\n3\n"):
        assert (await command("consume", "jobs", "--group", "readers", "--max", "2")).out == expected
    looked = await command("consume", "jobs", "--group", "readers", "--max", "1", "--commit", "none")
    assert looked.out == "0\n"
    member = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftmq", "consume", "jobs", "--group", "readers", "--assignor", "rack_aware",
        "--bootstrap", nodes.bootstrap, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    assert member.stdout is not None
    assert await member.stdout.readline() == b"4\n"
    described = await command("group", "describe", "readers")
    assert "assignor rack_aware, coordinated by node" in described.out
    member.terminate()
    await member.wait()
    left = await command("group", "describe", "readers", "--json")
    assert (left.document["members"], left.document["partitions"][0]["committed"]) == ([], 5)

    assert (await command("topic", "create", "errands", "--partitions", "1")).code == OK
    assert (await command("produce", "errands", stdin=b"5\n")).code == OK
    both = await command("consume", "jobs", "errands", "--group", "others", "--max", "6", "--json")
    printed = [json.loads(line) for line in both.out.splitlines()]
    assert sorted((one["topic"], one["value"]) for one in printed) == [
        ("errands", "5"), *(("jobs", str(number)) for number in range(5))
    ]  # fmt: skip


@pytest.mark.integration
async def test_static_member_rejoins_its_partitions_without_a_rebalance(command: Command, nodes: LocalCluster) -> None:
    notifications: list[Sequence[Partition]] = []
    consume = ("consume", "jobs", "--group", "tills", "--instance", "till-1", "--max", "2", "--json")
    async with raftmq.connect(nodes.bootstrap) as client:
        async with client.producer("jobs") as producer:
            for _ in range(4):
                await producer.send(b"x", partition=1)
        async with client.consumer(
            "jobs", group="tills", on_assigned=notifications.append, on_revoked=notifications.append
        ) as other:
            await until(lambda: reads(other, 2))
            began = time.monotonic()
            first = await command(*consume)
            members = (await client.groups.describe("tills")).members
            second = await command(*consume)
            found = (
                positions(first),
                {member.instance_id: member.assigned for member in members},
                positions(second),
                list(notifications),
            )
            down_s = time.monotonic() - began
    given = ("jobs", 1)
    kept = ("jobs", 0)
    expected = ([(1, 0), (1, 1)], {"": (kept,), "till-1": (given,)}, [(1, 2), (1, 3)], [[kept, given], [given]])
    assert found == expected or down_s >= KEPT_S


@pytest.mark.integration
async def test_consume_command_with_a_rack_is_assigned_a_partition_whose_replica_is_in_that_rack(
    command: Command, nodes: LocalCluster
) -> None:
    """Without a rack it would get the last partition: the other member keeps the first ones."""
    async with raftmq.connect(nodes.bootstrap) as client:
        topic = await client.admin.create_topic("near", partitions=3, replication_factor=1, min_in_sync_replicas=1)
        async with client.producer("near") as producer:
            for partition in range(3):
                await producer.send(b"x", partition=partition)
        async with client.consumer("near", group="near") as other:
            await until(lambda: reads(other, 3))
            (node,) = topic.partitions[0].replicas
            member = ("--group", "near", "--assignor", "rack_aware", "--rack", nodes.config.node(node).rack)
            read = await command("consume", "near", *member, "--max", "1", "--json")
            assert [topic.partitions[partition].replicas for partition, _ in positions(read)] == [(node,)]


async def reads(member: GroupConsumer, partitions: int) -> bool:
    return len(member.assignment) == partitions


def positions(consumed: CommandResult) -> list[tuple[int, int]]:
    """Partition and offset of each record."""
    records = [json.loads(line) for line in consumed.out.splitlines()]
    return [(record["partition"], record["offset"]) for record in records]


@pytest.mark.integration
async def test_consume_command_commits_only_printed_records_and_none_in_manual_commit_mode(command: Command) -> None:
    assert (await command("topic", "create", "errands", "--partitions", "1")).code == OK
    one_batch = ("--message-id", "errands")
    assert (await command("produce", "errands", *one_batch, stdin=b"a\nb\nc\n")).code == OK
    once = ("consume", "errands", "--group", "once", "--commit", "before", "--max")
    assert [(await command(*once, count)).out for count in "12"] == ["a\n", "b\nc\n"], "only what it prints"

    by_hand = ("consume", "errands", "--group", "readers", "--commit", "manual", "--max")
    for _ in range(2):
        ended = await command(*by_hand, "2")
        assert (ended.out, ended.err) == ("a\nb\n", "not committed yet: raftmq group commit readers errands/0=2\n")
    assert (await command(*ended.err.split()[4:])).code == OK
    assert (await command(*by_hand, "1")).out == "c\n"


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("queue", "set", "jobs", "mail", "paused=maybe"), "paused must be true or false"),
        (("queue", "set", "jobs", "mail", "lease_ms=-1"), "lease_ms must be a number"),
        (("queue", "set", "jobs", "mail", "at_end=burn"), "at_end must be park or drop"),
        (("queue", "set", "jobs", "mail", "overflow=burst"), "overflow must be reject or block or drop_oldest"),
        (("queue", "set", "jobs", "mail", "nonsense=1"), "settings are start"),
        (("queue", "redrive", "jobs", "mail", "--offset", "1"), "requires --partition"),
        (("queue", "redrive", "jobs", "mail", "--parked-after", "then"), "'then' is not a valid time"),
        (("queue", "ack", "jobs", "mail", "no-token"), "receive --then hold"),
        (("queue", "ack", "jobs", "mail", "café"), "receive --then hold"),
        (("produce", "jobs", "--deliver-at", "soon"), "'soon' is not a valid time"),
        (("produce", "jobs", "--priority", "256"), "--priority"),
        (("queue", "pipe", "jobs", "mail", "--", "/no/such/command"), "was not found"),
        (("queue", "pipe", "jobs", "mail", "--processed-key", "order", "--", "cat"), "must be 'key' or 'header:NAME'"),
        (("queue", "seek", "jobs", "mail", "sometime", "--yes"), "'sometime' is not an offset"),
        (("group", "reset", "readers", "--topic", "jobs"), "give either --to or --shift"),
        (("group", "reset", "readers", "-t", "jobs", "--to", "1", "--shift", "1"), "give either --to or --shift"),
        (("group", "reset", "readers", "-t", "jobs", "--to", "never"), "'never' is not an offset"),
        (("group", "commit", "readers", "jobs=1"), "'jobs=1' is not in the form"),
        (("group", "delete", "readers", "-p", "1"), "needs --topic"),
        (("consume", "jobs", "--instance", "till-1"), "--assignor and --commit require"),
        (("consume", "jobs", "orders"), "several topics requires --group"),
    ],
)
async def test_invalid_queue_and_group_arguments_fail_before_connecting(
    raftmq_command: Command, arguments: tuple[str, ...], expected_text: str
) -> None:
    ended = await raftmq_command(*arguments)
    assert (ended.code, expected_text in ended.err) == (USAGE, True), ended.err


@pytest.mark.parametrize("family", ["queue", "group", "quota"])
async def test_queue_group_and_quota_help_lists_every_subcommand(raftmq_command: Command, family: str) -> None:
    verbs = {
        "queue": "set list describe delete receive ack release retry park extend peek redrive seek resume cancel pipe "
        "processed purge",
        "group": "list describe commit reset delete",
        "quota": "set list delete",
    }
    result = await raftmq_command(family, "--help")
    assert result.code == OK
    assert [verb for verb in verbs[family].split() if f" {verb} " not in result.out] == []
