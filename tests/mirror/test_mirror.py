"""Mirrors in a simulated cluster, which is both their source and their destination."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

import pytest

from raftmq.client.client import Client
from raftmq.common import rpc_methods
from raftmq.core.records.batch import GAP_MAX
from raftmq.core.records.mirrored_batch import check_mirrored
from raftmq.errors import InvalidArgument, MirrorFenced, RaftmqError, TopicReadOnly, UnexpectedOffset
from raftmq.health.types import TopicDescription
from raftmq.mirror.batch_builder import BATCH_RECORDS, Append, pack
from raftmq.mirror.destination import Destination
from raftmq.mirror.findings import Finding, Kind, from_wire, to_wire
from raftmq.mirror.offset_sync import OffsetCopier
from raftmq.mirror.partition_copier import PartitionCopier
from raftmq.mirror.promotion import describe_topics, findings_of, wait_for_mirror, wait_until_complete
from raftmq.mirror.quarantine import RETRY_S
from raftmq.mirror.raftmq_source import RaftmqSource
from raftmq.mirror.source import MirrorError, SourceChanged, SourceGroup, SourceTopic
from raftmq.node.broker.mirror.findings import check_comparison, redact_hidden_names
from raftmq.settings import QueueSettings
from raftmq.testing.sim.pairs.mirror import PREFIX, RenamingSource
from raftmq.v1 import mirrors_pb2, transactions_pb2, types_pb2
from tests.support.mirrored_copies import COPY, catch_up, differences, mirror, mirrored_topic, mirroring, mirroring_all
from tests.support.mirrors import TOPIC, read, records_at, simulate, write

pytestmark = pytest.mark.extended


def test_mirror_fills_batches_to_their_maximum_record_count_despite_offset_gaps() -> None:
    appends = list(pack(records_at(*range(0, 4 * BATCH_RECORDS, 2), end=4 * BATCH_RECORDS), 0))
    assert [append.batch and append.batch.header.count for append in appends] == [BATCH_RECORDS, BATCH_RECORDS, None]
    assert all(one.end_offset == following.base_offset for one, following in pairwise(appends))


@pytest.mark.parametrize("deltas", [(3, 1, 5), (1, 1, 5), (1, 2, 4), (1, 2, 6), (1, None, 5)])
def test_mirrored_batch_with_offset_gaps_is_rejected_if_its_offset_deltas_are_invalid(
    deltas: tuple[int | None, ...],
) -> None:
    raw = types_pb2.RecordSet(records=[types_pb2.Record(offset_delta=delta) for delta in deltas]).SerializeToString()
    batch = types_pb2.RecordBatch(header=types_pb2.BatchHeader(count=3, raw_size=len(raw), flags=4), records=raw)
    with pytest.raises(InvalidArgument, match="they must ascend to 5"):
        check_mirrored(batch, 6, 0, 1024)


def test_consumers_and_queue_groups_skip_huge_offset_gaps_in_a_mirror() -> None:
    offsets = [3 * GAP_MAX, 3 * GAP_MAX + 2, 4 * GAP_MAX - 5, 6 * GAP_MAX]

    async def scenario(client: Client) -> None:
        await mirrored_topic(client, records_at(*offsets, end=offsets[-1] + 3))
        assert await read(client, COPY) == [(at, b"%d" % at) for at in offsets]
        await client.queues.set_group(COPY, "work")
        await Destination(client).promote(COPY)
        async with client.queue(COPY, "work") as worker:
            for offset in offsets:
                message = await worker.get(5_000)
                assert message is not None
                assert message.offset == offset
                await message.ack()
            assert await worker.get(1_000) is None
        (counts,) = (await client.queues.describe_group(COPY, "work"))[1]
        assert (counts.backlog, counts.done) == (0, len(offsets))

    simulate(scenario)


def test_mirror_topic_accepts_writes_only_from_the_mirror_until_promoted_then_only_from_clients() -> None:
    async def scenario(client: Client) -> None:
        topic = await mirrored_topic(client, records_at(1, end=3))
        destination = Destination(client)
        with pytest.raises(UnexpectedOffset):
            await destination.append(topic, 0, Append(0, 3), 3)
        with pytest.raises(TopicReadOnly):
            await write(client, b"early", topic=COPY)
        begin = transactions_pb2.BeginTransactionRequest(id="till")
        begun = await destination.write(rpc_methods.BEGIN_TRANSACTION, begin)
        transaction = {"id": "till", "producer_id": begun.producer_id, "producer_epoch": begun.producer_epoch}
        enlist = transactions_pb2.EnlistRequest(transaction=transaction, partitions=[{"topic": COPY}])
        with pytest.raises(TopicReadOnly):
            await destination.write(rpc_methods.ENLIST, enlist)
        await destination.report_progress(topic, 0, 10, {})
        assert (await describe_topics(destination, [COPY]))[0].lag == 7

        fence = mirrors_pb2.FenceMirrorRequest(topic=COPY, partition=0)
        await destination.write(rpc_methods.FENCE_MIRROR, fence)
        with pytest.raises(MirrorFenced, match="no longer accepts mirrored records"):
            await destination.append(topic, 0, Append(3, 4), 4)
        await destination.promote(COPY)
        await write(client, b"own", topic=COPY)
        assert await read(client, COPY) == [(1, b"1"), (3, b"own")]

    simulate(scenario)


def test_mirror_copies_settings_and_new_partitions_and_caps_group_offsets_at_the_log_end() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        async with mirroring(client):
            await write(client, b"a", b"b")
            await client.admin.alter_topic(TOPIC, partitions=2, retention_ms=3_600_000)
            await write(client, b"c", partition=1)
            await client.groups.commit_offsets("billing", {(TOPIC, 0): 1, (TOPIC, 1): 50})
        assert (await client.admin.describe_topic(COPY)).retention_ms == 3_600_000
        assert sorted(await read(client, COPY)) == [(0, b"a"), (0, b"c"), (1, b"b")]
        committed = await client.groups.committed(PREFIX + "billing")
        assert {key: one.offset for key, one in committed.items()} == {(COPY, 0): 1, (COPY, 1): 1}

    simulate(scenario)


class PausedSource(RenamingSource):
    """Runs `meanwhile` after its first read of the consumer groups, as if the mirror's process had been paused."""

    def __init__(self, client: Client, meanwhile: Callable[[], Awaitable[object]]) -> None:
        super().__init__(client)
        self._pauses = [meanwhile]

    async def consumer_groups(self, topics: Collection[str]) -> list[SourceGroup]:
        groups = await super().consumer_groups(topics)
        if self._pauses:
            await self._pauses.pop()()
        return [group._replace(has_members=True) for group in groups]


