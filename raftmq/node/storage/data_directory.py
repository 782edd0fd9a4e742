"""Creates, checks and locks a node's data directory.

::

    <data>/           mode 0700, locked (flock) while a store has it open
      marker          the sync checkpoint (sync_checkpoint.py), created first: a missing one means data loss
      marker.new      a marker being made
      db/             RocksDB
      db/segments/    the segment files. Here, an earlier release reports the disk's format and not a foreign file.
      db/reserve/     disk space that is set aside (space_reserve.py)
      node-1001/      the data directory of an additional process (``common.process_layout``), which is left alone

The mode is set again at each open, because systemd resets a ``StateDirectory=`` to 0755 before each start, and
Kubernetes gives the ``fsGroup`` group access to a volume and all its contents. A volume's root directory belongs to
another user. If it is writable, the node uses its own subdirectory, ``<data>/data/``.
"""

from __future__ import annotations

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import structlog

from raftmq.common.auth import audit
from raftmq.common.process_layout import node_of_directory
from raftmq.node.io_interfaces import StorageRefused
from raftmq.node.storage.resource_exhaustion import is_shortage, storage_error
from raftmq.node.storage.sync_checkpoint import sync_directory

MARKER = "marker"
DATABASE = "db"
SEGMENTS = "segments"
PARITY = "parity"
_OURS = frozenset({MARKER, MARKER + ".new", DATABASE, *audit.files()})
_IGNORED = frozenset({"lost+found"})
INNER = "data"
"""The name of the node's own subdirectory inside a directory that another user owns."""

_log = structlog.get_logger(__name__)


