"""Provides `connect` and the `BlockingClient` that it returns."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Coroutine, Sequence
from contextlib import nullcontext
from functools import partial, wraps
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    Self,
    Unpack,
    overload,
)

from raftmq.client.blocking.admin import WaitingParts, eager
from raftmq.client.blocking.consumers import BlockingConsumer, BlockingGroupConsumer
from raftmq.client.blocking.facade import waited
from raftmq.client.blocking.loop_thread import LoopThread, run_in_thread
from raftmq.client.blocking.producer import BlockingProducer
from raftmq.client.blocking.requester import BlockingRequester
from raftmq.client.blocking.stop import for_event_loop
from raftmq.client.blocking.table import WithTables
from raftmq.client.blocking.transactions import BlockingTransaction
from raftmq.client.blocking.worker import BlockingWorker
from raftmq.client.callbacks import is_async
from raftmq.client.client import Client
from raftmq.client.client import connect as connect_async
from raftmq.client.consuming.commits import RebalanceCallback
from raftmq.client.consuming.consumer import Start, Until
from raftmq.client.consuming.group_options import GroupOptions as _GroupOptions
from raftmq.client.consuming.membership import Partition
from raftmq.client.handling import service
from raftmq.client.handling.functions import Hook
from raftmq.client.handling.jobs import Job
from raftmq.client.handling.stopping import RunUntil, stop_on_signals
from raftmq.client.options import ProducerOptions, QueueOptions, RequestOptions
from raftmq.client.queues.message import QueueMessage as QueueMessage
from raftmq.client.times import Duration, to_ms
from raftmq.client.types import ConsumedRecord, Isolation, Value
from raftmq.client.values import UNTYPED

if TYPE_CHECKING:
    from typing_extensions import TypeForm


_CALLBACKS: tuple[Literal["on_assigned", "on_revoked", "on_lost"], ...] = ("on_assigned", "on_revoked", "on_lost")


def _wrap_in_own_thread(callback: RebalanceCallback) -> RebalanceCallback:
    """Wrap a rebalance callback so that it runs on its own thread, and cannot block the client's event loop.

    Coroutine functions and returned awaitables still run on the event loop.
    """

    async def call(partitions: Sequence[Partition]) -> None:
        result = callback(partitions) if is_async(callback) else await run_in_thread(partial(callback, partitions))
        if inspect.isawaitable(result):
            await result

    return call


class BlockingClient(WithTables):
    """A blocking connection to a cluster. Create it with `connect`, and use it in a ``with`` block."""

    ping = waited(Client.ping)
    list_offsets = waited(Client.list_offsets)
    send_once = waited(Client.send_once)
    publish = waited(Client.publish)
    publish_batch = waited(Client.publish_batch)
    reply = waited(Client.reply)

    def __init__(self, client: Client) -> None:
        self._inner = client
        self._thread = LoopThread()
        self.sync = WaitingParts(client, self._thread)
        """The blocking administration APIs: ``admin``, ``cluster``, ``connections``, ``exchanges``, ``groups``,
        ``monitoring``, ``queues``, ``plans``, ``policies``, ``transactions`` and ``users``. For example,
        ``client.sync.admin.create_topic("orders")``
        waits for its result."""
        self.admin = eager(client.admin, "admin", self._thread)
        """The API for coroutines that you pass to `run`. Anywhere else, a call runs at once, raises its error, and
        returns a finished awaitable, from which `run` gets the result. The same applies to the next five attributes."""
        self.cluster = eager(client.cluster, "cluster", self._thread)
        self.connections = eager(client.connections, "connections", self._thread)
        self.exchanges = eager(client.exchanges, "exchanges", self._thread)
        self.groups = eager(client.groups, "groups", self._thread)
        self.queues = eager(client.queues, "queues", self._thread)

    def producer[V = Value](
        self, topic: str, *, value: TypeForm[V] = UNTYPED, **options: Unpack[ProducerOptions]
    ) -> BlockingProducer[V]:
        """Create a producer for one topic. See `Client.producer`."""
        return BlockingProducer(self._thread, self._make(lambda: self._inner.producer(topic, value=value, **options)))

    def queue[V = bytes | None](
        self, topic: str, group: str, *, value: TypeForm[V] = UNTYPED, **options: Unpack[QueueOptions]
    ) -> BlockingWorker[V]:
        """Create a consumer for a work queue. See `Client.queue`."""
        return BlockingWorker(self._thread, self._make(lambda: self._inner.queue(topic, group, value=value, **options)))

    @overload
    def consumer[V = bytes | None](
        self,
        topic: str,
        *,
        value: TypeForm[V] = UNTYPED,
        start: Start | None = None,
        partitions: Sequence[int] | None = None,
        until: Until | None = None,
        on_trimmed: Literal["error", "earliest"] = "error",
        isolation: Isolation = Isolation.COMMITTED,
        max_bytes: int = 1024 * 1024,
        max_wait_ms: Duration = 30_000,
        prefetch_bytes: int = 4 * 1024 * 1024,
        unavailable_timeout_ms: Duration = 120_000,
        rack: str = "",
    ) -> BlockingConsumer[V]: ...

    @overload
    def consumer[V = bytes | None](
        self,
        topic: str | Sequence[str],
        *,
        group: str,
        value: TypeForm[V] = UNTYPED,
        **options: Unpack[_GroupOptions],
    ) -> BlockingGroupConsumer[V]: ...

    @wraps(Client.topic_consumer, assigned=())
    def consumer(self, topic: Any, *, group: str | None = None, **options: Any) -> Any:
        """Create a standalone consumer or, with `group`, a member of a consumer group. See `Client.consumer`."""
        if group is not None:
            return self.group_consumer(topic, group, **options)
        return BlockingConsumer(self._thread, self._make(lambda: self._inner.topic_consumer(topic, **options)))

    def group_consumer[V = bytes | None](
        self,
        topics: str | Sequence[str],
        group: str,
        *,
        value: TypeForm[V] = UNTYPED,
        **options: Unpack[_GroupOptions],
    ) -> BlockingGroupConsumer[V]:
        """Create a member of a consumer group. See `Client.group_consumer`.

        The callbacks may make blocking calls to the consumer and the client, for example to commit.
        """
        for name in _CALLBACKS:
            callback = options.get(name)
            if callback is not None:
                options[name] = _wrap_in_own_thread(callback)
        return BlockingGroupConsumer(
            self._thread, self._make(lambda: self._inner.group_consumer(topics, group, value=value, **options))
        )

    def transaction(
        self,
        id: str | None = None,
        consumer: BlockingGroupConsumer[Any] | None = None,
        *,
        timeout_ms: Duration = 60_000,
        compression: Literal["none", "zstd", "lz4"] = "none",
    ) -> BlockingTransaction:
        """Create a transaction for a ``with`` block. See `Client.transaction`."""
        inner: Any = getattr(consumer, "_inner", consumer)
        made = self._inner.transaction(id, inner, timeout_ms=timeout_ms, compression=compression)
        return BlockingTransaction(self._thread, made)

    def request[R = bytes | None](
        self,
        value: Value,
        *,
        reply_to: str | None = None,
        reply: TypeForm[R] = UNTYPED,
        **options: Unpack[RequestOptions],
    ) -> ConsumedRecord[R]:
        """Send a request, and return the first reply. See `Client.request`."""
        return self._thread.run(self._inner.request(value, reply_to=reply_to, reply=reply, **options))

    def requester(self, reply_to: str | None = None) -> BlockingRequester:
        """Create a requester for a ``with`` block. See `Client.requester`."""
        return BlockingRequester(self._thread, self._inner.requester(reply_to))

    def serve(
        self,
        *jobs: Job,
        grace_ms: Duration = 25_000,
        around: Hook | None = None,
        stop: threading.Event | None = None,
        until: RunUntil = None,
    ) -> None:
        """Run jobs until SIGTERM or Ctrl-C, and then stop them gracefully. See `Client.serve`."""
        loop = self._thread.mailbox.loop
        with stop_on_signals(loop) if stop is None else nullcontext(for_event_loop(stop)) as stopping:
            self._thread.run(service.serve(jobs, to_ms(grace_ms), around, stopping, until))

    def _make[Made](self, factory: Callable[[], Made]) -> Made:
        """Create an object of the asynchronous client on that client's thread."""

        async def make() -> Made:
            return factory()

        return self._thread.run(make())

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return self._thread.run

    def run[R](self, work: Coroutine[Any, Any, R]) -> R:
        """Run a coroutine of the client, and wait for its result."""
        return self._thread.run(work)

    @property
    def cluster_id(self) -> str:
        return self._inner.cluster_id

    def time_ms(self) -> int:
        """Return the cluster's time in milliseconds since the Unix epoch. See `Client.time_ms`."""
        return self._inner.time_ms()

    def open(self) -> Self:
        """Connect without a ``with`` block. Call `close` when you are done."""
        return self.__enter__()

    def __enter__(self) -> Self:
        if self._inner._metadata.is_lazy:
            return self
        try:
            self._thread.run(self._inner.__aenter__())
        except BaseException:
            self._thread.stop()
            raise
        return self

    def __exit__(self, *raised: Any) -> None:
        if not self._thread.is_running:
            return
        try:
            self._thread.run(self._inner.__aexit__(*raised))
        finally:
            self._thread.stop()

    def close(self) -> None:
        """Close the client and stop the background thread. See `Client.close`.

        In a child process after fork(), this does nothing, because the connections and the thread belong to the parent.
        """
        self.__exit__(None, None, None)


def _blocking_connect[**P](method: Callable[P, Client]) -> Callable[P, BlockingClient]:
    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> BlockingClient:
        return BlockingClient(method(*args, **kwargs))

    return call


connect = _blocking_connect(connect_async)
"""Create a blocking client for a ``with`` block. It takes the same arguments as `raftmq.connect`."""