async def copy_offsets(client: Client, meanwhile: Callable[[], Awaitable[object]], end: int = 3) -> int:
    """Run one pass of a mirror that has copied up to the offset `end`, and return the group's offset in the copy."""
    copier = OffsetCopier(PausedSource(client, meanwhile), Destination(client), pytest.fail)
    await copier.copy({(COPY, 0): end}, {COPY: (await client.admin.describe_topic(COPY)).topic_id})
    return (await client.groups.committed(PREFIX + "billing"))[COPY, 0].offset


async def mirrored_group(client: Client, offset: int) -> None:
    await client.admin.create_topic(TOPIC, partitions=1)
    await write(client, b"a", b"b", b"c")
    await client.groups.commit_offsets("billing", {(TOPIC, 0): offset})
    await catch_up(client)


@pytest.mark.parametrize("own_offset", [1, 3])
def test_delayed_mirror_offset_sync_does_not_overwrite_a_commit_made_after_promotion(own_offset: int) -> None:
    async def scenario(client: Client) -> None:
        async def promote_and_consume() -> None:
            await Destination(client).promote(COPY)
            await client.groups.commit_offsets(PREFIX + "billing", {(COPY, 0): own_offset})

        await mirrored_group(client, 0)
        await client.groups.commit_offsets("billing", {(TOPIC, 0): 2})
        assert await copy_offsets(client, promote_and_consume) == own_offset

    simulate(scenario)


