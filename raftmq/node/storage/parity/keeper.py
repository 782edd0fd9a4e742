"""The thread that gives RocksDB's new files their parity, and verifies the old ones."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator

from raftmq.node.storage.parity.files import ParityFiles

TURN_S = 1.0
LOG_TURNS = 10
"""Write-ahead logs are looked at only in every so many turns. On a busy node, they do not last that long."""
REST_FACTOR = 32
"""The thread rests for this many times the CPU time that it has used."""
FIRST_PASS_TURNS, PASS_TURNS = 10, 3600
"""The turns before the first verification of all files, and between two."""


class ParityKeeper:
    """Verifies at most `bytes_per_s` per second, or nothing if that is 0. `failed` is called after a bug."""

    def __init__(self, files: ParityFiles, bytes_per_s: int, failed: Callable[[BaseException], object]) -> None:
        self._files = files
        self._bytes_per_s = bytes_per_s
        self._on_failure = failed
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raftmq-parity", daemon=True)
        self._pass_count = 0
        self._old_logs: set[str] = set()
        self._non_log_file_sizes: dict[str, int] = {}
        """The sizes of all files except the logs, when they were last listed."""
        self._listed_mtime_ns: int | None = None
        """The directory's modification time at that listing, or None if a file was still growing."""
        self._verification = self._verify_in_turns()

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Stop after the current stripe, and wait for that."""
        self._stopping.set()
        self._thread.join()

    def run_pass(self) -> Iterator[int]:
        """Do one second's work, a stripe in each step.

        Once the files have stopped growing, they are listed only in the logs' turns, or when one is added or removed.
        """
        self._pass_count += 1
        is_for_logs = self._pass_count % LOG_TURNS == 0
        modified_ns = self._files.modified_ns()
        if is_for_logs or modified_ns != self._listed_mtime_ns:
            sizes = self._files.sizes()
            others = {name: size for name, size in sizes.items() if not name.endswith(".log")}
            self._listed_mtime_ns = modified_ns if others == self._non_log_file_sizes else None
            self._non_log_file_sizes, skipped = others, sizes.keys() - others
            if is_for_logs:
                skipped, self._old_logs = skipped - self._old_logs, skipped
            self._files.remove_unused()
            yield from self._files.write_missing_parity(
                {name: size for name, size in sizes.items() if name not in skipped}
            )
        while self._bytes_per_s and (size := next(self._verification)) is not None:
            yield size

    def _verify_in_turns(self) -> Iterator[int | None]:
        """Verify all files over and over. This yields None whenever a turn's allowance is used up."""
        yield from [None] * FIRST_PASS_TURNS
        while True:
            allowance = self._bytes_per_s
            names = [name for name in self._files.sizes() if not name.endswith(".log") or name in self._old_logs]
            for size in self._files.verify(names, updates=True):
                yield size
                allowance -= size
                while allowance <= 0:
                    yield None
                    allowance += self._bytes_per_s
            yield from [None] * PASS_TURNS

    def _run(self) -> None:
        try:
            while not self._stopping.is_set():
                used_s = time.thread_time()
                for _ in self.run_pass():
                    if self._stopping.wait(REST_FACTOR * (time.thread_time() - used_s)):
                        return
                    used_s = time.thread_time()
                self._stopping.wait(TURN_S)
        except Exception as error:  # noqa: BLE001  the edge of the thread
            self._on_failure(error)
