"""Validates the application's handlers, and puts its hook around them."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from raftmq.client.callbacks import is_async
from raftmq.errors import InvalidArgument

type Handle = Callable[[Any], Any]
"""An ``async def``, or a plain function, which runs on a thread."""
type Hook = Callable[[Any, str], AbstractContextManager[object]]
"""Gets a queue message or a consumed record and the name of its group, and returns the block to handle it in."""

_IS_GENERATOR = "a handler must not be a generator, because calling it would run none of its code"


def check_handler(handle: Callable[..., object]) -> None:
    """Raise InvalidArgument if calling `handle` could not process a message."""
    if not callable(handle):
        raise InvalidArgument(f"must be a function that takes a message, not {handle!r}", field="handle")
    if inspect.isgeneratorfunction(handle) or inspect.isasyncgenfunction(handle):
        raise InvalidArgument(_IS_GENERATOR, field="handle")


def is_work_left(result: object) -> bool:
    """Return whether a plain handler has returned an awaitable. Raises TypeError for a generator."""
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        raise TypeError(_IS_GENERATOR)
    return inspect.isawaitable(result)


def check_hook(hook: Hook | None) -> None:
    """Raise InvalidArgument for a hook that would fail every message."""
    if hook is not None and (
        not callable(hook)
        or is_async(hook)
        or inspect.isgeneratorfunction(hook)
        or inspect.isasyncgenfunction(inspect.unwrap(hook))
    ):
        raise InvalidArgument("must return a context manager, as with @contextlib.contextmanager", field="around")


def with_hook(handle: Handle, hook: Hook | None, group: str) -> Handle:
    """Return a handler of the same kind that runs `handle` inside the block of `hook`."""
    if hook is None:
        return handle

    async def call_in_task(message: object) -> object:
        with _without_suppressing(hook(message, group)):
            return await handle(message)

    async def finish_in_task(block: ExitStack, rest: Awaitable[object]) -> object:
        with block:
            return await rest

    def call_on_thread(message: object) -> object:
        with ExitStack() as block:
            block.enter_context(_without_suppressing(hook(message, group)))
            result = handle(message)
            return finish_in_task(block.pop_all(), result) if is_work_left(result) else result

    return call_in_task if is_async(handle) else call_on_thread


@contextmanager
def _without_suppressing(block: AbstractContextManager[object]) -> Iterator[None]:
    """Enter `block`, but raise an error that it swallows, because the message would count as handled otherwise."""
    failure = None
    with block:
        try:
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure
