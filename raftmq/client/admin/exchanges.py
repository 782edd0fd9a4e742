"""Provides ``client.exchanges``, which declares and binds exchanges and traces routes. See also ``publishing``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal, cast, get_args

from raftmq.client.net.protobuf_conversion import validating_constructor
from raftmq.client.net.router import DEFAULT_TIMEOUT_MS, AdminApiBase
from raftmq.client.types import BatchReceipt, Headers
from raftmq.client.values import header_pairs
from raftmq.common import rpc_methods
from raftmq.common.rpc import Method
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.v1 import exchanges_pb2, types_pb2

ExchangeKindName = Literal["direct", "fanout", "topic", "headers", "consistent_hash"]
HeaderMatchName = Literal["all", "any"]


@dataclass(frozen=True, slots=True)
class BindingDescription:
    """A binding of an exchange. Its destination is either `topic` or `exchange`, and the other field is empty."""

    topic: str
    exchange: str
    routing_key: str
    headers: tuple[tuple[str, bytes], ...]
    """Headers that a record must have. An empty value matches any value."""
    match: HeaderMatchName
    label: str = ""


@dataclass(frozen=True, slots=True)
class ExchangeDescription:
    """An exchange and its bindings."""

    name: str
    kind: ExchangeKindName
    alternate: str
    """The alternate exchange, which receives records that match no binding. Empty if there is none."""
    bindings: tuple[BindingDescription, ...]
    """The bindings, in the order in which they were added."""
    label: str = ""


@dataclass(frozen=True, slots=True)
class RouteStep:
    """An exchange on a record's route."""

    exchange: str
    bindings: tuple[BindingDescription, ...]
    """The bindings that match the record."""
    alternate: str
    """The alternate exchange that receives the record. Empty if a binding matches or there is no alternate."""


@dataclass(frozen=True, slots=True)
class RouteDescription:
    """The topics that a record would be routed to, and the exchanges on its way."""

    topics: tuple[str, ...]
    steps: tuple[RouteStep, ...]


@dataclass(frozen=True, slots=True)
class TopicReceipt:
    """The result of a publish for one topic."""

    topic: str
    receipts: tuple[BatchReceipt, ...]
    """Receipts of the partitions that appended their records, by partition number."""
    error: RaftmqError | None
    """The error, with its outcome, if the topic did not append all records. None on success."""


@dataclass(frozen=True, slots=True)
class Published:
    """The result of a publish. If `topics` is empty, the records were unroutable."""

    message_id: str
    """The publish is safe to repeat with this id for as long as the topics remember it."""
    topics: tuple[TopicReceipt, ...]
    """The result for each topic, in routing order."""

    @property
    def failed(self) -> tuple[TopicReceipt, ...]:
        """The topics that did not append all records."""
        return tuple(topic for topic in self.topics if topic.error is not None)

    @property
    def routed(self) -> bool:
        """Whether the exchange routed the records to at least one topic."""
        return bool(self.topics)


_KINDS: Mapping[str, exchanges_pb2.ExchangeKind.ValueType] = {
    name: exchanges_pb2.ExchangeKind.Value(f"EXCHANGE_KIND_{name.upper()}") for name in get_args(ExchangeKindName)
}
_NAMES = {number: name for name, number in _KINDS.items()}
_MATCHES = {"all": exchanges_pb2.HEADER_MATCH_ALL, "any": exchanges_pb2.HEADER_MATCH_ANY}


