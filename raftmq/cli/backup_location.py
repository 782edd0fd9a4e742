"""The options that name a backup or a restore point, and the download that makes a restore point readable."""

from __future__ import annotations

import os
import time
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from raftmq.cli import output
from raftmq.cli.command_runner import run
from raftmq.cli.exit_codes import CommandError, ExitCode
from raftmq.cli.time_options import parse_time_option

if TYPE_CHECKING:
    from raftmq.node.backup.bucket.encoding import Key
    from raftmq.node.backup.bucket.layout import Point
    from raftmq.node.object_store.interface import ObjectStore

CLOCK_TOLERANCE = timedelta(minutes=1)
UPLOAD_BYTES_PER_S = 50_000
"""The slowest upload that is waited for. Four at a time need 1.6 Mbit/s."""

BackupArgument = Annotated[
    str,
    typer.Argument(
        metavar="BACKUP", help="The directory or s3://BUCKET/PREFIX that 'raftmq backup' wrote.", show_default=False
    ),
]
AtOption = Annotated[
    str | None,
    typer.Option(
        "--at",
        metavar="TIME",
        help="Use the newest restore point that had ended by this time, such as 2026-01-31T08:00Z, or 15m for 15 "
        "minutes ago. A time without a zone is local.",
    ),
]
PointOption = Annotated[
    str | None,
    typer.Option("--point", metavar="ID", help="Use this restore point. 'raftmq restore --list' shows the ids."),
]
KeyFileOption = Annotated[
    Path | None,
    typer.Option(
        "--key-file",
        metavar="FILE",
        help="The key that encrypts the restore points: 64 hexadecimal digits, as 'openssl rand -hex 32' prints.",
    ),
]
ScratchOption = Annotated[
    Path | None,
    typer.Option(
        "--scratch",
        metavar="DIR",
        exists=True,
        file_okay=False,
        help="Where to keep the downloaded restore point until the command ends, instead of the temporary directory.",
    ),
]


def is_bucket(location: str) -> bool:
    """Whether `location` is a URL, or a directory with restore points."""
    from raftmq.node.backup.bucket.layout import CHAINS
    from raftmq.node.object_store.opening import is_url

    return is_url(location) or Path(location, CHAINS).is_dir()


def open_bucket(location: str, *, create: bool = False) -> ObjectStore:
    """Open a bucket with the credentials in the environment. Raises ObjectStoreError."""
    from raftmq.node.object_store.opening import open_store
    from raftmq.node.object_store.options import StoreOptions

    options = replace(StoreOptions.from_environment(os.environ), upload_bytes_per_s=UPLOAD_BYTES_PER_S)
    return open_store(location, options, create=create)


def read_encryption_key(path: Path | None) -> Key | None:
    from raftmq.node.backup.bucket.encoding import Key

    return None if path is None else Key.read(path)


@contextmanager
def translate_backup_errors() -> Iterator[None]:
    """Convert backup and storage errors that are raised in this context to CommandError."""
    from raftmq.node.backup.bucket.layout import AmbiguousPoint
    from raftmq.node.backup.file_format import DamagedBackup, NoBackup
    from raftmq.node.io_interfaces import StorageError, StorageRefused
    from raftmq.node.object_store.interface import ObjectStoreError

    try:
        yield
    except AmbiguousPoint as doubt:
        choices = " or ".join(
            f"--point {point.id} (cluster {point.history}{'' if point.is_complete else ', incomplete'})"
            for point in doubt.choices
        )
        raise CommandError(str(doubt), hint=f"choose with {choices}", code=ExitCode.USAGE) from doubt
    except (NoBackup, StorageRefused) as rejection:
        raise CommandError(str(rejection), code=ExitCode.USAGE) from rejection
    except DamagedBackup as damage:
        raise CommandError(
            f"the backup is damaged: {damage}",
            hint="use an earlier backup or another copy, and take a new one if you still can",
        ) from damage
    except ObjectStoreError as failure:
        raise CommandError(
            str(failure), code=ExitCode.UNAVAILABLE if failure.retriable else ExitCode.USAGE
        ) from failure
    except StorageError as failure:
        raise CommandError(str(failure)) from failure


