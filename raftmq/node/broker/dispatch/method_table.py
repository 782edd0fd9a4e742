"""The table of methods: one entry for every method of the public services, by its full name.

gRPC and ``Peer.Forward`` both call through it. It is built from the descriptors, so an unimplemented ``.proto`` method
stops the node at startup instead of failing a client's call later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from google.protobuf.descriptor import FileDescriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.fan_out import MergeAnswers, never
from raftmq.node.broker.dispatch.request_validation import expect_named
from raftmq.v1 import (
    access_pb2,
    admin_pb2,
    backup_pb2,
    broker_pb2,
    cluster_pb2,
    connections_pb2,
    exchanges_pb2,
    groups_pb2,
    mirrors_pb2,
    monitoring_pb2,
    plans_pb2,
    queue_pb2,
    transactions_pb2,
)

FILES: tuple[FileDescriptor, ...] = (
    broker_pb2.DESCRIPTOR, admin_pb2.DESCRIPTOR, cluster_pb2.DESCRIPTOR, exchanges_pb2.DESCRIPTOR,
    queue_pb2.DESCRIPTOR, groups_pb2.DESCRIPTOR, backup_pb2.DESCRIPTOR, access_pb2.DESCRIPTOR,
    monitoring_pb2.DESCRIPTOR, transactions_pb2.DESCRIPTOR, plans_pb2.DESCRIPTOR, connections_pb2.DESCRIPTOR,
    mirrors_pb2.DESCRIPTOR,
)  # fmt: skip


@frozen
class Target:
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
    until: Callable[[Any], bool] = never


@frozen
class AtNode:
    """A routing decision that sends a request to one specific node instead of a leader."""

    node: NodeId


Responders = Target | FanOut | AtNode | None
"""Where a request is routed. None means the node that received it."""

Respond = Callable[[Callable[[], Any]], None]
"""A callback that is given, once, a function that builds the response or raises its RaftmqError. The callback runs in
the middle of other work, so it must defer calling that function.
"""


@frozen
class MethodHandler:
    """The handler and routing rules of one unary gRPC method.

    Message types differ by method, so they are typed ``Any``.
    """

    handler: Callable[[Any, CallContext], Awaitable[Any]]
    reads: bool
    """Whether the method is read-only, and so safe to retry whatever the outcome of the first attempt."""
    target: Callable[[Any], Responders] | None = None
    """Validates a request as far as any node can and routes it. Without it, the receiving node handles the request."""
    begin: Callable[[Any, CallContext, Respond], bool] | None = None
    """An optional fast path that needs no task. It returns True if it took the request, and may raise RaftmqError."""


DECISION_LIMIT_MS = 10_000
"""Default time limit for a call to the controller leader."""


def by_controller(
    handler: Callable[[Any, CallContext], Awaitable[Any]],
    limit_ms: int | Callable[[Any], int] = DECISION_LIMIT_MS,
    *,
    reads: bool = False,
    **named: str,
) -> MethodHandler:
    """Return a handler that is routed to the controller leader.

    `limit_ms` is a time limit or a function that reads one from the request. `named` lists the required fields; see
    ``expect_named``.
    """

    def target(request: Any) -> Target:
        expect_named(request, **named)
        return Target(CONTROLLER_GROUP, limit_ms if isinstance(limit_ms, int) else limit_ms(request))

    return MethodHandler(handler, reads, target)


@frozen
class StreamHandler:
    """The handler of a bidirectional streaming method.

    ``handler`` receives the ``CallDispatcher``, through which it routes each message, and the ``streaming_rpc.Stream``.
    A stream is never forwarded to another node; only its individual requests are.
    """

    handler: Callable[[Any, Any], Awaitable[None]]
    refuses: bool = False
    """Whether ``handler`` rejects requests over quota, for streams whose clients measure per-request latency. Otherwise
    the stream is read no faster than the quotas allow.
    """


@frozen
class StreamMethod:
    """A bidirectional streaming method in the method table."""

    name: str
    request_class: type[Message]
    entry: StreamHandler


@frozen
class Method:
    """A unary method in the method table."""

    name: str
    """The gRPC path, such as ``/raftmq.v1.Broker/Produce``."""
    request_class: type[Message]
    response_class: type[Message]
    entry: MethodHandler


def services() -> Iterator[ServiceDescriptor]:
    """Yield every public service, in the order of the proto files."""
    for file in FILES:
        yield from file.services_by_name.values()


def full_name(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def build_table(
    entries: Mapping[str, MethodHandler | StreamHandler],
) -> tuple[dict[str, Method], dict[str, StreamMethod]]:
    """Return the tables of unary and of streaming methods, keyed by their names on the wire.

    `entries` is keyed by ``Service.Method``, such as "Broker.Produce".

    Raises ValueError if a method has no entry, or an entry has no method or is of the wrong kind.
    """
    methods: dict[str, Method] = {}
    streams: dict[str, StreamMethod] = {}
    missing: list[str] = []
    left = dict(entries)
    for method in (method for service in services() for method in service.methods):
        name, request_class = full_name(method), GetMessageClass(method.input_type)
        entry = left.pop(f"{method.containing_service.name}.{method.name}", None)
        streaming = (method.client_streaming, method.server_streaming)
        if entry is None:
            missing.append(name)
        elif isinstance(entry, MethodHandler) and streaming == (False, False):
            methods[name] = Method(name, request_class, GetMessageClass(method.output_type), entry)
        elif isinstance(entry, StreamHandler) and streaming == (True, True):
            streams[name] = StreamMethod(name, request_class, entry)
        else:
            raise ValueError(f"the streaming mode of {name} does not match its entry in the method table")
    if missing or left:
        raise ValueError(f"methods missing from the method table: {missing}; entries without a method: {sorted(left)}")
    return methods, streams
