"""``raftmq verify`` checks the data directory of a stopped node, or a backup, for lost and damaged data."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.backup_location import AtOption, BackupLocation, KeyFileOption, PointOption, ScratchOption, is_bucket
from raftmq.cli.command_runner import JsonOption, exit_on_error
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.common.process_layout import process_directories

if TYPE_CHECKING:
    from raftmq.node.storage.verify import Report
    from raftmq.node.storage.verify_log import LogReport

COLUMNS = ("#group", "#generation", "entries", "offsets", "#payload bytes", "state")
REPLICA_FIELDS = (
    "group", "generation", "suspect", "first_index", "next_index", "first_offset", "next_offset", "payload_bytes",
)  # fmt: skip


@exit_on_error()
def verify(
    directory: Annotated[
        str,
        typer.Argument(
            metavar="LOCATION",
            help="The data directory of a stopped node, a backup directory, or s3://BUCKET/PREFIX.",
            show_default=False,
        ),
    ],
    at: AtOption = None,
    point: PointOption = None,
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    as_json: JsonOption = False,
) -> None:
    """Check a stopped node's data directory, or a backup, for lost or damaged data.

    The check reads everything, including the data of the host's additional processes, and changes no data. The exit
    code is 0 if the data is intact, 1 if something is lost or damaged, and 2 if the directory cannot be checked. In a
    bucket, it checks the newest restore point unless --at or --point chooses another. It marks a damaged chain, so that
    the next backup starts a new one.
    """
    # Import lazily, so that other commands start without loading the storage engine.
    from raftmq.cli.commands.backups import backup
    from raftmq.node.backup.file_format import is_backup
    from raftmq.node.io_interfaces import StorageRefused
    from raftmq.node.storage.verify import verify as check

    path = Path(directory)
    named = BackupLocation(directory, at, point, key_file, scratch)
    if named.needs_bucket or is_bucket(directory) or is_backup(path):
        with named.open_directory() as local:
            backup.verify(local, as_json=as_json)
        return
    try:
        with output.notices.status(escape(f"reading {directory}")):
            reports = [check(data_directory) for data_directory in (path, *process_directories(path).values())]
    except StorageRefused as error:
        raise CommandError(str(error), code=ExitCode.USAGE) from error
    is_sound = all(report.has_no_errors for report in reports)
    if as_json:
        host, *processes = map(report_to_json, reports)
        more = {"verdict": "sound" if is_sound else "damaged", "processes": processes} if processes else {}
        output.show_json(host | more)
    else:
        for report in reports:
            show(report)
    if not is_sound:
        raise typer.Exit(ExitCode.FAILED)


def show(report: Report) -> None:
    """Print a table of the replicas, the findings, and whether the directory is sound or damaged."""
    identity = report.identity
    if identity is None:
        title = str(report.directory)
    else:
        title = f"node {identity.node}, store {identity.store_id:x}, boot {identity.boot_count}"
    rows = [
        (
            replica.group,
            replica.generation,
            output.format_range(replica.first_index, replica.next_index),
            output.format_range(replica.first_offset, replica.next_offset),
            f"{replica.payload_bytes:,}",
            _format_state(replica),
        )
        for replica in report.replicas
    ]
    output.show(output.table(title, COLUMNS, rows, markup=True))
    for finding in report.findings:
        colour = "red" if finding.severity.value == "error" else "dim"
        output.show(f"[{colour}]{finding.severity.value}[/] {escape(finding.place)}: {escape(finding.text)}")
    if report.has_no_errors and not report.replicas:
        advice = "If the node had data, it is lost, or another disk is mounted"
        output.show(Text(f"empty: the directory holds no replicas. {advice}", style="bold yellow"))
    elif report.has_no_errors:
        output.show(Text("sound: nothing is lost or damaged", style="bold green"))
    else:
        errors = sum(finding.severity.value == "error" for finding in report.findings)
        output.show(Text(f"damaged: {errors} error{'' if errors == 1 else 's'} found", style="bold red"))


def report_to_json(report: Report) -> dict[str, object]:
    """Describe the report for ``--json``."""
    identity = report.identity
    return {
        "verdict": "sound" if report.has_no_errors else "damaged",
        "directory": str(report.directory),
        "node": None if identity is None else identity.node,
        "store": None if identity is None else f"{identity.store_id:x}",
        "boot_count": None if identity is None else identity.boot_count,
        "replicas": [
            {name: getattr(replica, name) for name in REPLICA_FIELDS} | {"damaged": bool(replica.problems)}
            for replica in report.replicas
        ],
        "findings": [
            {"severity": finding.severity.value, "place": finding.place, "text": finding.text}
            for finding in report.findings
        ],
    }


def _format_state(report: LogReport) -> str:
    if report.problems:
        return "[red]damaged[/]"
    return "[yellow]suspect[/]" if report.suspect else "[green]whole[/]"
