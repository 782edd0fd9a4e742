"""``raftmq connection`` lists and closes the client connections of all protocols."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command, confirm
from raftmq.client.admin.connections import ConnectionDescription, ConnectionProtocol, ConsumerDescription
from raftmq.common.durations import describe_duration
from raftmq.common.virtual_hosts import stored_name
from raftmq.health.assessment import format_node_list

app = typer.Typer(help="List and close the client connections of all protocols.", no_args_is_help=True)

CONSUMERS_SHOWN = 3
_COLUMNS = ("id", "protocol", "address", "user", "client", "consumes", "#unacked", "#oldest", "#in/s", "#out/s")


@app.command("list")
@client_command
async def list_connections(
    target: Target,
    text: Annotated[
        str,
        typer.Argument(
            metavar="[TEXT]", help="List only connections whose address, user, client name or queues contain this text."
        ),
    ] = "",
    protocol: Annotated[ConnectionProtocol | None, typer.Option(help="List only this protocol's connections.")] = None,
    topic: Annotated[
        str, typer.Option(metavar="NAME", help="List only the consumers of this topic.", callback=stored_name)
    ] = "",
    group: Annotated[str, typer.Option(metavar="NAME", help="List only the consumers in this group.")] = "",
    limit: Annotated[int, typer.Option("--max", min=1, max=1_000, help="Maximum number of connections to list.")] = 100,
    as_json: JsonOption = False,
) -> None:
    """List connections and their consumers.

    The connection with the oldest unacknowledged message comes first, so a hung consumer is at the top.
    """
    async with target.lookup_client() as client:
        listing = await client.connections.list(
            protocol=protocol, topic=topic, group=group, containing=text, limit=limit
        )
    output.show_list(listing.connections, _COLUMNS, _connection_row, as_json=as_json, nothing="no connections")
    if more := listing.total - len(listing.connections):
        output.print_notice(f"{more:,} more are not shown: use --max or a filter")
    if listing.unreachable_nodes:
        output.print_notice(
            f"no response from {format_node_list(listing.unreachable_nodes)}, so the list may be incomplete"
        )


@app.command()
@client_command
def close(
    target: Target,
    id: Annotated[str, typer.Argument(metavar="ID", help="The connection's id, from 'raftmq connection list'.")],
    reason: Annotated[
        str, typer.Option(metavar="TEXT", help="The reason for closing, which is sent to the client.")
    ] = "",
    yes: YesOption = False,
) -> Work:
    """Close a connection. Most clients reconnect automatically.

    No message is lost. An AMQP consumer's unacknowledged messages are requeued at once, and those of gRPC and SQS
    consumers when their leases expire. Asks for confirmation unless --yes is given.
    """
    if not yes:
        confirm(f"Close connection {id}?")

    async def work() -> None:
        async with target.client() as client:
            await client.connections.close(id, reason=reason)
        output.print_text(f"closed connection {id}")

    return work()


def _connection_row(connection: ConnectionDescription) -> tuple[object, ...]:
    consumed = list(dict.fromkeys(map(_format_consumer_source, connection.consumers)))
    named = {consumer.group for consumer in connection.consumers}
    consumed += [f"group {group}" for group in connection.groups if group not in named]
    more = f" and {len(consumed) - CONSUMERS_SHOWN} more" * (len(consumed) > CONSUMERS_SHOWN)
    return (
        connection.id,
        connection.protocol,
        connection.address,
        output.make_printable(connection.user) or "-",
        output.make_printable(connection.client_name[:40]) or "-",
        output.make_printable(", ".join(consumed[:CONSUMERS_SHOWN]) + more) or "-",
        f"{connection.unacknowledged:,}",
        describe_duration(connection.oldest_unacknowledged_ms) if connection.unacknowledged else "-",
        f"{connection.published_per_s:,.0f}",
        f"{connection.delivered_per_s:,.0f}",
    )


def _format_consumer_source(consumer: ConsumerDescription) -> str:
    if consumer.queue_name:
        return consumer.queue_name
    partitions = f"/{','.join(map(str, consumer.partitions))}" if consumer.partitions else ""
    return f"{consumer.topic}{partitions}" + f" ({consumer.group})" * bool(consumer.group)
