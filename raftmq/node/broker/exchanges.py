"""The Exchanges service. The controller leader changes exchanges and bindings, and any node reads its own copy."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from raftmq.common import rpc_methods
from raftmq.common.amqp_labels import declared_alternate
from raftmq.common.auth.acl_rules import Resource
from raftmq.core.exchanges import RouteHop
from raftmq.core.metadata import exchanges as decisions
from raftmq.core.metadata.exchanges import Binding, BindingHeader, ExchangeKind, ExchangeRecord
from raftmq.core.metadata.image import MetadataImage
from raftmq.errors import (
    InvalidArgument,
    Outcome,
    UnknownExchange,
)
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import MethodHandler, controller_handler, unary
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.broker.publish import PublishMethod
from raftmq.node.controller.proposal_batching import Decide
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.v1 import exchanges_pb2, types_pb2

_ANY_OF = {
    exchanges_pb2.HEADER_MATCH_UNSPECIFIED: False,
    exchanges_pb2.HEADER_MATCH_ALL: False,
    exchanges_pb2.HEADER_MATCH_ANY: True,
}


class ExchangeService:
    def __init__(self, view: MetadataView, publishing: PublishMethod, dispatcher: CallDispatcher) -> None:
        self._view = view
        self._dispatcher = dispatcher
        self._publish_method = publishing

    def entries(self) -> list[MethodHandler]:
        return [
            controller_handler(rpc_methods.DECLARE_EXCHANGE, self.declare_exchange, name="exchange"),
            controller_handler(rpc_methods.DELETE_EXCHANGE, self.delete_exchange, name="exchange"),
            controller_handler(rpc_methods.BIND, self.bind, exchange="exchange"),
            controller_handler(rpc_methods.UNBIND, self.unbind, exchange="exchange"),
            unary(rpc_methods.LIST_EXCHANGES, self.list_exchanges),
            unary(rpc_methods.TRACE_ROUTE, self.trace_route),
            unary(rpc_methods.PUBLISH, self._publish_method.publish),
        ]

    async def declare_exchange(
        self, request: exchanges_pb2.DeclareExchangeRequest, context: CallContext
    ) -> exchanges_pb2.DeclareExchangeResponse:
        name = request.name
        label = request.label
        if request.HasField("replaced_label"):
            decide = partial(decisions.relabel_exchange, name=name, before=request.replaced_label, label=label)
        else:
            wanted = decisions.ExchangeDeclared(name, _parse_exchange_kind(request), request.alternate_exchange, label)
            decide = partial(decisions.declare_exchange, wanted=wanted)
        image = await self._commit_or_preview_change(decide, context, validate_only=request.validate_only)
        return self._build_change_response(
            exchanges_pb2.DeclareExchangeResponse, image, request.name, brief=request.brief
        )

    async def delete_exchange(
        self, request: exchanges_pb2.DeleteExchangeRequest, context: CallContext
    ) -> exchanges_pb2.DeleteExchangeResponse:
        names = partial(self._dispatcher.visibility_filter(context.caller), Resource.EXCHANGE)
        image = await self._commit_or_preview_change(
            lambda image: decisions.delete_exchange(image, request.name, force=request.force, names=names), context
        )
        header = self._view.controller_header()
        return exchanges_pb2.DeleteExchangeResponse(header=header, metadata_version=image.version)

    async def bind(self, request: exchanges_pb2.BindRequest, context: CallContext) -> exchanges_pb2.BindResponse:
        change = decisions.bind
        if request.HasField("replaced"):
            change = partial(decisions.replace_binding, before=_binding_from_proto(request.replaced))
        decide = partial(change, exchange=request.exchange, binding=_binding_from_proto(request.binding))
        image = await self._commit_or_preview_change(decide, context, validate_only=request.validate_only)
        return self._build_change_response(exchanges_pb2.BindResponse, image, request.exchange, brief=request.brief)

    async def unbind(self, request: exchanges_pb2.UnbindRequest, context: CallContext) -> exchanges_pb2.UnbindResponse:
        binding = _binding_from_proto(request.binding)
        image = await self._commit_or_preview_change(
            lambda image: decisions.unbind(image, request.exchange, binding), context
        )
        return self._build_change_response(exchanges_pb2.UnbindResponse, image, request.exchange, brief=request.brief)

    def _build_change_response[
        Changed: (exchanges_pb2.DeclareExchangeResponse, exchanges_pb2.BindResponse, exchanges_pb2.UnbindResponse)
    ](self, response_class: type[Changed], image: MetadataImage, name: str, *, brief: bool) -> Changed:
        """Build the response to an exchange change, from the exchange's state in the metadata `image`."""
        exchange = image.exchanges.get(name)
        if exchange is None:
            raise UnknownExchange(
                f"the change to exchange {name} succeeded, but another request has since deleted the exchange",
                outcome=Outcome.APPLIED,
            )
        return response_class(
            header=self._view.controller_header(),
            exchange=_exchange_to_proto(image, exchange, brief=brief),
            metadata_version=image.version,
        )

    async def list_exchanges(
        self, request: exchanges_pb2.ListExchangesRequest, context: CallContext
    ) -> exchanges_pb2.ListExchangesResponse:
        await self._view.catch_up(context)
        image = self._view.image
        names = {name for name in request.names if name in image.exchanges} if request.names else image.exchanges.keys()
        header = self._view.controller_header()
        response = exchanges_pb2.ListExchangesResponse(header=header, metadata_version=image.version)
        async for name in iterate_with_pauses(sorted(names)):
            info = response.exchanges.add()
            info.CopyFrom(_exchange_to_proto(image, image.exchanges[name], brief=True))
            if request.brief:  # A mirror replaces an exchange whose alternate changes, and it copies the label anyway.
                info.alternate_exchange = image.exchanges[name].alternate
            async for binding in iterate_with_pauses(() if request.brief else image.exchanges[name].bindings):
                info.bindings.append(binding_to_proto(binding))
        return response

    async def trace_route(
        self, request: exchanges_pb2.TraceRouteRequest, context: CallContext
    ) -> exchanges_pb2.TraceRouteResponse:
        route, _, version = await self._publish_method.route(request, context)
        return exchanges_pb2.TraceRouteResponse(
            header=self._view.controller_header(),
            topics=route.topics,
            steps=_route_steps_to_proto(route.steps),
            metadata_version=version,
        )

    async def _commit_or_preview_change(
        self, decide: Decide, context: CallContext, *, validate_only: bool = False
    ) -> MetadataImage:
        """Commit a metadata change through the controller, and return the new metadata once other nodes route by it.

        With `validate_only`, only preview it.
        """
        if validate_only:
            return self._view.controller.preview(decide)
        await self._view.decide(decide, context)
        image = self._view.image
        await self._view.controller.wait_for_propagation(context.remaining_ms // 2)
        return image


def _parse_exchange_kind(request: exchanges_pb2.DeclareExchangeRequest) -> ExchangeKind:
    try:
        return ExchangeKind(request.kind)
    except ValueError:
        kinds = ", ".join(kind.name for kind in ExchangeKind)
        raise InvalidArgument(f"the exchange kind must be one of {kinds}", field="kind") from None


def _binding_from_proto(wire: exchanges_pb2.Binding) -> Binding:
    any_of = _ANY_OF.get(wire.match)
    if any_of is None:
        raise InvalidArgument(f"{wire.match} is not a supported header matching mode", field="binding.match")
    headers = sorted(BindingHeader(header.name, header.value) for header in wire.headers)
    return Binding(wire.topic, wire.exchange, wire.routing_key, tuple(headers), any_of, wire.label)


def binding_to_proto(binding: Binding) -> exchanges_pb2.Binding:
    wire = exchanges_pb2.Binding(
        routing_key=binding.routing_key,
        headers=[types_pb2.Header(name=name, value=value) for name, value in binding.headers],
        label=binding.label,
    )
    if binding.topic:
        wire.topic = binding.topic
    else:
        wire.exchange = binding.exchange
    if binding.headers:
        wire.match = exchanges_pb2.HEADER_MATCH_ANY if binding.any else exchanges_pb2.HEADER_MATCH_ALL
    return wire


def _existing_alternate(image: MetadataImage, exchange: ExchangeRecord) -> str:
    """Return the existing alternate exchange that was declared through any protocol, or "".

    An AMQP client may name one before it exists, and then only the label records it. Such a link is omitted if it
    closes a cycle, because exported definitions must be declared in the order of their alternates.
    """
    if exchange.alternate:
        return exchange.alternate
    alternate = following = declared_alternate(exchange.name, exchange.label)
    visited = set[str]()
    while following not in visited and (record := image.exchanges.get(following)) is not None:
        visited.add(following)
        following = record.alternate or declared_alternate(record.name, record.label)
    return alternate if visited and exchange.name not in visited else ""


def _exchange_to_proto(
    image: MetadataImage, exchange: ExchangeRecord, *, brief: bool = False
) -> exchanges_pb2.ExchangeInfo:
    return exchanges_pb2.ExchangeInfo(
        name=exchange.name,
        kind=exchanges_pb2.ExchangeKind.ValueType(exchange.kind),
        alternate_exchange=_existing_alternate(image, exchange),
        bindings=() if brief else [binding_to_proto(binding) for binding in exchange.bindings],
        label=exchange.label,
    )


def _route_steps_to_proto(steps: Iterable[RouteHop]) -> list[exchanges_pb2.RouteStep]:
    return [
        exchanges_pb2.RouteStep(
            exchange=step.exchange,
            bindings=[binding_to_proto(binding) for binding in step.bindings],
            alternate_exchange=step.alternate,
        )
        for step in steps
    ]
