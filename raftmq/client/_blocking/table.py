"""Tables for programs without an event loop: any thread looks things up, and waits for nothing."""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Unpack, overload

from raftmq.client._blocking.parts import Facade, waited
from raftmq.client._net.event_loop import LoopThread, Waited
from raftmq.client.client import Client
from raftmq.client.table import Changes, K, Table, TableOptions, V
from raftmq.client.types import ConsumedRecord


class BlockingTable(Facade[Table[K, V]], Mapping[K, V]):
    """See `Table`: the newest value of each key of a topic, as a mapping that the program only reads."""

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
        """See `Table.items`."""
        return self._inner.items()

    def values(self) -> ValuesView[V]:
        """See `Table.values`."""
        return self._inner.values()

    def record(self, key: K) -> ConsumedRecord:
        """See `Table.record`."""
        return self._inner.record(key)

    def changes(self) -> Iterator[tuple[K, V | None]]:
        """See `Table.changes`: each step waits for the next change."""

        async def make() -> Changes[K, V]:
            return self._inner.changes()

        changes = self._thread.run(make())

        async def take() -> tuple[K, V | None] | None:
            return await anext(changes, None)

        return Waited(lambda: self._thread, take)


class WithTables:
    """The part of the blocking client that makes them."""

    _inner: Client
    _thread: LoopThread

    @overload
    def table(self, topic: str, **options: Unpack[TableOptions]) -> BlockingTable[bytes, bytes]: ...

    @overload
    def table(
        self, topic: str, *, key: Callable[[bytes], K], **options: Unpack[TableOptions]
    ) -> BlockingTable[K, bytes]: ...

    @overload
    def table(
        self, topic: str, *, value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> BlockingTable[bytes, V]: ...

    @overload
    def table(
        self, topic: str, *, key: Callable[[bytes], K], value: Callable[[bytes], V], **options: Unpack[TableOptions]
    ) -> BlockingTable[K, V]: ...

    def table(self, topic: str, **options: Any) -> Any:
        """See `Client.table`."""
        return BlockingTable(self._thread, self._inner.table(topic, **options))
