"""``raftmq exchange`` manages exchanges and their bindings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from typing import Annotated, Any

import typer

from raftmq.cli import output
from raftmq.cli.amqp_formatting import format_header_value
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command
from raftmq.cli.exit_codes import CommandError, explain
from raftmq.cli.input.options import HeaderOption, parse_headers
from raftmq.cli.removal_prompts import confirm_if_counted
from raftmq.client import Client
from raftmq.client.admin.exchanges import (
    BindingDescription,
    ExchangeDescription,
    ExchangeKindName,
    HeaderMatchName,
    RouteDescription,
)
from raftmq.common.virtual_hosts import name_in_same_vhost, stored_name
from raftmq.errors import AlreadyExists, UnknownExchange, UnknownQueueGroup, UnknownTopic

app = typer.Typer(help="Manage exchanges and bindings, and show where a record would be routed.", no_args_is_help=True)

ExchangeArgument = Annotated[
    str, typer.Argument(metavar="EXCHANGE", help="The exchange's name.", show_default=False, callback=stored_name)
]
RoutingKeyOption = Annotated[
    str, typer.Option("--routing-key", "-k", metavar="KEY", help="The routing key, as words separated by dots.")
]
LabelOption = Annotated[
    str, typer.Option(metavar="TEXT", help="Free-form text that is stored with the exchange or binding.")
]


@dataclass(frozen=True)
class BindingOptions:
    """These options identify a binding."""

    topic: Annotated[
        str,
        typer.Option(
            "--topic", "-t", metavar="TOPIC", help="The destination topic of the binding.", callback=stored_name
        ),
    ] = ""
    to_exchange: Annotated[
        str,
        typer.Option(
            "--to-exchange",
            metavar="EXCHANGE",
            help="The destination exchange of the binding, instead of a topic.",
            callback=stored_name,
        ),
    ] = ""
    routing_key: Annotated[
        str,
        typer.Option(
            "--routing-key",
            "-k",
            metavar="KEY",
            help="The routing key to match. On a topic exchange it is a pattern: * matches one word, and # matches any"
            " number of words.",
        ),
    ] = ""
    header: HeaderOption = None
    match: Annotated[
        HeaderMatchName, typer.Option(help="Whether a record must match all of the binding's headers, or any of them.")
    ] = "all"
    label: LabelOption = ""


@app.command()
@client_command
async def declare(
    target: Target,
    name: Annotated[str, typer.Argument(metavar="EXCHANGE", help="The exchange's name.", show_default=False)],
    kind: Annotated[
        ExchangeKindName,
        typer.Option(
            "--type",
            help="The exchange type. direct matches equal routing keys, fanout matches everything, topic matches "
            "routing key patterns, and headers matches headers. consistent_hash chooses one binding by a hash of the "
            "routing key, and takes each binding's routing key as its weight.",
            show_default=False,
        ),
    ],
    alternate: Annotated[
        str,
        typer.Option(
            metavar="EXCHANGE",
            help="The alternate exchange, which receives the records that match no binding.",
            callback=stored_name,
        ),
    ] = "",
    label: LabelOption = "",
    as_json: JsonOption = False,
) -> None:
    """Declare an exchange. Nothing changes if an identical one exists."""
    async with target.client() as client:
        try:
            declared = await client.exchanges.declare(name, kind, alternate=alternate, label=label)
        except AlreadyExists as error:
            explained = explain(error)
            hint = f"run 'raftmq exchange list' to see it, or 'raftmq exchange delete {name}' to free the name"
            raise CommandError(explained.message, hint=hint, code=explained.code) from error
    _show_change("declared", declared, as_json)


@app.command()
@client_command
def delete(
    target: Target,
    name: ExchangeArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Also delete the bindings from other exchanges to this one.")
    ] = False,
    yes: YesOption = False,
) -> Work:
    """Delete an exchange and its bindings. Topics and their records are kept.

    A delayed exchange loses the messages that are not due yet. If there may be any, the command counts them and asks,
    unless --yes is given.
    """
    if not yes:
        confirm_if_counted(target, partial(_count_delayed_messages, name), f"Delete exchange '{name}'?")

    async def work() -> None:
        async with target.client() as client:
            await client.exchanges.delete(name, force=force)
        output.print_text(f"deleted exchange {name}")

    return work()


async def _count_delayed_messages(name: str, client: Client) -> int:
    """Return 0 unless the exchange is a delayed one, and else the waiting messages of all those in its virtual host."""
    if not any(
        exchange.name == name and "x-delayed-type" in exchange.label for exchange in await client.exchanges.list()
    ):
        return 0
    # Import lazily, because this loads the whole metadata package.
    from raftmq.core.metadata.cross_protocol_queues import AMQP, DELAYED_MESSAGES

    try:
        _, partitions = await client.queues.describe_group(name_in_same_vhost(name, DELAYED_MESSAGES), AMQP)
    except UnknownTopic, UnknownQueueGroup:
        return 0
    return sum(counts.backlog for counts in partitions)


@app.command()
@client_command
async def bind(target: Target, name: ExchangeArgument, binding: BindingOptions, as_json: JsonOption = False) -> None:
    """Bind a topic or another exchange to an exchange. An empty header value matches any value."""
    await _bind_or_unbind(target, name, binding, as_json, ends=False)


@app.command()
@client_command
async def unbind(target: Target, name: ExchangeArgument, binding: BindingOptions, as_json: JsonOption = False) -> None:
    """Remove a binding. Give the same options as for 'bind'; the label is optional."""
    await _bind_or_unbind(target, name, binding, as_json, ends=True)


async def _bind_or_unbind(target: Target, name: str, binding: BindingOptions, as_json: bool, *, ends: bool) -> None:
    headers = parse_headers(binding.header)
    async with target.client() as client:
        change = client.exchanges.unbind if ends else client.exchanges.bind
        exchange = await change(
            name,
            topic=binding.topic,
            to_exchange=binding.to_exchange,
            routing_key=binding.routing_key,
            headers=headers,
            match=binding.match,
            label=binding.label,
        )
    _show_change("unbound" if ends else "bound", exchange, as_json)


@app.command("list")
@client_command
async def list_exchanges(target: Target, as_json: JsonOption = False) -> None:
    """List all exchanges and their bindings."""
    async with target.lookup_client() as client:
        exchanges = await client.exchanges.list()
    if as_json:
        output.show_json([_to_json_value(asdict(exchange)) for exchange in exchanges])
        return
    if not exchanges:
        output.print_notice("no exchanges yet; 'raftmq exchange declare NAME --type TYPE' creates one")
        return
    _show_bindings(exchanges)


@app.command()
@client_command
async def describe(target: Target, name: ExchangeArgument, as_json: JsonOption = False) -> None:
    """Show an exchange's type, its alternate exchange and its bindings."""
    async with target.lookup_client() as client:
        matches = [exchange for exchange in await client.exchanges.list() if exchange.name == name]
    if not matches:
        raise UnknownExchange(f"there is no exchange '{name}'")
    if as_json:
        output.show_json(_to_json_value(asdict(matches[0])))
    else:
        _show_bindings(matches)


