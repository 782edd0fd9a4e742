"""The types in which ``rpc_methods`` declares the methods of the API. The client and the node share them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from enum import Enum, auto
from functools import cached_property
from operator import attrgetter
from typing import Any, cast

from google.protobuf.descriptor import FileDescriptor, MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.errors import InvalidArgument, NotFound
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


EVERY_NAME = "*"
ITSELF = ""
"""Used in place of a field name when the list element is itself the name."""
NAMES_MAX = 10_000
"""Maximum number of names in one request field. No method accepts more, and checking more would block other calls."""
READ_BYTES_DEFAULT = 1024 * 1024
"""How much a method reads if its request sets no ``max_bytes``."""


def services() -> Iterator[ServiceDescriptor]:
    """Yield every public service, in the order of the proto files."""
    for file in FILES:
        yield from file.services_by_name.values()


def full_name(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


_BY_REQUEST = {GetMessageClass(method.input_type): method for service in services() for method in service.methods}


class Exemption(Enum):
    """A condition under which a request does not need a permission. Only a node can evaluate it, with its metadata:
    ``raftmq.node.broker.security.exemptions`` defines each one.
    """

    ALTERS_NO_RETENTION = auto()
    CREATES_WHAT_STAYS = auto()
    DECLARES = auto()
    HAS_NO_GROUPS = auto()
    IS_ABOUT_CALLER = auto()
    IS_OF_ONE_GROUP = auto()
    IS_OWN_PASSWORD = auto()
    IS_UNFORCED = auto()
    MAY_BIND = auto()
    MAY_UNBIND_SOURCES = auto()
    NAMES_A_RESOURCE = auto()
    OMITS_VERIFIERS = auto()
    PASSES_NOTHING_OVER = auto()
    RELABELS = auto()
    RESETS_NOTHING_KEPT = auto()
    SETS_NO_REMOVAL = auto()


@dataclass(frozen=True)
class Need:
    """A permission that a method requires: an operation on a resource that the request names."""

    operation: Operation
    resource: Resource
    field: str = ""
    """The path of the resource names in the request, such as "topic", "topics[]" or "offsets[].topic". "*" requires the
    operation on all names, and the path is empty for the cluster. An empty name needs no permission: the method either
    rejects it, or takes it to mean all and omits what the caller may not describe.
    """
    missing: type[NotFound] | None = None
    """The method's error for a missing resource, or None if the method creates the resource."""
    unless: Exemption | None = None
    purpose: str = ""
    """Why the permission is needed, if the method's name does not make that clear."""

    @cached_property
    def operation_bit(self) -> int:
        """The operation as a plain integer, which is much faster to test than the flag."""
        return self.operation.value

    @cached_property
    def names(self) -> Callable[[Any], Iterable[tuple[str, str]]]:
        """A function that yields the (field, name) pairs of a request. It raises InvalidArgument for too many names."""
        path = self.field
        if not path or path == EVERY_NAME:
            return lambda _request: (("", path),)
        before, is_list, behind = path.partition("[]")
        value = attrgetter(before)
        if not is_list:
            return lambda request: ((path, name),) if (name := value(request)) else ()
        name_in = attrgetter(behind.removeprefix(".")) if behind else str

        def listed_names(request: Any) -> Iterator[tuple[str, str]]:
            rows = value(request)
            if len(rows) > NAMES_MAX:
                raise InvalidArgument(f"at most {NAMES_MAX} entries are allowed, but got {len(rows)}", field=before)
            for position, row in enumerate(rows):
                if name := name_in(row):
                    yield f"{before}[{position}]{behind}", name

        return listed_names


@dataclass(frozen=True, eq=False, repr=False)
class Rpc[Request, Response]:
    """The declaration of a unary or streaming method. It is identified by its request, which no other method has."""

    path: str = field(init=False)
    """The name on the wire, such as ``/raftmq.v1.Broker/Produce``."""
    is_transactional: bool = field(init=False)
    """Whether a request can name a transaction, which must then belong to the caller."""
    request: type[Request]
    response: type[Response]
    needs: Sequence[Need] | None = None
    """The required permissions, checked in order. With None, the method is denied to everyone but the cluster."""
    _: KW_ONLY
    anonymous: bool = False
    """Whether the method may be called before authentication."""
    per_message: tuple[Resource, Operation] | None = None
    """The minimum permission that each message of a stream needs."""
    filters: Mapping[str, Mapping[str, Resource]] = field(default_factory=dict)
    """The response's lists that omit what the caller may not describe, with the resources that each element names.
    Code that counts or paginates rows must first filter them with ``Authorizer.visibility_filter``.
    """
    long_poll: bool = False
    """Whether a call may wait, and so must end if the caller's permission is revoked meanwhile."""
    frequent: bool = False
    """Whether the method is called too often for the audit log to record its successful calls."""
    reads: bool = False
    """Whether the method is read-only, and so safe to retry whatever the outcome of the first attempt."""
    catches_up: bool = False
    """Whether a node that forwards a call waits briefly until its own metadata shows the change, because the caller
    usually looks the topic up next.
    """
    uses_topic: bool = False
    """Whether a call marks its topic as in use. All other ways to read a topic call one of these methods."""
    produces: bool = False
    """Whether the bytes of requests count against the produce quota."""
    fetches: bool = False
    """Whether the bytes of responses count against the fetch quota."""
    free: bool = False
    """Whether the method is exempt from quotas and the memory budget, so that operators and logins are not blocked."""
    extra_bytes: int = 0
    """How much a request may exceed ``limits.max_message_bytes``."""

    def __post_init__(self) -> None:
        method = _BY_REQUEST[cast("type[Message]", self.request)]
        assert GetMessageClass(method.output_type) is self.response, f"{method.name} has another response"
        assert method.client_streaming == method.server_streaming == isinstance(self, StreamMethod), method.name
        object.__setattr__(self, "path", full_name(method))
        object.__setattr__(self, "is_transactional", "transaction" in method.input_type.fields_by_name)

    def __repr__(self) -> str:
        return self.short_name

    @cached_property
    def short_name(self) -> str:
        """The name in the audit log, such as ``Broker.Produce``."""
        return self.path.rpartition(".")[2].replace("/", ".")

    @cached_property
    def is_administrative(self) -> bool:
        """Whether every call is in the audit log, because the method changes more than records and offsets."""
        return not self.frequent and any(
            need.operation in (Operation.CREATE, Operation.ALTER, Operation.DELETE)
            or (need.resource is Resource.CLUSTER and need.operation is Operation.WRITE)
            for need in self.needs or ()
        )


class Method[Request, Response](Rpc[Request, Response]):
    """A unary method."""


class StreamMethod[Request, Response](Rpc[Request, Response]):
    """A bidirectional streaming method."""


AnyRpc = Rpc[Any, Any]
AnyMethod = Method[Any, Any]
