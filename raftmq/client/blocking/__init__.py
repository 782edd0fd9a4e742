"""The client for applications without an event loop. It runs the asynchronous client on a background thread.

    with raftmq.blocking.connect("127.0.0.1:9401") as client:
        client.sync.admin.create_topic("orders", partitions=3)
        with client.producer("orders") as producer:
            receipt = producer.send(b"hello", key=b"customer-7")
        with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
            for record in consumer:
                print(record.value)

Every method runs a coroutine of the asynchronous client on that thread and waits for it. So the parameters, errors and
guarantees are those of the asynchronous method with the same name. A client can be shared between threads.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial, wraps
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Literal,
    NamedTuple,
    Self,
    Unpack,
    cast,
    overload,
)

from raftmq.client.blocking.admin import BlockingMessage, Facade, WaitingParts, eager, waited
from raftmq.client.blocking.delivery_callbacks import Deliveries
from raftmq.client.blocking.delivery_callbacks import DeliveryCallback as DeliveryCallback
from raftmq.client.blocking.futures import with_thread_future
from raftmq.client.blocking.table import BlockingTable, WithTables
from raftmq.client.blocking.transactions import BlockingTransaction
from raftmq.client.callbacks import is_async
from raftmq.client.client import Client
from raftmq.client.client import connect as connect_async
from raftmq.client.consuming.commits import RebalanceCallback
from raftmq.client.consuming.consumer import Consumer, Start, Until
from raftmq.client.consuming.group_consumer import GroupConsumer
from raftmq.client.consuming.group_options import GroupOptions as _GroupOptions
from raftmq.client.consuming.membership import Partition
from raftmq.client.net.event_loop import LoopThread, Waited, refuse_after_fork
from raftmq.client.net.protobuf_conversion import in_range
from raftmq.client.producing.producer import Producer
from raftmq.client.queues.worker import AckReceipt, QueueWorker
from raftmq.client.queues.worker import QueueMessage as QueueMessage  # programs import it from here, too
from raftmq.client.types import Acks, ConsumedBatch, ConsumedRecord, Headers, Isolation, NewRecord, RecordReceipt
from raftmq.errors import InvalidArgument, Overloaded, RaftmqError

POSTED_BYTES_MAX = 64 * 1024 * 1024


def _blocking_factory[**P, Made: Facade[Any]](
    method: Callable[Concatenate[Client, P], Any], facade: Callable[[LoopThread, Any], Made]
) -> Callable[Concatenate[BlockingClient, P], Made]:
    """Return a blocking method that calls the client's `method` and wraps the new object in `facade`."""

    @wraps(method)
    def call(client: BlockingClient, /, *args: P.args, **kwargs: P.kwargs) -> Made:
        async def make() -> Any:
            return method(client._inner, *args, **kwargs)

        return facade(client._thread, client._thread.run(make()))

    return call


RECORD_OVERHEAD_BYTES, HEADER_OVERHEAD_BYTES = 32, 16
"""The overhead that is counted for each posted record and for each of its headers, in addition to their bytes."""


class _PostedRecord(NamedTuple):
    value: bytes | None
    key: bytes | None
    partition: int | None
    headers: Headers
    timestamp_ms: int | None
    on_delivery: DeliveryCallback | None
    size: int
    context: object


