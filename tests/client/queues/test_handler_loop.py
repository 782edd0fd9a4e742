"""Tests `QueueWorker.run`, which runs handlers concurrently, and the requests that it sends."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftmq.client.queues import acknowledgements
from raftmq.client.queues.message import QueueMessage
from raftmq.common import grpc_status
from raftmq.errors import LeaseExpired, RaftmqError, Unavailable
from raftmq.v1 import queue_pb2
from tests.support.client.leases import Partition, until


class PiggybackPartition(Partition):
    """A partition that accepts acknowledgements in receive requests or, like an older node, ignores them."""

    def __init__(self, messages: int) -> None:
        super().__init__(messages)
        self.calls: list[str] = []
        self.failure: RaftmqError | None = None
        """Of the next poll that acknowledges something."""

    async def to_partition(self, topic: str, partition: int, method: Any, request: Any, **more: object) -> Any:
        acks = list(getattr(request, "acks", ()))
        self.calls.append(f"{type(request).__name__.removesuffix('Request')} {len(acks)}")
        if acks and self.failure is not None:
            failure = self.failure
            self.failure = None
            raise failure
        return await super().to_partition(topic, partition, method, request, **more)


async def handled(partition: Partition, most: int, concurrency: int, prefetch: int | None = None) -> list[int]:
    """Run a handler until it has seen `most` messages, and return their offsets."""
    offsets = []
    stop = asyncio.Event()

    async def handle(message: QueueMessage) -> None:
        offsets.append(message.offset)
        if len(offsets) >= most:
            stop.set()

    async with partition.worker(prefetch) as worker:
        await worker.run(handle, concurrency=concurrency, stop=stop)
    return offsets


async def test_worker_piggybacks_acks_on_its_next_receive() -> None:
    partition = PiggybackPartition(40)
    assert await handled(partition, 40, concurrency=10, prefetch=10) == [*range(40)]
    assert partition.calls[:4] == ["Receive 0", "Receive 10", "Receive 10", "Receive 10"]
    assert sorted(partition.acked) == sorted(b"%d" % offset for offset in range(40))


async def test_acks_piggybacked_on_a_failed_receive_are_resent() -> None:
    partition = PiggybackPartition(20)
    partition.failure = Unavailable("the connection broke")
    assert await handled(partition, 20, concurrency=10, prefetch=10) == [*range(20)]
    assert sorted({*partition.acked}) == sorted(b"%d" % offset for offset in range(20))


async def test_acks_that_a_response_does_not_confirm_are_resent() -> None:
    class IgnoresAcks(Partition):
        async def to_partition(self, topic: str, partition: int, method: Any, request: Any, **more: object) -> Any:
            if isinstance(request, queue_pb2.ReceiveRequest):
                request.ClearField("acks")
            return await super().to_partition(topic, partition, method, request, **more)

    partition = IgnoresAcks(40)
    assert await handled(partition, 40, concurrency=10, prefetch=10) == [*range(40)]
    assert sorted(partition.acked) == sorted(b"%d" % offset for offset in range(40))


class SlowToSettle(Partition):
    """A partition that answers no acknowledgement until `settles` is set, and ignores those in receive requests."""

    def __init__(self, messages: int) -> None:
        super().__init__(messages)
        self.settles = asyncio.Event()

    async def to_partition(self, topic: str, partition: int, method: Any, request: Any, **more: object) -> Any:
        if isinstance(request, queue_pb2.AckRequest) or getattr(request, "acks", ()):
            await self.settles.wait()
        return await super().to_partition(topic, partition, method, request, **more)


async def test_queue_worker_handles_the_next_message_without_waiting_for_the_previous_ack() -> None:
    partition = SlowToSettle(3)
    offsets = []
    stop = asyncio.Event()

    async def handle(message: QueueMessage) -> None:
        offsets.append(message.offset)

    async with partition.worker(prefetch=3) as worker:
        running = asyncio.create_task(worker.run(handle, stop=stop))
        await until(lambda: len(offsets) == 3)
        assert partition.acked == []
        stop.set()
        for _ in range(5):
            await asyncio.sleep(0)
        assert not running.done(), "it waits for the acknowledgements"
        partition.settles.set()
        await running
    assert offsets == [0, 1, 2]
    assert sorted(partition.acked) == [b"0", b"1", b"2"]


async def test_rejected_ack_is_logged_and_raised_when_the_worker_closes(caplog: pytest.LogCaptureFixture) -> None:
    partition = Partition(1)
    stop = asyncio.Event()

    async def to_partition(topic: str, _: int, method: Any, request: Any, **more: object) -> Any:
        if isinstance(request, queue_pb2.AckRequest):
            raise RaftmqError("its lease is over")
        return await Partition.to_partition(partition, topic, 0, method, request, **more)

    partition.to_partition = to_partition  # type: ignore[method-assign]

    async def handle(_: QueueMessage) -> None:
        stop.set()

    worker = await partition.worker().__aenter__()
    await worker.run(handle, stop=stop)
    assert "its lease is over" in caplog.text
    with pytest.raises(RaftmqError, match="its lease is over"):
        await worker.close()


async def test_cancelling_the_worker_releases_unfinished_messages() -> None:
    partition = PiggybackPartition(3)
    begun = asyncio.Event()

    async def handle(_: QueueMessage) -> None:
        begun.set()
        await asyncio.Event().wait()

    async with partition.worker() as worker:
        running = asyncio.create_task(worker.run(handle, concurrency=3))
        await begun.wait()
        running.cancel()
        with pytest.raises(asyncio.CancelledError):
            await running
    assert partition.acked == []
    assert sorted(partition.given_back) == [b"0", b"1", b"2"]


async def test_worker_limits_concurrency_and_starts_no_handler_after_stop() -> None:
    partition, working, most, go = PiggybackPartition(9), 0, 0, asyncio.Event()
    stop = asyncio.Event()

    async def handle(_: QueueMessage) -> None:
        nonlocal working, most
        working += 1
        most = max(most, working)
        await go.wait()
        working -= 1

    async with partition.worker() as worker:
        running = asyncio.create_task(worker.run(handle, concurrency=3, stop=stop))
        await until(lambda: working == 3)
        stop.set()
        for _ in range(5):
            await asyncio.sleep(0)
        assert not running.done(), "what was begun ends first"
        go.set()
        await running
        assert (most, len(partition.acked)) == (3, 3)


async def test_queue_worker_run_raises_the_error_of_a_failed_receive_request() -> None:
    partition = Partition(0)

    async def refuse(*_: object, **__: object) -> queue_pb2.ReceiveResponse:
        raise RaftmqError("not here")

    partition.to_partition = refuse  # type: ignore[method-assign]
    async with partition.worker() as worker:
        with pytest.raises(RaftmqError, match="not here"):
            await worker.run(lambda _: asyncio.sleep(0), concurrency=2)


class HighLatencyPartition(PiggybackPartition):
    """A partition that takes several iterations of the event loop to respond."""

    def __init__(self, messages: int) -> None:
        super().__init__(messages)
        self.polls_in_flight = 0

    async def to_partition(self, topic: str, partition: int, method: Any, request: Any, **more: object) -> Any:
        is_poll = isinstance(request, queue_pb2.ReceiveRequest)
        self.polls_in_flight += is_poll
        try:
            for _ in range(20):
                await asyncio.sleep(0)
            return await super().to_partition(topic, partition, method, request, **more)
        finally:
            self.polls_in_flight -= is_poll


async def test_queue_worker_with_a_large_prefetch_refills_half_of_it_at_a_time_while_handlers_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(acknowledgements, "POLL_WAIT_S", 3_600)
    partition = HighLatencyPartition(3_000)
    overlapped = []
    stop = asyncio.Event()

    async def handle(message: QueueMessage) -> None:
        overlapped.append(partition.polls_in_flight)
        assert 3_000 - len(partition.ready) - message.offset <= 600, "the prefetch limit still holds"
        if len(overlapped) == 1_500:
            stop.set()

    async with partition.worker(600) as worker:
        await worker.run(handle, concurrency=600, stop=stop)
    assert set(overlapped[:1_500]) == {1}
    assert partition.calls[:5] == ["Receive 0", "Receive 0", "Receive 300", "Receive 300", "Receive 300"]
    assert partition.acked[:1_500] == [b"%d" % offset for offset in range(1_500)]


async def test_queue_worker_sends_acks_without_waiting_for_a_pending_long_poll() -> None:
    partition = PiggybackPartition(300)
    stop = asyncio.Event()
    respond = asyncio.Event()

    async def to_partition(topic: str, _: int, method: Any, request: Any, **more: object) -> Any:
        if isinstance(request, queue_pb2.ReceiveRequest) and not partition.ready:
            await respond.wait()
        return await PiggybackPartition.to_partition(partition, topic, 0, method, request, **more)

    async def handle(_: QueueMessage) -> None:
        pass

    partition.to_partition = to_partition  # type: ignore[method-assign]
    async with partition.worker(600) as worker:
        running = asyncio.create_task(worker.run(handle, concurrency=600, stop=stop))
        await until(lambda: len(partition.acked) == 300)
        respond.set()
        stop.set()
        await running


async def test_queue_worker_logs_only_the_rejected_acks_of_a_batch(caplog: pytest.LogCaptureFixture) -> None:
    partition = Partition(6)

    async def to_partition(topic: str, _: int, method: Any, request: Any, **more: object) -> Any:
        response = await Partition.to_partition(partition, topic, 0, method, request, **more)
        is_receive = isinstance(request, queue_pb2.ReceiveRequest)
        if b"4" in (tokens := list(request.acks if is_receive else request.tokens)):
            error = grpc_status.to_message(LeaseExpired("the lease has ended"))
            (response.acked if is_receive else response).failures.add(position=tokens.index(b"4"), error=error)
        return response

    partition.to_partition = to_partition  # type: ignore[method-assign]
    with pytest.raises(LeaseExpired):
        await handled(partition, 6, concurrency=3, prefetch=6)
    assert len(partition.acked) == 6
    assert [record.args[0].offset for record in caplog.records if "not acknowledged" in record.message] == [4]
