"""Provides key-value views of topics (tables) for applications without an event loop. Any thread can look up keys
without blocking.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Unpack, overload

from raftmq.client.blocking.facade import Facade, Waited, waited
from raftmq.client.blocking.loop_thread import LoopThread
from raftmq.client.client import Client
from raftmq.client.consuming.table import Changes, Table, TableOptions
from raftmq.client.types import ConsumedRecord


class BlockingTable[K, V](Facade[Table[K, V]], Mapping[K, V]):
    """A read-only mapping from each key of a topic to its latest value. See `Table`."""

    _what = "table"
    caught_up = waited(Table.caught_up)

    @property
    def topic(self) -> str:
        return self._inner.topic

    def __getitem__(self, key: K) -> V:
        return self._inner[key]

    def __contains__(self, key: object) -> bool:
        return key in self._inner

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[K]:
        return iter(self._inner)

    def items(self) -> ItemsView[K, V]:
        """Return a snapshot of all keys and values."""
        return self._inner.items()

    def values(self) -> ValuesView[V]:
        """Return a snapshot of all values."""
        return self._inner.values()

    def record(self, key: K) -> ConsumedRecord:
        """Return the latest record for `key`. See `Table.record`."""
        return self._inner.record(key)

    def changes(self) -> Iterator[tuple[K, V | None]]:
        """Iterate over changes, blocking until each one arrives. See `Table.changes`."""

        async def make() -> Changes[K, V]:
            return self._inner.changes()

        changes = self._thread.run(make())

        async def take() -> list[tuple[K, V | None]]:
            change = await anext(changes, None)
            return [] if change is None else [change]

        return Waited(lambda: self._thread, take)


class WithTables:
    """Adds the `table` method to the blocking client."""

    _inner: Client
    _thread: LoopThread

    @overload
    def table(self, topic: str, **options: Unpack[TableOptions]) -> BlockingTable[bytes, bytes]: ...

    @overload
    def table[K](
        self, topic: str, *, key: Callable[[bytes], K], **options: Unpack[TableOptions]
    ) -> BlockingTable[K, bytes]: ...

    @overload
    def table[V](
        self, topic: str, *, value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> BlockingTable[bytes, V]: ...

    @overload
    def table[K, V](
        self, topic: str, *, key: Callable[[bytes], K], value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> BlockingTable[K, V]: ...

    def table(self, topic: str, **options: Any) -> Any:
        """Create a table that holds the latest value of each key of a topic. See `Client.table`."""
        return BlockingTable(self._thread, self._inner.table(topic, **options))