class DataDirectory:
    """A directory that was checked and is locked by this process until ``release``.

    ``path`` is where the files are: the configured directory, or the node's own subdirectory of it.
    """

    def __init__(self, path: Path, *, create: bool = True) -> None:
        """Lock the directory. With `create`, also create it if necessary and check it. Raises StorageRefused."""
        self.path = path
        try:
            if create:
                _restore_owner_access(path)
            self.path = path = _storage_path(path)
            if create:
                _create_private_directory(path)
                _restore_owner_access(path)
            self._descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError as error:
            if is_shortage(error):
                raise storage_error(f"{path} cannot be used", error) from error
            raise StorageRefused(
                f"{path} cannot be used as a data directory ({error.strerror}): use a directory that this user can "
                "write to and that is not a symbolic link"
            ) from error
        try:
            self._acquire_lock()
            if create:
                self._check_and_fix_permissions()
        except BaseException:
            self.release()
            raise

    @property
    def marker(self) -> Path:
        return self.path / MARKER

    @property
    def database(self) -> Path:
        return self.path / DATABASE

    @property
    def segments(self) -> Path:
        return self.database / SEGMENTS

    @property
    def has_database(self) -> bool:
        return exists(self.database)

    @property
    def has_sync_checkpoint(self) -> bool:
        return exists(self.marker)

    def release(self) -> None:
        """Give up the lock. Idempotent."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _acquire_lock(self) -> None:
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise StorageRefused(
                f"{self.path} is in use by a running process: stop that node first, or give this one a "
                "directory of its own"
            ) from None

    def _check_and_fix_permissions(self) -> None:
        for danger in self._fatal_problems():
            raise StorageRefused(danger)
        self._make_private()
        for path in self._walk_paths():
            _restore_owner_access(path)

    def problems(self) -> Iterator[str]:
        """Yield the problems of this directory, each with advice on how to fix it."""
        yield from self._fatal_problems()
        if self._entry_names() and self._mode & 0o077:
            yield f"{self.path} is open to other users: run 'chmod 700' on it, or start the node to fix this"

    def _fatal_problems(self) -> Iterator[str]:
        """Yield the reasons why a node must not use this directory."""
        status = os.fstat(self._descriptor)
        names = self._entry_names()
        is_foreign = status.st_uid != os.geteuid()
        if strange := sorted(names - _OURS - ({INNER} if is_foreign else set())):
            yield (
                f"{self.path} holds something that is not raftmq's ({', '.join(strange[:5])}): move it away, or "
                "name an empty directory"
            )
        if is_foreign:
            yield (
                f"{self.path} belongs to user {status.st_uid}, but this process runs as {os.geteuid()}: run it as "
                "the owner, or change the owner (chown -R)"
            )
        for name in sorted(names):
            if stat.S_ISLNK(os.lstat(self.path / name).st_mode):
                yield f"{self.path / name} is a symbolic link: replace it with the file or directory that it points to"
        if self._mode & 0o022:
            for path in self._walk_paths():
                if (owner := _owner_uid(path)) != os.geteuid():
                    yield (
                        f"{self.path} could be written by other users, and {path} belongs to user {owner}: if that is "
                        "the node's own, change its owner (chown -R)"
                    )
                    return

    def _make_private(self) -> None:
        """Set the mode to 0700. On file systems without modes, the mount options decide."""
        before = self._mode
        if before == 0o700:
            return
        with suppress(OSError):  # the resulting mode is logged below
            os.fchmod(self._descriptor, 0o700)
        if before & 0o077 and self._entry_names():
            _log.warning(
                "the data directory was open to other users",
                path=str(self.path),
                mode=f"{before:04o}",
                now=f"{self._mode:04o}",
            )

    def _walk_paths(self) -> Iterator[Path]:
        """Yield all files and directories, parents first."""
        for name in sorted(self._entry_names()):
            yield self.path / name
        for directory in (self.database, self.segments, self.database / PARITY):
            if directory.is_dir() and not directory.is_symlink():
                yield from (directory / name for name in os.listdir(directory))

    @property
    def _mode(self) -> int:
        return stat.S_IMODE(os.fstat(self._descriptor).st_mode)

    def _entry_names(self) -> set[str]:
        return _list_own_entries(self._descriptor)


def exists(path: Path) -> bool:
    """Raise OSError if that is unknown. ``os.path.lexists`` would return False, and good data could be replaced."""
    try:
        os.lstat(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def _list_own_entries(directory: Path | int) -> set[str]:
    """Return the names in a directory, except those that the file system creates and the data directories of additional
    node processes."""
    return {name for name in os.listdir(directory) if name not in _IGNORED and not node_of_directory(name)}


def _create_private_directory(path: Path) -> None:
    """Create `path` and its parents durably. `path` itself gets mode 0700, whatever the umask is."""
    if exists(path):
        return
    for missing in reversed([parent for parent in path.parents if not parent.exists()]):
        missing.mkdir(exist_ok=True)
        sync_directory(missing.parent)
    path.mkdir(mode=0o700, exist_ok=True)
    path.chmod(0o700)
    sync_directory(path.parent)


def _storage_path(path: Path) -> Path:
    """Return the directory in which a node with data directory `path` stores its files. This is normally `path` itself.
    It is a subdirectory if that already holds the node's data, or if `path` is empty and writable but belongs to
    another user.
    """
    if any(exists(path / name) for name in _OURS) or path.is_symlink() or not path.is_dir():
        return path
    inner = path / INNER
    if exists(inner / MARKER) or exists(inner / DATABASE):
        return inner
    owner = _owner_uid(path)
    if owner == os.geteuid() or not _may_write(path):
        return path
    if _list_own_entries(path) - {INNER}:
        return path  # another user's directory
    _log.info("the data directory belongs to another user: using one inside it", path=str(inner), owner=owner)
    return inner


def _owner_uid(path: Path) -> int:
    return os.lstat(path).st_uid


def _may_write(path: Path) -> bool:
    """Return whether this user should write to `path`. For root, that requires the directory to be writable by its
    group or by others, because otherwise running as root is probably a mistake.
    """
    is_shared = os.lstat(path).st_mode & 0o022
    return os.access(path, os.W_OK | os.X_OK, effective_ids=True) and bool(is_shared or os.geteuid())


def _restore_owner_access(path: Path) -> None:
    """Restore the owner's permissions on `path`, if this user owns it."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return
    needed = 0o700 if stat.S_ISDIR(status.st_mode) else 0o600
    lacks = needed & ~status.st_mode
    if lacks and status.st_uid == os.geteuid() and not stat.S_ISLNK(status.st_mode):
        with suppress(OSError):  # the next open reports the problem
            path.chmod(stat.S_IMODE(status.st_mode) | needed)
