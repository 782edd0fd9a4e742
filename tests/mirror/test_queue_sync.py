"""A mirror in a simulated cluster copies finished messages and dead letters, and follows their changes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from raftmq.client.client import Client
from raftmq.core.partition.queues.offset_set import WIDTH
from raftmq.errors import InvalidArgument, MirrorFenced, PermissionDenied, UnknownTopic
from raftmq.mirror import queue_sync
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Kind
from raftmq.mirror.queue_calls import QueueCalls
from raftmq.mirror.queue_sync import Differences, QueueCopier
from raftmq.node.queues import state_export
from raftmq.settings import QueueSettings
from raftmq.sim import Cluster
from raftmq.v1.mirrored_queues_pb2 import QueueRange
from tests.support.mirrored_copies import COPY, catch_up, differences, mirrored_topic, mirroring_all
from tests.support.mirrors import TOPIC, records_at, simulate, write

pytestmark = pytest.mark.extended

GROUP = "work"
SETTINGS = QueueSettings(lease_ms=600_000)
BOTH = [(Kind.ACKNOWLEDGEMENTS, COPY), (Kind.DEAD_LETTERS, COPY)]


async def create_queue(client: Client, count: int, settings: QueueSettings = SETTINGS) -> None:
    await client.admin.create_topic(TOPIC, partitions=1, queue_groups={GROUP: settings})
    await append(client, count)


async def append(client: Client, count: int) -> None:
    async with client.producer(TOPIC) as producer:
        await asyncio.gather(*(producer.send(b"x", key=b"%d" % at) for at in range(count)))


async def work(client: Client, verdict: Callable[[int], str | None], topic: str = TOPIC) -> list[int]:
    """Receive all ready messages, settle each as `verdict` says for its offset, and return the offsets."""
    offsets: list[int] = []
    while messages := await client.queues.receive(topic, GROUP, max_messages=1_000, wait_ms=200):
        offsets += [message.offset for message in messages]
        verdicts = {message.token: verdict(message.offset) for message in messages}
        if acked := [token for token, kind in verdicts.items() if kind == "ack"]:
            await client.queues.settle(topic, GROUP, acked, "ack")
        if parked := [token for token, kind in verdicts.items() if kind == "park"]:
            await client.queues.settle(topic, GROUP, parked, "park", reason="BAD", error="no such account")
    return sorted(offsets)


async def promote_and_receive(client: Client) -> list[int]:
    """Promote the copy, and return the offsets that it delivers."""
    await Destination(client).promote(COPY)
    return await work(client, lambda _: None, COPY)


async def dead_letters(client: Client, topic: str) -> list[Any]:
    found, _ = await client.queues.peek(topic, GROUP, 0, state="parked")
    return [replace(one, append_time_ms=0, topic_id=0) for one in found]


async def copier(client: Client) -> QueueCopier:
    topics = [await client.admin.describe_topic(name) for name in (TOPIC, COPY)]
    return QueueCopier(*(QueueCalls(Destination(client), one.name, one.topic_id, 0, GROUP) for one in topics))


async def remaining(queue: QueueCopier) -> Differences:
    copied = await queue.run()
    assert copied is not None
    return copied.differences


def before_writes(monkeypatch: pytest.MonkeyPatch, action: Callable[[int], Awaitable[object]]) -> list[QueueRange]:
    """Call `action` with the number of each write before it is sent, and return the list of written ranges."""
    written: list[QueueRange] = []
    original = QueueCalls.write

    async def write_range(self: QueueCalls, token: bytes, found: QueueRange) -> Any:
        written.append(found)
        await action(len(written))
        return await original(self, token, found)

    monkeypatch.setattr(QueueCalls, "write", write_range)
    return written


async def do_nothing(_: int) -> None:
    pass


def test_queue_in_a_promoted_mirror_keeps_its_dead_letters_and_redelivers_no_acked_message() -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 6)
        async with mirroring_all(client, TOPIC):
            await work(client, {1: "ack", 2: "park", 3: "ack", 5: "ack"}.get)
            assert await differences(client) == []
        assert await promote_and_receive(client) == [0, 4]
        (letter,) = await dead_letters(client, COPY)
        assert (letter.offset, letter.reason, letter.error, letter.attempts) == (2, "BAD", "no such account", 1)
        assert [letter] == await dead_letters(client, TOPIC)
        await client.queues.redrive(COPY, GROUP)
        assert await work(client, lambda _: None, COPY) == [2]

    simulate(scenario)


@pytest.mark.parametrize("seed", range(6))
def test_mirrored_queue_matches_its_source_after_random_acks_seeks_redrives_and_recreation(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(seed)
    settings = replace(SETTINGS, ordered_by_key=seed % 2 == 1, lease_ms=1_000, attempts_max=0)
    monkeypatch.setattr(state_export, "TEXT_MAX", 60)
    monkeypatch.setattr(queue_sync, "REOPENED_MAX", 0 if seed == 5 else queue_sync.REOPENED_MAX)

    async def change(client: Client) -> None:
        match rng.choice(("work", "work", "append", "seek", "redrive", "drop", "recreate")):
            case "work":
                await work(client, lambda _: rng.choice(("ack", "ack", "park", None)))
            case "append":
                await append(client, 10)
            case "seek":
                await client.queues.seek(TOPIC, GROUP, rng.randrange(30))
            case "redrive":
                await client.queues.redrive(TOPIC, GROUP)
            case "drop":
                await client.queues.drop_parked(TOPIC, GROUP)
            case _:
                await client.queues.delete_group(TOPIC, GROUP)
                await client.queues.set_group(TOPIC, GROUP, settings)

    async def scenario(client: Client) -> None:
        await create_queue(client, 30, settings)
        async with mirroring_all(client, TOPIC), mirroring_all(client, TOPIC):
            for _ in range(14):
                await change(client)
                await asyncio.sleep(rng.choice((0, 1.5)))
            await asyncio.sleep(2)
            assert await differences(client) == []
        assert await dead_letters(client, COPY) == await dead_letters(client, TOPIC)
        await Destination(client).promote(COPY)
        assert await work(client, lambda _: "ack", COPY) == await work(client, lambda _: "ack")

    simulate(scenario)


def test_mirror_copies_only_the_parts_of_a_queues_ack_state_that_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_export, "LISTED_MAX", 1)
    kept = {0: "park", 3 * WIDTH + 5: None}

    async def scenario(client: Client) -> None:
        await create_queue(client, 4 * WIDTH + 10)
        await catch_up(client)
        await work(client, lambda at: kept.get(at, "ack"))
        queue = await copier(client)
        written = before_writes(monkeypatch, do_nothing)
        for _ in range(2):
            assert await remaining(queue) == Differences()
            assert [one.first_offset for one in written] == [0, 3 * WIDTH, 4 * WIDTH]
        await client.queues.redrive(TOPIC, GROUP)
        assert await remaining(queue) == Differences()
        assert len(written) == 4
        assert await promote_and_receive(client) == list(kept)

    simulate(scenario)


def test_mirror_discards_acks_that_it_read_before_the_source_queue_was_rewound(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(client: Client) -> None:
        async def seek_and_compare(_: int) -> None:
            await client.queues.seek(TOPIC, GROUP, "earliest")
            assert await remaining(await copier(client)) == Differences()

        await create_queue(client, 3)
        await catch_up(client)
        await work(client, {1: "ack"}.get)
        before_writes(monkeypatch, seek_and_compare)
        assert await remaining(await copier(client)) == Differences(interrupted=1)
        assert await promote_and_receive(client) == [0, 1, 2]

    simulate(scenario)


def test_mirror_reports_but_does_not_apply_acks_of_records_it_has_not_copied_yet() -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 3)
        await catch_up(client)
        await append(client, 3)
        await work(client, {1: "ack", 2: "ack", 3: "ack", 4: "park"}.get)
        assert await remaining(await copier(client)) == Differences(unfinished=1, dead_letters=1)
        await Destination(client).promote(COPY)
        await write(client, b"a", b"b", topic=COPY)
        assert await promote_and_receive(client) == [0, 3, 4]

    simulate(scenario)


def test_acks_from_a_recreated_source_topic_are_not_mirrored() -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 3)
        await catch_up(client)
        queue = await copier(client)
        await client.admin.delete_topic(TOPIC)
        await create_queue(client, 3)
        await work(client, lambda _: "ack")
        with pytest.raises(UnknownTopic):
            await queue.run()
        assert await promote_and_receive(client) == [0, 1, 2]

    simulate(scenario)


def test_mirror_copies_no_acks_if_the_source_log_is_shorter_than_the_mirrored_log() -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 2)
        await mirrored_topic(client, records_at(0, 1, 2))
        await client.queues.set_group(COPY, GROUP, SETTINGS)
        await work(client, lambda _: "ack")
        assert await remaining(await copier(client)) == Differences(interrupted=1)
        assert await promote_and_receive(client) == [0, 1, 2]

    simulate(scenario)


def test_mirror_promoted_while_acks_are_being_copied_accepts_no_more_and_redelivers_the_rest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(client: Client) -> None:
        async def promote(number: int) -> None:
            if number == 2:
                await Destination(client).promote(COPY)

        await create_queue(client, WIDTH + 3)
        await catch_up(client)
        await work(client, lambda at: "ack" if at % WIDTH else None)
        before_writes(monkeypatch, promote)
        queue = await copier(client)
        assert await queue.run() is None
        with pytest.raises(MirrorFenced):
            await queue.copy.begin()
        assert await promote_and_receive(client) == [0, WIDTH, WIDTH + 1, WIDTH + 2]

    simulate(scenario)


def test_mirror_resumes_copying_queue_acks_and_dead_letters_after_a_leader_change(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(client: Client) -> None:
        async def transfer(number: int) -> None:
            if number == 2:
                for topic in (TOPIC, COPY):
                    await client.cluster.transfer_leader(topic, 0)

        async with client:
            await create_queue(client, WIDTH + 3)
            await catch_up(client)
            await work(client, lambda at: {0: "park", WIDTH: None}.get(at, "ack"))
            before_writes(monkeypatch, transfer)
            queue = await copier(client)
            assert await remaining(queue) == Differences(interrupted=1)
            assert await remaining(queue) == Differences()
            assert await promote_and_receive(client) == [WIDTH]
            assert await dead_letters(client, COPY) == await dead_letters(client, TOPIC)

    with Cluster(nodes=3) as cluster:
        cluster.run(scenario(cluster.client()), limit_s=120)


def test_mirror_reports_a_difference_if_the_standby_deleted_an_unacked_message() -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 3)
        async with mirroring_all(client, TOPIC):
            await client.queues.purge(COPY, GROUP)
            assert await differences(client) == []
            await client.admin.delete_records(COPY, {0: 1})
            assert await differences(client) == [(Kind.ACKNOWLEDGEMENTS, COPY)]
        assert await promote_and_receive(client) == [1, 2]

    simulate(scenario)


def test_mirrored_dead_letter_survives_its_expiry_time() -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 0)
        await write(client, b"shows the time")
        (first,) = await client.queues.receive(TOPIC, GROUP, wait_ms=1_000)
        await client.queues.settle(TOPIC, GROUP, [first.token], "ack")
        async with client.producer(TOPIC) as producer:
            await producer.send(b"x", expires_at_ms=first.append_time_ms + 2_000)
        await work(client, lambda _: "park")
        await asyncio.sleep(3)
        await catch_up(client)
        assert [one.reason for one in await dead_letters(client, COPY)] == ["BAD"]
        await client.queues.redrive(TOPIC, GROUP)
        await catch_up(client)
        assert await promote_and_receive(client) == [1]

    simulate(scenario)


def test_promotion_forwards_only_dead_letters_not_yet_forwarded_by_the_source() -> None:
    async def forwarded(client: Client) -> int:
        await asyncio.sleep(3)
        return (await client.list_offsets("dead"))[0].high_watermark

    async def scenario(client: Client) -> None:
        await client.admin.create_topic("dead", partitions=1)
        await create_queue(client, 1, replace(SETTINGS, dead_letter_topic="dead"))
        await work(client, lambda _: "park")
        await append(client, 1)
        await catch_up(client)
        await client.queues.set_group(TOPIC, GROUP, SETTINGS)
        await work(client, lambda _: "park")
        assert await remaining(await copier(client)) == Differences()
        assert await forwarded(client) == 1
        assert await promote_and_receive(client) == []
        assert await forwarded(client) == 2

    simulate(scenario)


def deny_queue_calls(monkeypatch: pytest.MonkeyPatch, side: str) -> None:
    async def deny(*_: object) -> None:
        raise PermissionDenied("the mirror's user may not do this")

    monkeypatch.setattr(QueueCalls, {"source": "pages", "standby": "begin"}[side], deny)


@pytest.mark.parametrize("side", ["source", "standby"])
def test_mirror_reports_uncopied_acks_and_dead_letters_if_one_cluster_denies_the_calls(
    side: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    deny_queue_calls(monkeypatch, side)

    async def scenario(client: Client) -> None:
        await create_queue(client, 4)
        async with mirroring_all(client, TOPIC):
            await work(client, {0: "ack", 1: "park", 2: "ack"}.get)
            assert await differences(client) == BOTH
            await client.queues.drop_parked(TOPIC, GROUP)
            assert await differences(client) == []
        assert await promote_and_receive(client) == [3]

    simulate(scenario)


def test_mirrored_acks_are_discarded_after_a_seek_in_a_source_that_denies_the_calls(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(client: Client) -> None:
        await create_queue(client, 3)
        await work(client, {1: "ack"}.get)
        await catch_up(client)
        deny_queue_calls(monkeypatch, "source")
        await client.queues.seek(TOPIC, GROUP, "earliest")
        await catch_up(client)
        assert await promote_and_receive(client) == [0, 1, 2]

    simulate(scenario)


@pytest.mark.parametrize("is_denied", [False, True])
def test_mirror_does_not_report_transaction_markers_between_acked_messages_as_a_difference(
    is_denied: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if is_denied:
        deny_queue_calls(monkeypatch, "source")

    async def scenario(client: Client) -> None:
        await create_queue(client, 0)
        for value in (b"a", b"b", b"c"):
            async with client.transaction("till") as transaction:
                await transaction.send(TOPIC, value)
        async with mirroring_all(client, TOPIC):
            first, _, last = await client.queues.receive(TOPIC, GROUP, wait_ms=1_000)
            await client.queues.settle(TOPIC, GROUP, [first.token], "ack")
            assert await differences(client) == []
            await client.queues.settle(TOPIC, GROUP, [last.token], "ack")
            assert await differences(client) == BOTH[:is_denied]

    simulate(scenario)


def test_mirror_write_of_queue_ack_state_with_inconsistent_offsets_is_rejected() -> None:
    valid = {"first_offset": 1, "next_offset": 3, "unfinished": b"\x02"}
    changes: list[dict[str, Any]] = [
        {"next_offset": 1},
        {"next_offset": WIDTH + 1},
        {"finished_from": 2},
        {"unfinished": b"\x01"},
        {"redriven": b"\x04"},
        {"dead_letters": [{"offset": 2}]},
        {"dead_letters": [{"offset": 1}, {"offset": 1}]},
        {"dead_letters": [{"offset": 1, "reason": "x" * 257}]},
    ]

    async def scenario(client: Client) -> None:
        await create_queue(client, 3)
        await catch_up(client)
        calls = (await copier(client)).copy
        token, _ = await calls.begin()
        for change in changes:
            with pytest.raises(InvalidArgument):
                await calls.write(token, QueueRange(**valid | change))
        assert (await calls.write(b"", QueueRange(**valid))).is_superseded
        assert await promote_and_receive(client) == [0, 1, 2]

    simulate(scenario)
