"""The table of handlers: one for every method of the public services.

gRPC and ``Peer.Forward`` both call through it. It is checked against the descriptors, so an unimplemented ``.proto``
method stops the node at startup instead of failing a client's call later.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any

from google.protobuf.message import Message

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId
from raftmq.common.rpc import AnyMethod, Method, StreamMethod, full_name, services
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.fan_out import MergeAnswers, never_stop
from raftmq.node.broker.dispatch.request_validation import expect_non_empty


@frozen
class LeaderTarget:
    """The Raft group whose leader answers a request."""

    group: GroupId
    limit_ms: int
    """The call's time limit, derived from the request."""
    no_forward: bool = False
    amended: bool = False
    """Whether routing modified the request by choosing its partition. It must then be serialized again for
    forwarding."""
    reroute: Callable[[], Responders] | None = None
    """Routes the request again before a retry, if any partition will do or its partitions may have changed leaders.
    Without it, retries go to the leader of this group.
    """
    any_replica: bool = False
    """Whether an in-sync follower may also serve the request."""
    topic_id: int = 0
    """The id of the topic that a reader started on, so that a stream stays with it, or 0 if it does not matter."""


@frozen
class SubRequest:
    """One part of a request that is split across several leaders."""

    request: Any
    about: Any = None
    """Context that ``FanOut.merge`` needs for this request."""
    target: Responders = None
    """Where to route it. With None, ``CallDispatcher`` routes it like any other request."""


@frozen
class FanOut:
    """A routing decision that splits a request into sub-requests for several leaders, and merges their responses."""

    requests: Sequence[SubRequest]
    merge: MergeAnswers
    limit_ms: int
    until: Callable[[Any], bool] = never_stop


@frozen
class NodeTarget:
    """A routing decision that sends a request to one specific node instead of a leader."""

    node: NodeId


Responders = LeaderTarget | FanOut | NodeTarget | None
"""Where a request is routed. None means the node that received it."""

Respond = Callable[[Callable[[], Any]], None]
"""A callback that is given, once, a function that builds the response or raises its RaftmqError. The callback runs in
the middle of other work, so it must defer calling that function.
"""


@frozen
class MethodHandler:
    """The handler and routing rules of one unary method. Build it with `unary`, which checks the handler's types."""

    method: AnyMethod
    handler: Callable[[Any, CallContext], Awaitable[Any]]
    target: Callable[[Any], Responders] | None = None
    """Validates a request as far as any node can and routes it. Without it, the receiving node handles the request."""
    begin: Callable[[Any, CallContext, Respond], bool] | None = None
    """An optional fast path that needs no task. It returns True if it took the request, and may raise RaftmqError."""


def unary[RequestT: Message, ResponseT: Message](
    method: Method[RequestT, ResponseT],
    handler: Callable[[RequestT, CallContext], Awaitable[ResponseT]],
    target: Callable[[RequestT], Responders] | None = None,
    begin: Callable[[RequestT, CallContext, Respond], bool] | None = None,
) -> MethodHandler:
    return MethodHandler(method, handler, target, begin)


DECISION_LIMIT_MS = 10_000
"""Default time limit for a call to the controller leader."""


def controller_handler[RequestT: Message, ResponseT: Message](
    method: Method[RequestT, ResponseT],
    handler: Callable[[RequestT, CallContext], Awaitable[ResponseT]],
    limit_ms: int | Callable[[RequestT], int] = DECISION_LIMIT_MS,
    **named: str,
) -> MethodHandler:
    """Return a handler that is routed to the controller leader.

    `limit_ms` is a time limit or a function that reads one from the request. `named` lists the required fields; see
    ``expect_non_empty``.
    """

    def target(request: Any) -> LeaderTarget:
        expect_non_empty(request, **named)
        return LeaderTarget(CONTROLLER_GROUP, limit_ms if isinstance(limit_ms, int) else limit_ms(request))

    return MethodHandler(method, handler, target)


@frozen
class StreamHandler:
    """The handler of a bidirectional streaming method.

    ``handler`` receives the ``CallDispatcher``, through which it routes each message, and the ``streaming_rpc.Stream``.
    A stream is never forwarded to another node; only its individual requests are.
    """

    method: StreamMethod[Any, Any]
    handler: Callable[[Any, Any], Awaitable[None]]
    refuses: bool = False
    """Whether ``handler`` rejects requests over quota, for streams whose clients measure per-request latency. Otherwise
    the stream is read no faster than the quotas allow.
    """


def build_table(
    entries: Iterable[MethodHandler | StreamHandler],
) -> tuple[dict[str, MethodHandler], dict[str, StreamHandler]]:
    """Return the handlers of unary and of streaming methods, keyed by their names on the wire.

    Raises ValueError unless every method of the ``.proto`` files has exactly one handler.
    """
    entries = list(entries)
    counts = Counter(entry.method.path for entry in entries)
    paths = (full_name(method) for service in services() for method in service.methods)
    if wrong := {path: counts[path] for path in paths if counts[path] != 1}:
        raise ValueError(f"every method needs exactly one handler, but these have another number: {wrong}")
    methods = {entry.method.path: entry for entry in entries if isinstance(entry, MethodHandler)}
    return methods, {entry.method.path: entry for entry in entries if isinstance(entry, StreamHandler)}
