"""``raftmq transaction`` lists, describes and aborts transactions."""

from __future__ import annotations

from dataclasses import asdict
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, Work, YesOption, client_command, confirm
from raftmq.cli.time_options import format_timestamp
from raftmq.client.admin.transactions import TransactionState, TransactionSummary

app = typer.Typer(help="List, describe and abort transactions.", no_args_is_help=True)

IdArgument = Annotated[str, typer.Argument(metavar="ID", help="The transactional id.", show_default=False)]


@app.command("list")
@client_command
async def list_transactions(
    target: Target,
    state: Annotated[TransactionState | None, typer.Option(help="List only the transactions in this state.")] = None,
    as_json: JsonOption = False,
) -> None:
    """List the transactional ids, starting with the transaction that has been open longest."""
    async with target.lookup_client() as client:
        listings = await client.transactions.list(*[state] if state else [])

    def row(entry: TransactionSummary) -> tuple[object, ...]:
        return (
            entry.id,
            entry.state,
            _format_open_duration(entry.open_ms),
            f"{entry.producer_id}/{entry.producer_epoch}",
        )

    columns = ("id", "state", "#open for", "#producer/epoch")
    output.show_list(listings, columns, row, as_json=as_json, nothing="no transactions")


@app.command()
@client_command
async def describe(target: Target, id: IdArgument, as_json: JsonOption = False) -> None:
    """Show the partitions and consumer groups of an open transaction, and when it times out."""
    async with target.lookup_client() as client:
        details = await client.transactions.describe(id)
    lines = [f"{details.id}: {details.state}"]
    if details.open_ms is not None:
        left_s = max(0, details.timeout_ms - details.open_ms) / 1000
        lines[0] += (
            f" for {_format_open_duration(details.open_ms)}; if its application does not end it, it is aborted in "
            f"{left_s:,.0f} s"
        )
    if details.started_at_ms is not None:
        lines.append(
            f"started at {format_timestamp(details.started_at_ms)}, by producer "
            f"{details.producer_id}/{details.producer_epoch}"
        )
    if details.partitions:
        lines.append("partitions: " + ", ".join(f"{topic}/{number}" for topic, number in details.partitions))
    if details.groups:
        lines.append("offsets of consumer groups: " + ", ".join(details.groups))
    output.show_result(asdict(details), "\n".join(lines), as_json=as_json)


@app.command()
@client_command
def abort(target: Target, id: IdArgument, yes: YesOption = False) -> Work:
    """Abort an open transaction, for example because its application hangs.

    Its writes are discarded, and consumers that it blocked can continue. The application gets an error when it resumes.
    Asks for confirmation unless --yes is given.
    """
    if not yes:
        confirm(f"Abort the open transaction of '{id}'?")

    async def work() -> None:
        async with target.client() as client:
            was_open = await client.transactions.abort(id)
        output.print_text(f"aborted the transaction of {id}" if was_open else f"no transaction of {id} is open")

    return work()


def _format_open_duration(open_ms: int | None) -> str:
    return "-" if open_ms is None else f"{open_ms / 1000:,.1f} s"