class BlockingProducer(Facade[Producer]):
    """The blocking version of `Producer`. It adds `post`, which never blocks.

    `enqueue` and `enqueue_batch` return a ``concurrent.futures.Future``, whose callbacks must not block.
    """

    _what = "producer"
    send = waited(Producer.send)
    send_batch = waited(Producer.send_batch)
    enqueue = waited(with_thread_future(Producer.enqueue))
    enqueue_batch = waited(with_thread_future(Producer.enqueue_batch))

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def buffered_bytes(self) -> int:
        """The total size of the records that are not yet acknowledged or failed, including those queued by `post`."""
        with self._lock:
            return max(self._posted_bytes, self._inner.buffered_bytes)

    def __init__(self, thread: LoopThread, inner: Producer) -> None:
        super().__init__(thread, inner)
        self._posted_records: deque[_PostedRecord] = deque()
        self._lock = threading.Lock()
        self._posted_bytes = 0
        """The counted size of the records in `_posted_records`, and of those passed to the producer that have no result
        yet.
        """
        self._enqueue_task: asyncio.Task[None] | None = None
        self._delivery_callbacks = Deliveries(inner.topic, thread)

    def post(
        self,
        value: bytes | None,
        key: bytes | None = None,
        partition: int | None = None,
        headers: Headers = (),
        timestamp_ms: int | None = None,
        on_delivery: DeliveryCallback | None = None,
    ) -> None:
        """Queue a record and return immediately, even if the cluster is unreachable.

        `on_delivery` is called with the record's receipt, or with its error and outcome. Without a callback, errors
        that can be detected locally are raised (InvalidArgument, MessageTooLarge, UnknownPartition), and later errors
        are logged to ``raftmq.producer``.

        Raises Overloaded, without queueing the record, if `POSTED_BYTES_MAX` bytes are already waiting.
        """
        if not self._thread.is_here:
            refuse_after_fork()
        if not self._open:
            raise RuntimeError("the producer is not open: use it inside `with`, or after `open`")
        self._thread.raise_exit()
        if on_delivery is None:
            self._inner._validate_record(value, key, partition, headers, timestamp_ms)
        size = len(value or b"") + len(key or b"") + RECORD_OVERHEAD_BYTES
        size += sum(len(name) + len(content) + HEADER_OVERHEAD_BYTES for name, content in headers)
        posted = _PostedRecord(
            value, key, partition, headers, timestamp_ms, on_delivery, size, self._inner._capture_trace_context()
        )
        with self._lock:
            if self._posted_bytes + size > POSTED_BYTES_MAX:
                raise Overloaded(
                    f"the send buffer is full: {self._posted_bytes} bytes are waiting to be delivered", field="value"
                )
            self._posted_bytes += size
            self._posted_records.append(posted)
            first = len(self._posted_records) == 1
        if first:
            self._thread.soon(self._start_enqueue_task)

    def flush(self) -> None:
        """Send all queued records, and wait until every delivery callback has been called. See `Producer.flush`."""
        self._client_thread.run(self._flush())

    def __exit__(self, *raised: Any) -> None:
        try:
            if self._client_thread.is_here:
                self.flush()
        except SystemExit:  # raised by a callback; the other records are still delivered
            self.flush()
            raise
        finally:
            super().__exit__(*raised)

    # -- on the client's thread

    def _start_enqueue_task(self) -> None:
        if self._enqueue_task is None or self._enqueue_task.done():
            self._enqueue_task = asyncio.create_task(self._enqueue_posted(), name="raftmq-posts")

    async def _enqueue_posted(self) -> None:
        """Pass the records that `post` queued to the producer in order, waiting for buffer space when necessary."""
        while self._posted_records:
            posted = self._posted_records[0]
            try:
                receipt = await self._inner._enqueue_in_trace_context(posted.context, *posted[:5])
            except RaftmqError as error:
                self._report_delivery(posted, error)
            except Exception as error:  # noqa: BLE001  such as a value that is not bytes: the next records are still sent
                self._report_delivery(posted, InvalidArgument(f"{error!r}", field="value"))
            else:
                receipt.add_done_callback(partial(self._on_receipt, posted))
            self._posted_records.popleft()

    def _on_receipt(self, posted: _PostedRecord, receipt: asyncio.Future[RecordReceipt]) -> None:
        error = receipt.exception()
        assert error is None or isinstance(error, RaftmqError)
        self._report_delivery(posted, receipt.result() if error is None else error)

    def _report_delivery(self, posted: _PostedRecord, end: RecordReceipt | RaftmqError) -> None:
        self._delivery_callbacks.tell(posted.on_delivery, end, partial(self._release_posted_bytes, posted.size))

    def _release_posted_bytes(self, size: int) -> None:
        with self._lock:
            self._posted_bytes -= size

    async def _flush(self) -> None:
        while True:
            if self._enqueue_task is not None and not self._enqueue_task.done():
                await asyncio.wait({self._enqueue_task})
            await self._inner.flush()
            await self._delivery_callbacks.end()
            with self._lock:
                if not self._posted_bytes:
                    return
            # Callbacks of records that have just been acknowledged are called in the loop's next pass.
            await asyncio.sleep(0)


