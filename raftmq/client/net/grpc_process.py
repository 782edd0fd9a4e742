"""Handles what gRPC takes from the whole process: its support for ``fork()``, and the wall clock."""

from __future__ import annotations

import gc
import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
CLOCK_LAG_MAX_S = 0.5
STOP_POLLS, STOP_POLL_S = 300, 0.01
_GRPC_THREAD_MARKERS = ("_poll_wrapper", "grpc_", "event_engine", "lifeguard")

_environment_lock = threading.Lock()
_has_opened_channel = threading.Event()


@contextmanager
def without_fork_support() -> Iterator[None]:
    """Turn off gRPC's fork handlers if the block opens the process's first channel, unless the user has set them.

    They restart gRPC's threads in every child, which often aborts it even if it never uses gRPC. gRPC reads the
    variable once, so it is removed again, and other programs do not inherit it.
    """
    if _has_opened_channel.is_set():
        yield
        return
    with _environment_lock:
        is_unset = FORK_SUPPORT not in os.environ
        if is_unset:
            os.environ[FORK_SUPPORT] = "0"
        try:
            yield
            _has_opened_channel.set()
        finally:
            if is_unset:
                del os.environ[FORK_SUPPORT]


def mocked_clock_problem() -> str:
    """Return why calls time out at once if ``time.time`` is mocked to return the past, and otherwise "".

    gRPC computes deadlines with that function, but compares them with the system's clock.
    """
    if not hasattr(time, "clock_gettime"):
        return ""
    lag_s = time.clock_gettime(time.CLOCK_REALTIME) - time.time()
    if lag_s <= CLOCK_LAG_MAX_S:
        return ""
    return (
        f"time.time() is {lag_s:.0f} s behind the system's clock, so gRPC's deadlines have already passed: with "
        'freezegun, pass ignore=["asyncio", "grpc", "raftmq"] to freeze_time'
    )


def wait_until_grpc_has_stopped() -> bool:
    """Let gRPC shut down after its last channel was closed, and return whether it has.

    It does that when its last object is freed. Some of them are in reference cycles, and the program may hold others.
    """
    gc.collect()
    for _ in range(STOP_POLLS):
        if not any(marker in name for name in _thread_names() for marker in _GRPC_THREAD_MARKERS):
            return True
        time.sleep(STOP_POLL_S)
    return False


def _thread_names() -> Iterator[str]:
    """Yield the names of Python's threads and, on Linux, those of all threads."""
    yield from (thread.name for thread in threading.enumerate())
    for file in Path("/proc/self/task").glob("*/comm"):
        with suppress(OSError):  # the thread has just ended
            yield file.read_text(errors="replace")
