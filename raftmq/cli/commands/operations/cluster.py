"""``raftmq cluster`` has the status and transfer-leader commands. The others are in ``cluster_operations``."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Annotated

import typer

from raftmq.cli import output, status_formatting
from raftmq.cli.command_runner import JsonOption, Target, client_command
from raftmq.cli.commands.backups.restore_lost import restore_lost
from raftmq.cli.commands.operations import cluster_operations
from raftmq.cli.exit_codes import ExitCode
from raftmq.client import Client
from raftmq.client.types import ClusterNodeDescription
from raftmq.common.virtual_hosts import stored_name
from raftmq.errors import RaftmqError, Unavailable

app = typer.Typer(help="Show the cluster's status, and manage nodes, replicas and leaders.", no_args_is_help=True)
app.command("add-node")(cluster_operations.add_node)
app.command("drain")(cluster_operations.drain)
app.command("remove-node")(cluster_operations.remove_node)
app.command("move-replica")(cluster_operations.move_replica)
app.command("repair-node")(cluster_operations.repair_node)
app.command("balance")(cluster_operations.balance)
app.command("recover")(cluster_operations.recover)
app.command("restore-lost")(restore_lost)
app.command("give-up-lost")(cluster_operations.give_up_lost)
app.command("operations")(cluster_operations.operations)
app.command("upgrade")(cluster_operations.upgrade)


@app.command("status")
@client_command
async def show_status(
    target: Target,
    processes: Annotated[
        bool,
        typer.Option(
            "--processes",
            help="Show one row per broker process instead of one per host, for hosts that run several processes.",
        ),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Show nodes, the controller, leaders, in-sync replicas and lag, combined from all nodes.

    Exits with code 1 unless the cluster is healthy.
    """
    snapshot = await _query_status(target)
    if as_json:
        output.show_json(status_formatting.as_json(snapshot))
    else:
        output.show(status_formatting.render(snapshot, by_process=processes))
    if status_formatting.health(snapshot).level is not status_formatting.Level.HEALTHY:
        raise typer.Exit(ExitCode.FAILED)


@app.command("transfer-leader")
@client_command
async def transfer_leader(
    target: Target,
    topic: Annotated[
        str,
        typer.Argument(
            metavar="TOPIC",
            callback=stored_name,
            help="The partition's topic. Omit it to transfer the leadership of the controller.",
        ),
    ] = "",
    partition: Annotated[
        int, typer.Option("--partition", "-p", min=0, help="The partition whose leadership is transferred.")
    ] = 0,
    to: Annotated[
        int,
        typer.Option(
            "--to", min=0, metavar="NODE", help="The node id of the new leader. With 0, the current leader chooses."
        ),
    ] = 0,
) -> None:
    """Transfer the leadership of a partition, or of the controller, to another in-sync replica.

    The change is temporary: leadership of a partition returns to its first replica once that has been up for 30
    seconds, or sooner if the new leader is saturated.
    """
    async with target.client() as client:
        await client.cluster.transfer_leader(topic, partition, to)
    what = f"partition {partition} of {topic}" if topic else "the controller"
    output.print_text(f"transferred the leadership of {what}")


async def _query_status(target: Target) -> status_formatting.ClusterSnapshot:
    """Query the cluster's status without first fetching topic metadata, so that this also works on an isolated node.

    A node that the controller's leader cannot reach does not know the topics, but still knows the other nodes. If no
    node responds at once, wait for the usual timeout.
    """
    try:
        async with target.client_during_outage() as client:
            return await take_snapshot(client, target.configured_node_ids)
    except Unavailable:
        async with target.lookup_client() as retrying_client:
            return await take_snapshot(retrying_client, target.configured_node_ids)


async def take_snapshot(client: Client, named: Iterable[int] = ()) -> status_formatting.ClusterSnapshot:
    """Ask every node for its state, and merge the responses into one cluster status.

    `named` lists the ids of the configured nodes, which are expected to respond.
    """
    survey = await client.cluster.survey(named)
    cluster = survey.cluster

    async def judge(node: ClusterNodeDescription) -> tuple[str, ...]:
        try:
            return status_formatting.unready_reasons(node, await client.cluster.server_info(node.info.node_id))
        except RaftmqError:
            return ()  # reported as a node that does not answer

    unready = {node: answer.view.unready for node, answer in survey.views.items() if answer.view is not None}
    old = [node for node in cluster.nodes if node.info.node_id in survey.views.keys() - unready.keys()]
    judged = await asyncio.gather(*map(judge, old))
    unready |= {node.info.node_id: why for node, why in zip(old, judged, strict=True)}
    return status_formatting.ClusterSnapshot(cluster, survey.replicas, unready, survey)
