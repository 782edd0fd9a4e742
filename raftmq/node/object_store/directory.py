"""An object store in a directory. Each object is a file that only its owner may read."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from raftmq.node.object_store.interface import (
    AccessDenied,
    ObjectInfo,
    ObjectMissing,
    StoreMisconfigured,
    StoreUnavailable,
    check_key,
)
from raftmq.node.storage.atomic_file import open_private
from raftmq.node.storage.sync_checkpoint import sync_directory

THREADS = 8


class DirectoryStore:
    """An `ObjectStore` whose writes and deletions are synced before they return.

    The root must exist. If it vanishes, as an unmounted file system does, the store is unavailable and not empty. A
    request that exceeds `timeout_s` fails, but its thread cannot be interrupted.
    """

    def __init__(self, root: Path, timeout_s: float = 60.0) -> None:
        self._root = root
        self._timeout_s = timeout_s
        self._threads = ThreadPoolExecutor(THREADS, "object-store")
        """A mount that hangs must not use up the threads of the event loop, which also resolve the peers' names."""
        self._idle_threads = asyncio.Semaphore(THREADS)
        """Requests wait here, because the executor's queue would keep the data of those that have timed out."""

    @property
    def url(self) -> str:
        return str(self._root)

    async def put(self, key: str, data: bytes) -> None:
        await self._run_in_thread(key, lambda: self._put(self._path(key), data))

    async def get(self, key: str, start: int = 0, length: int | None = None) -> bytes:
        def read() -> bytes:
            with self._path(key).open("rb") as file:
                file.seek(start)
                return file.read(length)

        return await self._run_in_thread(key, read)

    async def list(self, prefix: str = "", after: str = "") -> tuple[ObjectInfo, ...]:
        folder = self._path(prefix.removesuffix("/")) if prefix else self._root
        return await self._run_in_thread(prefix, lambda: self._list(folder, after))

    async def copy(self, source: str, target: str) -> None:
        await self.put(target, await self.get(source))

    async def delete(self, key: str) -> None:
        with suppress(ObjectMissing):
            await self._run_in_thread(key, lambda: self._delete(self._path(key)))

    def _path(self, key: str) -> Path:
        return self._root / check_key(key)

    def _put(self, path: Path, data: bytes) -> None:
        folders = [self._root / folder for folder in path.relative_to(self._root).parents]
        unfinished = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
        try:
            for folder in reversed(folders[:-1]):
                folder.mkdir(mode=0o700, exist_ok=True)
            with open_private(unfinished, "xb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            unfinished.rename(path)
            for folder in folders:
                sync_directory(folder)
        except FileNotFoundError as error:
            raise OSError(f"{path.parent} was removed during the write") from error
        finally:
            unfinished.unlink(missing_ok=True)

    def _list(self, folder: Path, after: str) -> tuple[ObjectInfo, ...]:
        def fail(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError | NotADirectoryError) or not self._root.is_dir():
                raise error

        objects = []
        for parent, folders, names in os.walk(folder, onerror=fail):
            folders[:] = [name for name in folders if not name.startswith(".") and name != "lost+found"]
            above = "".join(f"{part}/" for part in Path(parent).relative_to(self._root).parts)
            for name in (name for name in names if not name.startswith(".") and above + name > after):
                with suppress(FileNotFoundError):
                    objects.append(ObjectInfo(above + name, Path(parent, name).stat().st_size))
        return tuple(sorted(objects, key=lambda info: info.key))

    def _delete(self, path: Path) -> None:
        path.unlink()
        sync_directory(path.parent)
        with suppress(OSError):  # Folders are removed up to the first that is not empty.
            for folder in path.relative_to(self._root).parents[:-1]:
                (self._root / folder).rmdir()

    async def _run_in_thread[T](self, key: str, work: Callable[[], T]) -> T:
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._idle_threads.acquire()
                running = asyncio.get_running_loop().run_in_executor(
                    self._threads, self._translate_os_errors, key, work
                )
                running.add_done_callback(self._on_thread_done)
                await asyncio.wait([running])  # a timeout leaves it pending for as long as its thread is busy
                return running.result()
        except TimeoutError:
            raise StoreUnavailable(f"{self._root} did not respond within {self._timeout_s:g} s", key) from None

    def _on_thread_done[T](self, running: asyncio.Future[T]) -> None:
        self._idle_threads.release()
        if not running.cancelled():
            running.exception()  # its caller may have timed out, and has then reported that instead

    def _translate_os_errors[T](self, key: str, work: Callable[[], T]) -> T:
        try:
            return work()
        except (FileNotFoundError, IsADirectoryError) as error:
            if not self._root.is_dir():
                raise StoreUnavailable(f"the directory {self._root} does not exist any more", key) from error
            raise ObjectMissing(f"{self._root / key} does not exist", key) from error
        except PermissionError as error:
            raise AccessDenied(f"access to {self._root / key} is denied", key) from error
        except NotADirectoryError as error:
            raise StoreMisconfigured(f"a parent of {self._root / key} is not a directory", key) from error
        except OSError as error:
            raise StoreUnavailable(f"{self._root / key} cannot be accessed: {error.strerror or error}", key) from error
