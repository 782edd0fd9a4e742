"""A partition that cannot be read, or not from where a group has come to, holds up none of the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import pytest

from raftmq.client import group_consumer
from raftmq.client._consume.commits import GroupSettings, Owned, starting_offsets
from raftmq.client._consume.fetcher import FetchSettings
from raftmq.client._net.router import Router
from raftmq.client.group_consumer import GroupConsumer
from raftmq.client.groups import group_consumer as member_of
from raftmq.client.types import ConsumedBatch, PartitionOffsets
from raftmq.errors import CorruptBatch, NoLeader, OffsetOutOfRange, RaftmqError
from raftmq.v1 import groups_pb2
from tests.client.fake_group import Coordinator, Fetcher, Told, consumer

SILENT = ("orders", 1)


class Both(Coordinator):
    """Assigns two partitions."""

    async def once(self, method: Any, request: Any, *, timeout_ms: int) -> Any:
        answer = await super().once(method, request, timeout_ms=timeout_ms)
        if isinstance(answer, groups_pb2.FetchOffsetsResponse):
            answer.offsets.add(topic="orders", partition=1)
        return answer

    async def _heartbeat(self, request: groups_pb2.HeartbeatRequest, is_expelled: bool) -> Any:
        answer = await super()._heartbeat(request, is_expelled)
        answer.assigned[0].partitions.append(1)
        return answer


class Failing(Fetcher):
    """Partition 1 ends with an error each time that it is begun."""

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
    fetcher = type("Fresh", (Failing,), {})
    monkeypatch.setattr(group_consumer, "PartitionFetcher", fetcher)
    member = consumer(Both(), Told())
    member._fetch = cast(FetchSettings, type("Settings", (), {"unavailable_timeout_ms": 120_000}))
    return member


async def test_a_partition_that_does_not_answer_is_tried_again_while_others_are_read(
    both: GroupConsumer, caplog: pytest.LogCaptureFixture
) -> None:
    async with both as member:
        read = {(await anext(member)).partition for _ in range(5)}
        assert 0 in read
        assert "nothing could be read from orders/1 for 120 s" in caplog.text


@pytest.mark.parametrize(("error", "others_answer"), [(NoLeader("no quorum"), False), (CorruptBatch("rotten"), True)])
async def test_errors_that_waiting_cannot_fix_are_raised(
    both: GroupConsumer, monkeypatch: pytest.MonkeyPatch, error: RaftmqError, others_answer: bool
) -> None:
    monkeypatch.setattr(Failing, "error", error)
    monkeypatch.setattr(Failing, "others_answer", others_answer)
    async with both as member:
        with pytest.raises(type(error)):
            async for _ in member:
                pass


def test_a_gap_is_an_error_only_for_who_asks_for_it() -> None:
    router = cast(Router, None)
    assert member_of(router, ("t",), "g")._fetch.skip_trimmed
    assert not member_of(router, ("t",), "g", on_trimmed="error")._fetch.skip_trimmed


class Emptied(Fetcher):
    """All that was there was removed: the next record will have this offset."""

    passed_to = 9

    def take(self) -> Any:
        return None


def test_a_gap_that_was_told_of_is_not_missed_again() -> None:
    """Though no record has come since, by which the group would go on."""
    owned = Owned(SILENT, cast(Any, Emptied("orders", 1, start=2, on_change=lambda: None)), done=2)
    assert not owned.fill()
    assert owned.done == 9


async def test_latest_is_the_end_when_the_block_was_entered(monkeypatch: pytest.MonkeyPatch) -> None:
    async def bounds(_router: object, _topic: str, numbers: list[int], *, found: Any, **_: object) -> None:
        found.update({number: PartitionOffsets(number, 0, 30, 1, group_start_offset=4) for number in numbers})

    monkeypatch.setattr("raftmq.client._consume.commits.list_offsets", bounds)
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
