"""Provides `Table`, which keeps the latest value of each key of a topic in memory.

    partitions ──batches──> one task ──> dictionary <── lookups by the application, which never block
                               └────> change notifications

The task reads the whole topic, and then follows it. A record replaces the previous value of its key, and a tombstone
removes the key. So memory grows with the number of keys, not with the number of updates.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from contextlib import suppress
from typing import Any, Self, TypedDict
from weakref import WeakSet

from raftmq.client.callbacks import is_async
from raftmq.client.consuming.consumer import Consumer, list_offsets
from raftmq.client.consuming.fetcher import FetchSettings
from raftmq.client.net.router import Router
from raftmq.client.retry import may_retry_read
from raftmq.client.times import Duration
from raftmq.client.types import ConsumedBatch, ConsumedRecord
from raftmq.errors import InternalError, InvalidArgument, RaftmqError, Unavailable, UnknownTopic

_log = logging.getLogger("raftmq.client.table")

_VALUE = ConsumedRecord._fields.index("value")
RECREATION_POLL_S = 1.0
"""How often a table looks whether its deleted topic exists again."""
TOMBSTONES_MAX = 1_000
"""A table that remembers this many tombstones starts to forget those that it no longer needs."""


class TableOptions(TypedDict, total=False):
    """The options of a table. See `Client.table`."""

    unavailable_timeout_ms: Duration
    rack: str


class Table[K, V](Mapping[K, V]):
    """A read-only mapping from each key of a topic to its latest value.

    Create it with `Client.table`. Entering its ``async with`` block waits until every record acknowledged before then
    has been loaded.

    It supports ``table[key]``, ``in``, ``len``, ``get`` and ``items``. Iteration sees the keys as they were when it
    began. Values are decoded on every access.

    The table survives leader changes and node failures. While the cluster is unavailable, it serves its last known
    values, and it resumes automatically; use `caught_up` to make sure that it is current. After a fatal error, every
    use raises that error. Fatal errors are those of a `Consumer`, and InvalidArgument if the key function cannot
    decode a key. A deleted topic gives UnknownTopic only until it has been created again and loaded.

    Records without a key are ignored. A key can have records in several partitions, if partitions were added or
    producers use different partitioners. The record that was appended last then wins.
    """

    def __init__(
        self,
        topic: str,
        router: Router,
        settings: FetchSettings,
        key: Callable[[bytes], K],
        value: Callable[[bytes], V],
    ) -> None:
        self.topic = topic
        self._router = router
        self._fetch_settings = settings
        self._decode_key: Callable[[bytes], K] = _validate_decoder(key, "key")
        self._decode_value: Callable[[bytes], V] = _validate_decoder(value, "value")
        self._reader = _TableReader(topic, router, settings)
        self._records: dict[K, tuple[Any, ...]] = {}
        """The fields of a `ConsumedRecord` for each key, as a plain tuple. Python's garbage collector scans a plain
        tuple only once, but a named tuple repeatedly.
        """
        self._tombstones: dict[K, ConsumedRecord] = {}
        """Recently read tombstones. An older value of the key may still arrive from a partition that is read later."""
        self._tombstone_cleanup_task: asyncio.Task[None] | None = None
        self._read_task: asyncio.Task[None] | None = None
        self._error: RaftmqError | None = None
        self._reload_ends: Mapping[int, int] = {}
        """The high watermarks up to which a recreated topic is loaded before the table serves it."""
        self._change_iterators: WeakSet[Changes[K, V]] = WeakSet()

    # -- looking things up

    def __getitem__(self, key: K) -> V:
        return self._decode_value(self._latest_records()[key][_VALUE])

    def __contains__(self, key: object) -> bool:
        return key in self._latest_records()

    def __len__(self) -> int:
        return len(self._latest_records())

    def __iter__(self) -> Iterator[K]:
        return iter(self._latest_records().copy())

    def items(self) -> ItemsView[K, V]:
        """Return a snapshot of all keys and values."""
        return self._copy_decoded_values().items()

    def values(self) -> ValuesView[V]:
        """Return a snapshot of all values."""
        return self._copy_decoded_values().values()

    def record(self, key: K) -> ConsumedRecord:
        """Return the latest record for `key`, with its offset, headers and timestamps. Raises KeyError."""
        return ConsumedRecord._make(self._latest_records()[key])

    # -- waiting

    def changes(self) -> Changes[K, V]:
        """Return an iterator over all changes from now on. See `Changes`."""
        self._latest_records()
        changes = Changes(self)
        self._change_iterators.add(changes)
        return changes

    async def caught_up(self) -> None:
        """Wait until the table has every record acknowledged before this call, including this application's own.

        This waits for open transactions in the topic. If a partition is unavailable for `unavailable_timeout_ms`, its
        last error is raised, but the table keeps running.
        """
        self._latest_records()
        ends = await self._reader.high_watermarks()
        self._latest_records()  # raises if the table has failed meanwhile
        await self._reader.has_returned(ends)

    async def close(self) -> None:
        """Stop reading. Iterations over changes end."""
        tasks = [task for task in (self._read_task, self._tombstone_cleanup_task) if task is not None]
        self._read_task = self._tombstone_cleanup_task = None
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        self._reader.wake_offset_waiters(Unavailable("the table is closed"))
        self._wake_change_iterators()
        await self._reader.close()

    async def __aenter__(self) -> Self:
        self._records = {}
        self._tombstones = {}
        self._error = None
        self._reader = _TableReader(self.topic, self._router, self._fetch_settings)
        await self._reader.__aenter__()
        self._read_task = asyncio.create_task(self._read(), name=f"raftmq-table-{self.topic}")
        try:
            await self.caught_up()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # -- inside

    def _latest_records(self) -> dict[K, tuple[Any, ...]]:
        """Return the latest record of each key, or raise the error that stopped the table.

        Any thread may call this and copy the result.
        """
        if self._error is not None:
            raise self._error.copy() from self._error.__cause__
        if self._read_task is None:
            raise RuntimeError("the table is not open: use it inside `async with`")
        return self._records

    def _copy_decoded_values(self) -> dict[K, V]:
        return {key: self._decode_value(record[_VALUE]) for key, record in self._latest_records().copy().items()}

    async def _read(self) -> None:
        """Read and apply batches until the table is closed or a non-retriable error occurs."""
        while True:
            try:
                batch = await self._reader.next_batch()
                if batch is None:
                    return
                self._apply(batch)
                if len(self._tombstones) >= TOMBSTONES_MAX and (
                    self._tombstone_cleanup_task is None or self._tombstone_cleanup_task.done()
                ):
                    self._tombstone_cleanup_task = asyncio.create_task(self._forget_tombstones())
                self._reader.wake_offset_waiters()
            except Exception as error:  # noqa: BLE001  a bug here must reach the program, too
                failure = error
                if not isinstance(failure, RaftmqError):
                    failure = InternalError(f"the table failed: {error!r}")
                    failure.__cause__ = error
                if not may_retry_read(failure):
                    self._error = failure
                    self._reader.wake_offset_waiters(failure)
                    self._wake_change_iterators()
                    if not isinstance(failure, UnknownTopic):
                        return
                    await self._begin_reload()
                    continue
                _log.warning("%s: a partition does not answer, the table may be behind: %s", self.topic, failure)
                self._reader.wake_offset_waiters(failure)

    async def _begin_reload(self) -> None:
        """Wait until the deleted topic is created again, and begin to read it. The error ends once it is loaded."""
        while True:
            await self._reader.close()
            await asyncio.sleep(RECREATION_POLL_S)
            self._reader = _TableReader(self.topic, self._router, self._fetch_settings)
            with suppress(RaftmqError):
                await self._reader.__aenter__()
                self._reload_ends = await self._reader.high_watermarks()
                break
        for changes in self._change_iterators:
            changes.note(self._records)
        self._records = {}
        self._tombstones = {}
        self._reader.on_progress = self._end_reload_if_loaded

    def _end_reload_if_loaded(self) -> None:
        if self._reader.has_reached_offsets(self._reload_ends):
            self._reader.on_progress = None
            self._error = None

    async def _forget_tombstones(self) -> None:
        """Drop tombstones from memory once no older value for their keys can still arrive.

        That is the case when every partition is read up to an end offset that was fetched after the tombstones. If a
        partition does not respond, the next batch starts another attempt.
        """
        with suppress(RaftmqError):
            while len(tombstones := self._tombstones.copy()) >= TOMBSTONES_MAX:
                await self.caught_up()
                self._tombstones = {key: new for key, new in self._tombstones.items() if tombstones.get(key) is not new}

    def _apply(self, batch: ConsumedBatch) -> None:
        records = self._records
        read_key = self._decode_key
        # Only then can a key have records in several partitions.
        have_others = len(self._reader.partitions) > 1
        changed: list[K] = []
        for record in batch.records:
            if record.key is None:
                continue
            try:
                key = read_key(record.key)
            except Exception as error:
                at = f"{record.topic}/{record.partition}@{record.offset}"
                raise InvalidArgument(
                    f"the key {record.key!r} at {at} cannot be decoded: {error!r}", field="key"
                ) from error
            if have_others and self._has_newer_record(key, record):
                continue
            if record.value is not None:
                records[key] = tuple(record)
            else:
                records.pop(key, None)
                if have_others:
                    self._tombstones[key] = record
            changed.append(key)
        for changes in self._change_iterators:
            changes.note(changed)

    def _has_newer_record(self, key: K, record: ConsumedRecord) -> bool:
        """Return whether the table has a newer record for this key from another partition. Within a partition, the
        later record is always newer.
        """
        stored = self._records.get(key)
        newest = self._tombstones.get(key) if stored is None else ConsumedRecord._make(stored)
        return (
            newest is not None
            and newest.partition != record.partition
            and newest.append_time_ms > record.append_time_ms
        )

    def _wake_change_iterators(self) -> None:
        """Wake all change iterators, so that they notice that the table has stopped."""
        for changes in self._change_iterators:
            changes.note(())


class Changes[K, V]:
    """Iterates over the changed keys of a `Table`, each with its new value, or None if the key was removed.

    Repeated changes to a key are coalesced until the application asks for it. So a slow reader never misses a latest
    value, and the backlog never exceeds the number of keys. Iteration ends when the table is closed, and raises the
    table's fatal error.
    """

    def __init__(self, table: Table[K, V]) -> None:
        self._table = table
        self._changed_keys: dict[K, None] = {}
        self._changed = asyncio.Event()

    def note(self, keys: Iterable[K]) -> None:
        """Record that `keys` have changed. A call without keys only wakes the iterator, as when the table ends."""
        self._changed_keys.update(dict.fromkeys(keys))
        self._changed.set()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> tuple[K, V | None]:
        while self._table._read_task is not None:
            table = self._table._latest_records()
            if self._changed_keys:
                key = next(iter(self._changed_keys))
                del self._changed_keys[key]
                return key, self._table[key] if key in table else None
            self._changed.clear()
            await self._changed.wait()
        raise StopAsyncIteration

    async def aclose(self) -> None:
        """Do nothing. This method exists for ``contextlib.aclosing``, as on generators."""


class _TableReader(Consumer):
    """Reads a whole topic, and signals when the in-memory key-value view (`Table`) has caught up to given offsets."""

    def __init__(self, topic: str, router: Router, settings: FetchSettings) -> None:
        super().__init__(topic, router, settings, partitions=None, start="earliest", until=None)
        self.on_progress: Callable[[], None] | None = None
        self._offset_waiters: list[tuple[Mapping[int, int], asyncio.Future[None]]] = []
        """The pending waits, each for all records before given offsets."""

    async def high_watermarks(self) -> Mapping[int, int]:
        """Return each partition's high watermark, which covers everything acknowledged before this call."""
        topic = await self._router.metadata.topic(self.topic)
        timeout_ms = self._settings.unavailable_timeout_ms
        partitions = [partition.partition for partition in topic.partitions]
        bounds = await list_offsets(
            self._router, self.topic, partitions, topic_id=self._topic_id, timeout_ms=timeout_ms
        )
        return {partition: offsets.high_watermark for partition, offsets in bounds.items()}

    async def has_returned(self, ends: Mapping[int, int]) -> None:
        """Wait until all records before the offsets `ends` have been read and applied to the table."""
        if not self.has_reached_offsets(ends):
            reached: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._offset_waiters.append((ends, reached))
            await reached

    def wake_offset_waiters(self, error: RaftmqError | None = None) -> None:
        """Wake the callers whose target offsets the table has now reached. With an `error`, fail all waiting
        callers.
        """
        if error is None and self.on_progress is not None:
            self.on_progress()
        waits = self._offset_waiters
        self._offset_waiters = []
        for ends, reached in waits:
            if reached.done():
                continue  # cancelled
            if error is not None:
                reached.set_exception(error.copy())
            elif self.has_reached_offsets(ends):
                reached.set_result(None)
            else:
                self._offset_waiters.append((ends, reached))

    async def _wait(self) -> None:
        self.wake_offset_waiters()  # the last offsets may have no records, so no batch would complete the waits
        await super()._wait()

    def has_reached_offsets(self, ends: Mapping[int, int]) -> bool:
        return all(
            partition in self._fetchers and self._fetchers[partition].has_returned_up_to(end)
            for partition, end in ends.items()
            if end
        )


def _validate_decoder(function: Callable[[bytes], Any], field: str) -> Callable[[bytes], Any]:
    """Validate and return the function that decodes keys or values. Raises InvalidArgument.

    `str` means UTF-8 decoding, because calling it on bytes would give ``"b'socks'"``.
    """
    if function is str:
        return bytes.decode
    if not callable(function) or is_async(function):
        raise InvalidArgument(f"must be a regular function that takes bytes, not {function!r}", field=field)
    return function
