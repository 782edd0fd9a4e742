"""Keeps a parity file for each of RocksDB's table files, blob files, write-ahead logs and manifests, and repairs them.

A repair from parity only ever writes bytes that the file held when its parity was computed. That is safe because
RocksDB only appends to these files, and does not give a name to a second file while the first exists. The parity of a
file that is gone is removed before the database is opened, which is the only time at which a name can return.

A page that cannot be read may well be intact. It is rebuilt if its parity proves the content. Otherwise neither its
stripe nor that stripe's parity is written, and the next pass tries again.

Restoring the end of a log that was written but never synced is harmless too: it might as well have reached the disk.

Parity files are not synced. A torn or damaged record fails its checksum, and is computed again. Before that, it repairs
what it can, because every rebuilt page is proven by a checksum of its own.
"""

from __future__ import annotations

import errno
import os
import re
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from itertools import accumulate, count
from pathlib import Path

import structlog

from raftmq.node.storage.data_directory import PARITY, exists
from raftmq.node.storage.parity import codec, log_records
from raftmq.node.storage.parity.codec import PAGE_BYTES, STRIPE_BYTES
from raftmq.node.storage.partial_bytes import PartialBytes, read_fully, read_partially
from raftmq.node.storage.resource_exhaustion import ROOM_BYTES, free_bytes
from raftmq.node.storage.sync_checkpoint import sync_directory

SUFFIX = ".parity"
FREE_BYTES_MIN = 16 * ROOM_BYTES
"""With less free space than this, no parity is written."""
CATCH_UP_BYTES = 256 * 1024 * 1024
"""An open or a close computes the parity of at most this much, which takes about half a second."""
QUIET_S = 10.0
"""The same files are not read again for so long after an error has led to no repair."""

_RECORD_BYTES = codec.record_bytes(STRIPE_BYTES)
_PROTECTED = re.compile(r"[0-9]+\.(?:sst|blob|log)|MANIFEST-[0-9]+")
_TABLE_OR_BLOB = re.compile(r"[0-9]+\.(?:sst|blob)")
_POINTER = "CURRENT"
_POINTER_CONTENT = re.compile(rb"MANIFEST-[0-9]+\n")
_FLAGS = os.O_NOFOLLOW | os.O_CLOEXEC

_log = structlog.get_logger(__name__)


