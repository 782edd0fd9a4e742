"""Tests that a partition that is unavailable, or trimmed past the committed offset, does not block a group's other
partitions."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from raftmq.client.completion.open_objects import OpenObjects
from raftmq.client.consuming import group_member
from raftmq.client.consuming.commits import GroupSettings, OwnedPartition, starting_offsets
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.group_options import group_consumer as member_of
from raftmq.client.net.router import Router
from raftmq.client.types import ConsumedBatch, PartitionOffsets
from raftmq.errors import CorruptBatch, NoLeader, OffsetOutOfRange, RaftmqError
from raftmq.v1 import groups_pb2
from tests.client.fake_group import Coordinator, Fetcher, PartitionListener, consumer

SILENT = ("orders", 1)


class TwoPartitionCoordinator(Coordinator):
    """Assigns two partitions."""

    async def call_once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        answer = await super().call_once(method, request, timeout_ms=timeout_ms)
        if isinstance(answer, groups_pb2.FetchOffsetsResponse):
            answer.offsets.add(topic="orders", partition=1)
        return answer

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        answer = await super()._heartbeat(request, is_expelled)
        answer.assigned[0].partitions.append(1)
        return answer


class FailingFetcher(Fetcher):
    """A fetcher whose partition 1 raises an error until it has been started three times."""

    error: RaftmqError = NoLeader("no quorum")
    begun = 0
    others_answer = True

    def __init__(self, topic: str, partition: int, *_: object, start: int, on_change: Callable[[], None], **__: object):
        super().__init__(topic, partition, start=start, on_change=on_change)
        self._is_failing = partition == 1

    def start(self) -> None:
        type(self).begun += self._is_failing
        super().start()

    def take(self) -> ConsumedBatch:
        if self._is_failing and type(self).begun < 3:
            raise self.error
        return super().take()

    def has_answered(self, _since: float) -> bool:
        return self.others_answer


@pytest.fixture
def both(monkeypatch: pytest.MonkeyPatch) -> GroupConsumer:
    fetcher = type("Fresh", (FailingFetcher,), {})
    monkeypatch.setattr(group_member, "PartitionFetcher", fetcher)
    member = consumer(TwoPartitionCoordinator(), PartitionListener())
    member._fetch_settings = cast(FetchSettings, type("Settings", (), {"unavailable_timeout_ms": 120_000}))
    return member


async def test_unavailable_partition_is_logged_while_other_partitions_are_read(
    both: GroupConsumer, caplog: pytest.LogCaptureFixture
) -> None:
    async with both as member:
        read = {(await anext(member)).partition for _ in range(5)}
        assert 0 in read
        assert "nothing could be read from orders/1 for 120 s" in caplog.text


@pytest.mark.parametrize(("error", "others_answer"), [(NoLeader("no quorum"), False), (CorruptBatch("rotten"), True)])
async def test_group_consumer_raises_on_a_corrupt_batch_or_when_no_partition_is_readable(
    both: GroupConsumer, monkeypatch: pytest.MonkeyPatch, error: RaftmqError, others_answer: bool
) -> None:
    monkeypatch.setattr(FailingFetcher, "error", error)
    monkeypatch.setattr(FailingFetcher, "others_answer", others_answer)
    async with both as member:
        with pytest.raises(type(error)):
            async for _ in member:
                pass


def test_group_consumer_skips_trimmed_records_by_default() -> None:
    router = cast(Router, None)
    assert member_of(router, None, OpenObjects(), ("t",), "g", None)._fetch_settings.skip_trimmed
    assert not member_of(
        router, None, OpenObjects(), ("t",), "g", None, on_trimmed="error"
    )._fetch_settings.skip_trimmed


class TrimmedFetcher(Fetcher):
    """A fetcher whose records have all been deleted. The next record will have the offset `passed_to`."""

    passed_to = 9

    def take(self) -> Any:
        return None


def test_group_consumer_position_skips_offsets_that_were_deleted_by_retention() -> None:
    """The gap must not be reported again, even if no later record has advanced the position."""
    owned = OwnedPartition(SILENT, cast(Any, TrimmedFetcher("orders", 1, start=2, on_change=lambda: None)), done=2)
    assert not owned.fill()
    assert owned.done == 9


async def test_auto_offset_reset_latest_starts_at_the_end_offsets_recorded_when_the_consumer_opened(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def bounds(_router: object, _topic: str, numbers: list[int], *, found: Any, **_: object) -> None:
        found.update({number: PartitionOffsets(number, 0, 30, 1, group_start_offset=4) for number in numbers})

    monkeypatch.setattr("raftmq.client.consuming.commits.list_offsets", bounds)
    settings = GroupSettings("after", 1, "latest", 60_000, 0)
    wanted = {("orders", number): 7 for number in range(3)} | {("lines", 0): 8}
    ends = {7: {0: 20, 1: None}}
    starts = await starting_offsets(cast(Router, None), settings, {}, wanted, ends)
    assert starts == {
        ("orders", 0): 20,
        ("orders", 1): 30,  # nobody could say where it ended
        ("orders", 2): 4,  # made since
        ("lines", 0): 4,
    }
    strict = GroupSettings("after", 1, "error", 60_000, 0)
    with pytest.raises(OffsetOutOfRange):
        await starting_offsets(cast(Router, None), strict, {}, wanted)
