"""Forks nodes and commands from a preloaded process, because their imports take longer than most tests.

Within `forked_commands`, starting ``python -m raftmq ...`` with ``subprocess`` or asyncio forks a process that has
imported raftmq (``tests/template.py``). The fork behaves like a new process: it is this process's own child, with the
requested arguments, streams, directory, environment and session. It receives signals, has an exit code, and shows its
command line in /proc.

A new interpreter is started wherever a fork would differ: behind a script, as in experiments with a shim, with other
flags or limits, under coverage, or with other values of the variables that are read at startup.
"""

from __future__ import annotations

import ctypes
import inspect
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import patch

COMMAND = [sys.executable, "-m", "raftmq"]
TEMPLATES = 3
"""Each node of a cluster comes from another one. They hash differently, as real nodes do, and must decide alike."""
LINE_BYTES = 4096
"""A template has room for a command line of this length."""
READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "GLIBC_", "GRPC_", "PROTOCOL_BUFFERS_", "LANG", "LC_", "TZ")
OF_COVERAGE = ("COV_CORE_", "COVERAGE_PROCESS_")
_PR_SET_CHILD_SUBREAPER = 36
_execute_child = subprocess.Popen._execute_child
_PARAMETERS = inspect.signature(_execute_child)
_UNUSUAL = ("executable", "preexec_fn", "pass_fds", "shell", "gid", "gids", "uid")
_STREAMS = ("p2cread", "c2pwrite", "errwrite")
_PIPES = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")


def _startup_state(variables: Mapping[str, str]) -> tuple[object, ...]:
    """Return the state that a process inherits at its start."""
    early = {name: value for name, value in variables.items() if name.startswith(READ_AT_START)}
    umask = [line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("Umask")]
    return early, umask, Path("/proc/self/limits").read_text(), os.readlink("/proc/thread-self/ns/net")


@contextmanager
def startup_variables_restored() -> Iterator[None]:
    """Remove the variables that code such as the CLI's ``main`` adds, after which no process would be forked again."""
    before = set(os.environ)
    try:
        yield
    finally:
        for name in os.environ.keys() - before:
            if name.startswith(READ_AT_START):
                del os.environ[name]


class Template:
    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-m", "tests.template", str(theirs.fileno()), " " * LINE_BYTES]
            self._process = subprocess.Popen(
                command, cwd=Path(__file__).parents[1], stdin=subprocess.DEVNULL, pass_fds=[theirs.fileno()]
            )

    def fork(self, wanted: dict[str, Any], streams: list[int]) -> int:
        """The pid of a new child of this process. Its parent ends at once, and for that moment orphans come here."""
        prctl = ctypes.CDLL(None).prctl
        assert prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
        try:
            socket.send_fds(self._socket, [json.dumps(wanted).encode()], streams)
            answer = self._socket.recv(100)
        finally:
            prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        assert answer, "the template has ended"
        return int(answer)

    def end(self) -> None:
        self._socket.close()
        self._process.wait()


class Forks:
    def __init__(self) -> None:
        self.is_on = sys.platform == "linux" and not any(name.startswith(OF_COVERAGE) for name in os.environ)
        self._usual = _startup_state(os.environ) if self.is_on else ()
        self._templates: dict[int, Template] = {}
        self._lock = threading.Lock()

    @contextmanager
    def off(self) -> Iterator[None]:
        with patch.object(self, "is_on", False):
            yield

    def start(self, process: subprocess.Popen[Any], *arguments: Any) -> None:
        """In place of the method by which a ``Popen`` gets its child."""
        given = _PARAMETERS.bind(process, *arguments).arguments
        if (wanted := self._wanted(given)) is None:
            return _execute_child(process, *arguments)
        streams = [number if given[name] == -1 else given[name] for number, name in enumerate(_STREAMS)]
        line = wanted["line"]
        node = line[line.index("--node") + 1] if "--node" in line[:-1] else ""
        number = (int(node) - 1) % TEMPLATES if node.isdecimal() else 0
        with self._lock:
            if number not in self._templates:
                self._templates[number] = Template()
            process.pid = self._templates[number].fork(wanted, streams)
        process._child_created = True
        process._close_pipe_fds(*(given[name] for name in _PIPES))
        return None

    def _wanted(self, given: Mapping[str, Any]) -> dict[str, Any] | None:
        """What a template has to know. None: this is no process that it can make."""
        if not self.is_on or not isinstance(given["args"], list | tuple) or any(given[name] for name in _UNUSUAL):
            return None
        line = [os.fsdecode(word) for word in given["args"]]
        if line[: len(COMMAND)] != COMMAND or sum(len(os.fsencode(word)) + 1 for word in line) > LINE_BYTES:
            return None
        variables = dict(os.environ if given["env"] is None else given["env"])
        directory = os.path.abspath(given["cwd"] or ".")
        is_usual = _startup_state(variables) == _startup_state(os.environ) == self._usual
        if not is_usual or (given["umask"], given["process_group"]) != (-1, -1) or not os.path.isdir(directory):
            return None
        return {
            "line": line, "directory": directory, "variables": variables, "session": given["start_new_session"],
            "ignores_ctrl_c": signal.getsignal(signal.SIGINT) is signal.SIG_IGN,
        }  # fmt: skip

    def end(self) -> None:
        while self._templates:
            self._templates.popitem()[1].end()


@contextmanager
def forked_commands() -> Iterator[Forks]:
    """A template is started when it is first needed."""
    forks = Forks()
    try:
        with patch.object(subprocess.Popen, "_execute_child", lambda *arguments: forks.start(*arguments)):
            yield forks
    finally:
        forks.end()
