"""``raftmq quota`` manages quotas, which limit the bytes and requests per second of clients."""

from __future__ import annotations

from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import JsonOption, Target, client_command
from raftmq.client.types import QuotaDescription

app = typer.Typer(help="Manage client quotas.", no_args_is_help=True)

ClientArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="CLIENT",
        help="The client id. Omit it for the default quota, which applies to clients without their own.",
        show_default=False,
    ),
]


@app.command("set")
@client_command
async def set_quota(
    target: Target,
    client: ClientArgument = None,
    produce_bytes: Annotated[
        int | None, typer.Option(min=0, help="Maximum bytes produced per second. 0 means no limit.")
    ] = None,
    fetch_bytes: Annotated[
        int | None, typer.Option(min=0, help="Maximum bytes fetched per second. 0 means no limit.")
    ] = None,
    requests: Annotated[int | None, typer.Option(min=0, help="Maximum requests per second. 0 means no limit.")] = None,
) -> None:
    """Set a client's cluster-wide rate limits.

    Each node enforces its share. The change applies immediately, and omitted limits stay unchanged.
    """
    if client == "":
        raise typer.BadParameter("must not be empty; omit it to set the default quota", param_hint="CLIENT")
    if produce_bytes is None and fetch_bytes is None and requests is None:
        raise typer.BadParameter("specify a limit: --produce-bytes, --fetch-bytes or --requests")
    wanted = {"produce_bytes_per_s": produce_bytes, "fetch_bytes_per_s": fetch_bytes, "requests_per_s": requests}
    async with target.client() as connected:
        present = {quota.client_id: quota for quota in await connected.admin.list_quotas()}.get(client or "")
        limits = {name: getattr(present, name, 0) if value is None else value for name, value in wanted.items()}
        await connected.admin.set_quota(client or "", **limits)
    output.print_text(f"set the quota of {_client_label(client)}")


@app.command("list")
@client_command
async def list_quotas(target: Target, as_json: JsonOption = False) -> None:
    """List all quotas."""
    async with target.lookup_client() as connected:
        quotas = await connected.admin.list_quotas()

    def row(quota: QuotaDescription) -> tuple[str, ...]:
        limits = quota.produce_bytes_per_s, quota.fetch_bytes_per_s, quota.requests_per_s
        return _client_label(quota.client_id), *(f"{limit:,}" if limit else "-" for limit in limits)

    columns = ("client", "#produce bytes/s", "#fetch bytes/s", "#requests/s")
    output.show_list(quotas, columns, row, as_json=as_json, nothing="no quotas: clients are not limited")


@app.command()
@client_command
async def delete(target: Target, client: ClientArgument = None) -> None:
    """Delete a client's quota, so that the default quota applies to it."""
    async with target.client() as connected:
        await connected.admin.delete_quota(client or "")
    output.print_text(f"deleted the quota of {_client_label(client)}")


def _client_label(client_id: str | None) -> str:
    return client_id or "everybody else"