@pytest.mark.parametrize(("before", "expected", "is_listed"), [("", "new", False), ("old", "old", True)])
def test_mirror_copies_or_reports_changed_offset_metadata(before: str, expected: str, is_listed: bool) -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"a")
        for metadata in (before, "new"):
            await client.groups.commit_offsets("billing", {(TOPIC, 0): 1}, metadata=metadata)
            await catch_up(client)
        assert (await client.groups.committed(PREFIX + "billing"))[COPY, 0].metadata == expected
        findings = findings_of(await describe_topics(Destination(client), [COPY]))
        assert (
            any(one.kind == Kind.OFFSETS and "have other metadata than the source's" in one.text for one in findings)
            == is_listed
        )

    simulate(scenario)


def test_mirror_reports_a_consumer_offset_that_is_further_ahead_in_the_standby_than_in_the_source() -> None:
    async def scenario(client: Client) -> None:
        await mirrored_group(client, 1)
        await client.groups.commit_offsets(PREFIX + "billing", {(COPY, 0): 3})
        async with mirroring_all(client, TOPIC):
            assert await differences(client) == [(Kind.OFFSETS_AHEAD, COPY)]
            await client.groups.commit_offsets("billing", {(TOPIC, 0): 3})
            assert await differences(client) == []

    simulate(scenario)


def test_slow_mirror_does_not_rewind_group_offsets_copied_by_a_second_mirror() -> None:
    async def scenario(client: Client) -> None:
        async def consume_and_copy() -> None:
            await client.groups.commit_offsets("billing", {(TOPIC, 0): 3})
            await catch_up(client)

        await mirrored_group(client, 1)
        assert await copy_offsets(client, consume_and_copy) == 3
        assert await copy_offsets(client, consume_and_copy, end=2) == 3

    simulate(scenario)


def test_mirror_copies_an_in_flight_queue_message_already_trimmed_from_the_source_log() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1, queue_groups={"work": QueueSettings(lease_ms=600_000)})
        await write(client, b"done", b"in flight", b"done too")
        first, _, last = await client.queues.receive(TOPIC, "work", wait_ms=1_000)
        await client.queues.settle(TOPIC, "work", [first.token, last.token], "ack")
        await client.admin.delete_records(TOPIC, {0: 3})
        await write(client, b"new")
        await catch_up(client)
        await Destination(client).promote(COPY)
        received = await client.queues.receive(COPY, "work", wait_ms=1_000)
        assert [(message.offset, message.value) for message in received] == [(1, b"in flight"), (3, b"new")]

    simulate(scenario)


def test_promoted_mirror_delivers_a_scheduled_message_already_trimmed_from_its_log() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1, queue_groups={"work": QueueSettings()})
        async with client.producer(TOPIC) as producer:
            await producer.send(b"scheduled", deliver_after_ms=30_000)
        await write(client, b"a", b"b")
        async with mirroring(client):
            await client.admin.delete_records(COPY, {0: 3})  # as its retention would
        await Destination(client).promote(COPY)
        await asyncio.sleep(30)
        received = await client.queues.receive(COPY, "work", wait_ms=1_000)
        assert [message.value for message in received] == [b"scheduled"]

    simulate(scenario)


def test_mirror_is_not_ready_for_promotion_while_an_open_source_transaction_holds_back_records() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        async with mirroring(client), client.transaction("till") as transaction:
            await transaction.send(TOPIC, b"open")
            await asyncio.sleep(1)
            await write(client, b"committed")
            assert not await wait_until_complete(Destination(client), [COPY], 5)
        assert await read(client, COPY) == [(0, b"open"), (1, b"committed")]

    simulate(scenario)