class ParityFiles:
    """The parity of the RocksDB directory `database`. Any thread may use it, and only `repair_before_open` raises
    OSError.

    Methods that return an iterator do one stripe in each step, and yield its size.
    """

    def __init__(self, database: Path) -> None:
        self._database = database
        self._directory = database / PARITY
        self._lock = threading.Lock()
        self._covered_bytes_by_file: dict[str, int] = {}
        """The size up to which each file is known to have parity."""
        self._failed_repair_backoff: tuple[list[str], float] = [], 0.0
        self._repaired_files: set[str] = set()
        self._unrepairable_files: set[str] = set()
        self._unreadable_files: set[str] = set()
        self.repairs = 0
        """The number of stripes that were repaired."""

    def sizes(self) -> dict[str, int]:
        """Return the size of each file that gets parity, smallest first, or of none if they cannot all be listed."""
        try:
            return self._list_sizes()
        except OSError:
            return {}

    def _list_sizes(self) -> dict[str, int]:
        sizes: dict[str, int] = {}
        with os.scandir(self._database) as entries:
            for entry in entries:
                if _PROTECTED.fullmatch(entry.name):
                    with suppress(FileNotFoundError):
                        sizes[entry.name] = entry.stat().st_size
        return dict(sorted(sizes.items(), key=lambda item: item[1]))

    def modified_ns(self) -> int:
        """Return when a file was last added or removed, or 0 if that is unknown."""
        try:
            return self._database.stat().st_mtime_ns
        except OSError:
            return 0

    def awaits_parity(self, name: str, at: int) -> bool:
        """Return whether the byte at `at` is in a table or blob file, and has no parity that can be read."""
        if not _TABLE_OR_BLOB.fullmatch(name):
            return False
        number, offset = divmod(at, STRIPE_BYTES)
        with suppress(OSError), self._parity_of(name).open("rb") as file:
            parity = self._read_parity(name, number, file.fileno())
            return parity is None or parity.length <= offset
        return True

    # -- writing parity ----------------------------------------------------------------------------------------------

    def write_missing_parity(self, sizes: dict[str, int]) -> Iterator[int]:
        """Compute the parity that these files lack."""
        for name, size in sizes.items():
            if size > self._covered_bytes_by_file.get(name, 0):
                # The file may be gone or unreadable, or the disk full. The next call tries again.
                with suppress(OSError):
                    self._directory.mkdir(mode=0o700, exist_ok=True)
                    yield from self._repair_stripes(name, self._last_stripe(name), updates=True)
                    self._covered_bytes_by_file[name] = size

    def catch_up(self) -> None:
        """Give new files their parity now, smallest first, because the process may end before the keeper's turn."""
        self.remove_unused()
        new = {name: size for name, size in self.sizes().items() if not self._is_fully_protected(name, size)}
        for done in accumulate(self.write_missing_parity(new)):
            if done >= CATCH_UP_BYTES:
                break

    def remove_unused(self) -> None:
        """Remove the parity of the files that are gone."""
        with suppress(OSError):
            self._remove_unused()

    def _remove_unused(self) -> bool:
        """Return whether there was any unused parity."""
        with self._lock:
            try:
                names = {name.removesuffix(SUFFIX) for name in os.listdir(self._directory)}
            except FileNotFoundError, NotADirectoryError:
                return False
            unlisted = (names | self._covered_bytes_by_file.keys()).difference(os.listdir(self._database))
            unused = [name for name in unlisted if not exists(self._database / name)]  # A listing may omit files.
            for name in unused:
                self._parity_of(name).unlink(missing_ok=True)
                self._covered_bytes_by_file.pop(name, None)
                for files in (self._repaired_files, self._unrepairable_files, self._unreadable_files):
                    files.discard(name)
            return bool(unused)

    # -- repairing ---------------------------------------------------------------------------------------------------

    def verify(self, names: Iterable[str], *, updates: bool = False) -> Iterator[int]:
        """Repair these files as far as their parity allows. With `updates`, also replace damaged parity."""
        for name in names:
            with suppress(OSError):
                yield from self._repair_stripes(name, 0, updates=updates)

    def repair_before_open(self) -> None:
        """Repair what RocksDB would misread: it takes damage in a log for its end, and discards all that follows.

        Raises OSError if that cannot be done now. The database must then stay closed.
        """
        if self._remove_unused():
            sync_directory(self._directory)
        with suppress(FileNotFoundError):  # The database is new.
            for name in self._list_sizes():
                if not _TABLE_OR_BLOB.fullmatch(name):
                    with suppress(FileNotFoundError, NotADirectoryError):  # The file has no parity.
                        deque(self._repair_stripes(name, 0, updates=False), maxlen=0)

    def repair_all(self) -> bool:
        """Repair a database that cannot be opened, and return whether anything has changed."""
        return self._repair(self.sizes()) | self._repair_current_file() | self._correct_log_records()

    def repair_after(self, error: Exception, most_bytes: float) -> bool:
        """Repair the files that RocksDB's `error` may be about, but stop after reading `most_bytes`. Return whether
        this process has repaired any of them, and knows of no other damage in them."""
        # Errors about table files name them, and those about blob files do not.
        names = _TABLE_OR_BLOB.findall(str(error)) or [name for name in self.sizes() if name.endswith(".blob")]
        is_quiet = self._failed_repair_backoff[0] == names and time.monotonic() < self._failed_repair_backoff[1]
        if not is_quiet and not self._repair(names, most_bytes):
            self._failed_repair_backoff = names, time.monotonic() + QUIET_S
        return self._unrepairable_files.isdisjoint(names) and not self._repaired_files.isdisjoint(names)

    def repair_copies(self, links: Path) -> list[str]:
        """Replace the links to repairable files in the directory `links` with repaired copies, and return their names.
        The database and its parity stay unchanged."""
        names = []
        for name in self.sizes():
            with suppress(OSError):
                if any(is_repaired for _, is_repaired in self._repaired_stripes(name)):
                    _replace_link_with_file(links / name, (stripe for stripe, _ in self._repaired_stripes(name)))
                    names.append(name)
        if content := self._corrected_current_file():
            with suppress(OSError):
                _replace_link_with_file(links / _POINTER, [content])
                names.append(_POINTER)
        return sorted(names)

    def _repair(self, names: Iterable[str], most_bytes: float = float("inf")) -> bool:
        before = self.repairs
        for size in self.verify(names):
            if (most_bytes := most_bytes - size) <= 0:
                break
        return self.repairs > before

    def _correct_log_records(self) -> bool:
        """Correct single bits in the manifest and the closed write-ahead logs, and return whether there were any.

        The newest log may end in a torn write, and damage in it never keeps the database from opening.
        """
        before = self.repairs
        names = self.sizes()
        logs = sorted((name for name in names if name.endswith(".log")), key=lambda name: (len(name), name))
        for name in (*logs[:-1], *(name for name in names if name.startswith("MANIFEST"))):
            with suppress(OSError), self._lock, (self._database / name).open("rb") as file:
                for at in range(0, names[name], log_records.BLOCK_BYTES):
                    block = read_fully(file.fileno(), at, log_records.BLOCK_BYTES)
                    if (correct := log_records.correct_block(block)) != block:
                        self._write(self._database / name, {at: correct})
        return self.repairs > before

    def _repair_current_file(self) -> bool:
        """Rewrite the file CURRENT if it does not name the only manifest. It changes, so it cannot have parity."""
        if content := self._corrected_current_file():
            with suppress(OSError):
                self._write(self._database / _POINTER, {0: content}, length=len(content))
                return True
        return False

    def _corrected_current_file(self) -> bytes | None:
        """Return what CURRENT should contain, or None if it is correct or that is not certain.

        If CURRENT may name another manifest, that one may merely be absent, and the one that is here unfinished.
        RocksDB would then delete the table files that it does not list. Only a manifest that was in use has parity.
        """
        manifests = [name for name in self.sizes() if name.startswith("MANIFEST")]
        if len(manifests) != 1:
            return None
        correct = f"{manifests[0]}\n".encode()
        try:
            stored: bytes | None = (self._database / _POINTER).read_bytes()
        except OSError:
            stored = None
        may_name_another = stored is None or _POINTER_CONTENT.fullmatch(stored)
        if stored == correct or (may_name_another and not os.path.exists(self._parity_of(manifests[0]))):
            return None
        return correct

    # -- stripes -----------------------------------------------------------------------------------------------------

    def _repair_stripes(self, name: str, first: int, *, updates: bool) -> Iterator[int]:
        for number in count(first):
            with self._lock, ExitStack() as stack:
                data = os.open(self._database / name, os.O_RDONLY | _FLAGS)
                stack.callback(os.close, data)
                parity = os.open(self._parity_of(name), _FLAGS | (os.O_RDWR | os.O_CREAT if updates else 0), 0o600)
                stack.callback(os.close, parity)
                size = self._repair_stripe(name, number, data, parity, updates=updates)
            yield size
            if size < STRIPE_BYTES:
                return

    def _repair_stripe(self, name: str, number: int, data: int, parity: int, *, updates: bool) -> int:
        """Repair one stripe, extend its parity if `updates`, and return its size. Raises OSError if some of the stripe
        or its parity stays unreadable.

        Parity is never computed from pages that are known to be damaged, which would make the damage look correct.
        """
        begin = number * STRIPE_BYTES
        stripe_parity = self._read_parity(name, number, parity)
        if stripe_parity is None and not updates:
            return _stripe_size(data, number)
        stored_stripe = _read_stripe(data, number)
        if stripe_parity is not None and codec.would_zero_a_page(stored_stripe, stripe_parity):
            stripe_parity = None
        rebuilt, lost_pages = ({}, 0) if stripe_parity is None else codec.repair(stored_stripe, stripe_parity)
        if rebuilt:
            self._write(self._database / name, {begin + at: page for at, page in rebuilt.items()})
        if (stripe := stored_stripe.overwrite(rebuilt).whole) is None:
            raise self._report_unreadable(name, self._database / name)
        if stripe_parity is not None and stripe_parity.is_intact:
            if lost_pages and name not in self._unrepairable_files:
                self._unrepairable_files.add(name)
                _log.error("a database file is damaged beyond its parity", file=name, at=begin, pages=lost_pages)
            if lost_pages or len(stripe) <= stripe_parity.length:
                return len(stripe)
        if updates and stripe:
            if free_bytes(self._database) < FREE_BYTES_MIN:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            os.pwrite(parity, codec.encode(stripe), number * _RECORD_BYTES)
        return len(stripe)

    def _read_parity(self, name: str, number: int, parity: int) -> codec.Parity | None:
        """Return a stripe's parity, or None if it has none. One that cannot be read now raises OSError, because a new
        one would be computed from pages that it might have repaired."""
        try:
            return codec.decode(read_fully(parity, number * _RECORD_BYTES, _RECORD_BYTES))
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            raise self._report_unreadable(name, self._parity_of(name)) from error

    def _report_unreadable(self, name: str, path: Path) -> OSError:
        if name not in self._unreadable_files:
            self._unreadable_files.add(name)
            _log.warning("a database file cannot be read", file=str(path.relative_to(self._database)))
        return OSError(errno.EIO, os.strerror(errno.EIO), str(path))

    def _repaired_stripes(self, name: str) -> Iterator[tuple[bytes, bool]]:
        """Yield each stripe as a repair would leave it, and whether that changed it. This writes nothing."""
        with (self._database / name).open("rb") as data, self._parity_of(name).open("rb") as parity:
            for number in count():
                stored_stripe = _read_stripe(data.fileno(), number)
                stripe_parity = self._read_parity(name, number, parity.fileno())
                rebuilt = (
                    {}
                    if stripe_parity is None or codec.would_zero_a_page(stored_stripe, stripe_parity)
                    else codec.repair(stored_stripe, stripe_parity).rebuilt
                )
                if (stripe := stored_stripe.overwrite(rebuilt).whole) is None:
                    raise self._report_unreadable(name, self._database / name)
                yield stripe, bool(rebuilt)
                if len(stripe) < STRIPE_BYTES:
                    return

    def _write(self, path: Path, pieces: dict[int, bytes], length: int | None = None) -> None:
        """Overwrite damaged bytes durably. After a crash in between, they are merely still damaged."""
        with open(os.open(path, os.O_WRONLY | _FLAGS | (os.O_CREAT if length else 0), 0o600), "wb") as file:
            for at, piece in pieces.items():
                os.pwrite(file.fileno(), piece, at)
            if length is not None:
                file.truncate(length)
            os.fsync(file.fileno())
        self.repairs += 1
        self._repaired_files.add(path.name)
        _log.warning("a damaged database file was repaired", file=path.name, at=min(pieces), pages=len(pieces))

    def _parity_of(self, name: str) -> Path:
        return self._directory / (name + SUFFIX)

    def _is_fully_protected(self, name: str, size: int) -> bool:
        """Return whether a file no longer grows and has all its parity, judging by their sizes."""
        if self._covered_bytes_by_file.get(name, size) < size:
            return False
        stripes, rest = divmod(size, STRIPE_BYTES)
        with suppress(OSError):
            expected = stripes * _RECORD_BYTES + (rest and codec.record_bytes(rest))
            return bool(_TABLE_OR_BLOB.fullmatch(name)) and self._parity_of(name).stat().st_size == expected
        return False

    def _last_stripe(self, name: str) -> int:
        try:
            return max(0, self._parity_of(name).stat().st_size - 1) // _RECORD_BYTES
        except FileNotFoundError:
            return 0


def _replace_link_with_file(link: Path, pieces: Iterable[bytes]) -> None:
    """Put a file in the place of a symbolic link, without writing to the link's target."""
    copy = link.with_name("repaired")
    with copy.open("wb") as file:
        file.writelines(pieces)
    copy.replace(link)


def _stripe_size(descriptor: int, number: int) -> int:
    return max(0, min(STRIPE_BYTES, os.fstat(descriptor).st_size - number * STRIPE_BYTES))


def _read_stripe(descriptor: int, number: int) -> PartialBytes:
    read = partial(read_fully, descriptor)
    return read_partially(read, number * STRIPE_BYTES, _stripe_size(descriptor, number), PAGE_BYTES)
