"""Decides which virtual host of the cluster receives the queues and messages of a RabbitMQ virtual host.

A virtual host keeps its name. Earlier releases had only ``/`` and imported any virtual host into it, so the
applications of such a cluster use ``/``. A repeated import therefore continues there, because no application would
consume from a second set of queues.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from raftmq.cli import output
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.client import Client
from raftmq.common.virtual_hosts import DEFAULT_VHOST, VirtualHost
from raftmq.server.definitions.rabbitmq.export_schema import Definitions


def select_vhosts(definitions: Definitions, vhost: str | None, into: str | None) -> dict[str, VirtualHost]:
    """Map each RabbitMQ virtual host to import (--vhost) to its destination virtual host in raftmq (--into). Raises
    CommandError.
    """
    names = definitions.vhost_names
    used = definitions.used_vhosts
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
            "--into imports a single virtual host, but the file has several",
            hint=f"use --vhost to choose one of: {', '.join(used)}",
            code=ExitCode.USAGE,
        )
    return {vhost or next(iter(used), "/"): VirtualHost(into)}


async def existing_vhosts(client: Client) -> set[VirtualHost]:
    """Return the virtual hosts of the cluster that the caller may see."""
    return {VirtualHost(vhost.name) for vhost in await client.admin.list_virtual_hosts()}


async def destinations_of_import(
    client: Client, definitions: Definitions, vhosts: dict[str, VirtualHost], vhost: str | None, into: str | None
) -> dict[str, VirtualHost]:
    """Return the destination of each RabbitMQ virtual host to import.

    Raises CommandError if the queues of a new virtual host may already have been imported into ``/``.
    """
    existing = await existing_vhosts(client)
    new = [destination for destination in vhosts.values() if destination not in existing]
    if into is not None or not new:
        return vhosts
    queues = {topic.name for topic in await client.admin.list_topics() if topic.amqp_settings}
    if existing == {DEFAULT_VHOST} and (earlier := earlier_import(definitions, vhost, queues)):
        notice = f"the queues of virtual host {earlier} are already in /, so the import continues there"
        output.print_notice(output.make_printable(f"{notice}; to keep them separate, use --into {earlier}"))
        return {earlier: DEFAULT_VHOST}
    _reject_reimported_queues(definitions, new, queues)
    return vhosts


def earlier_import(definitions: Definitions, vhost: str | None, queues: Collection[str]) -> str | None:
    """Return the RabbitMQ virtual host whose queues an older raftmq release imported into ``/``, or None.

    That is the case if the cluster's `queues` include one that only this virtual host has in the file, and none that
    only others have.
    """
    used = definitions.used_vhosts
    if vhost is not None:
        chosen = vhost
    elif len(used) == 1:
        chosen = used[0]
    else:
        chosen = "/"
    owners = defaultdict[str, set[str]](set)
    for queue in definitions.queues:
        if DEFAULT_VHOST.broker_name(queue.name) in queues:
            owners[queue.name].add(queue.vhost or chosen)
    is_only_owner = {chosen} in owners.values() and all(chosen in owned_vhosts for owned_vhosts in owners.values())
    return chosen if chosen != "/" and is_only_owner else None


def _reject_reimported_queues(definitions: Definitions, new: list[VirtualHost], queues: set[str]) -> None:
    """Raise CommandError if a virtual host to be created has a queue that an earlier import may have put in ``/``."""
    in_default = queues - {DEFAULT_VHOST.broker_name(queue.name) for queue in definitions.queues if queue.vhost == "/"}
    names = {vhost.name for vhost in new}
    for queue in definitions.queues:
        name = queue.vhost or new[0].name
        if name in names and DEFAULT_VHOST.broker_name(queue.name) in in_default:
            raise CommandError(
                f"queue {queue.name} of virtual host {name} already exists in /, perhaps from an earlier import",
                hint="add --vhost NAME --into / to keep using those queues, or create the virtual host first with "
                "'raftmq vhost create'",
                code=ExitCode.REFUSED,
            )


async def destination_of_move(client: Client, source: str) -> VirtualHost:
    """Return the raftmq virtual host that receives messages from the RabbitMQ virtual host `source`: the one with the
    same name, or ``/`` if the cluster has only that.
    """
    vhost = VirtualHost(source)
    if vhost != DEFAULT_VHOST and await existing_vhosts(client) == {DEFAULT_VHOST}:
        output.print_notice(output.make_printable(f"raftmq has no virtual host {source}, so the messages go to /"))
        return DEFAULT_VHOST
    return vhost
