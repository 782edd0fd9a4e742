"""``raftmq mirror failback`` between two real nodes."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from raftmq.cli.local_cluster import LocalCluster
from raftmq.cli.saved_records import DIVERGED, REMOVED, FileArchive
from raftmq.client import connect
from raftmq.client.client import Client
from raftmq.errors import TopicReadOnly
from raftmq.mirror.destination import Destination
from raftmq.mirror.failback import Failback
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.runner import Mirror, MirrorOptions
from raftmq.mirror.source import MirrorError
from raftmq.settings import QueueSettings
from raftmq.testing.cluster_launcher import configuration, running_cluster
from tests.support.mirrors import TOPIC, differences, mirroring, read, write

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]


@dataclass
class Pair:
    east: Client
    west: Client
    east_address: str
    west_address: str


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pair]:
    east, west = (LocalCluster(configuration(name, tmp_path_factory.mktemp(name), 1)) for name in ("east", "west"))
    async with (
        running_cluster(east),
        running_cluster(west),
        connect(east.bootstrap) as one,
        connect(west.bootstrap) as other,
    ):
        yield Pair(one, other, east.bootstrap, west.bootstrap)


@pytest_asyncio.fixture(loop_scope="module")
async def pair(nodes: Pair) -> AsyncIterator[Pair]:
    """The east has three records in a queue with a binding, and the west has its promoted copy."""
    await nodes.east.admin.create_topic(TOPIC, partitions=2, queue_groups={"work": QueueSettings()})
    await nodes.east.exchanges.declare("shop", "fanout")
    await nodes.east.exchanges.bind("shop", topic=TOPIC)
    await write(nodes.east, b"a", b"b", b"c")
    await nodes.east.groups.commit_offsets("billing", {(TOPIC, 0): 1})
    await switch(nodes.east, nodes.west)
    yield nodes
    for client in (nodes.east, nodes.west):
        await client.admin.delete_topic(TOPIC)


async def switch(source: Client, standby: Client) -> None:
    async with mirroring(source, standby):
        assert await differences(standby, TOPIC) == []
    await Destination(standby).promote(TOPIC)


async def fail_back(new: Client, old: Client, folder: Path) -> tuple[str, dict[str, list[dict[str, Any]]]]:
    """Return the reason for a full copy, and the contents of the saved files by name."""
    archive = FileArchive(folder)
    failback = Failback(RaftmqSource(new), old, archive)
    (prepared,) = await failback.prepare((await failback.plan(TOPIC.__eq__)).topics)
    await failback.finish(prepared)
    return prepared.full_copy_reason, {one.path.name: lines(one.path) for one in archive.files}


def lines(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


async def rejection(new: Client, old: Client) -> str:
    return (await Failback(RaftmqSource(new), old, FileArchive(Path())).plan(TOPIC.__eq__)).refused[TOPIC]


async def finish_messages(client: Client, count: int) -> list[bytes | None]:
    async with client.queue(TOPIC, "work") as worker:
        values = []
        while len(values) < count:
            if message := await worker.get(1_000):
                values.append(message.value)
                await message.ack()
    return values


async def command(*arguments: str | Path, answers: Sequence[str] = ()) -> tuple[int | None, str]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "raftmq", *arguments,
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    out, _ = await process.communicate("".join(f"{answer}\n" for answer in answers).encode() or b"\n")
    return process.returncode, out.decode()


async def test_repeated_mirror_failbacks_keep_all_records_without_recreating_the_topics(
    pair: Pair, tmp_path: Path
) -> None:
    expected = [b"a", b"b", b"c"]
    old = pair.east
    new = pair.west
    ids = [(await client.admin.describe_topic(TOPIC)).topic_id for client in (old, new)]
    for number in range(3):
        expected.append(b"%d" % number)
        await write(new, expected[-1])
        assert "--from-raftmq and --bootstrap may be swapped" in await rejection(old, new)
        assert await fail_back(new, old, tmp_path) == ("", {})
        with pytest.raises(TopicReadOnly):
            await write(old, b"late")
        await switch(new, old)
        assert await read(old, TOPIC) == list(enumerate(expected))
        old, new = new, old
    assert [(await client.admin.describe_topic(TOPIC)).topic_id for client in (pair.east, pair.west)] == ids


async def test_mirror_failback_rewinds_offsets_and_acks_that_are_ahead_in_the_former_primary(
    pair: Pair, tmp_path: Path
) -> None:
    await finish_messages(pair.east, 3)
    await pair.east.groups.commit_offsets("billing", {(TOPIC, 0): 3})
    assert await fail_back(pair.west, pair.east, tmp_path) == ("", {})
    await switch(pair.west, pair.east)
    assert (await pair.east.groups.committed("billing"))[TOPIC, 0].offset == 1
    assert sum(one.backlog for one in (await pair.east.queues.describe_group(TOPIC, "work"))[1]) == 3


async def test_mirror_failback_recopies_a_topic_if_the_former_primary_deleted_messages_still_needed(
    pair: Pair, tmp_path: Path
) -> None:
    await finish_messages(pair.east, 3)
    await pair.east.admin.delete_records(TOPIC, {0: 3})
    reason, saved = await fail_back(pair.west, pair.east, tmp_path)
    assert ("removed messages that groups in the new cluster have not finished" in reason, saved) == (True, {})
    await switch(pair.west, pair.east)
    assert await finish_messages(pair.east, 3) == [b"a", b"b", b"c"]


@pytest.mark.parametrize("own", [(), (b"same",)])
async def test_mirror_failback_saves_to_a_file_the_records_that_only_the_former_primary_still_has(
    pair: Pair, tmp_path: Path, own: tuple[bytes, ...]
) -> None:
    await finish_messages(pair.west, 3)
    await pair.west.admin.delete_records(TOPIC, {0: 2})
    for client in (pair.east, pair.west):
        await write(client, *own)
    reason, saved = await fail_back(pair.west, pair.east, tmp_path)
    assert bool(reason) == bool(own)
    assert [one["value"] for one in saved[REMOVED]] == ["a", "b"]
    assert [one["offset"] for one in saved.get(DIVERGED, ())] == [3] * len(own)


async def test_mirror_failback_rejects_a_topic_that_was_recreated_in_the_former_primary(pair: Pair) -> None:
    await pair.east.admin.delete_topic(TOPIC)
    await pair.east.admin.create_topic(TOPIC, partitions=2)
    await write(pair.east, b"a", b"b", b"c")
    assert "is not a promoted copy of it" in await rejection(pair.west, pair.east)


async def test_mirror_failback_deletes_nothing_if_diverged_records_cannot_be_saved_to_a_file(
    pair: Pair, tmp_path: Path
) -> None:
    await write(pair.east, b"own")
    with pytest.raises(FileNotFoundError):
        await fail_back(pair.west, pair.east, tmp_path / "missing")
    with pytest.raises(MirrorError, match="the failback of topic orders has not finished"):
        await Mirror(RaftmqSource(pair.west), pair.east, MirrorOptions([TOPIC]), print).run()
    await Destination(pair.east).promote(TOPIC)
    await write(pair.east, b"later")
    _, saved = await fail_back(pair.west, pair.east, tmp_path)
    assert [one["value"] for one in saved[DIVERGED]] == ["own", "later"]


async def test_failback_command_saves_diverged_records_for_replay(pair: Pair, tmp_path: Path) -> None:
    east = pair.east
    west = pair.west
    async with east.producer(TOPIC) as producer:
        await producer.send(b"\xff", b"key", 1, [("trace", b"\xfe")], 1_700_000_000_000)
    await write(west, b"other", partition=1)
    await east.exchanges.declare("only-east", "fanout")
    await east.exchanges.bind("only-east", topic=TOPIC)
    before = await east.exchanges.list()
    failback = "mirror", "failback", "*", "--from-raftmq", pair.west_address, "--bootstrap", pair.east_address

    code, out = await command(*failback, "--save-to", tmp_path, answers=["y", "n"])
    assert code, out
    assert len(await read(east, TOPIC)) == 4
    code, out = await command(*failback, "--save-to", tmp_path, "--yes")
    assert code == 0, out
    assert await read(east, TOPIC) == []
    assert [one.bindings for one in await east.exchanges.list()] == [one.bindings for one in before]
    assert [group.group for group in await east.queues.list_groups(TOPIC)] == ["work"]
    diverged, bindings = (Path(line.strip()) for line in out.splitlines() if line.endswith(".jsonl"))
    assert [(one["partition"], one["offset"]) for one in lines(diverged)] == [(1, 0)]
    assert [one["exchange"] for one in lines(bindings)] == ["only-east"]
    assert "is already a mirror of the new cluster" in (await command(*failback))[1]

    await east.exchanges.delete("only-east")
    code, out = await command("produce", TOPIC, "--format", "records", diverged, "--bootstrap", pair.west_address)
    assert code == 0, out
    await switch(west, east)
    async with east.consumer(TOPIC, start="earliest", until="high_watermark") as consumer:
        other, again = [record async for record in consumer if record.partition == 1]
    assert (other.value, again.value, again.key, again.timestamp_ms) == (b"other", b"\xff", b"key", 1_700_000_000_000)
    assert list(again.headers) == [("trace", b"\xfe")]
