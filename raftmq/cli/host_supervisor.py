"""Runs the processes of one host for ``raftmq serve``, so that a service manager can treat them as a single process.

- SIGTERM or SIGINT stops all processes at once. Each transfers its leaderships to other hosts.
- SIGHUP is passed on to all processes.
- A process that crashes or is killed is restarted, and the others keep running.
- If a process exits with one of the documented exit codes, the whole host stops with that code.
- If the supervisor is killed, its processes kill themselves, so that no orphan keeps a port or a data directory.

The processes are forked. A restarted one therefore has the same code and configuration as the others, even if the files
have changed since. Forking is safe because the supervisor starts no thread and opens no connection.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from typing import NoReturn

from raftmq.common.ids import NodeId

RESTART_DELAY_S = 1.0
POLL_INTERVAL_S = 0.1
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class HostSupervisor:
    """Runs ``run_node(node)`` in a child process for each of `nodes`.

    An exit code in `fatal_codes` stops the host. Processes that take longer than `stop_timeout_s` to stop are killed.
    """

    def __init__(
        self,
        nodes: Sequence[NodeId],
        run_node: Callable[[NodeId], int],
        fatal_codes: Collection[int],
        stop_timeout_s: float,
    ) -> None:
        self._run_node = run_node
        self._fatal_exit_codes = fatal_codes
        self._stop_timeout_s = stop_timeout_s
        self._nodes_by_pid: dict[int, NodeId] = {}
        """The nodes that are running, by pid."""
        self._pending_start_times = dict.fromkeys(nodes, 0.0)
        """The nodes that are not running, each with the monotonic time at which it is due to start."""
        self._is_stopping = False
        self._must_reload = False
        self._exit_code = 0
        # Only the supervisor keeps the write end open, so the children read end-of-file as soon as it is gone.
        self._pipe_reader, self._pipe_writer = os.pipe()

    def run(self) -> int:
        """Supervise the processes until the host stops, and return its exit code."""
        for number in _STOP_SIGNALS:
            signal.signal(number, self._request_stop)
        signal.signal(signal.SIGHUP, self._request_reload)
        while not self._is_stopping:
            if self._must_reload:
                self._must_reload = False
                self._signal_all(signal.SIGHUP)
            for node in [node for node, due in self._pending_start_times.items() if due <= time.monotonic()]:
                self._start(node)
            time.sleep(POLL_INTERVAL_S)
            for node, code in self._exited_nodes():
                if code in self._fatal_exit_codes:
                    _print_to_stderr(f"process {node} {_describe_exit(code)}; stopping all processes of this host")
                    self._exit_code = self._exit_code or code
                    self._is_stopping = True
                elif not self._is_stopping:
                    _print_to_stderr(f"process {node} {_describe_exit(code)}; restarting it")
                    self._pending_start_times[node] = time.monotonic() + RESTART_DELAY_S
        self._stop_all()
        return self._exit_code

    def _request_stop(self, _signal: int, _frame: object) -> None:
        self._is_stopping = True

    def _request_reload(self, _signal: int, _frame: object) -> None:
        self._must_reload = True

    def _start(self, node: NodeId) -> None:
        # A stop signal must not reach the child while it still has the supervisor's handler, which would ignore it.
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        try:
            pid = os.fork()
            if pid == 0:
                self._run_child(node)
            self._nodes_by_pid[pid] = node
            del self._pending_start_times[node]
        except OSError as error:
            _print_to_stderr(f"process {node} cannot be started: {error.strerror}; retrying")
            self._pending_start_times[node] = time.monotonic() + RESTART_DELAY_S
        finally:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)

    def _run_child(self, node: NodeId) -> NoReturn:
        code = 1
        try:
            for number in _STOP_SIGNALS:
                signal.signal(number, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
            os.close(self._pipe_writer)
            threading.Thread(target=self._die_with_supervisor, name="raftmq-supervisor-watch", daemon=True).start()
            code = self._run_node(node)
        except BaseException:  # noqa: BLE001  the child must never return into the supervisor's code
            traceback.print_exc()
        finally:
            os._exit(code)

    def _die_with_supervisor(self) -> None:
        os.read(self._pipe_reader, 1)
        os.kill(os.getpid(), signal.SIGKILL)

    def _exited_nodes(self) -> Iterator[tuple[NodeId, int]]:
        """Yield the nodes that have exited, each with its exit code or the negative number of the fatal signal."""
        for pid in list(self._nodes_by_pid):
            exited_pid, status = os.waitpid(pid, os.WNOHANG)
            if exited_pid:
                yield self._nodes_by_pid.pop(pid), os.waitstatus_to_exitcode(status)

    def _stop_all(self) -> None:
        self._signal_all(signal.SIGTERM)
        deadline = time.monotonic() + self._stop_timeout_s
        while self._nodes_by_pid:
            time.sleep(POLL_INTERVAL_S)
            if time.monotonic() > deadline:
                self._signal_all(signal.SIGKILL)
            for node, code in self._exited_nodes():
                # A process has no signal handlers at the very start and end of its life.
                if code != 0 and -code not in _STOP_SIGNALS:
                    _print_to_stderr(f"process {node} {_describe_exit(code)} while stopping")
                    self._exit_code = self._exit_code or (code if code > 0 else 1)

    def _signal_all(self, number: signal.Signals) -> None:
        for pid in self._nodes_by_pid:
            os.kill(pid, number)


def _describe_exit(code: int) -> str:
    return f"was ended by signal {-code}" if code < 0 else f"exited with code {code}"


def _print_to_stderr(message: str) -> None:
    with suppress(OSError):  # a closed log must not stop the host
        print(f"raftmq: {message}", file=sys.stderr, flush=True)
