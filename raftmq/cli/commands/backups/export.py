"""``raftmq export`` writes a topic of a backup to a Parquet file."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from raftmq.cli import output
from raftmq.cli.backup_location import (
    AtOption,
    BackupArgument,
    BackupLocation,
    KeyFileOption,
    PointOption,
    ScratchOption,
    translate_backup_errors,
)
from raftmq.cli.backup_report import (
    format_time,
    lost_offset_lines,
    missing_partition_lines,
    partial_transaction_warnings,
    transactions_to_json,
)
from raftmq.cli.command_runner import JsonOption, TopicArgument, exit_on_error
from raftmq.cli.exit_codes import CommandError, ExitCode


@exit_on_error()
def export(
    backup: BackupArgument,
    topic: TopicArgument,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The Parquet file. It must not exist yet.", show_default=False)
    ],
    at: AtOption = None,
    point: PointOption = None,
    key_file: KeyFileOption = None,
    scratch: ScratchOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write the committed records of a backed-up topic to a Parquet file. No node needs to be running.

    The exit code is 1 if the file lacks records, because the backup lacks a partition or a producer sent a malformed
    batch.
    """
    # Import lazily, so that other commands start without loading the storage engine.
    from raftmq.node.backup.backup_reader import open_backup

    try:
        from raftmq.node.backup.parquet_export import export_topic
    except ImportError as error:
        hint = "install it with: pip install pyarrow"
        raise CommandError("exports need the package pyarrow", hint=hint, code=ExitCode.USAGE) from error
    if file.exists():
        raise CommandError(f"{file} already exists, and is never overwritten", code=ExitCode.USAGE)
    if not file.parent.is_dir():
        raise CommandError(f"there is no directory {file.parent}", code=ExitCode.USAGE)
    with (
        BackupLocation(backup, at, point, key_file, scratch).open_directory([topic]) as local,
        translate_backup_errors(),
        output.notices.status(escape(f"reading {local}")) as status,
    ):
        opened = open_backup(local.directory)
        done = export_topic(opened, topic, file, lambda count: status.update(f"{count:,} records written"))
    lost = [loss for loss in opened.manifest.lost if loss.topic == topic]
    if as_json:
        output.show_json(
            {
                **local.to_json(),
                "as_of_ms": opened.manifest.began_ms,
                "records": done.records,
                "missing": [asdict(missing) for missing in done.missing],
                "lost": [asdict(loss) for loss in lost],
                "malformed_batches": [{"partition": number, "offset": offset} for number, offset in done.malformed],
                **transactions_to_json(done.outcomes),
            }
        )
    else:
        output.print_text(
            f"exported {output.format_count(done.records, 'record')} to {file}, as of "
            f"{format_time(opened.manifest.began_ms)}"
        )
    skipped = [f"skipped: the malformed batch at offset {at} of partition {number}" for number, at in done.malformed]
    for line in (
        *partial_transaction_warnings(done.outcomes),
        *missing_partition_lines(done.missing),
        *lost_offset_lines(lost),
        *skipped,
    ):
        output.print_notice(line)
    if done.missing or done.malformed or lost:
        raise CommandError(f"{file} lacks some records of {topic}")
