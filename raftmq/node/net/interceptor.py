"""The gRPC interceptor through which every request enters the client port, and every error leaves it.

The caller is authenticated before its request is received, and the request's size is checked before it is parsed. An
exception from a method becomes a status with raftmq's trailers, and is counted. The interceptor wraps every method,
including those of libraries, so that no service can forget it. An unknown method gets an error of the same form.

Internal details never reach a client. An exception that is not a ``RaftmqError`` is logged under an id, and the client
receives only that id.
"""

from __future__ import annotations

import asyncio
import inspect
import secrets
from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, cast

import grpc
import structlog
from google.protobuf.message import DecodeError
from grpc import aio

from raftmq.common import grpc_status
from raftmq.errors import (
    InternalError,
    InvalidArgument,
    MessageTooLarge,
    RaftmqError,
    Unimplemented,
)
from raftmq.node.net.call_queue import CallQueue, leave_window
from raftmq.node.net.call_slots import CallSlots
from raftmq.node.net.grpc_internals import CALL_IS_GONE
from raftmq.node.net.request_admission import RequestReceiver, read
from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.v1 import types_pb2

_log = structlog.get_logger(__name__)

if TYPE_CHECKING:
    Context = aio.ServicerContext[Any, Any]
    Handler = grpc.RpcMethodHandler[Any, Any]
else:  # the stubs' generics cannot be subscripted at run time
    Context = aio.ServicerContext
    Handler = grpc.RpcMethodHandler

_KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")
UNKNOWN_METHOD = "unknown"
"""Calls of unknown methods are counted under this name, so that bad names cannot create unbounded metric labels."""
NAME_SHOWN = 100
"""Maximum number of characters of a method name that an error message repeats."""

Behaviour = Callable[[Any, Context], Awaitable[Any]]
Parse = Callable[[bytes], Any]


class AdmittedCaller(NamedTuple):
    user: str
    """The name under which the caller's calls are counted."""
    is_trusted: bool
    """Whether the caller's streams may stay idle indefinitely."""


ANONYMOUS = AdmittedCaller("", is_trusted=True)
_AdmittedBehaviour = Callable[[AdmittedCaller, Context], Awaitable[Any]]


@dataclass(frozen=True)
class CallLimits:
    """The limits on request size, concurrent calls and arrival time of a gRPC listener. gRPC's built-in limits are set
    higher, because its errors lack the trailers with raftmq's error details.
    """

    message_bytes: int
    """Maximum uncompressed size of a request or a stream message."""
    calls: int = 4_096
    """Maximum number of concurrent calls, including streams and long polls. See ``CallSlots``."""
    arrival_s: float = 30.0
    """How long the request of a unary call may take to arrive after its headers."""
    extra_bytes: Mapping[str, int] = field(default_factory=dict)
    """By how much the requests of single methods may exceed `message_bytes`."""


