"""``raftmq explain`` prints a diagnosis with its evidence and suggested next steps."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import asdict
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

import typer
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.amqp_formatting import queue_topic_name
from raftmq.cli.command_runner import JsonOption, Target, TopicArgument, client_command
from raftmq.cli.exit_codes import ExitCode
from raftmq.client.admin.monitoring import Explanation, Monitoring, NextStep, RecordTrace
from raftmq.errors import RaftmqError

if TYPE_CHECKING:
    from raftmq.node.monitoring.diagnostics import Subject

app = typer.Typer(
    help="Diagnose the cluster, a partition, a consumer group, a queue, a node or a record.", no_args_is_help=True
)
PartitionArgument = Annotated[int, typer.Argument(metavar="PARTITION", min=0, help="The partition's number.")]
_COLOURS = {"healthy": "green", "degraded": "yellow", "unavailable": "red"}


async def _print_diagnosis(
    target: Target,
    as_json: bool,
    ask: Callable[[Monitoring], Awaitable[Explanation]],
    subject: Subject | None = None,
) -> None:
    """Print a diagnosis, and exit with code 1 if it reports a problem.

    A problem of a `subject` is diagnosed again if this command sees more of the cluster than the nodes do.
    """
    async with target.lookup_client() as client:
        explanation = await ask(client.monitoring)
    if explanation.level != "healthy" and subject is not None:
        explanation = await _explain_across_broken_links(target, subject) or explanation
    if as_json:
        output.show_json(asdict(explanation))
    else:
        output.show(Text(explanation.cause, style=f"bold {_COLOURS.get(explanation.level, '')}"))
        for line in explanation.evidence:
            output.print_text(f"  - {line}")
        for step in explanation.steps:
            output.print_text(f"  > {step.text}" + f": {step.command}" * bool(step.command))
    if explanation.level != "healthy":
        raise typer.Exit(ExitCode.FAILED)


async def _explain_across_broken_links(target: Target, subject: Subject) -> Explanation | None:
    """Diagnose a problem from the responses of all nodes, if some of them cannot reach each other. To a node, a peer
    behind a network partition looks the same as one that is down.
    """
    from raftmq.cli.commands.operations.cluster import take_snapshot
    from raftmq.node.monitoring.diagnostics import explain_subject, link_runbook

    try:
        async with target.client_during_outage() as client:
            snapshot = await take_snapshot(client, target.configured_node_ids)
    except RaftmqError:
        return None
    explanation = explain_subject(snapshot, subject) if snapshot.unrelayed_broken_links(snapshot.node_views) else None
    if explanation is None or explanation.level.value == "healthy":
        return None
    link_runbook(explanation)
    steps = tuple(NextStep(*step) for step in explanation.steps)
    return Explanation(explanation.level.value, explanation.cause, tuple(explanation.evidence), steps)


@app.command("cluster")
@client_command
async def explain_cluster(target: Target, as_json: JsonOption = False) -> None:
    """Explain the state of the cluster as a whole."""
    await _print_diagnosis(target, as_json, lambda monitoring: monitoring.explain_cluster(), "cluster")


@app.command("partition")
@client_command
async def explain_partition(
    target: Target, topic: TopicArgument, partition: PartitionArgument, as_json: JsonOption = False
) -> None:
    """Explain whether a partition accepts records, and if not, why."""
    await _print_diagnosis(
        target, as_json, lambda monitoring: monitoring.explain_partition(topic, partition), (topic, partition)
    )


@app.command("group")
@client_command
async def explain_group(
    target: Target,
    group: Annotated[str, typer.Argument(metavar="GROUP", help="The consumer group's name.")],
    as_json: JsonOption = False,
) -> None:
    """Explain why a consumer group is lagging."""
    await _print_diagnosis(target, as_json, lambda monitoring: monitoring.explain_group(group))


@app.command("queue")
@client_command
async def explain_queue(
    target: Target,
    topic: TopicArgument,
    group: Annotated[
        str, typer.Argument(metavar="GROUP", help="The name of the work queue (queue group) on the topic.")
    ],
    as_json: JsonOption = False,
) -> None:
    """Explain why messages are waiting in a work queue (queue group)."""
    await _print_diagnosis(
        target, as_json, lambda monitoring: monitoring.explain_queue(queue_topic_name(topic, group), group)
    )


@app.command("node")
@client_command
async def explain_node(
    target: Target,
    node: Annotated[int, typer.Argument(metavar="NODE", min=1, help="The node's id.")],
    as_json: JsonOption = False,
) -> None:
    """Explain what is wrong with a node."""
    await _print_diagnosis(target, as_json, lambda monitoring: monitoring.explain_node(node), node)


@app.command("operation")
@client_command
async def explain_operation(
    target: Target,
    operation: Annotated[
        int,
        typer.Argument(
            metavar="ID",
            min=1,
            help="The id of a cluster operation, such as a node drain, from 'raftmq cluster operations'.",
        ),
    ],
    as_json: JsonOption = False,
) -> None:
    """Explain what a cluster operation, such as a node drain, is waiting for."""
    await _print_diagnosis(target, as_json, lambda monitoring: monitoring.explain_operation(operation))


@app.command("record")
@client_command
async def explain_record(
    target: Target,
    topic: TopicArgument,
    partition: PartitionArgument,
    offset: Annotated[int, typer.Argument(metavar="OFFSET", min=0, help="The record's offset.")],
    as_json: JsonOption = False,
) -> None:
    """Show the history of a record: who received it, which attempts failed, and who acknowledged it."""
    async with target.lookup_client() as client:
        trace = await client.monitoring.trace_record(topic, partition, offset)
    if as_json:
        output.show_json(asdict(trace))
    else:
        _show_trace(trace)


def _show_trace(trace: RecordTrace) -> None:
    rows = (
        ("now", event.group, event.detail, "-", "")
        if event.kind == "state"
        else (
            "-" if event.time_is_unknown else _format_time(event.time_ms, "milliseconds"),
            event.group or "-",
            event.kind,
            event.worker or "-",
            event.detail,
        )
        for event in trace.events
    )
    output.show(output.table("", ("time", "group", "what", "worker", "detail"), rows))
    if trace.incomplete_after_ms is not None:
        until = _format_time(trace.incomplete_after_ms, "seconds")
        output.print_notice(f"the search limit was reached, so deliveries after {until} are not shown")


def _format_time(wall_ms: int, precision: str) -> str:
    return datetime.fromtimestamp(wall_ms / 1000).isoformat(" ", precision)
