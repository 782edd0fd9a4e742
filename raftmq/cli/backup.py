"""``raftmq backup`` writes everything that a running cluster holds to files; ``raftmq verify`` checks these files."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape
from rich.text import Text

from raftmq.cli import output
from raftmq.cli.exits import CommandError, ExitCode
from raftmq.cli.runtime import JsonOption, Target, client_command

if TYPE_CHECKING:
    from raftmq.backup.contents import Checked, Verdict
    from raftmq.backup.files import Manifest, MissingPartition
    from raftmq.backup.outcomes import Outcomes
    from raftmq.backup.taking import Progress

COLUMNS = ("#group", "topic", "#partition", "offsets", "#bytes", "state")


@client_command
async def backup(
    target: Target,
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Where to write it: new, or empty.", show_default=False)
    ],
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            metavar="DATADIR",
            help="Take what this data directory of a node that does not run has, and ask no cluster.",
            show_default=False,
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Back up a running cluster: topics, records, offsets of consumers, queues, exchanges, quotas.

    The cluster goes on serving. Everything that was acknowledged before the command began is in the backup; one that
    was broken off is refused by 'raftmq restore' and 'raftmq verify'. Where partitions cannot be read, as their disks
    are lost, the others are backed up, and the exit code is 1.
    """
    with refusals(), output.notices.status(escape(f"backing up to {directory}")) as status:
        # Imported here: the other commands start sooner without the storage.
        from raftmq.backup.contents import open_backup
        from raftmq.backup.offline import opened
        from raftmq.backup.outcomes import Outcomes, resolve
        from raftmq.backup.taking import Taking

        began = time.monotonic()

        def progress(progress: Progress) -> None:
            status.update(_progress(progress, time.monotonic() - began))

        if data is not None:
            with opened(data) as disk:
                taking = Taking(disk, directory, _now_ms, progress)
                manifest = await taking.run(str(data), disk.cluster_id)
            outcomes = resolve(open_backup(directory))
        else:
            async with target.client() as client:
                described = await client.cluster.describe()
                taking = Taking(client.backups, directory, _now_ms, progress)
                manifest = await taking.run(described.name, described.cluster_id)
            outcomes = Outcomes()
    if as_json:
        output.show_json(document(manifest, directory) | transactions_document(outcomes))
    else:
        output.console.print(_summary(manifest, directory, data), markup=False, soft_wrap=True)
    for line in transaction_lines(outcomes):
        output.notice(line)
    if manifest.missing:
        for line in missing_lines(manifest.missing):
            output.notice(line)
        raise CommandError(
            f"the backup is incomplete: {output.plural(len(manifest.missing), 'partition')} could not be read",
            hint="the rest is whole, and can be restored. 'raftmq cluster status' shows what is wrong",
        )
    if outcomes.partial:
        raise CommandError(
            "the backup is incomplete: this disk has only a part of some committed transactions",
            hint="the backup can be restored, but the disk of another node may be more complete",
        )


def transaction_lines(outcomes: Outcomes) -> list[str]:
    """Return warnings about the transactions that a backup without a consistent cut may not have in full."""
    found = (
        (outcomes.partial, "partial: some partitions or consumer groups lack committed transactions of"),
        (outcomes.unverified, "unverified: the backup cannot prove that it has all writes of the last transactions of"),
    )
    return [f"{text} {', '.join(names)}" for names, text in found if names]


def transactions_document(outcomes: Outcomes) -> dict[str, object]:
    """Describe the same for ``--json``."""
    return {"partial_transactions": list(outcomes.partial), "unverified_transactions": list(outcomes.unverified)}


def missing_lines(missing: Sequence[MissingPartition]) -> list[str]:
    """A line for each topic and cause with the partitions that a backup lacks."""
    found: dict[tuple[str, str], list[int]] = {}
    for one in missing:
        found.setdefault((one.topic, one.problem), []).append(one.partition)
    return [
        f"missing: partition{'' if len(numbers) == 1 else 's'} {', '.join(map(str, numbers))} of {topic}: {why}"
        for (topic, why), numbers in found.items()
    ]


