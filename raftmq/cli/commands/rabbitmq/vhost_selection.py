"""Decides which virtual host of the cluster receives the queues and messages of a RabbitMQ virtual host.

A virtual host keeps its name. Earlier releases had only ``/`` and imported any virtual host into it, so the
applications of such a cluster use ``/``. Its queues must not silently get twins that no application consumes.
"""

from __future__ import annotations

from raftmq.cli import output
from raftmq.cli.commands.rabbitmq.definitions import Definitions
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client import Client
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost
from raftmq.errors import Unimplemented


def selected(definitions: Definitions, vhost: str | None, into: str | None) -> dict[str, VirtualHost]:
    """Map the virtual hosts to import to those of the cluster, given the options. Raises CommandError."""
    names, used = definitions.vhost_names, definitions.used_vhosts
    if vhost is not None and names and vhost not in names:
        raise CommandError(
            f"the file has no queues or exchanges in virtual host {vhost}",
            hint=f"use --vhost to choose one of: {', '.join(names)}",
            code=ExitCode.USAGE,
        )
    if into is None:
        return {name: VirtualHost(name) for name in ([vhost] if vhost is not None else names or ["/"])}
    if vhost is None and len(used) > 1:
        raise CommandError(
            "--into must not merge virtual hosts, but the file has several",
            hint=f"use --vhost to choose one of: {', '.join(used)}",
            code=ExitCode.USAGE,
        )
    return {vhost or next(iter(used), "/"): VirtualHost(into)}


async def existing_vhosts(client: Client) -> set[VirtualHost]:
    """Return the virtual hosts of the cluster that the caller may see."""
    try:
        return {VirtualHost(vhost.name) for vhost in await client.admin.list_virtual_hosts()}
    except Unimplemented:
        return {DEFAULT_VHOST}


async def reject_earlier_import(client: Client, definitions: Definitions, new: list[VirtualHost]) -> None:
    """Raise CommandError if a virtual host that is about to be created seems to have been imported into ``/``."""
    if not new:
        return
    in_default = {topic.name for topic in await client.admin.list_topics() if topic.amqp_settings}
    in_default -= {DEFAULT_VHOST.broker_name(queue.name) for queue in definitions.queues if queue.vhost == "/"}
    names = {vhost.name for vhost in new}
    for queue in definitions.queues:
        name = queue.vhost or new[0].name
        if name in names and DEFAULT_VHOST.broker_name(queue.name) in in_default:
            raise CommandError(
                f"queue {queue.name} of virtual host {name} already exists in /, where earlier releases imported it",
                hint="add --vhost NAME --into / to keep using those queues, or create the virtual host first with "
                "'raftmq vhost create'",
                code=ExitCode.REFUSED,
            )


async def destination_of_move(client: Client, source: str) -> VirtualHost:
    """Return the virtual host of the same name as `source`, or ``/`` if the cluster has no other."""
    vhost = VirtualHost(source)
    if vhost != DEFAULT_VHOST and await existing_vhosts(client) == {DEFAULT_VHOST}:
        output.notice(output.printable(f"raftmq has no virtual host {source}, so the messages go to /"))
        return DEFAULT_VHOST
    return vhost
