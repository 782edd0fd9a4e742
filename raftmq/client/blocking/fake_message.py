"""Provides the blocking version of the message with which a test calls a handler."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Literal

from raftmq.client.blocking.facade import waited
from raftmq.client.blocking.worker import BlockingMessage
from raftmq.client.queues import fake_message
from raftmq.client.types import ConsumedRecord, Headers, Key, NewRecord, Value


class FakeMessage[V = bytes | None](BlockingMessage[V]):
    """A `BlockingMessage` that a test makes. See `raftmq.FakeMessage`."""

    verdict: Literal["ack", "release", "retry", "park"] | None
    reason: str
    delay_ms: int | None
    replies: list[Value]
    published: list[NewRecord]
    as_record: Callable[[], ConsumedRecord[V]]

    ack_and_publish = waited(fake_message.FakeMessage.ack_and_publish)
    release = waited(fake_message.FakeMessage.release)
    extend = waited(fake_message.FakeMessage.extend)

    def __init__(
        self,
        value: V,
        key: Key = None,
        headers: Headers = (),
        *,
        id: str | None = None,
        attempt: int = 1,
        topic: str = "test",
        group: str = "test",
    ) -> None:
        self._inner = fake_message.FakeMessage(value, key, headers, id=id, attempt=attempt, topic=topic, group=group)

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return _run_without_loop

    def __exit__(self, *raised: Any) -> None:
        _run_without_loop(self._inner._settle_after_block(raised[1]))


def _run_without_loop[R](work: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine that waits for nothing."""
    try:
        while True:
            work.send(None)
    except StopIteration as end:
        result: R = end.value
        return result
