"""A member that says itself what is committed: next offsets by partition, with metadata beside them."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftmq.client import group_consumer
from raftmq.client._consume.commits import CommitMode
from raftmq.client._net.event_loop import LoopThread
from raftmq.client.blocking import BlockingGroupConsumer
from raftmq.client.types import ConsumedBatch
from raftmq.common import grpc_status
from raftmq.errors import InvalidArgument, Outcome, PreconditionFailed, RaftmqError, StaleMember
from raftmq.v1 import groups_pb2
from tests.client.fake_group import KEY, Coordinator, Fetcher, Told, consumer
from tests.support.messages import message

pytestmark = pytest.mark.usefixtures("records")


class Ledger(Coordinator):
    """Notes what is committed, and refuses what goes back, as the real one."""

    def __init__(self) -> None:
        super().__init__()
        self.commits: list[tuple[int, str]] = []

    async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        if not isinstance(request, groups_pb2.CommitOffsetsRequest):
            return await super().once(method, request, timeout_ms=timeout_ms)
        [one] = request.offsets
        if one.offset < self.committed:
            error = grpc_status.to_message(PreconditionFailed(f"offset {self.committed} is committed"))
            refused = groups_pb2.RefusedOffset(topic=one.topic, partition=one.partition, error=error)
            return groups_pb2.CommitOffsetsResponse(refused=[refused])
        self.committed = one.offset
        self.commits.append((one.offset, one.metadata))
        return groups_pb2.CommitOffsetsResponse()


async def test_it_commits_what_it_says_and_reads_on() -> None:
    ledger = Ledger()
    async with consumer(ledger, Told()) as member:
        for _ in range(3):
            await anext(member)
        await member.commit({KEY: 2}, metadata={KEY: "the third is not done"})
        await member.commit({})
        assert (await anext(member)).offset == 3
        await member.commit()
        await member.commit({KEY: 4})  # the same once more: it is the coordinator who says so
    assert ledger.commits == [(2, "the third is not done"), (4, ""), (4, "")]


async def test_it_may_name_a_record() -> None:
    ledger = Ledger()
    async with consumer(ledger, Told()) as member:
        first, second = await anext(member), await anext(member)
        await member.commit(first)
        for wrong in (second.offset, [second]):
            with pytest.raises(InvalidArgument, match=message("next-offset-to-read")) as caught:
                await member.commit(wrong)  # type: ignore[arg-type]
            assert caught.value.field == "offsets"
    assert ledger.commits == [(1, "")]


async def test_who_reads_is_told_that_a_callback_was_cancelled() -> None:
    """If another task cancels the callback, no partition is started, so the reader would otherwise hang."""
    member, loading = consumer(Ledger(), Told()), asyncio.get_running_loop().create_future()
    loading.cancel()

    async def load(_partitions: object) -> None:
        await loading

    member._settings = replace(member._settings, on_assigned=load)
    async with member:
        with pytest.raises(RaftmqError, match=message("task-that-awaited-was-cancelled")):
            await anext(member)


@pytest.mark.parametrize("mode", ["after", "before"])
async def test_what_it_says_counts_beside_what_is_committed_by_itself(mode: CommitMode) -> None:
    ledger = Ledger()
    async with consumer(ledger, Told(), commit=mode) as member:
        await anext(member)
        await member.commit({KEY: 9})
        await anext(member)
    assert ledger.commits[-1] == (9, ""), "records before it are no news"


async def test_going_back_is_refused_and_not_passed_over() -> None:
    ledger = Ledger()
    async with consumer(ledger, Told()) as member:
        await anext(member)
        await member.commit({KEY: 7})
        with pytest.raises(PreconditionFailed) as caught:
            await member.commit({KEY: 5})
    assert (caught.value.metadata["refused"], ledger.committed) == ("orders/0", 7)


@pytest.mark.parametrize(
    ("offsets", "metadata", "error", "field", "said"),
    [
        (
            {KEY: 1, ("orders", 1): 1},
            "",
            StaleMember,
            "offsets",
            message("not-assigned-partition", key="orders", key2=1),
        ),
        (
            {KEY: -1},
            "",
            InvalidArgument,
            "offsets",
            message("at-offsets-cannot-be-negative", topic="orders", number=0, offset="-1"),
        ),
        ({KEY: "7"}, "", InvalidArgument, "offsets", "orders/0 at '7'"),
        (
            {KEY: 1},
            "ä" * 2_049,
            InvalidArgument,
            "metadata",
            message("bytes-in-utf-8-but-limit", size=4098, metadata_bytes_max=4096),
        ),
        ({KEY: 1}, {("orders", 1): "of another"}, InvalidArgument, "metadata", message("have-no-offset")),
        (None, "x" * 4_097, InvalidArgument, "metadata", message("bytes-in-utf-8-but-limit", metadata_bytes_max=4096)),
    ],
)
async def test_what_cannot_be_committed_is_told_and_nothing_is(
    offsets: Any, metadata: Any, error: type[RaftmqError], field: str, said
) -> None:
    ledger = Ledger()
    async with consumer(ledger, Told()) as member:
        await anext(member)
        with pytest.raises(error, match=said) as caught:
            await member.commit(offsets, metadata=metadata)
    assert (caught.value.field, caught.value.outcome, ledger.commits) == (field, Outcome.NOT_APPLIED, [])


async def test_what_was_taken_away_cannot_be_committed_any_more() -> None:
    ledger = Ledger()
    async with consumer(ledger, Told()) as member:
        await anext(member)
        member.lost()
        with pytest.raises(StaleMember):
            await member.commit({KEY: 1})
    assert not ledger.commits


async def test_without_an_event_loop() -> None:
    ledger = Ledger()

    def main() -> None:
        thread = LoopThread()
        try:
            with BlockingGroupConsumer(thread, consumer(ledger, Told())) as member:
                record = next(member)
                member.commit({(record.topic, record.partition): record.offset + 1}, metadata="one")
        finally:
            thread.stop()

    await asyncio.to_thread(main)
    assert ledger.commits == [(1, "one")]


class Pairs(Fetcher):
    """Two records a batch."""

    def take(self) -> ConsumedBatch:
        one, other = super().take(), super().take()
        return replace(other, records=one.records + other.records)


async def test_committed_before_it_is_given_is_one_record_or_one_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever leaves politely has lost nothing that it was not given."""
    monkeypatch.setattr(group_consumer, "PartitionFetcher", Pairs)
    ledger = Ledger()
    async with consumer(ledger, Told(), commit="before") as member:
        assert [(await anext(member)).offset for _ in range(3)] == [0, 1, 2]
    assert ledger.commits == [(1, ""), (2, ""), (3, "")]

    ledger = Ledger()
    async with consumer(ledger, Told(), commit="before") as member:
        assert len((await anext(aiter(member.batches()))).records) == 2
    assert ledger.commits == [(2, "")]


async def test_a_pause_of_everything_holds_for_what_is_assigned_later() -> None:
    member = consumer(Ledger(), Told())
    member.pause()
    async with member:
        first = asyncio.ensure_future(anext(member))
        assert not (await asyncio.wait([first], timeout=0.05))[0]
        member.resume()
        assert (await first).offset == 0


async def test_of_a_pause_of_everything_only_what_is_named_is_resumed() -> None:
    async with consumer(Ledger(), Told()) as member:
        assert (await anext(member)).offset == 0
        member.pause()
        member.resume(("orders", 1))
        second = asyncio.ensure_future(anext(member))
        assert not (await asyncio.wait([second], timeout=0.05))[0]
        member.resume(KEY)
        assert (await second).offset == 1
