"""``raftmq vhost`` manages AMQP virtual hosts."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, client_command
from raftmq.client.virtual_hosts import VirtualHostDescription

app = typer.Typer(help="Manage AMQP virtual hosts.", no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The name of the virtual host.", show_default=False)]
_QUEUE_TYPE = typer.Option(help="The type of durable queues that clients declare without x-queue-type.")


class QueueType(StrEnum):
    CLASSIC = "classic"
    QUORUM = "quorum"


@app.command()
@client_command
async def create(
    target: Target, name: NameArgument, default_queue_type: Annotated[QueueType | None, _QUEUE_TYPE] = None
) -> None:
    """Create a virtual host, which is a separate namespace for queues and exchanges.

    In other commands, ACLs and protocols, the queue 'orders' of the virtual host 'live' is called 'live~orders'.
    """
    async with target.client() as client:
        await client.admin.create_virtual_host(name)
        output.print_text(output.make_printable(f"created virtual host {name}"))
        if default_queue_type is not None:
            await client.admin.alter_virtual_host(name, default_queue_type=default_queue_type.value)


@app.command()
@client_command
async def alter(target: Target, name: NameArgument, default_queue_type: Annotated[QueueType, _QUEUE_TYPE]) -> None:
    """Change the default queue type of a virtual host. Existing queues keep their type."""
    async with target.client() as client:
        await client.admin.alter_virtual_host(name, default_queue_type=default_queue_type.value)
    output.print_text(output.make_printable(f"altered virtual host {name}"))


@app.command("list")
@client_command
async def list_virtual_hosts(target: Target, as_json: JsonOption = False) -> None:
    """List the virtual hosts, with the prefix of their topic and exchange names."""
    async with target.lookup_client() as client:
        vhosts = await client.admin.list_virtual_hosts()

    def row(vhost: VirtualHostDescription) -> tuple[object, ...]:
        queue_type = vhost.default_queue_type or QueueType.CLASSIC.value
        return output.make_printable(vhost.name), vhost.prefix, vhost.topics, vhost.exchanges, queue_type

    columns = ("virtual host", "prefix", "#topics", "#exchanges", "default queue type")
    output.show_list(vhosts, columns, row, as_json=as_json, nothing="no virtual hosts")


@app.command()
@client_command
async def delete(
    target: Target,
    name: NameArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Also delete its durable queues, their messages, and its exchanges.")
    ] = False,
) -> None:
    """Delete a virtual host with its transient queues, policies and allow rules, and close its connections."""
    async with target.client() as client:
        await client.admin.delete_virtual_host(name, force=force)
    output.print_text(output.make_printable(f"deleted virtual host {name}"))