@dataclass(frozen=True)
class LocalBackup:
    """A backup directory, which is temporary if it holds the restore point `point`."""

    directory: Path
    location: str
    point: Point | None = None

    def __str__(self) -> str:
        return self.location if self.point is None else f"restore point {self.point.id} of {self.location}"

    def to_json(self) -> dict[str, object]:
        """Name the backup for ``--json``."""
        if self.point is None:
            return {"directory": str(self.directory)}
        return {"url": self.location, "point": self.point.id}


@dataclass(frozen=True)
class BackupLocation:
    """A backup directory, or a bucket with the options that choose one of its restore points."""

    location: str
    at: str | None = None
    point: str | None = None
    key_file: Path | None = None
    scratch: Path | None = None

    @property
    def needs_bucket(self) -> bool:
        return any(option is not None for option in (self.at, self.point, self.key_file))

    def at_ms(self) -> int | None:
        """Parse --at. It also takes "now", "15m ago", and times as raftmq prints them. Raises typer.BadParameter."""
        if self.at is None:
            return None
        if self.point is not None:
            raise typer.BadParameter("it cannot be combined with --point", param_hint="--at")
        text = self.at.strip().removesuffix(" ago").replace(" UTC", "Z")
        now = datetime.now(UTC)
        moment = now if text == "now" else parse_time_option(text, "--at", now=now)
        assert moment is not None
        if moment > now + CLOCK_TOLERANCE:
            raise typer.BadParameter(
                f"{moment:%Y-%m-%dT%H:%M:%SZ} is in the future: check the time zone, or omit the option to use the "
                "newest restore point",
                param_hint="--at",
            )
        return int(moment.timestamp() * 1000)

    @contextmanager
    def open_directory(self, topics: Container[str] | None = None) -> Iterator[LocalBackup]:
        """Yield the backup as a directory. Of a restore point, only what `topics` need is downloaded."""
        if not is_bucket(self.location):
            if self.needs_bucket:
                raise CommandError(
                    f"{self.location} holds no restore points, so --at, --point and --key-file do not apply",
                    code=ExitCode.USAGE,
                )
            yield LocalBackup(Path(self.location), self.location)
            return
        with TemporaryDirectory(prefix="raftmq-restore-point-", dir=self.scratch) as directory:
            yield LocalBackup(Path(directory), self.location, self._download(Path(directory), topics))

    def _download(self, directory: Path, topics: Container[str] | None) -> Point:
        from raftmq.node.backup.bucket.download import download
        from raftmq.node.backup.bucket.layout import choose_restore_point
        from raftmq.node.backup.bucket.objects import ChainObjects, list_points
        from raftmq.node.backup.file_format import DamagedBackup
        from raftmq.node.object_store.interface import ObjectStoreError
        from raftmq.node.object_store.retrying import RetryingStore

        at_ms = self.at_ms()
        chosen = []

        async def work() -> None:
            with translate_backup_errors(), output.notices.status(escape(f"reading {self.location}")) as status:
                key = read_encryption_key(self.key_file)
                store = open_bucket(self.location)
                points = await list_points(store)
                chosen.append(point := choose_restore_point(points, at_ms, self.point, time.time_ns() // 1_000_000))

                def progress(size: int) -> None:
                    status.update(f"downloading restore point {point.id}: {output.size(size)}")

                try:
                    await download(RetryingStore(store, output.print_notice), point, key, directory, topics, progress)
                except DamagedBackup as damage:
                    with suppress(ObjectStoreError):  # The keys may permit only reading.
                        await ChainObjects(store, point.chain, key).mark_damaged()
                    raise CommandError(
                        f"the backup is damaged: {damage}",
                        hint="start a new chain with 'raftmq backup DESTINATION --full', or restore an earlier one",
                    ) from damage
                except OSError as error:
                    raise CommandError(
                        f"the restore point cannot be written to {directory.parent}: {error.strerror}",
                        hint="--scratch names another directory, which needs room for one copy of all records",
                    ) from error

        run(work)
        return chosen[0]
