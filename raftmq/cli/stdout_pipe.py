"""Writes to a standard output whose reader may be slow or exit early.

A record that a group member prints counts as processed only once the reader has consumed it.
"""

from __future__ import annotations

import fcntl
import os
import select
import stat
import sys
import termios

from raftmq.common.polling import poll_until

AT_ONCE_BYTES = 4_096
"""A pipe that is ready for writing takes this many bytes without blocking."""
WAIT_MAX_S = 0.05


async def write_and_wait_for_reader(lines: bytes) -> None:
    """Write `lines` to standard output, and wait until the pipe's reader has read nearly all of them.

    At most `AT_ONCE_BYTES` remain unread. Raises BrokenPipeError if the reader exits.

    The event loop keeps running. A group member whose heartbeats waited for a slow reader would lose its partitions,
    and print the same records forever.
    """
    sys.stdout.buffer.flush()
    end = sys.stdout.fileno()
    polled = select.poll()
    polled.register(end, select.POLLOUT)
    left = memoryview(lines)
    while left:
        await poll_until(lambda: bool(polled.poll(0)), every_s=WAIT_MAX_S)
        left = left[os.write(end, left[:AT_ONCE_BYTES]) :]
    if stat.S_ISFIFO(os.fstat(end).st_mode):
        await poll_until(lambda: _is_pipe_drained(end, polled), every_s=WAIT_MAX_S)


def _is_pipe_drained(pipe: int, polled: select.poll) -> bool:
    if any(event & select.POLLERR for _, event in polled.poll(0)):
        raise BrokenPipeError
    unread = fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))
    return int.from_bytes(unread, sys.byteorder) <= AT_ONCE_BYTES