class BlockingConsumer(Facade[Consumer]):
    """The blocking version of `Consumer`. Iterate over it to get records."""

    _what = "consumer"

    def __init__(self, thread: LoopThread, inner: Consumer) -> None:
        super().__init__(thread, inner)
        self._records: Iterator[ConsumedRecord] = iter(())
        self._batches = Waited(lambda: self._thread, self._take_next_batch)
        self._positions: dict[int, int] = {}

    async def _take_next_batch(self) -> ConsumedBatch | None:
        batch = await self._inner.next_batch()
        if batch is not None:
            self._positions[batch.partition] = batch.next_offset
        return batch

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def partitions(self) -> tuple[int, ...]:
        return self._inner.partitions

    def position(self, partition: int) -> int:
        """Return the offset of the next record that iteration yields for `partition`. Raises UnknownPartition."""
        position = self._inner.position(partition)
        return self._positions.get(partition, position)

    def trimmed(self, partition: int) -> int:
        """Return how many offsets were skipped because their records were deleted, for example by retention, before
        they were read. See `Consumer.trimmed`.
        """
        return self._inner.trimmed(partition)

    def processing(self, work: ConsumedRecord | ConsumedBatch) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return self._inner.processing(work)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ConsumedRecord:
        record = next(self._records, None)
        while record is None:
            batch = next(self._batches)
            self._positions[batch.partition] = batch.records[0].offset
            self._records = iter(batch.records)
            record = next(self._records)
        self._positions[record.partition] = record.offset + 1
        return record

    def batches(self) -> Iterator[ConsumedBatch]:
        """Iterate over batches instead of records, which is much cheaper per record. Do not mix the two iterations."""
        return self._batches


class BlockingGroupConsumer(Facade[GroupConsumer]):
    """The blocking version of `GroupConsumer`. Iteration ends when another thread closes the consumer.

    A record counts as processed once the application asks for the next one. Callbacks run on their own threads, and may
    use the consumer and the client.
    """

    _what = "consumer"
    commit = waited(GroupConsumer.commit)

    def __init__(self, thread: LoopThread, inner: GroupConsumer) -> None:
        super().__init__(thread, inner)
        self._records = Waited(lambda: self._thread, self._take_next_record)
        self._batches = Waited(lambda: self._thread, inner.next_batch)

    async def _take_next_record(self) -> ConsumedRecord | None:
        return await anext(self._inner, None)

    def __exit__(self, *raised: Any) -> None:
        if self._records.has_unseen or self._batches.has_unseen:
            self.close()  # the program has not received the record that the consumer returned last
        super().__exit__(*raised)

    def close(self) -> None:
        """Close the consumer from any thread. See `GroupConsumer.close`.

        A record that is still being processed will be redelivered. The last record counts as processed only if the
        application leaves the ``with`` block without an exception.
        """
        self._open = False
        if self._client_thread.is_here:
            self._client_thread.run(self._inner.close())

    @property
    def topics(self) -> tuple[str, ...]:
        return self._inner.topics

    @property
    def group(self) -> str:
        return self._inner.group

    @property
    def member_id(self) -> str:
        return self._inner.member_id

    @property
    def assignment(self) -> tuple[Partition, ...]:
        """The (topic, partition) pairs that this consumer currently reads."""
        return self._inner.assignment

    def position(self, topic: str, partition: int) -> int:
        """Return the offset after the last processed record. See `GroupConsumer.position`."""
        return self._inner.position(topic, partition)

    def trimmed(self, topic: str, partition: int) -> int:
        """Return how many records were deleted, for example by retention, before this consumer could read them. See
        `GroupConsumer.trimmed`.
        """
        return self._inner.trimmed(topic, partition)

    def pause(self, *partitions: Partition) -> None:
        """Stop returning records from these partitions, or from all. See `GroupConsumer.pause`."""
        self._client_thread.soon(partial(self._inner.pause, *partitions))

    def resume(self, *partitions: Partition) -> None:
        """Resume returning records from these partitions, or from all. See `GroupConsumer.resume`."""
        self._client_thread.soon(partial(self._inner.resume, *partitions))

    def processing(self, work: ConsumedRecord | ConsumedBatch) -> AbstractContextManager[object]:
        """Return a context manager that traces the processing of a record or batch. See `Consumer.processing`."""
        return self._inner.processing(work)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> ConsumedRecord:
        return next(self._records)

    def batches(self) -> Iterator[ConsumedBatch]:
        """Iterate over batches instead of records. A batch counts as processed as a whole. Do not mix the two
        iterations."""
        return self._batches


