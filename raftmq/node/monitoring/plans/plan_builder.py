"""The draft of a plan (a preview of an administrative change), and helpers for the functions that build drafts."""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from raftmq.common.auth.permissions import Sees
from raftmq.common.auth.principals import NODE
from raftmq.common.rpc import AnyMethod, Method
from raftmq.common.settings_schema import Schema, Value
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import InvalidArgument, PlanOutdated, RaftmqError
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.metadata_view import MetadataView

FIGURE_MS = 5_000


class PlanContext:
    """Makes API calls on behalf of one caller while a change is previewed or applied, all within one deadline."""

    def __init__(self, view: MetadataView, calls: CallDispatcher, context: CallContext) -> None:
        self.view = view
        self._calls = calls
        self._context = CallContext(context.deadline, context.caller)

    @property
    def visibility_filter(self) -> Sees:
        return self._calls.visibility_filter(self._context.caller)

    def may[RequestT: Message](self, method: Method[RequestT, Any], request: RequestT) -> bool:
        """Return whether the caller is allowed to make this call."""
        try:
            self._calls.check(method, request, self._context.caller)
        except RaftmqError:
            return False
        return True

    async def authorize[RequestT: Message](self, method: Method[RequestT, Any], request: RequestT) -> None:
        """Raise an error and write an audit log entry if the caller may not make this call. Do this before
        any lookup.
        """
        try:
            self._calls.check(method, request, self._context.caller)
        except RaftmqError as error:
            await self._audit_call(method, request, _raise_error(error))

    async def read[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Make a call that changes nothing, as the caller."""
        await self.authorize(method, request)
        return await self._calls.call(method, request, self._context)

    async def read_as_node[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Make a read-only call with the node's own permissions.

        Use this only for figures about a change that ``authorize`` has allowed.
        """
        return await self._calls.call(method, request, CallContext(self._context.deadline, NODE))

    async def read_briefly[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Like ``read_as_node``, for a figure without which the plan can still be made."""
        limit_ms = min(FIGURE_MS, self._context.remaining_ms // 2)
        return await self._calls.call(method, request, CallContext.for_new_call(limit_ms, NODE))

    async def current_image(self) -> MetadataImage:
        """Return the metadata with all changes so far, or the node's own copy if the controller does not respond."""
        await self.view.controller.catch_up(min(FIGURE_MS, self._context.remaining_ms // 2))
        return self.view.image

    async def validate[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Dry-run an API call, by setting ``validate_only`` in `request` for the duration of the call."""
        flagged: Any = request
        flagged.validate_only = True
        response = await self.read(method, request)
        flagged.validate_only = False
        return response

    async def change[RequestT: Message, ResponseT: Message](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> ResponseT:
        """Make the call as the caller, and audit it."""
        return await self._audit_call(method, request, self._calls.call(method, request, self._context))

    async def _audit_call[ResponseT: Message](
        self, method: AnyMethod, request: Message, operation: Awaitable[ResponseT]
    ) -> ResponseT:
        authorizer = self._calls.authorizer
        if authorizer is None or not method.is_administrative:
            return await operation
        return await authorizer.audit_call(method, request, self._context.caller, operation)


async def _raise_error(error: RaftmqError) -> Message:
    raise error


@dataclass(slots=True)
class Draft:
    """A previewed change that has not been stored or given a plan id yet.

    The API message ``Plan`` documents its text fields.
    """

    summary: str
    method: AnyMethod
    requests: Sequence[Message]
    """The requests, which are made in order."""
    outcome: str | Callable[[Sequence[Any]], str]
    """The text of the outcome, or a function that derives it from the responses and may raise an error in them."""
    command: str
    details: Sequence[str] = ()
    loses_data: bool = False
    guard: Callable[[PlanContext], Awaitable[None]] | None = None
    """A check that raises PlanOutdated if the plan's description is no longer true."""
    removed_records: int | None = None
    follow_up: Callable[[PlanContext], Awaitable[None]] | None = None
    """Work that is done once all requests have succeeded."""


def outdated_error(why: str) -> PlanOutdated:
    return PlanOutdated(f"nothing was changed, because the plan is out of date: {why}", field="plan_id")


def unchanged_check(
    look: Callable[[PlanContext], Awaitable[object]], seen: object, why: str
) -> Callable[[PlanContext], Awaitable[None]]:
    """Return a check that rejects a previewed change if the cluster has changed since the preview. The check calls
    `look` again and compares the result with `seen`, its result at preview time.
    """

    async def guard(planning: PlanContext) -> None:
        if await look(planning) != seen:
            raise outdated_error(why)

    return guard


def command(verb: str, *arguments: object, **options: object) -> str:
    """Return a shell command line. Options that are None, False or empty are omitted, and a list repeats its option."""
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


def parse_settings(schema: Schema[Any], words: Sequence[str]) -> dict[str, Value]:
    """Parse settings in command-line syntax. Raise InvalidArgument if one is invalid."""
    try:
        return schema.parse(words)
    except ValueError as error:
        raise InvalidArgument(str(error)[:300], field="settings") from None


def setting_lines(schema: Schema[Any], values: dict[str, Value], before: object | None = None) -> list[str]:
    """Format settings for a preview, one per line, as "name: value" or, given `before`, as "name: old → new"."""

    def text(name: str, value: Value) -> str:
        return schema[name].text(value) or "none"

    if before is None:
        return [f"{name}: {text(name, value)}" for name, value in values.items()]
    return [f"{name}: {text(name, getattr(before, name))} → {text(name, value)}" for name, value in values.items()]


def are(number: int, noun: str) -> str:
    """Return a count with its verb, such as "1 message is" or "2 messages are"."""
    return f"1 {noun} is" if number == 1 else f"{number:,} {noun}s are"
