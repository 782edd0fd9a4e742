"""``raftmq backup`` writes the data of a running cluster to files or a bucket, and ``raftmq verify`` checks it."""

from __future__ import annotations

import time
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.backup_location import LocalBackup, is_bucket, translate_backup_errors
from raftmq.cli.backup_report import (
    format_time,
    lost_offset_lines,
    missing_partition_lines,
    partial_transaction_warnings,
    transactions_to_json,
)
from raftmq.cli.command_runner import JsonOption, Target, client_command
from raftmq.cli.commands.backups import backup_bucket
from raftmq.cli.commands.backups.backup_bucket import BucketOptions
from raftmq.cli.exit_codes import CommandError, ExitCode

if TYPE_CHECKING:
    from raftmq.node.backup.backup_reader import BackupCheck, PartitionCheck
    from raftmq.node.backup.file_format import Manifest
    from raftmq.node.backup.job import BackupProgress
    from raftmq.node.backup.transaction_outcomes import Outcomes

COLUMNS = ("#group", "topic", "#partition", "offsets", "#bytes", "state")


@client_command
async def backup(
    target: Target,
    directory: Annotated[
        str,
        typer.Argument(
            metavar="DESTINATION",
            help="A new or empty directory for a single backup, or s3://BUCKET/PREFIX or file:///PATH for restore "
            "points, each of which stores only what is new.",
            show_default=False,
        ),
    ],
    bucket: BucketOptions,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            metavar="DATADIR",
            help="Back up this data directory of a stopped node, without contacting the cluster.",
            show_default=False,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Back up a running cluster: topics, records, consumer offsets, queues, exchanges and quotas.

    The cluster stays available. The backup contains everything that was acknowledged before the command started.
    'raftmq restore' and 'raftmq verify' reject a backup that was interrupted. If some partitions cannot be read because
    their disks are lost, the others are backed up and the exit code is 1.

    With --every, the command keeps running and takes restore points. A bucket's address and keys come from
    AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
    """
    if bucket == BucketOptions() and not is_bucket(directory):
        await _back_up_to_directory(target, Path(directory), data, as_json=as_json)
    elif data is not None:
        raise typer.BadParameter(
            "it writes a single backup to a new directory, not restore points", param_hint="--data"
        )
    else:
        _expect_complete((await backup_bucket.back_up(target, directory, bucket, as_json=as_json)).manifest)


async def _back_up_to_directory(target: Target, directory: Path, data: Path | None, *, as_json: bool) -> None:
    with translate_backup_errors(), output.notices.status(escape(f"backing up to {directory}")) as status:
        # Import lazily, so that other commands start without loading the storage engine.
        from raftmq.node.backup.backup_reader import open_backup
        from raftmq.node.backup.job import BackupJob
        from raftmq.node.backup.offline_reader import open_data_directory
        from raftmq.node.backup.transaction_outcomes import Outcomes, resolve

        began = time.monotonic()

        def progress(progress: BackupProgress) -> None:
            status.update(_format_progress(progress, time.monotonic() - began))

        if data is not None:
            with open_data_directory(data) as disk:
                taking = BackupJob(disk, directory, _now_ms, progress)
                manifest = await taking.run(str(data), disk.cluster_id)
            outcomes = resolve(open_backup(directory))
        else:
            async with target.client() as client:
                described = await client.cluster.describe()
                taking = BackupJob(client.backups, directory, _now_ms, progress)
                manifest = await taking.run(described.name, described.cluster_id)
            outcomes = Outcomes()
    if as_json:
        output.show_json({"directory": str(directory)} | backup_to_json(manifest) | transactions_to_json(outcomes))
    else:
        output.console.print(_format_summary(manifest, directory, data), markup=False, soft_wrap=True)
    for line in (
        *partial_transaction_warnings(outcomes),
        *missing_partition_lines(manifest.missing),
        *lost_offset_lines(manifest.lost),
    ):
        output.print_notice(line)
    _expect_complete(manifest)
    if outcomes.partial:
        raise CommandError(
            "the backup is incomplete: this node's data directory holds only part of some committed transactions",
            hint="the backup can be restored, but the disk of another node may be more complete",
        )


def _expect_complete(manifest: Manifest) -> None:
    if manifest.missing:
        raise CommandError(
            f"the backup is incomplete: {output.format_count(len(manifest.missing), 'partition')} could not be read",
            hint="the rest is intact and can be restored; run 'raftmq cluster status' to find the cause",
        )
    if manifest.lost:
        raise CommandError(
            "the backup is incomplete: it lacks the records of lost tiered objects",
            hint="the rest is intact; if an older backup has them, run 'raftmq restore BACKUP --tiered-objects'",
        )


def verify(local: LocalBackup, *, as_json: bool) -> None:
    """Check a backup for damaged or missing data, and print the result. Raises CommandError or typer.Exit."""
    from raftmq.node.backup.backup_reader import check, open_backup
    from raftmq.node.backup.transaction_outcomes import Outcomes, resolve

    with translate_backup_errors(), output.notices.status(escape(f"reading {local}")) as status:
        checked = check(local.directory, lambda done: status.update(escape(f"reading {local}: {output.size(done)}")))
        outcomes = Outcomes() if checked.is_damaged else resolve(open_backup(local.directory))
    is_sound = checked.is_sound and not outcomes.partial
    if as_json:
        partitions = [_partition_to_json(partition) for partition in checked.partitions]
        if is_sound:
            state = "sound"
        elif checked.is_damaged:
            state = "damaged"
        else:
            state = "incomplete"
        described = local.to_json() | backup_to_json(checked.manifest) | transactions_to_json(outcomes)
        output.show_json({"verdict": state, **described, "partitions": partitions})
    else:
        _show_backup_check(checked, outcomes, local)
    if not is_sound:
        raise typer.Exit(ExitCode.FAILED)


def _show_backup_check(verdict: BackupCheck, outcomes: Outcomes, local: LocalBackup) -> None:
    rows = [
        (
            result.held.partition.group,
            escape(result.held.topic.name),
            result.held.partition.partition,
            output.format_range(result.first_offset, result.next_offset),
            f"{result.held.file.bytes:,}",
            "[red]damaged[/]" if result.problem else "[green]whole[/]",
        )
        for result in verdict.partitions
    ]
    manifest = verdict.manifest
    title = f"backup of cluster {manifest.cluster_name}, {format_time(manifest.began_ms)}"
    output.show(output.table(title, COLUMNS, rows, markup=True))
    for result in verdict.partitions:
        if result.problem:
            output.show(f"[red]error[/] {escape(result.problem)}")
    for line in (*missing_partition_lines(verdict.missing), *lost_offset_lines(manifest.lost)):
        output.show(f"[red]{escape(line)}[/]")
    for line in partial_transaction_warnings(outcomes):
        output.show(f"[yellow]{escape(line)}[/]")
    if verdict.is_sound and outcomes.partial:
        output.show(Text("incomplete: some transactions are partial; the rest is intact", style="bold red"))
    elif verdict.is_sound:
        output.show(Text("sound: nothing is lost or damaged", style="bold green"))
    elif verdict.is_damaged:
        output.show(Text(f"damaged: {local} cannot be restored", style="bold red"))
    else:
        lacks = output.format_count(len(verdict.missing), "partition") if verdict.missing else "some records"
        output.show(Text(f"incomplete: {lacks} could not be read; the rest is intact", style="bold red"))


def backup_to_json(manifest: Manifest) -> dict[str, object]:
    """Describe a backup for ``--json``."""
    return {
        "backup_id": manifest.backup_id,
        "cluster": manifest.cluster_name,
        "cluster_id": manifest.cluster_id,
        "raftmq_version": manifest.raftmq_version,
        "began_ms": manifest.began_ms,
        "cut_ms": manifest.cut_ms,
        "ended_ms": manifest.ended_ms,
        "topics": sorted({file.topic for file in manifest.files[1:]}),
        "partition_count": len(manifest.files) - 1,
        "bytes": manifest.size,
        "missing": [asdict(missing) for missing in manifest.missing],
        "lost": [asdict(lost) for lost in manifest.lost],
    }


def _format_summary(manifest: Manifest, directory: Path, data: Path | None) -> str:
    partitions = output.format_count(len(manifest.files) - 1, "partition")
    topics = output.format_count(len({file.topic for file in manifest.files[1:]}), "topic")
    content = f"everything acknowledged before {format_time(manifest.began_ms)}"
    if data is not None:
        content = f"the contents of {data}; other nodes may have had newer data"
    return f"backed up {partitions} of {topics} ({output.size(manifest.size)}) to {directory}: {content}"


def _format_progress(progress: BackupProgress, seconds: float) -> str:
    if progress.states < progress.partitions:
        waiting = f"; {escape(progress.waiting_for)} cannot be read now" if progress.waiting_for else ""
        return f"snapshots of {progress.states:,} of {progress.partitions:,} partitions{waiting}"
    rate = output.size(int(progress.bytes / max(seconds, 0.001)))
    return f"{progress.done:,} of {progress.partitions:,} partitions, {output.size(progress.bytes)} ({rate}/s)"


def _partition_to_json(checked: PartitionCheck) -> dict[str, object]:
    return {
        "group": checked.held.partition.group,
        "topic": checked.held.topic.name,
        "partition": checked.held.partition.partition,
        "first_offset": checked.first_offset,
        "next_offset": checked.next_offset,
        "bytes": checked.held.file.bytes,
        "problem": checked.problem,
    }


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