class BlockingWorker(Facade[QueueWorker]):
    """The blocking version of `QueueWorker`. Iteration yields each message as a `BlockingMessage`."""

    _what = "worker"

    def __init__(self, thread: LoopThread, inner: QueueWorker) -> None:
        super().__init__(thread, inner)
        self._messages = Waited(lambda: self._thread, self._take_next_message)

    @property
    def topic(self) -> str:
        return self._inner.topic

    @property
    def group(self) -> str:
        return self._inner.group

    def get(self, timeout_ms: int) -> BlockingMessage | None:
        """Return the next message, or None if none arrives within `timeout_ms`."""
        message = self._thread.run(self._inner.get(timeout_ms))
        return None if message is None else BlockingMessage(self._thread, message)

    def run(
        self,
        handle: Callable[[BlockingMessage], object] | Callable[[QueueMessage], Awaitable[object]],
        *,
        concurrency: int = 1,
    ) -> None:
        """Pass every message to `handle` until `close` is called. See `QueueWorker.run`.

        This is much faster than a loop over messages. `handle` runs on `concurrency` threads, and may call the client,
        including `close`.

        An ``async def`` handler runs in the client's event loop, receives a `QueueMessage`, and must not block.
        """
        thread = self._thread
        function = cast(Callable[[object], object], handle)
        in_range(1, 2**31 - 1, concurrency=concurrency)

        async def call(message: QueueMessage) -> None:
            result = await thread.aside(partial(function, BlockingMessage(thread, message)), pool)
            if inspect.isawaitable(result):
                await result

        with ThreadPoolExecutor(concurrency, thread_name_prefix="raftmq-worker") as pool:
            thread.run(self._inner.run(function if is_async(function) else call, concurrency=concurrency))

    if TYPE_CHECKING:

        def ack_and_publish(
            self,
            messages: Sequence[BlockingMessage],
            records: Sequence[NewRecord],
            *,
            processed_keys: Sequence[bytes] = (),
            acks: Acks = Acks.ALL,
        ) -> AckReceipt: ...

    else:

        def ack_and_publish(self, messages: Sequence[BlockingMessage], *args: Any, **kwargs: Any) -> AckReceipt:
            """Atomically acknowledge messages and publish records. See `QueueWorker.ack_and_publish`."""
            held = [message.inner for message in messages]
            return self._thread.run(self._inner.ack_and_publish(held, *args, **kwargs))

    def __iter__(self) -> Iterator[BlockingMessage]:
        return self._messages

    async def _take_next_message(self) -> BlockingMessage | None:
        message = await anext(self._inner, None)
        return None if message is None else BlockingMessage(self._client_thread, message)


_CALLBACKS: tuple[Literal["on_assigned", "on_revoked", "on_lost"], ...] = ("on_assigned", "on_revoked", "on_lost")


def _wrap_in_own_thread(thread: LoopThread, callback: RebalanceCallback) -> RebalanceCallback:
    """Wrap a rebalance callback so that it runs on its own thread, and cannot block the client's event loop.

    Coroutine functions and returned awaitables still run on the event loop.
    """

    async def call(partitions: Sequence[Partition]) -> None:
        result = callback(partitions) if is_async(callback) else await thread.aside(partial(callback, partitions))
        if inspect.isawaitable(result):
            await result

    return call


