"""Provides the parts from which blocking objects are made: waiting methods, ``with`` blocks and iterators."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from functools import wraps
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Protocol,
    Self,
    cast,
)

from raftmq.client.blocking.loop_thread import LoopThread


class BlockingWrapper(Protocol):
    """The base class of blocking objects that wrap an object of the asynchronous client."""

    @property
    def _inner(self) -> Any: ...

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        """The function that runs a coroutine on the client's event loop thread and blocks until it returns. Raises
        RuntimeError if this object is not open.
        """


def waited[**P, R](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[Any, P], R]:
    """Return a blocking method that calls `method` on the wrapped asynchronous object and waits for its result."""

    @wraps(method)
    def call(outer: BlockingWrapper, /, *args: P.args, **kwargs: P.kwargs) -> R:
        run = outer._run
        return cast(R, run(method(outer._inner, *args, **kwargs)))

    return call


class Facade[Block: AbstractAsyncContextManager[Any]]:
    """The base class of blocking producers and consumers, which open and close on the client's event loop."""

    _what: ClassVar[str]

    def __init__(self, thread: LoopThread, inner: Block) -> None:
        self._client_thread = thread
        self._inner: Block = inner
        self._was_opened = False

    @property
    def _thread(self) -> LoopThread:
        """The client's event loop thread. Raises RuntimeError if this object was never opened."""
        if not self._was_opened:
            raise RuntimeError(f"the {self._what} is not open: use it inside `with`")
        return self._client_thread

    @property
    def _run(self) -> Callable[[Coroutine[Any, Any, Any]], Any]:
        return self._thread.run

    def open(self) -> Self:
        """Open this object without a ``with`` block. Call `close` when you are done."""
        return self.__enter__()

    def __enter__(self) -> Self:
        self._was_opened = True  # set before opening: callbacks may be called at once
        try:
            self._client_thread.run(self._inner.__aenter__())
        except BaseException:
            self._was_opened = False
            raise
        return self

    def __exit__(self, *raised: Any) -> None:
        # In a child after fork(), the parent still uses the object. A closed client has closed it already.
        if self._client_thread.is_running:
            self._client_thread.run(self._inner.__aexit__(*raised))

    def close(self) -> None:
        """Close this object, as leaving its ``with`` block does."""
        self.__exit__(None, None, None)


class Waited[T]:
    """A blocking iterator over the items that the coroutine `fetch` returns on the client's thread, until it returns
    none.

    The items are stored on that thread, so that Ctrl-C cannot lose them on their way.
    """

    def __init__(self, thread: Callable[[], LoopThread], fetch: Callable[[], Coroutine[Any, Any, Sequence[T]]]) -> None:
        self.unseen: deque[T] = deque()
        """The items that have been fetched but not yet returned to the application."""
        self._thread = thread
        self._fetch = fetch

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        unseen = self.unseen
        while not unseen:
            if not self._thread().run(self._store_next_items()):
                raise StopIteration
        item = unseen[0]
        del unseen[0]  # no call may follow: see ``mailbox``
        return item

    async def _store_next_items(self) -> bool:
        items = await self._fetch()
        self.unseen.extend(items)
        return bool(items)

    def close(self) -> None:
        """Do nothing. This method exists for ``contextlib.closing``, as on generators."""
