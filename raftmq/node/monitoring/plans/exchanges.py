"""Builds plans (previews that can then be applied) for changes to exchanges and bindings."""

from __future__ import annotations

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.virtual_hosts import stored_name, written_name
from raftmq.errors import UnknownExchange
from raftmq.health.assessment import count
from raftmq.node.monitoring.plans.counts import queue_label
from raftmq.node.monitoring.plans.plan_builder import Draft, PlanContext, command, unchanged_check
from raftmq.v1 import exchanges_pb2

QUEUES_NAMED = 3


async def declare_exchange(planning: PlanContext, request: exchanges_pb2.DeclareExchangeRequest) -> Draft:
    await planning.validate(rpc_methods.DECLARE_EXCHANGE, request)
    kind = exchanges_pb2.ExchangeKind.Name(request.kind).removeprefix("EXCHANGE_KIND_").lower()
    return Draft(
        f"The {kind} exchange {request.name} will be declared.",
        rpc_methods.DECLARE_EXCHANGE,
        [request],
        f"Declared exchange {request.name}.",
        command("exchange declare", request.name, type=kind, alternate=request.alternate_exchange),
        [f"Alternate exchange for unroutable records: {request.alternate_exchange or 'none'}."],
    )


async def delete_exchange(planning: PlanContext, request: exchanges_pb2.DeleteExchangeRequest) -> Draft:
    await planning.authorize(rpc_methods.DELETE_EXCHANGE, request)

    async def look(planning: PlanContext) -> exchanges_pb2.ExchangeInfo:
        asked = exchanges_pb2.ListExchangesRequest(names=[request.name])
        exchanges = (await planning.read_as_node(rpc_methods.LIST_EXCHANGES, asked)).exchanges
        if not exchanges:
            raise UnknownExchange(f"there is no exchange {request.name[:100]!r}", field="name")
        return exchanges[0]

    exchange = await look(planning)
    return Draft(
        f"Exchange {written_name(request.name)} will be deleted, with {count(len(exchange.bindings), 'binding')}.",
        rpc_methods.DELETE_EXCHANGE,
        [request],
        f"Deleted exchange {written_name(request.name)}.",
        command("exchange delete", written_name(request.name), force=request.force),
        [
            "Topics and their records are kept. Publishing to the exchange will fail.",
            *["Bindings from other exchanges to it will be removed too."] * request.force,
            *await _dead_letter_warnings(planning, request.name),
        ],
        guard=unchanged_check(look, exchange, "its bindings have changed"),
    )


async def _dead_letter_warnings(planning: PlanContext, exchange: str) -> list[str]:
    image = await planning.current_image()
    sees = planning.visibility_filter
    sources = [
        (topic.name, group.name)
        for group in image.queue_groups.values()
        if group.settings.dead_letter_exchange == exchange and (topic := image.topic_by_id(group.topic_id)) is not None
    ]
    if not sources:
        return []
    names = sorted(
        queue_label(*source)
        for source in sources
        if sees(Resource.TOPIC, source[0]) and sees(Resource.GROUP, source[1])
    )
    named = names[:QUEUES_NAMED]
    examples = f" ({', '.join(named)}{' and others' * (len(sources) > len(named))})" * bool(named)
    return [
        f"Warning: it is the dead-letter exchange of {count(len(sources), 'queue')}{examples}. "
        "Dead letters can no longer be forwarded to it."
    ]


async def bind(planning: PlanContext, request: exchanges_pb2.BindRequest) -> Draft:
    _use_stored_names(request)
    await planning.validate(rpc_methods.BIND, request)
    return Draft(
        f"{_describe_matching_records(request)} will be routed to {_format_destination(request.binding)}.",
        rpc_methods.BIND,
        [request],
        "Added the binding.",
        _cli_command("bind", request),
    )


async def unbind(planning: PlanContext, request: exchanges_pb2.UnbindRequest) -> Draft:
    _use_stored_names(request)
    await planning.authorize(rpc_methods.UNBIND, request)
    return Draft(
        f"{_describe_matching_records(request)} will no longer be routed to {_format_destination(request.binding)} by "
        f"this binding.",
        rpc_methods.UNBIND,
        [request],
        "Removed the binding.",
        _cli_command("unbind", request),
    )


def _use_stored_names(request: exchanges_pb2.BindRequest | exchanges_pb2.UnbindRequest) -> None:
    """Accept the names of AMQP queues and exchanges as their clients write them."""
    request.exchange = stored_name(request.exchange)
    if destination := request.binding.WhichOneof("destination"):
        setattr(request.binding, destination, stored_name(getattr(request.binding, destination)))


def _format_destination(binding: exchanges_pb2.Binding) -> str:
    return f"topic {written_name(binding.topic)}" if binding.topic else f"exchange {written_name(binding.exchange)}"


def _format_headers(binding: exchanges_pb2.Binding) -> list[str]:
    return [f"{header.name}={header.value.decode(errors='replace')}" for header in binding.headers]


def _describe_matching_records(request: exchanges_pb2.BindRequest | exchanges_pb2.UnbindRequest) -> str:
    binding = request.binding
    joint = " or " if binding.match == exchanges_pb2.HEADER_MATCH_ANY else " and "
    fitting = binding.routing_key or joint.join(_format_headers(binding))
    return f"Records of {written_name(request.exchange)}" + (f" that match {fitting}" if fitting else "")


def _cli_command(verb: str, request: exchanges_pb2.BindRequest | exchanges_pb2.UnbindRequest) -> str:
    """Return the CLI command that does the same bind or unbind, or "" if the binding has a label, for which the CLI has
    no option.
    """
    binding = request.binding
    return (
        ""
        if binding.label
        else command(
            f"exchange {verb}",
            written_name(request.exchange),
            topic=written_name(binding.topic),
            to_exchange=written_name(binding.exchange),
            routing_key=binding.routing_key,
            header=_format_headers(binding),
            match="any" if binding.match == exchanges_pb2.HEADER_MATCH_ANY else None,
        )
    )
