"""Measures the time that a thread spends on its own work.

A step that is charged for a pause, such as another process's time slice or a garbage collection, delays its
connection's next step by that time once for each busy connection. A pause of 50 ms would then cost seconds.
"""

from __future__ import annotations

import threading
import time


class _GarbageCollectionTime(threading.local):
    total_s = 0.0
    """The CPU time that this thread has spent on garbage collections."""
    began_s = 0.0


_collections = _GarbageCollectionTime()


def track_gc_time(phase: str, _info: dict[str, int]) -> None:
    """Add this to ``gc.callbacks`` to keep garbage collections out of ``thread_cpu_time_without_gc``."""
    if phase == "start":
        _collections.began_s = time.thread_time()
    else:
        _collections.total_s += time.thread_time() - _collections.began_s


def thread_cpu_time_without_gc() -> float:
    """Return the current thread's CPU time in seconds, without garbage collections. It takes a system call."""
    return time.thread_time() - _collections.total_s