@contextmanager
def refusals() -> Iterator[None]:
    """Turn errors of backups and of storage that are raised within this context into CommandError."""
    from raftmq.backup.files import DamagedBackup, NoBackup
    from raftmq.ports import StorageError, StorageRefused

    try:
        yield
    except (NoBackup, StorageRefused) as refusal:
        raise CommandError(str(refusal), code=ExitCode.USAGE) from refusal
    except DamagedBackup as damage:
        raise CommandError(f"the backup is damaged: {damage}", hint="take another backup, or another copy") from damage
    except StorageError as failure:
        raise CommandError(str(failure)) from failure


def verify(directory: Path, *, as_json: bool) -> None:
    """Check a backup, as ``raftmq verify`` does a data directory. Raises CommandError, typer.Exit."""
    from raftmq.backup.contents import check, open_backup
    from raftmq.backup.outcomes import Outcomes, resolve

    with refusals(), output.notices.status(escape(f"reading {directory}")) as status:
        checked = check(directory, lambda done: status.update(escape(f"reading {directory}: {output.size(done)}")))
        outcomes = Outcomes() if checked.is_damaged else resolve(open_backup(directory))
    is_sound = checked.is_sound and not outcomes.partial
    if as_json:
        partitions = [_partition(partition) for partition in checked.partitions]
        state = "sound" if is_sound else "damaged" if checked.is_damaged else "incomplete"
        described = document(checked.manifest, directory) | transactions_document(outcomes)
        output.show_json({"verdict": state, **described, "partitions": partitions})
    else:
        _show(checked, outcomes, directory)
    if not is_sound:
        raise typer.Exit(ExitCode.FAILED)


def _show(verdict: Verdict, outcomes: Outcomes, directory: Path) -> None:
    rows = [
        (
            result.held.partition.group, escape(result.held.topic.name), result.held.partition.partition,
            output.span(result.first_offset, result.next_offset), f"{result.held.file.bytes:,}",
            "[red]damaged[/]" if result.problem else "[green]whole[/]",
        )
        for result in verdict.partitions
    ]  # fmt: skip
    manifest = verdict.manifest
    title = f"backup of cluster {manifest.cluster_name}, {when(manifest.began_ms)}"
    output.show(output.table(title, COLUMNS, rows, markup=True))
    for result in verdict.partitions:
        if result.problem:
            output.show(f"[red]error[/] {escape(result.problem)}")
    for line in missing_lines(verdict.missing):
        output.show(f"[red]{escape(line)}[/]")
    for line in transaction_lines(outcomes):
        output.show(f"[yellow]{escape(line)}[/]")
    if verdict.is_sound and outcomes.partial:
        output.show(Text("incomplete: some transactions are partial; the rest is whole", style="bold red"))
    elif verdict.is_sound:
        output.show(Text("sound: nothing is lost or damaged", style="bold green"))
    elif verdict.is_damaged:
        output.show(Text(f"damaged: {directory} cannot be restored", style="bold red"))
    else:
        lacks = output.plural(len(verdict.missing), "partition")
        output.show(Text(f"incomplete: {lacks} could not be read; the rest is whole", style="bold red"))


def document(manifest: Manifest, directory: Path) -> dict[str, object]:
    """Describe a backup for ``--json``."""
    return {
        "directory": str(directory),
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
    }


def when(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _summary(manifest: Manifest, directory: Path, data: Path | None) -> str:
    partitions = output.plural(len(manifest.files) - 1, "partition")
    topics = output.plural(len({file.topic for file in manifest.files[1:]}), "topic")
    content = f"all that was acknowledged before {when(manifest.began_ms)}"
    if data is not None:
        content = f"what {data} has; other nodes may have had more"
    return f"backed up {partitions} of {topics} ({output.size(manifest.size)}) to {directory}: {content}"


def _progress(progress: Progress, seconds: float) -> str:
    if progress.states < progress.partitions:
        waiting = f"; {escape(progress.waiting_for)} cannot be read now" if progress.waiting_for else ""
        return f"states of {progress.states:,} of {progress.partitions:,} partitions{waiting}"
    rate = output.size(int(progress.bytes / max(seconds, 0.001)))
    return f"{progress.done:,} of {progress.partitions:,} partitions, {output.size(progress.bytes)} ({rate}/s)"


def _partition(checked: Checked) -> dict[str, object]:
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
