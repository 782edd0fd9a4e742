"""The parts of ``raftmq backup`` and ``raftmq restore`` that write and list the restore points in a bucket."""

from __future__ import annotations

import json
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftmq.cli import output
from raftmq.cli.backup_location import KeyFileOption, open_bucket, read_encryption_key, translate_backup_errors
from raftmq.cli.backup_report import lost_offset_lines, missing_partition_lines
from raftmq.cli.command_runner import Target
from raftmq.cli.duration_options import duration_option
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.config import Address

if TYPE_CHECKING:
    from raftmq.node.backup.bucket.continuous import NewRestorePoint
    from raftmq.node.backup.bucket.layout import Point

_SECOND_MS = 1_000
_HOUR_MS = 3_600_000
_CENTURY_MS = 36_500 * 86_400_000


@dataclass(frozen=True)
class BucketOptions:
    """The options of ``raftmq backup`` that make it write restore points."""

    every_ms: Annotated[
        int | None,
        duration_option(
            "--every", "Keep running, and take a restore point at this interval.", low=_SECOND_MS, high=_CENTURY_MS
        ),
    ] = None
    keep_ms: Annotated[
        int | None,
        duration_option(
            "--keep",
            "Delete what is not needed to restore any time within this period, such as 180d (m means minutes). By "
            "default, nothing is deleted.",
            low=_SECOND_MS,
            high=_CENTURY_MS,
        ),
    ] = None
    full_every_ms: Annotated[
        int | None,
        duration_option(
            "--full-every",
            "Store everything again at this interval, so that older restore points can expire. The default is 1d.",
            low=_SECOND_MS,
            high=_CENTURY_MS,
        ),
    ] = None
    full: Annotated[bool, typer.Option("--full", help="Store everything again now, and start a new chain.")] = False
    key_file: KeyFileOption = None
    metrics: Annotated[
        str | None,
        typer.Option("--metrics", metavar="HOST:PORT", help="With --every, serve Prometheus metrics at this address."),
    ] = None

    def metrics_address(self) -> Address | None:
        if self.metrics is None:
            return None
        if self.every_ms is None:
            raise typer.BadParameter("it needs --every", param_hint="--metrics")
        try:
            return Address.parse(self.metrics)
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--metrics") from None


async def back_up(target: Target, location: str, options: BucketOptions, *, as_json: bool) -> NewRestorePoint:
    """Take one restore point and return it or, with --every, take them until cancelled."""
    from raftmq.node.backup.bucket.continuous import DAY_MS, ContinuousBackup
    from raftmq.node.backup.bucket.metrics import BackupMetrics, serve_metrics
    from raftmq.node.backup.file_format import is_backup
    from raftmq.node.object_store.opening import probe
    from raftmq.node.object_store.retrying import RetryingStore

    address = options.metrics_address()
    if is_backup(Path(location.removeprefix("file://"))):
        raise CommandError(f"{location} holds a single backup: choose another directory", code=ExitCode.USAGE)
    with translate_backup_errors(), ExitStack() as stack:
        key = read_encryption_key(options.key_file)
        store = open_bucket(location, create=True)
        await probe(store, write=True, must_delete=options.keep_ms is not None)
        minutes, rest_ms = divmod(options.keep_ms or 0, 60_000)
        if 0 < minutes * 60_000 < _HOUR_MS and not rest_ms and options.full_every_ms is None:
            output.print_notice(f"--keep means {minutes} minutes here: for months, use days, as in 180d")
        async with target.client() as client:
            described = await client.cluster.describe()
            backup = ContinuousBackup(
                client.backups,
                RetryingStore(store, output.print_notice),
                described.name,
                described.cluster_id,
                lambda: time.time_ns() // 1_000_000,
                key,
                keep_ms=options.keep_ms or 0,
                full_every_ms=options.full_every_ms or DAY_MS,
                on_point=lambda taken: _report_restore_point(taken, store.url, as_json=as_json),
                on_problem=output.print_notice,
                on_expired=lambda chain: output.print_notice(f"deleted the expired chain {store.url}/{chain}"),
                needs_new_chain=options.full,
            )
            if options.every_ms is None:
                taken = await backup.take_restore_point()
                await backup.expire()
                if backup.has_found_damage:
                    raise CommandError(
                        "a restore point was taken, but the bucket has a damaged one, so old chains were kept",
                        hint=f"run the backup again, and then check it with 'raftmq verify {location}'",
                    )
                return taken
            if address is not None:
                try:
                    stack.enter_context(
                        serve_metrics(BackupMetrics(backup, options.every_ms), address.host, address.port)
                    )
                except OSError as error:
                    message = f"the metrics cannot be served at {address}: {error.strerror}"
                    raise CommandError(message, code=ExitCode.USAGE) from error
            return await backup.run(options.every_ms)


def _report_restore_point(taken: NewRestorePoint, url: str, *, as_json: bool) -> None:
    manifest = taken.manifest
    point = taken.point
    if as_json:
        sizes = {"partition_count": len(manifest.files) - 1, "stored_bytes": taken.stored_bytes}
        missing = [asdict(absence) for absence in manifest.missing]
        line = json.dumps(
            {
                "url": url,
                **_restore_point_to_json(point),
                **sizes,
                "missing": missing,
                "lost": list(map(asdict, manifest.lost)),
            }
        )
    else:
        line = (
            f"restore point {point.id} ({'full' if point.is_full else 'incremental'}): "
            f"{output.format_count(len(manifest.files) - 1, 'partition')}, {output.size(taken.stored_bytes)} stored in "
            f"{point.duration_ms / 1000:.1f} s"
        )
    print(line, flush=True)
    for line in (*missing_partition_lines(manifest.missing), *lost_offset_lines(manifest.lost)):
        output.print_notice(line)


async def show_points(location: str, at_ms: int | None, *, as_json: bool) -> None:
    """List the restore points that had ended by `at_ms`, oldest first."""
    from raftmq.node.backup.bucket.layout import format_end_time
    from raftmq.node.backup.bucket.objects import list_points

    with translate_backup_errors():
        listed = await list_points(open_bucket(location))
    points = [point for point in listed if at_ms is None or point.ended_ms <= at_ms]
    if as_json:
        output.show_json([_restore_point_to_json(point) for point in points])
    if not listed:
        hint = "check the bucket and the prefix"
        raise CommandError(f"there are no restore points in {location}", hint=hint, code=ExitCode.USAGE)
    if as_json:
        return
    # A table of ten thousand rows would take seconds to lay out.
    lines = [
        f"{point.id}  {format_end_time(point.ended_ms)}  cluster {point.history}  "
        f"{'full' if point.is_full else 'incremental'}{'' if point.is_complete else ', incomplete'}"
        for point in points
    ]
    print("\n".join(lines) or f"there are no restore points that old in {location}")


def _restore_point_to_json(point: Point) -> dict[str, object]:
    return {
        "point": point.id,
        "cluster_id": point.cluster_id,
        "history": point.history,
        "began_ms": point.began_ms,
        "ended_ms": point.ended_ms,
        "full": point.is_full,
        "complete": point.is_complete,
    }
