"""``python -m tests.template DESCRIPTOR BLANKS`` has imported raftmq, and forks a process for each message at the
socket: see ``tests/forking.py``. It never uses gRPC, which starts threads, and would not work in a fork then.

A message is JSON, with the standard streams as descriptors; the answer is the pid. The blanks are room for the command
lines of the forks.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import io
import json
import os
import runpy
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

LOADED_LATER = (
    "raftmq.protocols.amqp.server",
    "raftmq.server.console.pages",
    "raftmq.protocols.kafka.server",
    "raftmq.server.observe.endpoints",
    "raftmq.protocols.sqs.handler",
    "raftmq.client.blocking",
    "tenacity",
)
RELOADED = ("raftmq.cli.output", "typer.rich_utils")
"""They look at the terminal and the environment when they are imported."""
MESSAGE_BYTES_MAX = 1 << 20
_exit_codes: list[object] = []


def load() -> None:
    from raftmq.cli.main import VERBS, module_of
    from raftmq.cli.run_node import import_server_modules

    gc.disable()
    import_server_modules()
    commands = [module_of(verb) for verb in VERBS if verb not in ("sim", "chaos", "bench", "demo", "rabbitmq")]
    for name in (*LOADED_LATER, *RELOADED, *commands):
        importlib.import_module(name)
    gc.freeze()
    gc.enable()
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread, which no fork would have"


def serve(requests: socket.socket) -> bool:
    """Returns True in each fork, which is as it was asked for by then; False here, once the socket is closed."""
    while True:
        message, streams, _, _ = socket.recv_fds(requests, MESSAGE_BYTES_MAX, 3)
        if not message:
            return False
        reader, writer = os.pipe()
        if (between := os.fork()) == 0:
            if os.fork() != 0:
                os._exit(0)
            requests.close()
            _become(streams, **json.loads(message))
            os.write(writer, b"%d" % os.getpid())
            for descriptor in (reader, writer, *streams):
                os.close(descriptor)
            return True
        for descriptor in (writer, *streams):
            os.close(descriptor)
        os.waitpid(between, 0)
        pid = os.read(reader, 100)
        os.close(reader)
        assert pid, "a fork has failed"
        requests.send(pid)


def _become(
    streams: list[int], line: list[str], directory: str, variables: dict[str, str], session: bool, ignores_ctrl_c: bool
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN if ignores_ctrl_c else signal.default_int_handler)
    if session:
        os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    os.chdir(directory)
    sys.path[0] = directory
    os.environ.clear()
    os.environ.update(variables)
    sys.stdin = sys.__stdin__ = _stream(0, sys.stdin)
    sys.stdout = sys.__stdout__ = _stream(1, sys.stdout)
    sys.stderr = sys.__stderr__ = _stream(2, sys.stderr)
    sys.argv = line[2:]
    _show_as(line)


def _stream(number: int, like: Any) -> io.TextIOWrapper:
    """As the interpreter opens it: whether one can seek in it, and whether it is a terminal, is looked up once."""
    is_buffered = number == 0 or not like.write_through
    binary = open(number, "wb" if number else "rb", -1 if is_buffered else 0, closefd=False)  # noqa: SIM115
    by_line = is_buffered and (number == 2 or binary.isatty())
    return io.TextIOWrapper(binary, like.encoding, like.errors, "\n", by_line, like.write_through)


def _show_as(line: list[str]) -> None:
    """Overwrite what /proc shows as the command line: supervisors know their nodes by it."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    begin, end = int(fields[45]), int(fields[46])  # arg_start and arg_end of proc(5)
    shown = b"\0".join(map(os.fsencode, line))
    assert len(shown) < end - begin
    ctypes.memmove(begin, shown.ljust(end - begin, b"\0"), end - begin)


def _end_early() -> None:
    """The last thing that runs at a fork's exit. To take all modules apart would take longer than most commands."""
    if _exit_codes and isinstance(code := _exit_codes[0] or 0, int):
        with suppress(OSError, ValueError):  # the interpreter says what is wrong
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(code)


if __name__ == "__main__":
    atexit.register(_end_early)
    load()
    try:
        if serve(socket.socket(fileno=int(sys.argv[1]))):
            for name in RELOADED:
                importlib.reload(sys.modules[name])
            runpy.run_module("raftmq", run_name="__main__", alter_sys=True)
        sys.exit(0)
    except SystemExit as end:
        _exit_codes.append(end.code)
        raise
