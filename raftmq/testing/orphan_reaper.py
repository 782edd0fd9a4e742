"""Kills the processes of a run whose own process was killed before it could stop them.

They have sessions of their own, so no signal reaches them with it. Each inherits a random mark in its environment. The
reaper is a process that waits for the end of its input, which only the run holds open, and then looks for that mark.
"""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_VARIABLE = "CHAOS_RUN_MARK"


@contextmanager
def reap_orphans_on_death() -> Iterator[None]:
    """If this process dies within the block, kill the processes that it has started there, and their descendants."""
    mark = secrets.token_hex(16)
    command = [sys.executable, "-I", "-S", __file__, mark]
    with subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True) as reaper:  # noqa: S603
        os.environ[_VARIABLE] = mark
        try:
            yield
        finally:
            del os.environ[_VARIABLE]
            reaper.kill()


def with_reaper_mark(environment: dict[str, str]) -> dict[str, str]:
    """Add the mark to the environment of a process that inherits none."""
    return environment | {_VARIABLE: os.environ.get(_VARIABLE, "")}


def _kill_marked(mark: str) -> None:
    for file in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has ended, or belongs to another user
            if f"{_VARIABLE}={mark}".encode() in (file / "environ").read_bytes().split(b"\0"):
                os.kill(int(file.name), signal.SIGKILL)


if __name__ == "__main__":
    sys.stdin.read()
    _kill_marked(sys.argv[1])