class Exchanges(AdminApiBase):
    """Manages exchanges and bindings, as ``client.exchanges``.

    All changes are idempotent: existing exchanges and bindings are left unchanged. A client's publishes see every
    exchange and binding that it created, on any node, because each publish carries the minimum metadata `version`.
    """

    version = 0
    """The newest metadata version that nodes have reported to this client."""

    async def declare(
        self,
        name: str,
        kind: ExchangeKindName,
        *,
        alternate: str = "",
        label: str = "",
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> ExchangeDescription:
        """Create an exchange, unless an identical one exists.

        - kind: how bindings match a record. "direct" matches equal routing keys, "fanout" matches every binding,
          "topic" matches routing key patterns (``orders.*.created``, ``orders.#``), and "headers" matches headers.
          "consistent_hash" chooses one binding by a hash of the routing key; a binding's routing key is its weight.
        - alternate: the exchange that receives records which match no binding.
        - label: free-form text of up to 4,096 bytes, stored with the exchange. An existing exchange keeps its label.

        Raises InvalidArgument naming the field, UnknownExchange if the alternate does not exist, and AlreadyExists if a
        different exchange has this name.
        """
        if kind not in _KINDS:
            raise InvalidArgument(f"kind must be one of {', '.join(_KINDS)}, not {kind!r}", field="kind")
        request = validating_constructor(exchanges_pb2.DeclareExchangeRequest)(
            name=name, kind=_KINDS[kind], alternate_exchange=alternate, label=label, validate_only=validate_only
        )
        response = await self._send_change_request(rpc_methods.DECLARE_EXCHANGE, request, timeout_ms)
        return _to_exchange_description(response.exchange)

    async def delete(self, name: str, *, force: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete an exchange and its bindings. Raises UnknownExchange.

        If other exchanges are bound to it, `force` deletes those bindings too. Without `force`, they cause
        PreconditionFailed.
        """
        request = validating_constructor(exchanges_pb2.DeleteExchangeRequest)(name=name, force=force)
        await self._send_change_request(rpc_methods.DELETE_EXCHANGE, request, timeout_ms)

    async def bind(
        self,
        exchange: str,
        *,
        topic: str = "",
        to_exchange: str = "",
        routing_key: str = "",
        headers: Headers = (),
        match: HeaderMatchName = "all",
        label: str = "",
        brief: bool = False,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> ExchangeDescription:
        """Route matching records from `exchange` to a topic or another exchange.

        The binding is removed when its destination is deleted.

        - routing_key: the key for a direct exchange, or the pattern for a topic exchange.
        - headers, match: for a headers exchange, the headers of which a record must have "all" or "any". An empty value
          matches any value.
        - label: free-form text of up to 4,096 bytes. Bindings that differ only in their labels are distinct, but a
          topic still receives each record once.
        - brief: return the exchange without its bindings, of which there may be thousands.

        Raises InvalidArgument naming the field, UnknownExchange, UnknownTopic, and PreconditionFailed if there are too
        many bindings.
        """
        request = validating_constructor(exchanges_pb2.BindRequest)(
            exchange=exchange,
            binding=_build_binding(topic, to_exchange, routing_key, headers, match, label),
            brief=brief,
            validate_only=validate_only,
        )
        response = await self._send_change_request(rpc_methods.BIND, request, timeout_ms)
        return _to_exchange_description(response.exchange)

    async def unbind(
        self,
        exchange: str,
        *,
        topic: str = "",
        to_exchange: str = "",
        routing_key: str = "",
        headers: Headers = (),
        match: HeaderMatchName = "all",
        label: str = "",
        brief: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> ExchangeDescription:
        """Remove a binding, identified by the same arguments as in `bind`. Raises UnknownExchange and UnknownBinding.

        If no label is given and no unlabelled binding matches, the bindings that differ only in their labels are
        removed.
        """
        request = validating_constructor(exchanges_pb2.UnbindRequest)(
            exchange=exchange,
            binding=_build_binding(topic, to_exchange, routing_key, headers, match, label),
            brief=brief,
        )
        response = await self._send_change_request(rpc_methods.UNBIND, request, timeout_ms)
        return _to_exchange_description(response.exchange)

    async def list(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[ExchangeDescription, ...]:
        """Return all exchanges, sorted by name."""
        request = exchanges_pb2.ListExchangesRequest()
        response = await self._read(rpc_methods.LIST_EXCHANGES, request, timeout_ms)
        return tuple(_to_exchange_description(exchange) for exchange in response.exchanges)

    async def trace(
        self,
        exchange: str,
        *,
        routing_key: str = "",
        headers: Headers = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> RouteDescription:
        """Return where a record with this routing key and these headers would go, and why. Raises UnknownExchange."""
        request = validating_constructor(exchanges_pb2.TraceRouteRequest)(
            exchange=exchange, routing_key=routing_key, headers=wire_headers(headers), min_metadata_version=self.version
        )
        response = await self._read(rpc_methods.TRACE_ROUTE, request, timeout_ms)
        steps = (
            RouteStep(
                step.exchange,
                tuple(_to_binding_description(binding) for binding in step.bindings),
                step.alternate_exchange,
            )
            for step in response.steps
        )
        return RouteDescription(tuple(response.topics), tuple(steps))

    async def _send_change_request[
        Request,
        Changed: (
            exchanges_pb2.DeclareExchangeResponse,
            exchanges_pb2.DeleteExchangeResponse,
            exchanges_pb2.BindResponse,
            exchanges_pb2.UnbindResponse,
        ),
    ](self, method: Method[Request, Changed], request: Request, timeout_ms: int) -> Changed:
        response = await self._write(method, request, timeout_ms)
        self.version = max(self.version, response.metadata_version)
        return response


def wire_headers(headers: Headers) -> list[types_pb2.Header]:
    return [types_pb2.Header(name=name, value=value) for name, value in header_pairs(headers)]


def _build_binding(
    topic: str,
    to_exchange: str,
    routing_key: str,
    headers: Headers,
    match: HeaderMatchName,
    label: str,
) -> exchanges_pb2.Binding:
    if bool(topic) == bool(to_exchange):
        raise InvalidArgument("specify either a topic or an exchange as the destination", field="topic")
    if match not in _MATCHES:
        raise InvalidArgument(f'match must be "all" or "any", not {match!r}', field="match")
    binding = validating_constructor(exchanges_pb2.Binding)(
        routing_key=routing_key, headers=wire_headers(headers), match=_MATCHES[match], label=label
    )
    if topic:
        binding.topic = topic
    else:
        binding.exchange = to_exchange
    return binding


def _to_binding_description(wire: exchanges_pb2.Binding) -> BindingDescription:
    return BindingDescription(
        wire.topic,
        wire.exchange,
        wire.routing_key,
        tuple((header.name, header.value) for header in wire.headers),
        "any" if wire.match == exchanges_pb2.HEADER_MATCH_ANY else "all",
        wire.label,
    )


def _to_exchange_description(wire: exchanges_pb2.ExchangeInfo) -> ExchangeDescription:
    kind = cast("ExchangeKindName", _NAMES.get(wire.kind, "unknown"))
    return ExchangeDescription(
        wire.name, kind, wire.alternate_exchange, tuple(map(_to_binding_description, wire.bindings)), wire.label
    )
