"""gRPC's thread and the event loop: the one must never wait for the other.

All connections of a process share one thread of gRPC. For each event, as that a message was sent or has come, it
queues the event for the loop, and writes a byte to a socket pair, which wakes the loop. The loop reads one byte each
time round, and takes all events that are queued. Where large messages make more events than the loop has rounds, the
pair fills; it holds some hundred bytes. A thread that writes to a full pair waits until most of it has been read, and
every connection of a client stands still, though the loop is on time: for more than a second. (The links between
nodes do not pass that thread.)

So the writing end is made not to block. No event is lost by that, though the byte for it is:

    thread:  1 queue the event     2 write a byte, or fail as the pair is full; what came of it is not looked at
    loop:    3 read a byte         4 take what is queued until nothing is left

A write fails only while bytes are in the pair that the loop has yet to read. So there is a 3 after that 2, and its 4
comes after the 1. The loop is called for as long as there are bytes, not for each new one.

Everything used here is public: sockets that are made while Python has a default timeout do not block (the documentation
of ``socket``), and gRPC makes its pair by Python's ``socket`` when it is initialized first. Should it do so in another
way one day, this changes nothing, and a test tells.
"""

from __future__ import annotations

import socket

from grpc import aio


def keep_polling() -> None:
    """Let gRPC's thread go on whatever the event loop does, for as long as the process lives. To be called on the event
    loop before the first channel or server is made: the pair is then there already, and stays as it is.

    For processes that are raftmq's own: sockets that other threads make at the same moment would not block either.
    """
    initialize = getattr(aio, "init_grpc_aio", lambda: None)  # a later version may have none
    before = socket.getdefaulttimeout()
    socket.setdefaulttimeout(0)
    try:
        initialize()
    finally:
        socket.setdefaulttimeout(before)
