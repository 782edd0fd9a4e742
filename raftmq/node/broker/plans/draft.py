"""What a plan consists of, and what its makers have in common."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from raftmq.common.auth.callers import NODE
from raftmq.common.auth.permissions import Sees
from raftmq.common.schema import Schema, Value
from raftmq.errors import InvalidArgument, PlanOutdated, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.security.authorizer import full_name
from raftmq.node.broker.view import MetadataView


class Asking:
    """The node's calls, for one caller and within the time of one call."""

    def __init__(self, view: MetadataView, calls: CallDispatcher, context: CallContext) -> None:
        self.view = view
        self._calls = calls
        self._context = CallContext(context.deadline, context.caller)

    @property
    def sees(self) -> Sees:
        return self._calls.sees(self._context.caller)

    def may(self, method: str, request: Message) -> bool:
        try:
            self._calls.check(full_name(method), request, self._context.caller)
        except RaftmqError:
            return False
        return True

    async def allowed(self, method: str, request: Message) -> None:
        """Raise what `request` would be refused with for want of rights. Before anything is looked up for a plan."""
        try:
            self._calls.check(full_name(method), request, self._context.caller)
        except RaftmqError as error:
            await self._noted(method, request, _raising(error))

    async def look(self, method: str, request: Message) -> Any:
        """A call of the caller's that changes nothing."""
        await self.allowed(method, request)
        return await self._calls.call(full_name(method), request, self._context)

    async def look_as_node(self, method: str, request: Message) -> Any:
        """For numbers that belong to a change which the caller is `allowed`."""
        return await self._calls.call(full_name(method), request, CallContext(self._context.deadline, NODE))

    async def tried(self, method: str, request: Any) -> Any:
        """The answer to `request` with ``validate_only``; `request` is without it afterwards."""
        request.validate_only = True
        answer = await self.look(method, request)
        request.validate_only = False
        return answer

    async def change(self, method: str, request: Message) -> Any:
        return await self._noted(method, request, self._calls.call(full_name(method), request, self._context))

    async def _noted(self, method: str, request: Message, answer: Awaitable[Any]) -> Any:
        authorizer, name = self._calls.authorizer, full_name(method)
        if authorizer is None or name not in authorizer.administrative:
            return await answer
        return await authorizer.noted(name, request, self._context.caller, answer)


async def _raising(error: RaftmqError) -> None:
    raise error


@dataclass(slots=True)
class Draft:
    """A plan without its id. See ``Plan`` of the API for its words."""

    summary: str
    method: str
    requests: Sequence[Message]
    """Carried out one after the other."""
    outcome: str | Callable[[Sequence[Any]], str]
    """Or what makes it of the answers, and may raise an error that they tell of."""
    command: str
    details: Sequence[str] = ()
    loses_data: bool = False
    guard: Callable[[Asking], Awaitable[None]] | None = None
    """Raises PlanOutdated where the words do not hold any more."""


def outdated(why: str) -> PlanOutdated:
    return PlanOutdated(f"nothing was changed, as the plan does not hold any more: {why}", field="plan_id")


def unless_changed(
    look: Callable[[Asking], Awaitable[object]], seen: object, why: str
) -> Callable[[Asking], Awaitable[None]]:
    """A guard: `look` has to find what it has `seen` when the plan was made."""

    async def guard(asking: Asking) -> None:
        if await look(asking) != seen:
            raise outdated(why)

    return guard


def command(verb: str, *arguments: object, **options: object) -> str:
    """A line for a shell. Options that are None, False or empty are left out; a list is an option for each item."""
    words: list[str] = []
    for name, given in options.items():
        flag = f"--{name.rstrip('_').replace('_', '-')}"
        for value in given if isinstance(given, list) else [given]:
            if value is True:
                words.append(flag)
            elif value is not None and value is not False and value != "":
                words += [flag, str(value)]
    names = [str(argument) for argument in arguments]
    if any(name.startswith("-") for name in names):
        return shlex.join(["raftmq", *verb.split(), *words, "--", *names])
    return shlex.join(["raftmq", *verb.split(), *names, *words])


def parsed(schema: Schema[Any], words: Sequence[str]) -> dict[str, Value]:
    """Settings as the command line takes them. Raises InvalidArgument."""
    try:
        return schema.parse(words)
    except ValueError as error:
        raise InvalidArgument(str(error)[:300], field="settings") from None


def setting_lines(schema: Schema[Any], values: dict[str, Value], before: object | None = None) -> list[str]:
    """A line for each of `values`. `before`: the settings that they change."""

    def text(name: str, value: Value) -> str:
        return schema[name].text(value) or "none"

    if before is None:
        return [f"{name}: {text(name, value)}" for name, value in values.items()]
    return [f"{name}: {text(name, getattr(before, name))} → {text(name, value)}" for name, value in values.items()]


def are(number: int, noun: str) -> str:
    """As in "1 message is", "2 messages are"."""
    return f"1 {noun} is" if number == 1 else f"{number:,} {noun}s are"
