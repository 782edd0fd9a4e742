"""Keeps gRPC's polling thread from blocking on the event loop.

All connections of a process share one gRPC thread. For each event, such as a message sent or received, the thread
queues the event and writes a byte to a socket pair, which wakes the event loop. In each pass the loop reads one byte
and takes all queued events. When large messages cause more events than the loop has passes, the pair fills up, as it
holds only a few hundred bytes. A thread that writes to a full pair blocks until most of it has been read, and every
client connection stalls for more than a second although the loop is on time. (The links between nodes do not use that
thread.)

So the writing end is made non-blocking. That may lose an event's byte, but never the event:

    thread:  1 queue the event     2 write a byte, or fail as the pair is full; the result is ignored
    loop:    3 read a byte         4 take what is queued until nothing is left

A write fails only while bytes are in the pair that the loop has yet to read. So a failed step 2 is always followed by a
step 3, whose step 4 finds the event queued in step 1. The loop is woken for as long as unread bytes remain, not once
per new byte.

This uses only public behaviour: sockets that are created while Python has a default timeout are non-blocking (see the
documentation of ``socket``), and gRPC creates its pair with Python's ``socket`` module when it is first initialized. If
gRPC ever creates the pair differently, this module has no effect, and a test fails.
"""

from __future__ import annotations

import socket

from grpc import aio


def keep_polling() -> None:
    """Make gRPC's thread independent of the event loop for the lifetime of the process.

    Call this on the event loop before the first channel or server is created, because the socket pair cannot be changed
    afterwards. Use it only in raftmq's own processes: sockets that other threads create at the same moment would be
    non-blocking too.
    """
    initialize = getattr(aio, "init_grpc_aio", lambda: None)  # a later version may have none
    before = socket.getdefaulttimeout()
    socket.setdefaulttimeout(0)
    try:
        initialize()
    finally:
        socket.setdefaulttimeout(before)
