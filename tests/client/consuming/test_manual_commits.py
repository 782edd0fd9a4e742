"""Tests a group consumer that commits explicit offsets, which are the next offsets per partition, with optional
metadata."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client.blocking import BlockingGroupConsumer
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.consuming import group_member
from raftmq.client.consuming.commits import CommitMode
from raftmq.client.types import ConsumedBatch
from raftmq.common import grpc_status
from raftmq.errors import InvalidArgument, Outcome, PreconditionFailed, RaftmqError, StaleMember
from raftmq.v1 import groups_pb2
from tests.client.fake_group import KEY, Coordinator, Fetcher, PartitionListener, consumer

pytestmark = pytest.mark.usefixtures("records")


class RecordingCoordinator(Coordinator):
    """A coordinator that records commits and, like the real one, rejects an offset below the committed one."""

    def __init__(self) -> None:
        super().__init__()
        self.commits: list[tuple[int, str]] = []

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if not isinstance(request, groups_pb2.CommitOffsetsRequest):
            return await super().call_once(method, request, timeout_ms=timeout_ms)
        [one] = request.offsets
        if one.offset < self.committed:
            error = grpc_status.to_message(PreconditionFailed(f"offset {self.committed} is committed"))
            refused = groups_pb2.RefusedOffset(topic=one.topic, partition=one.partition, error=error)
            return groups_pb2.CommitOffsetsResponse(refused=[refused])
        self.committed = one.offset
        self.commits.append((one.offset, one.metadata))
        return groups_pb2.CommitOffsetsResponse()


async def test_committing_explicit_offsets_does_not_move_the_read_position() -> None:
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener()) as member:
        for _ in range(3):
            await anext(member)
        await member.commit({KEY: 2}, metadata={KEY: "the third is not done"})
        await member.commit({})
        assert (await anext(member)).offset == 3
        await member.commit()
        await member.commit({KEY: 4})  # the same once more: it is the coordinator who says so
    assert ledger.commits == [(2, "the third is not done"), (4, ""), (4, "")]


async def test_committing_a_record_commits_the_offset_after_it() -> None:
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener()) as member:
        first = await anext(member)
        second = await anext(member)
        await member.commit(first)
        for wrong in (second.offset, [second]):
            with pytest.raises(InvalidArgument, match="must be a record or") as caught:
                await member.commit(wrong)  # type: ignore[arg-type]
            assert caught.value.field == "offsets"
    assert ledger.commits == [(1, "")]


async def test_group_consumer_iteration_raises_if_its_on_assigned_callback_is_cancelled() -> None:
    """If another task cancels the callback, no partition is started, so the reader would otherwise hang."""
    member = consumer(RecordingCoordinator(), PartitionListener())
    loading = asyncio.get_running_loop().create_future()
    loading.cancel()

    async def load(_partitions: object) -> None:
        await loading

    member._settings = replace(member._settings, on_assigned=load)
    async with member:
        with pytest.raises(RaftmqError, match="a task that it awaited was cancelled"):
            await anext(member)


@pytest.mark.parametrize("mode", ["after", "before"])
async def test_auto_commit_does_not_go_below_an_explicit_commit(mode: CommitMode) -> None:
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener(), commit=mode) as member:
        await anext(member)
        await member.commit({KEY: 9})
        await anext(member)
    assert ledger.commits[-1] == (9, ""), "records before it are no news"


async def test_commit_below_the_committed_offset_raises() -> None:
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener()) as member:
        await anext(member)
        await member.commit({KEY: 7})
        with pytest.raises(PreconditionFailed) as caught:
            await member.commit({KEY: 5})
    assert (caught.value.metadata["refused"], ledger.committed) == ("orders/0", 7)


@pytest.mark.parametrize(
    ("offsets", "metadata", "error", "field", "expected_text"),
    [
        (
            {KEY: 1, ("orders", 1): 1},
            "",
            StaleMember,
            "offsets",
            "not assigned partition orders/1",
        ),
        (
            {KEY: -1},
            "",
            InvalidArgument,
            "offsets",
            "orders/0 at -1: offsets cannot be negative",
        ),
        ({KEY: "7"}, "", InvalidArgument, "offsets", "orders/0 at '7'"),
        (
            {KEY: 1},
            "ä" * 2_049,
            InvalidArgument,
            "metadata",
            "has 4098 bytes in UTF-8, but the limit is 4096",
        ),
        ({KEY: 1}, {("orders", 1): "of another"}, InvalidArgument, "metadata", "have no offset in this commit"),
        (None, "x" * 4_097, InvalidArgument, "metadata", r"has .* bytes in UTF-8, but the limit is 4096"),
    ],
)
async def test_invalid_commit_raises_and_commits_nothing(
    offsets: Any, metadata: Any, error: type[RaftmqError], field: str, expected_text
) -> None:
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener()) as member:
        await anext(member)
        with pytest.raises(error, match=expected_text) as caught:
            await member.commit(offsets, metadata=metadata)
    assert (caught.value.field, caught.value.outcome, ledger.commits) == (field, Outcome.NOT_APPLIED, [])


async def test_commit_for_a_lost_partition_raises_stale_member() -> None:
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener()) as member:
        await anext(member)
        member._on_partitions_lost()
        with pytest.raises(StaleMember):
            await member.commit({KEY: 1})
    assert not ledger.commits


async def test_blocking_group_consumer_commits_explicit_offsets() -> None:
    ledger = RecordingCoordinator()

    def main() -> None:
        thread = LoopThread()
        try:
            with BlockingGroupConsumer(thread, consumer(ledger, PartitionListener())) as member:
                record = next(member)
                member.commit({(record.topic, record.partition): record.offset + 1}, metadata="one")
        finally:
            thread.stop()

    await asyncio.to_thread(main)
    assert ledger.commits == [(1, "one")]


class TwoRecordFetcher(Fetcher):
    """A fetcher that returns two records per batch."""

    def take(self) -> ConsumedBatch:
        one = super().take()
        other = super().take()
        return replace(other, records=one.records + other.records)


async def test_at_most_once_group_consumer_commits_only_the_record_or_batch_that_it_delivers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A member that leaves cleanly must not skip records that it never delivered."""
    monkeypatch.setattr(group_member, "PartitionFetcher", TwoRecordFetcher)
    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener(), commit="before") as member:
        assert [(await anext(member)).offset for _ in range(3)] == [0, 1, 2]
    assert ledger.commits == [(1, ""), (2, ""), (3, "")]

    ledger = RecordingCoordinator()
    async with consumer(ledger, PartitionListener(), commit="before") as member:
        assert len((await anext(aiter(member.batches()))).records) == 2
    assert ledger.commits == [(2, "")]


async def test_group_consumer_that_paused_all_partitions_also_pauses_partitions_assigned_later() -> None:
    member = consumer(RecordingCoordinator(), PartitionListener())
    member.pause()
    async with member:
        first = asyncio.ensure_future(anext(member))
        assert not (await asyncio.wait([first], timeout=0.05))[0]
        member.resume()
        assert (await first).offset == 0


async def test_group_consumer_that_paused_all_partitions_resumes_only_the_partitions_it_is_told_to() -> None:
    async with consumer(RecordingCoordinator(), PartitionListener()) as member:
        assert (await anext(member)).offset == 0
        member.pause()
        member.resume(("orders", 1))
        second = asyncio.ensure_future(anext(member))
        assert not (await asyncio.wait([second], timeout=0.05))[0]
        member.resume(KEY)
        assert (await second).offset == 1
