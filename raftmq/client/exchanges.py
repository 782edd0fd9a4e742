"""Exchanges: declaring, binding, and tracing the route of a record. Publishing is in ``publishing``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal, cast, get_args

from raftmq.client._net.convert import checked
from raftmq.client._net.router import DEFAULT_TIMEOUT_MS, ClientPart, Select
from raftmq.client.types import BatchReceipt, Headers
from raftmq.errors import InvalidArgument, RaftmqError
from raftmq.v1 import exchanges_pb2, types_pb2

ExchangeKindName = Literal["direct", "fanout", "topic", "headers"]
HeaderMatchName = Literal["all", "any"]


@dataclass(frozen=True, slots=True)
class BindingDescription:
    """A binding leads either to a topic or to an exchange; the other field is empty."""

    topic: str
    exchange: str
    routing_key: str
    headers: tuple[tuple[str, bytes], ...]
    """Headers that a record must have. An empty value matches any value."""
    match: HeaderMatchName
    label: str = ""


@dataclass(frozen=True, slots=True)
class ExchangeDescription:
    name: str
    kind: ExchangeKindName
    alternate: str
    """The exchange that gets records which no binding fits; empty: none."""
    bindings: tuple[BindingDescription, ...]
    """In the order in which they were added."""
    label: str = ""


@dataclass(frozen=True, slots=True)
class RouteStep:
    """An exchange that the record passes."""

    exchange: str
    bindings: tuple[BindingDescription, ...]
    """The bindings that fit the record."""
    alternate: str
    """The exchange to which the record goes because no binding fits; empty: one fits, or there is no alternate."""


@dataclass(frozen=True, slots=True)
class RouteDescription:
    """The topics to which a record would go, and the exchanges that it would pass."""

    topics: tuple[str, ...]
    steps: tuple[RouteStep, ...]


@dataclass(frozen=True, slots=True)
class TopicReceipt:
    """The result of a publish in a topic."""

    topic: str
    receipts: tuple[BatchReceipt, ...]
    """Receipts of the partitions that appended their records, by partition number."""
    error: RaftmqError | None
    """Why the topic did not append all records, with the outcome; None: it did."""


@dataclass(frozen=True, slots=True)
class Published:
    """The result of a publish. Without topics: it was unroutable."""

    message_id: str
    """With this id the same publish may be repeated safely, for as long as the topics remember the id."""
    topics: tuple[TopicReceipt, ...]
    """In the order in which the publish reached them."""

    @property
    def failed(self) -> tuple[TopicReceipt, ...]:
        """The topics that did not append all records."""
        return tuple(topic for topic in self.topics if topic.error is not None)

    @property
    def routed(self) -> bool:
        return bool(self.topics)


_KINDS: Mapping[str, exchanges_pb2.ExchangeKind.ValueType] = {
    name: exchanges_pb2.ExchangeKind.Value(f"EXCHANGE_KIND_{name.upper()}") for name in get_args(ExchangeKindName)
}
_NAMES = {number: name for name, number in _KINDS.items()}
_MATCHES = {"all": exchanges_pb2.HEADER_MATCH_ALL, "any": exchanges_pb2.HEADER_MATCH_ANY}


class Exchanges(ClientPart):
    """``client.exchanges``. Every change may be repeated: exchanges and bindings that exist already stay as they are.

    This client's publishes see all exchanges and bindings that it has made, on whichever node: each publish names the
    metadata `version` that the node must have.
    """

    version = 0
    """Newest version of the metadata that nodes have reported to this client."""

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
        """Create an exchange under this name, unless an equal exchange exists.

        kind: which bindings fit a record. "direct": bindings with the record's routing key; "fanout": every binding;
        "topic": bindings whose pattern fits the routing key (``orders.*.created``, ``orders.#``); "headers": bindings
        whose headers the record has.
        alternate: the exchange that gets records which no binding of this exchange fits.
        label: any text of up to 4,096 bytes, which is kept and told again. An exchange that exists keeps its own.

        Raises InvalidArgument naming the field, UnknownExchange (the alternate), AlreadyExists (another has the name).
        """
        if kind not in _KINDS:
            raise InvalidArgument(f"kind is one of {', '.join(_KINDS)}, not {kind!r}", field="kind")
        request = checked(exchanges_pb2.DeclareExchangeRequest)(
            name=name, kind=_KINDS[kind], alternate_exchange=alternate, label=label, validate_only=validate_only
        )
        answer = await self._change(lambda node: node.exchanges.DeclareExchange, request, timeout_ms)
        return _exchange(answer.exchange)

    async def delete(self, name: str, *, force: bool = False, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> None:
        """Delete an exchange with its bindings. `force`: delete also the bindings of other exchanges that lead to it;
        without `force`, such bindings cause PreconditionFailed. Raises UnknownExchange."""
        request = checked(exchanges_pb2.DeleteExchangeRequest)(name=name, force=force)
        await self._change(lambda node: node.exchanges.DeleteExchange, request, timeout_ms)

    async def bind(
        self,
        exchange: str,
        *,
        topic: str = "",
        to_exchange: str = "",
        routing_key: str = "",
        headers: Headers | Mapping[str, bytes] = (),
        match: HeaderMatchName = "all",
        label: str = "",
        brief: bool = False,
        validate_only: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> ExchangeDescription:
        """Let `exchange` lead to a topic, or to another exchange. The binding ends when its target is deleted.

        routing_key: for direct exchanges, and for topic exchanges, where it is a pattern.
        headers, match: for headers exchanges: the headers that a record must have, "all" or "any" of them. An empty
        value matches any value of the header.
        label: any text of up to 4,096 bytes. Bindings that differ only in it are two; a topic is still reached once.
        brief: return the exchange without its bindings, of which there may be thousands.

        Raises InvalidArgument naming the field, UnknownExchange, UnknownTopic, PreconditionFailed (too many bindings).
        """
        request = checked(exchanges_pb2.BindRequest)(
            exchange=exchange,
            binding=_binding(topic, to_exchange, routing_key, headers, match, label),
            brief=brief,
            validate_only=validate_only,
        )
        answer = await self._change(lambda node: node.exchanges.Bind, request, timeout_ms)
        return _exchange(answer.exchange)

    async def unbind(
        self,
        exchange: str,
        *,
        topic: str = "",
        to_exchange: str = "",
        routing_key: str = "",
        headers: Headers | Mapping[str, bytes] = (),
        match: HeaderMatchName = "all",
        label: str = "",
        brief: bool = False,
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> ExchangeDescription:
        """Remove a binding, which is named as in `bind`. Without a label, where there is no such binding, those go that
        differ from it only by their labels. Raises UnknownExchange, UnknownBinding."""
        request = checked(exchanges_pb2.UnbindRequest)(
            exchange=exchange, binding=_binding(topic, to_exchange, routing_key, headers, match, label), brief=brief
        )
        answer = await self._change(lambda node: node.exchanges.Unbind, request, timeout_ms)
        return _exchange(answer.exchange)

    async def list(self, *, timeout_ms: int = DEFAULT_TIMEOUT_MS) -> tuple[ExchangeDescription, ...]:
        """All exchanges, by name."""
        request = exchanges_pb2.ListExchangesRequest()
        answer = await self._read(lambda node: node.exchanges.ListExchanges, request, timeout_ms)
        return tuple(_exchange(exchange) for exchange in answer.exchanges)

    async def trace(
        self,
        exchange: str,
        *,
        routing_key: str = "",
        headers: Headers | Mapping[str, bytes] = (),
        timeout_ms: int = DEFAULT_TIMEOUT_MS,
    ) -> RouteDescription:
        """The topics to which a record with this key and these headers would go, and why. Raises UnknownExchange."""
        request = checked(exchanges_pb2.TraceRouteRequest)(
            exchange=exchange, routing_key=routing_key, headers=wire_headers(headers), min_metadata_version=self.version
        )
        answer = await self._read(lambda node: node.exchanges.TraceRoute, request, timeout_ms)
        steps = (
            RouteStep(step.exchange, tuple(_described(binding) for binding in step.bindings), step.alternate_exchange)
            for step in answer.steps
        )
        return RouteDescription(tuple(answer.topics), tuple(steps))

    async def _change(self, select: Select[Any, Any], request: Any, timeout_ms: int) -> Any:
        answer = await self._write(select, request, timeout_ms)
        self.version = max(self.version, answer.metadata_version)
        return answer


def wire_headers(headers: Headers | Mapping[str, bytes]) -> list[types_pb2.Header]:
    pairs = headers.items() if isinstance(headers, Mapping) else headers
    return [types_pb2.Header(name=name, value=value) for name, value in pairs]


def _binding(
    topic: str,
    to_exchange: str,
    routing_key: str,
    headers: Headers | Mapping[str, bytes],
    match: HeaderMatchName,
    label: str,
) -> exchanges_pb2.Binding:
    if bool(topic) == bool(to_exchange):
        raise InvalidArgument("name either a topic or an exchange that it leads to", field="topic")
    if match not in _MATCHES:
        raise InvalidArgument(f'match is "all" or "any", not {match!r}', field="match")
    binding = checked(exchanges_pb2.Binding)(
        routing_key=routing_key, headers=wire_headers(headers), match=_MATCHES[match], label=label
    )
    if topic:
        binding.topic = topic
    else:
        binding.exchange = to_exchange
    return binding


def _described(wire: exchanges_pb2.Binding) -> BindingDescription:
    return BindingDescription(
        wire.topic,
        wire.exchange,
        wire.routing_key,
        tuple((header.name, header.value) for header in wire.headers),
        "any" if wire.match == exchanges_pb2.HEADER_MATCH_ANY else "all",
        wire.label,
    )


def _exchange(wire: exchanges_pb2.ExchangeInfo) -> ExchangeDescription:
    kind = cast("ExchangeKindName", _NAMES.get(wire.kind, "unknown"))
    return ExchangeDescription(
        wire.name, kind, wire.alternate_exchange, tuple(map(_described, wire.bindings)), wire.label
    )