def _show_bindings(exchanges: Sequence[ExchangeDescription]) -> None:
    rows = [
        (exchange.name, exchange.kind, exchange.alternate, *row)
        for exchange in exchanges
        for row in ([_binding_row(binding) for binding in exchange.bindings] or [("", "")])
    ]
    output.show(output.table("", ("exchange", "type", "alternate", "matches", "destination"), rows))


@app.command()
@client_command
async def trace(
    target: Target,
    name: ExchangeArgument,
    routing_key: RoutingKeyOption = "",
    header: HeaderOption = None,
    as_json: JsonOption = False,
) -> None:
    """Show which topics a record would be routed to, and why. Nothing is sent."""
    headers = parse_headers(header)
    async with target.lookup_client() as client:
        route = await client.exchanges.trace(name, routing_key=routing_key, headers=headers)
    if as_json:
        output.show_json(_to_json_value(asdict(route)))
    else:
        output.console.print(_format_route(route), markup=False, soft_wrap=True)


def _show_change(done: str, exchange: ExchangeDescription, as_json: bool) -> None:
    alternate = f", alternate {exchange.alternate}" if exchange.alternate else ""
    count = len(exchange.bindings)
    message = (
        f"{done}: exchange {exchange.name}, {exchange.kind}{alternate}, {count} binding{'' if count == 1 else 's'}"
    )
    output.show_result(_to_json_value(asdict(exchange)), message, as_json=as_json)


def _binding_row(binding: BindingDescription) -> tuple[str, str]:
    """Return a binding's table row: the routing key or headers that it matches, and its destination."""
    headers = ", ".join(f"{name}={format_header_value(value)}" for name, value in binding.headers)
    fits = f"{binding.match} of {headers}" if headers else binding.routing_key
    return fits, f"topic {binding.topic}" if binding.topic else f"exchange {binding.exchange}"


def _format_route(route: RouteDescription) -> str:
    lines = []
    for step in route.steps:
        lines.append(f"exchange {step.exchange}")
        for fits, leads_to in map(_binding_row, step.bindings):
            lines.append(f"  {fits or '(everything)'} -> {leads_to}")
        if step.alternate:
            lines.append(f"  no binding matches -> alternate exchange {step.alternate}")
        elif not step.bindings:
            lines.append("  no binding matches")
    lines.append(f"reaches: {', '.join(route.topics)}" if route.topics else "unroutable: the record reaches no topic")
    return "\n".join(lines)


def _to_json_value(value: Any) -> Any:
    """Convert the bytes in a value to text, so that it can be written as JSON."""
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    if isinstance(value, dict):
        return {name: _to_json_value(item) for name, item in value.items()}
    return [_to_json_value(item) for item in value] if isinstance(value, list | tuple) else value