def test_mirror_adds_partitions_despite_a_rejected_setting() -> None:
    async def scenario(client: Client) -> None:
        topic = await mirrored_topic(client, records_at(0))
        await Destination(client).alter(topic, SourceTopic(COPY, "a test", 2, {"max_batch_bytes": 1}))
        assert len((await client.admin.describe_topic(COPY)).partitions) == 2

    simulate(scenario)


def test_mirror_is_not_reported_as_caught_up_while_it_lacks_a_source_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    alter = Destination.alter

    async def beyond_the_limit(self: Destination, topic: TopicDescription, source: SourceTopic) -> None:
        await alter(self, topic, replace(source, partitions=1_000_000))

    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        async with mirroring(client):
            monkeypatch.setattr(Destination, "alter", beyond_the_limit)
            await client.admin.alter_topic(TOPIC, partitions=2)
            assert not await wait_until_complete(Destination(client), [COPY], 5)
            monkeypatch.undo()

    simulate(scenario)


def test_mirror_stops_with_an_error_if_source_records_were_deleted_before_they_were_copied() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"a")
        await catch_up(client)
        await write(client, b"b", b"c")
        await client.admin.delete_records(TOPIC, {0: 2})
        with pytest.raises(MirrorError, match="deleted offsets 1 to 1 before they were copied"):
            await mirror(client).run()
        await catch_up(client, skip_deleted=True)
        assert await read(client, COPY) == [(2, b"c")]

    simulate(scenario)


def test_running_mirror_recreates_a_deleted_destination_topic() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"a")
        async with mirroring(client):
            await client.admin.delete_topic(COPY)
            await asyncio.sleep(2)
        assert await read(client, COPY) == [(0, b"a")]

    simulate(scenario)


def test_running_mirror_stops_with_an_error_when_its_source_topic_is_recreated() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        running = asyncio.create_task(mirror(client).run())
        await asyncio.sleep(2)
        await client.admin.delete_topic(TOPIC)
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"other")
        with pytest.raises(SourceChanged, match="was recreated, or is another cluster"):
            await running
        assert await read(client, COPY) == []

    simulate(scenario)


@pytest.mark.parametrize(
    ("written", "finding"),
    [(1, "was truncated: it ends at offset 1,"), (4, "no longer has the record that was copied")],
)
def test_mirror_detects_a_truncated_source_log_even_after_new_records_refilled_it(written: int, finding) -> None:
    async def scenario(client: Client) -> None:
        topic = await mirrored_topic(client, records_at(0, 1, end=3))
        source = RaftmqSource(client)
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, *[b"other"] * written)
        (source_topic,) = await source.topics(TOPIC.__eq__)
        with pytest.raises(SourceChanged, match=finding):
            await PartitionCopier(source, Destination(client), source_topic, topic, 0, lambda _: None).run()

    simulate(scenario)


def test_mirror_retries_an_append_rejected_by_stale_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    append = Destination.append
    rejections = [MirrorFenced("the node does not know the failback yet")]

    async def reject_once(*arguments: Any) -> None:
        if rejections:
            raise rejections.pop()
        await append(*arguments)

    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        await write(client, b"a")
        await catch_up(client)
        assert (await read(client, COPY), rejections) == ([(0, b"a")], [])

    monkeypatch.setattr(Destination, "append", reject_once)
    simulate(scenario)


def test_mirror_process_exits_once_its_topic_is_promoted_and_refuses_to_start_again() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        running = asyncio.create_task(mirror(client).run())
        await asyncio.sleep(2)
        await Destination(client).promote(COPY)
        await running
        with pytest.raises(MirrorError, match="there is nothing to copy, because the selected topics already exist"):
            await mirror(client).run()
        with pytest.raises(RaftmqError, match="is not mirrored: it may have been promoted"):
            await describe_topics(Destination(client), [COPY])

    simulate(scenario)