class BlockingClient(WithTables):
    """A blocking connection to a cluster. Create it with `connect`, and use it in a ``with`` block."""

    producer = _blocking_factory(Client.producer, BlockingProducer)
    _reader = _blocking_factory(Client.topic_consumer, BlockingConsumer)
    _member = _blocking_factory(Client.group_consumer, BlockingGroupConsumer)
    queue = _blocking_factory(Client.queue, BlockingWorker)
    list_offsets = waited(Client.list_offsets)
    send_once = waited(Client.send_once)
    publish = waited(Client.publish)
    publish_batch = waited(Client.publish_batch)
    request = waited(Client.request)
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

    @overload
    def consumer(
        self,
        topic: str,
        *,
        start: Start | None = None,
        partitions: Sequence[int] | None = None,
        until: Until | None = None,
        on_trimmed: Literal["error", "earliest"] = "error",
        isolation: Isolation = Isolation.COMMITTED,
        max_bytes: int = 1024 * 1024,
        max_wait_ms: int = 30_000,
        prefetch_bytes: int = 4 * 1024 * 1024,
        unavailable_timeout_ms: int = 120_000,
        rack: str = "",
    ) -> BlockingConsumer: ...

    @overload
    def consumer(
        self, topic: str | Sequence[str], *, group: str, **options: Unpack[_GroupOptions]
    ) -> BlockingGroupConsumer: ...

    @wraps(Client.topic_consumer, assigned=())
    def consumer(self, topic: Any, *, group: str | None = None, **options: Any) -> Any:
        """Create a standalone consumer or, with `group`, a member of a consumer group. See `Client.consumer`."""
        return self._reader(topic, **options) if group is None else self.group_consumer(topic, group, **options)

    def group_consumer(
        self, topics: str | Sequence[str], group: str, **options: Unpack[_GroupOptions]
    ) -> BlockingGroupConsumer:
        """Create a member of a consumer group. See `Client.group_consumer`.

        The callbacks may make blocking calls to the consumer and the client, for example to commit.
        """
        for name in _CALLBACKS:
            callback = options.get(name)
            if callback is not None:
                options[name] = _wrap_in_own_thread(self._thread, callback)
        return self._member(topics, group, **options)

    def transaction(
        self,
        id: str,
        consumer: BlockingGroupConsumer | None = None,
        *,
        timeout_ms: int = 60_000,
        compression: Literal["none", "zstd", "lz4"] = "none",
    ) -> BlockingTransaction:
        """Create a transaction for a ``with`` block. See `Client.transaction`."""
        inner: Any = getattr(consumer, "_inner", consumer)
        made = self._inner.transaction(id, inner, timeout_ms=timeout_ms, compression=compression)
        reading = () if consumer is None else (consumer._records, consumer._batches)
        return BlockingTransaction(self._thread, made, reading)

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
        try:
            self._thread.run(self._inner.__aenter__())
        except BaseException:
            self._thread.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and stop the background thread. Close producers and consumers first.

        In a child process after fork(), this does nothing, because the connections and the thread belong to the parent.
        """
        if not self._thread.is_here:
            return
        try:
            self._thread.run(self._inner.close())
        finally:
            self._thread.stop()


def _blocking_connect[**P](method: Callable[P, Client]) -> Callable[P, BlockingClient]:
    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> BlockingClient:
        return BlockingClient(method(*args, **kwargs))

    return call


connect = _blocking_connect(connect_async)
"""Create a blocking client for a ``with`` block. It takes the same arguments as `raftmq.connect`."""

__all__ = [
    "BlockingClient",
    "BlockingConsumer",
    "BlockingGroupConsumer",
    "BlockingMessage",
    "BlockingProducer",
    "BlockingTable",
    "BlockingTransaction",
    "BlockingWorker",
    "DeliveryCallback",
    "connect",
]