class CallCounts:
    """Counts finished calls by method and error reason, with "OK" for success."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()

    def add(self, method: str, reason: str) -> None:
        self._counts[method, reason] += 1

    def snapshot(self) -> dict[tuple[str, str], int]:
        """Return the counts by (method, reason), sorted."""
        return dict(sorted(self._counts.items()))


class CallInterceptor(aio.ServerInterceptor):  # type: ignore[type-arg]  # cannot be subscripted when it runs
    """Applies authentication, request limits and error mapping to every gRPC method on the client port.

    `admit` runs before the request is received. It raises a RaftmqError to reject the caller regardless of the request.
    See ``RequestReceiver`` for `budget`.
    """

    def __init__(
        self,
        counts: CallCounts,
        limits: CallLimits,
        admit: Callable[[str, Context], Awaitable[AdmittedCaller]] | None = None,
        budget: MemoryBudget | None = None,
        scheduler: Scheduler | None = None,
    ) -> None:
        self._admit = admit
        self._counts = counts
        self._limits = limits
        self._calls_authenticating = 0
        self._request_receiver = RequestReceiver(
            limits.message_bytes,
            limits.arrival_s,
            budget or MemoryBudget(),
            lambda: self.slots.waiting_calls,
            scheduler,
        )
        self.slots: CallSlots = CallSlots(limits.calls, budget, self._request_receiver.buffers_too_much)
        self.queue = CallQueue(self.slots)
        self._wrapped_handlers: dict[str, tuple[Handler, Handler]] = {}

    @property
    def in_flight(self) -> int:
        """Calls that have begun and not ended, except those that wait for a slot."""
        return self._calls_authenticating + self.slots.used_slots

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Handler:
        handler = await continuation(handler_call_details)
        method = handler_call_details.method
        if not handler:  # None for an unknown method, despite the type stubs
            return self._unknown_method_handler(method)
        cached = self._wrapped_handlers.get(method)
        if cached is None or cached[0] is not handler:
            cached = self._wrapped_handlers[method] = (handler, self._wrap_handler(method, handler))
        return cached[1]

    def _wrap_handler(self, method: str, handler: Handler) -> Handler:
        """Wrap a gRPC handler so that raftmq reads and parses its requests, instead of gRPC. gRPC would wait
        indefinitely for a unary request, and answer one that cannot be parsed with INTERNAL and no details.
        """
        kind = next(kind for kind in _KINDS if getattr(handler, kind) is not None)
        behaviour = cast(Behaviour, getattr(handler, kind))
        if inspect.isasyncgenfunction(behaviour):
            behaviour = _as_writing_handler(behaviour)
        parse = handler.request_deserializer or bytes
        asks, answers = kind.split("_")
        received = self._with_unary_request if asks == "unary" else self._with_request_stream
        admitted = self._with_admission(method, received(method, behaviour, parse))
        make = getattr(grpc, f"stream_{answers}_rpc_method_handler")
        wrapped: Handler = make(
            with_error_status(method, admitted, self._counts), response_serializer=handler.response_serializer
        )
        return wrapped

    def _unknown_method_handler(self, method: str) -> Handler:
        async def refuse(_requests: AsyncIterator[bytes], _context: Context) -> NoReturn:
            raise Unimplemented(f"this node has no method {method[:NAME_SHOWN]}")

        made: Handler = grpc.stream_stream_rpc_method_handler(with_error_status(UNKNOWN_METHOD, refuse, self._counts))
        return made

    def _with_admission(self, method: str, behaviour: _AdmittedBehaviour) -> Behaviour:
        """Wrap a gRPC handler with the caller's admission, and with the limit on concurrent calls."""
        slots = self.slots

        async def call(_requests: AsyncIterator[bytes], context: Context) -> Any:
            slots.check_total(self._calls_authenticating)
            self._calls_authenticating += 1
            try:
                caller = ANONYMOUS if self._admit is None else await self._admit(method, context)
            finally:
                self._calls_authenticating -= 1
            if not slots.take(caller.user):
                leave_window()
                await slots.wait(caller.user, method)
            try:
                return await behaviour(caller, context)
            finally:
                slots.release(caller.user, method)

        return call

    def _with_unary_request(self, method: str, behaviour: Behaviour, parse: Parse) -> _AdmittedBehaviour:
        async def call(caller: AdmittedCaller, context: Context) -> Any:
            data = await self._request_receiver.message(context, (caller.user, method))
            if data is None:
                raise InvalidArgument("the call ended without a request")
            return await behaviour(self._parse_request(method, data, parse), context)

        return call

    def _with_request_stream(self, method: str, behaviour: Behaviour, parse: Parse) -> _AdmittedBehaviour:
        async def messages(caller: AdmittedCaller, context: Context) -> AsyncGenerator[Any]:
            """Yield the parsed requests. gRPC's own iterator would keep each message in memory until after the next
            arrives."""
            data = await self._request_receiver.message(context, (caller.user, method))
            while data is not None:
                message = self._parse_request(method, data, parse)
                del data
                yield message
                del message
                # The next message may take long. Only trusted callers are waited for without a timeout.
                data = await (
                    read(context)
                    if caller.is_trusted
                    else self._request_receiver.message(context, (caller.user, method))
                )

        async def call(caller: AdmittedCaller, context: Context) -> Any:
            async with aclosing(messages(caller, context)) as requests:
                return await behaviour(requests, context)

        return call

    def _parse_request(self, method: str, data: bytes, parse: Parse) -> Any:
        if len(data) > (limit := self._limits.message_bytes + self._limits.extra_bytes.get(method, 0)):
            raise MessageTooLarge(
                f"the request has {len(data)} bytes, but the limit is {limit} (the setting limits.max_message_bytes)"
            )
        try:
            return parse(data)
        except DecodeError:
            raise InvalidArgument("the request cannot be parsed") from None


def _as_writing_handler(behaviour: Callable[[Any, Context], AsyncGenerator[Any]]) -> Behaviour:
    """Adapt a streaming gRPC handler that yields its responses to one that writes them."""

    async def call(request: Any, context: Context) -> None:
        async with aclosing(behaviour(request, context)) as responses:
            async for response in responses:
                await context.write(response)

    return call


def with_error_status(method: str, behaviour: Behaviour, counts: CallCounts) -> Behaviour:
    """Wrap a gRPC handler so that its errors end the call with a status. Cancellation propagates, as the client is
    gone.

    A streaming handler writes its responses itself and returns None.
    """

    async def call(request: Any, context: Context) -> Any:
        try:
            response = await behaviour(request, context)
        except aio.AbortError:
            counts.add(method, "ABORTED")
            raise
        except CALL_IS_GONE:
            # The client left during a response. This is a cancellation that gRPC has not reported yet.
            raise asyncio.CancelledError from None
        except Exception as error:  # noqa: BLE001  the edge of the process
            rejection = status_of(method, error, counts)
        else:
            counts.add(method, "OK")
            return response
        del request
        try:
            await context.abort(
                grpc.StatusCode[rejection.code], rejection.message, trailing_metadata=rejection.trailers
            )
        except CALL_IS_GONE:
            raise asyncio.CancelledError from None  # the client is gone

    return call


def status_of(method: str, error: Exception, counts: CallCounts) -> grpc_status.WireStatus:
    """Count a call that raised `error`, and return its status."""
    public = public_error(method, error)
    counts.add(method, public.reason)
    rejection = grpc_status.encode(public)
    drop_tracebacks(error)
    return rejection


def to_client_error(method: str, error: Exception) -> types_pb2.Error:
    """Convert `error` to the error message that a client may see, in order to fail one request in a stream without
    ending the stream."""
    message = grpc_status.to_message(public_error(method, error))
    drop_tracebacks(error)
    return message


def drop_tracebacks(error: BaseException) -> None:
    """Drop the tracebacks of an error that has been handled. They reference everything that was in flight, often in a
    cycle, so requests of many megabytes would stay in memory until the next garbage collection."""
    cause: BaseException | None = error
    while cause is not None:
        cause.__traceback__ = None
        cause = cause.__context__


def public_error(method: str, error: Exception) -> RaftmqError:
    """Return the error that a client may see: a RaftmqError unchanged, or for a bug only an id that refers to the
    log."""
    if isinstance(error, RaftmqError):
        return error
    error_id = secrets.token_hex(8)
    _log.error("a call failed with a bug", method=method, error_id=error_id, exc_info=error)
    return InternalError(f"internal error {error_id}: the node's log has the details under this id")
