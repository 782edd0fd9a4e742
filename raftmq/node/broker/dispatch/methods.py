"""The table of methods: one entry for every method of the public services, by its full name.

gRPC and ``Peer.Forward`` both call through it. It is built from the descriptors, so a method of a ``.proto`` that
is not implemented stops the node at its start instead of surprising a client.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from google.protobuf.descriptor import FileDescriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftmq.common.frozen import frozen
from raftmq.common.ids import CONTROLLER_GROUP, GroupId, NodeId
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.fan_out import MergeAnswers, never
from raftmq.node.broker.dispatch.fields import expect_named
from raftmq.v1 import (
    access_pb2,
    admin_pb2,
    backup_pb2,
    broker_pb2,
    cluster_pb2,
    exchanges_pb2,
    groups_pb2,
    monitoring_pb2,
    plans_pb2,
    queue_pb2,
    transactions_pb2,
)

FILES: tuple[FileDescriptor, ...] = (
    broker_pb2.DESCRIPTOR, admin_pb2.DESCRIPTOR, cluster_pb2.DESCRIPTOR, exchanges_pb2.DESCRIPTOR,
    queue_pb2.DESCRIPTOR, groups_pb2.DESCRIPTOR, backup_pb2.DESCRIPTOR, access_pb2.DESCRIPTOR,
    monitoring_pb2.DESCRIPTOR, transactions_pb2.DESCRIPTOR, plans_pb2.DESCRIPTOR,
)  # fmt: skip


@frozen
class Target:
    """The Raft group whose leader answers a request."""

    group: GroupId
    limit_ms: int
    """How long the call may take at most, by what the request itself says."""
    no_forward: bool = False
    amended: bool = False
    """The request was completed (its partition chosen): the next node must get it as it is now."""
    reroute: Callable[[], Responders] | None = None
    """Finds out anew who answers, before another try: any partition would do, or several have moved apart. None: always
    the leader of this group."""
    any_replica: bool = False
    """A replica that follows may answer too, if it is in sync."""
    topic_id: int = 0
    """Of the topic that a reader has begun with, for streams, which keep to it. 0: of no interest."""


@frozen
class SubRequest:
    """One of the requests that a call to several leaders consists of."""

    request: Any
    about: Any = None
    """What ``FanOut.merge`` needs to know of it."""
    target: Responders = None
    """None: ``CallDispatcher`` finds out who answers it, as for any request."""


@frozen
class FanOut:
    """Several leaders answer a request: see ``raftmq.node.broker.dispatch.fan_out``."""

    requests: Sequence[SubRequest]
    merge: MergeAnswers
    limit_ms: int
    until: Callable[[Any], bool] = never


@frozen
class AtNode:
    """The node that a request names answers it."""

    node: NodeId


Responders = Target | FanOut | AtNode | None
"""Who answers a request. None: the node that was asked."""

Respond = Callable[[Callable[[], Any]], None]
"""Takes, once, what makes the response or raises its RaftmqError. It is called in the middle of other work, and may
not make it there."""


@frozen
class MethodHandler:
    """How one method is answered. Requests and responses are its own message classes: hence ``Any``."""

    handler: Callable[[Any, CallContext], Awaitable[Any]]
    reads: bool
    """It changes nothing: it may be tried again whatever became of the first try."""
    target: Callable[[Any], Responders] | None = None
    """Checks what any node can check of a request, and says who answers it. None: always the node that was asked."""
    begin: Callable[[Any, CallContext, Respond], bool] | None = None
    """Answers a request that this node can answer, without a task that waits: True if it does. Raises RaftmqError."""


DECISION_LIMIT_MS = 10_000
"""How long the controller's leader may take, where nothing else is said."""


def by_controller(
    handler: Callable[[Any, CallContext], Awaitable[Any]],
    limit_ms: int | Callable[[Any], int] = DECISION_LIMIT_MS,
    *,
    reads: bool = False,
    **named: str,
) -> MethodHandler:
    """A method that the controller's leader answers. `limit_ms`: or what reads it from a request. `named`: what a
    request must name, see ``expect_named``."""

    def target(request: Any) -> Target:
        expect_named(request, **named)
        return Target(CONTROLLER_GROUP, limit_ms if isinstance(limit_ms, int) else limit_ms(request))

    return MethodHandler(handler, reads, target)


@frozen
class StreamHandler:
    """How one method is answered whose messages come and go for as long as both sides like.

    ``handler`` is given the node's calls (``CallDispatcher``), through which each message is routed by itself, and
    the stream (``streams.Stream``). Streams are never handed on to other nodes; what they ask for is.
    """

    handler: Callable[[Any, Any], Awaitable[None]]
    refuses: bool = False
    """Each request has an answer of its own, whose latency clients measure: one beyond the client's
    quotas is refused by ``handler``. Else the stream is read no faster than they allow."""


@frozen
class StreamMethod:
    """A row of the table: both sides stream."""

    name: str
    request_class: type[Message]
    entry: StreamHandler


@frozen
class Method:
    """A row of the table: one request, one response."""

    name: str
    """As on the wire: ``/raftmq.v1.Broker/Produce``."""
    request_class: type[Message]
    response_class: type[Message]
    entry: MethodHandler


def services() -> Iterator[ServiceDescriptor]:
    """Every public service, in the order of the files."""
    for file in FILES:
        yield from file.services_by_name.values()


def full_name(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def build_table(
    entries: Mapping[str, MethodHandler | StreamHandler],
) -> tuple[dict[str, Method], dict[str, StreamMethod]]:
    """Every method, and every one that streams, by its name on the wire. `entries`: by ``Service.Method``
    ("Broker.Produce").

    Raises ValueError where a method has no entry, or an entry no method, or one of another kind.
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
            raise ValueError(f"{name} streams differently from its entry")
    if missing or left:
        raise ValueError(f"methods without an entry: {missing}; entries without a method: {sorted(left)}")
    return methods, streams