def test_mirror_reports_and_retries_a_failing_topic_while_it_keeps_copying_the_others() -> None:
    async def scenario(client: Client) -> None:
        for topic in (TOPIC, "other"):
            await client.admin.create_topic(topic, partitions=1)
        async with mirroring_all(client, TOPIC, "other"):
            await client.admin.delete_topic(TOPIC)
            await client.admin.create_topic(TOPIC, partitions=1)
            await write(client, b"new")
            await asyncio.sleep(2)
            await write(client, b"later", topic="other")
            assert await differences(client) == [(Kind.TOPICS, COPY)]
            assert await differences(client, PREFIX + "other") == []
            assert not await wait_until_complete(Destination(client), [COPY, PREFIX + "other"], 5)
            assert await read(client, PREFIX + "other") == [(0, b"later")]

            await client.admin.delete_topic(COPY)
            await asyncio.sleep(RETRY_S)
            assert await differences(client) == []
            assert await read(client, COPY) == [(0, b"new")]

    simulate(scenario)


def test_mirror_keeps_reporting_a_topic_whose_copy_fails_on_every_retry() -> None:
    async def scenario(client: Client) -> None:
        for topic in (TOPIC, "other"):
            await client.admin.create_topic(topic, partitions=1)
        await catch_up(client)  # while the topic is empty
        await write(client, b"a", b"b", b"c")
        await client.admin.delete_records(TOPIC, {0: 2})
        async with mirroring_all(client, TOPIC, "other"):
            assert await differences(client) == [(Kind.TOPICS, COPY)]
            await asyncio.sleep(RETRY_S)
            assert await differences(client) == [(Kind.TOPICS, COPY)]

    simulate(scenario)


def test_mirror_reports_skipped_and_deleted_topics_but_not_promoted_ones() -> None:
    async def scenario(client: Client) -> None:
        for topic in (TOPIC, "kept", "skipped", "deleted"):
            await client.admin.create_topic(topic, partitions=1)
            await write(client, b"a", topic=topic)
        await client.admin.create_topic(PREFIX + "skipped", partitions=1)
        await write(client, b"unrelated", topic=PREFIX + "skipped")
        await catch_up(client)
        await Destination(client).promote(COPY)
        await write(client, b"after the promotion", topic=COPY)
        async with mirroring_all(client, TOPIC, "kept", "skipped", "deleted"):
            await client.admin.delete_topic("deleted")
            assert await differences(client) == [(Kind.TOPICS, PREFIX + "deleted"), (Kind.TOPICS, PREFIX + "skipped")]

    simulate(scenario)


def test_mirror_reports_offsets_it_cannot_copy_while_the_standbys_consumer_group_has_members() -> None:
    async def scenario(client: Client) -> None:
        for topic in (TOPIC, "moved"):
            await client.admin.create_topic(topic, partitions=1)
        await write(client, b"a", b"b")
        await client.groups.commit_offsets("shop", {(TOPIC, 0): 1})
        async with AsyncExitStack() as member:
            await member.enter_async_context(client.consumer("moved", group=PREFIX + "shop"))
            async with mirroring_all(client, TOPIC):
                assert await differences(client) == [(Kind.OFFSETS, COPY)]
                await member.aclose()
                assert await differences(client) == []

    simulate(scenario)


def test_oversized_mirror_difference_report_ends_with_a_count_of_the_omitted_items() -> None:
    findings = [Finding(Kind.TOPICS, "x" * 1_000, f"topic-{number}") for number in range(1_000)]
    check_comparison(comparison := to_wire(findings))
    *listed, rest = from_wire(comparison)
    assert (rest.topic, rest.is_limit, int(rest.text.split()[0])) == ("", False, 1_000 - len(listed))


@pytest.mark.parametrize("findings", [[{"kind": "a\nb"}], [{"kind": "a", "text": "x" * 601}], [{"kind": "a"}] * 201])
def test_mirror_difference_report_with_malformed_oversized_or_too_many_items_is_rejected(
    findings: list[dict[str, str]],
) -> None:
    with pytest.raises(InvalidArgument):
        check_comparison(mirrors_pb2.Comparison(findings=findings))


