"""``raftmq vhost`` manages AMQP virtual hosts."""

from __future__ import annotations

from enum import StrEnum
from functools import partial
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command
from raftmq.cli.removal_prompts import confirm_if_counted
from raftmq.client import Client
from raftmq.client.admin.virtual_hosts import VirtualHostDescription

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
def delete(
    target: Target,
    name: NameArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Also delete its durable queues, their messages, and its exchanges.")
    ] = False,
    yes: YesOption = False,
) -> Work:
    """Delete a virtual host with its transient queues, policies and allow rules, and close its connections.

    If that deletes messages, the command counts them and asks, unless --yes is given.
    """
    if not yes:
        confirm_if_counted(target, partial(_count_messages, name, force), f"Delete virtual host '{name}'?")

    async def work() -> None:
        async with target.client() as client:
            await client.admin.delete_virtual_host(name, force=force)
        output.print_text(output.make_printable(f"deleted virtual host {name}"))

    return work()


async def _count_messages(name: str, force: bool, client: Client) -> int:
    """Count what the deletion of a virtual host deletes. That is nothing if the cluster will refuse it."""
    # Import lazily, because this loads the whole metadata package.
    from raftmq.core.metadata.cross_protocol_queues import DELAYED_MESSAGES

    prefix = next((vhost.prefix for vhost in await client.admin.list_virtual_hosts() if vhost.name == name), "")
    topics = [topic.name for topic in await client.admin.list_topics() if topic.name.startswith(prefix)]
    if not prefix or (not force and any(topic != prefix + DELAYED_MESSAGES for topic in topics)):
        return 0
    partitions = [offsets for topic in topics for offsets in await client.list_offsets(topic)]
    transient = (await client.queues.list_temporary()).queues
    durable = sum(offsets.high_watermark - offsets.log_start_offset for offsets in partitions)
    return durable + sum(queue.ready for queue in transient if queue.vhost == name)