def test_mirror_difference_report_hides_resource_names_that_the_caller_may_not_describe() -> None:
    own = Finding(Kind.SETTINGS, "about mine", "mine")
    secrets = [
        Finding(Kind.TOPICS, "about secret", "secret"),
        Finding(Kind.OFFSETS, "about secret", "mine", "secret"),
        Finding(Kind.BINDINGS, "from secret", "mine"),
        Finding(Kind.USERS, "user secret"),
    ]
    redact_hidden_names(comparison := to_wire([own, *secrets]), lambda _, name: name == "mine")
    assert "secret" not in str(comparison)
    assert own in from_wire(comparison)
    assert len(comparison.findings) == 5


def test_mirrored_queue_delivers_messages_only_after_promotion() -> None:
    async def scenario(client: Client) -> None:
        await mirrored_topic(client, records_at(0))
        await client.queues.set_group(COPY, "work")
        async with client.queue(COPY, "work") as worker:
            assert await worker.get(3_000) is None
            await Destination(client).promote(COPY)
            message = await worker.get(1_000)
            assert message is not None
            assert (message.offset, message.attempt) == (0, 1)

    simulate(scenario)


def test_key_value_view_of_a_mirrored_topic_picks_the_newer_value_if_a_key_is_in_two_partitions() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=2)
        async with client.producer(TOPIC) as producer:
            for key, partition, value in [(b"a", 0, b"old"), (b"b", 1, b"old"), (b"a", 1, b"new"), (b"b", 0, b"new")]:
                await producer.send(value, key=key, partition=partition, timestamp_ms=5)
                await asyncio.sleep(0.1)
        await catch_up(client)
        async with client.table(COPY) as table, client.table(TOPIC) as original:
            assert dict(table.items()) == {b"a": b"new", b"b": b"new"}
            assert table.record(b"a").append_time_ms == original.record(b"a").append_time_ms

    simulate(scenario)


def test_waiting_for_a_mirror_to_catch_up_ignores_a_status_report_sent_before_the_wait() -> None:
    async def scenario(client: Client) -> None:
        await Destination(client).report_progress(await mirrored_topic(client, records_at(0)), 0, 1, {})
        confirmation = await wait_for_mirror(Destination(client), [COPY], 0.59)
        assert (confirmation.is_confirmed, confirmation.silent) == (False, [COPY])

    simulate(scenario)


def test_mirror_preserves_which_partitions_were_added_after_topic_creation_or_reports_a_mismatch() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1, cleanup_policy="compact")
        await client.admin.alter_topic(TOPIC, partitions=3)
        async with mirroring(client):
            assert await differences(client) == []
        assert [one.is_added for one in (await client.admin.describe_topic(COPY)).partitions] == [False, True, True]

        await client.admin.delete_topic(COPY)
        (source,) = await RenamingSource(client).topics(lambda name: name == COPY)
        await Destination(client).create(replace(source, added_partitions=0), 0)  # as earlier releases did
        async with mirroring(client):
            assert await differences(client) == [(Kind.SETTINGS, COPY)]

    simulate(scenario)


def test_seek_by_time_gives_the_same_offset_in_a_promoted_mirror_as_in_its_source() -> None:
    async def scenario(client: Client) -> None:
        await client.admin.create_topic(TOPIC, partitions=1)
        for _ in range(7):
            await write(client, b"value")
            await asyncio.sleep(1)
        await catch_up(client)
        await Destination(client).promote(COPY)
        await client.queues.set_group(COPY, "work")
        async with client.consumer(TOPIC, start="earliest", until="high_watermark") as consumer:
            times = [record.append_time_ms async for record in consumer]
        for offset, at_ms in enumerate([*times, times[-1] + 1_000]):
            moment = datetime.fromtimestamp((at_ms - 500) / 1000, UTC)
            assert (await client.groups.reset("billing", COPY, moment))[0].after == offset
            assert await client.queues.seek(COPY, "work", moment) == {0: offset}

    simulate(scenario)
