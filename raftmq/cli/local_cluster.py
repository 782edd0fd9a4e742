"""Runs the nodes of one configuration as processes on this machine: start, stop, kill, pause, wait.

``raftmq up``, ``down`` and ``demo`` use it, and so do the tests that need real processes:

    cluster = LocalCluster(config, config_file=Path("cluster.yml"))
    for node in cluster.nodes:
        await cluster.start(node)
    await cluster.wait_ready()
    await cluster.kill(NodeId(2))

Next to each data directory ``data/n1`` are ``data/n1.log``, to which the process's output is appended, and
``data/n1.pid``. Only the node writes to the directory itself. A process that another supervisor started is recognised
by its pid file and its command line, and this supervisor can stop it too. A node with additional processes is started,
stopped, killed and paused as a whole.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import grpc
import grpc.aio

from raftmq.cli import process_lookup
from raftmq.cli.exit_codes import CommandError, explain
from raftmq.client.net.login import Metadata, log_in_with_certificate
from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import NodeId
from raftmq.common.tls.node_credentials import PLAIN_TEXT, NodeTls, Security, read_files
from raftmq.common.tls.pem import CertificateError
from raftmq.config import ClusterConfig, NodeConfig, dump
from raftmq.config.default_paths import environment_without_overrides
from raftmq.errors import RaftmqError, Unauthenticated
from raftmq.v1 import access_pb2_grpc, broker_pb2, broker_pb2_grpc

STOP_MARGIN_MS = 10_000
"""How much longer than its own shutdown timeout a node may take to end before it is killed."""
KILL_MARGIN_MS = 10_000
"""How long a node may take to end once it is killed."""

FOR_A_PERSON = ("'raftmq cluster repair-node", "this node was removed")
"""Phrases in a node's status that show that it needs an operator, so that waiting longer would not help."""
HELP_ASKED_SECONDS = 3.0
"""How long to wait for a node that needs an operator, in case the operator has acted and the node has not noticed."""
WHY_AFTER_SECONDS = 3.0
"""How long a node must be unresponsive before its HTTP port is asked why. That request makes the node load its HTTP
pages, which then stay in memory."""

_POLL_SECONDS = 0.1
_CALL_SECONDS = 1.0
_LOGIN_SECONDS = 10.0
"""The timeout of a login, which has to wait until a new cluster has created its secret."""
_ALL = broker_pb2.GetMetadataRequest()
_WHO = grpc.StatusCode.UNAUTHENTICATED


@frozen
class _NodeClusterView:
    """The state of the cluster as one node reports it."""

    controller: int
    """The node id of the controller's leader, or 0 if none is known."""
    live: frozenset[int]


_Settled = Callable[[_NodeClusterView], str]
"""A function that describes the problem in a node's view of the cluster, or returns "" if there is none."""


class SupervisorError(CommandError):
    """A node failed to start, exited early, or does not respond. The message says what to do."""


class LocalCluster:
    """Starts, stops and watches the nodes of ``config`` on this machine, all of them or single nodes.

    ``config_file`` is the file that the processes read; without it, the configuration is written as ``cluster.yml``
    beside the first node's data directory. ``python`` is the interpreter that has raftmq installed.
    """

    def __init__(self, config: ClusterConfig, *, config_file: Path | None = None, python: str = sys.executable) -> None:
        self.config = config
        self.config_file = (config_file or config.nodes[0].data.with_name("cluster.yml")).resolve()
        if config_file is None:
            self.config_file.parent.mkdir(parents=True, exist_ok=True)
            self.config_file.write_text(dump(config))
        self._is_config_generated = config_file is None
        self.python = python
        self._children: dict[NodeId, subprocess.Popen[bytes]] = {}
        self._exit_statuses: dict[NodeId, int] = {}
        self._auth_metadata: Metadata = ()

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """All nodes of the configuration, by id."""
        return tuple(NodeId(i) for i in sorted(node.id for node in self.config.nodes))

    @property
    def running(self) -> tuple[NodeId, ...]:
        """The ids of the nodes whose process is running or paused, whichever supervisor started it."""
        return tuple(node for node in self.nodes if self.pid(node) is not None)

    @property
    def bootstrap(self) -> str:
        """Client addresses of all nodes, as ``--bootstrap`` takes them."""
        return ",".join(str(self.config.node(node).client_address) for node in self.nodes)

    def pid(self, node: NodeId) -> int | None:
        """Return the process id of a node, or None if it is not running."""
        child = self._children.get(node)
        if child is not None and child.poll() is None:
            return child.pid
        pid, config_file = self._read_pid_file(node)
        return pid if config_file == str(self.config_file) else None

    def other_config_file(self, node: NodeId) -> str | None:
        """Return the path of the configuration file that a running node was started with, if it is not this cluster's
        file. Otherwise return None.
        """
        _, config_file = self._read_pid_file(node)
        return None if config_file == str(self.config_file) else config_file

    def exit_status(self, node: NodeId) -> int | None:
        """Return the exit status of the last process that this object started for a node, or None if it still runs.

        A negative status is the signal that ended it.
        """
        child = self._children.get(node)
        return self._exit_statuses.get(node) if child is None else child.poll()

    def log_file(self, node: NodeId) -> Path:
        directory = self.config.node(node).data_directory
        return directory.with_name(directory.name + ".log")

    def log_tail(self, node: NodeId, lines: int = 5) -> str:
        """Return the last lines that a node printed."""
        try:
            with self.log_file(node).open(errors="replace") as log:
                return "".join(deque(log, maxlen=lines)).rstrip()
        except OSError:
            return ""

    async def start(self, node: NodeId) -> None:
        """Start a node without waiting for it. Raises SupervisorError if it is already running, a port is unavailable,
        or the log cannot be written."""
        view = self.config.node(node)
        if (pid := self.pid(node)) is not None:
            raise SupervisorError(f"node {node} is already running (pid {pid}); 'raftmq down' stops it")
        _check_ports_free(view)
        try:
            view.data_directory.parent.mkdir(parents=True, exist_ok=True)
            with self.log_file(node).open("ab") as log:
                # Use a separate session, so that Ctrl-C reaches only the supervisor, which stops the nodes in order.
                child = subprocess.Popen(  # noqa: ASYNC220, S603  done in a millisecond; arguments are ours
                    [self.python, *self._serve_arguments(node)],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                    env=environment_without_overrides() if self._is_config_generated else None,
                )
            self._children[node] = child
            self._exit_statuses.pop(node, None)
            self._pid_file(node).write_text(f"{child.pid}\n")
        except OSError as error:
            raise SupervisorError(f"node {node} cannot start: {explain(error).message}") from error
        # Until the process has a command line, no other supervisor could recognise it.
        while child.poll() is None and not process_lookup.command_line(child.pid):  # noqa: ASYNC110  no event for this
            await asyncio.sleep(_POLL_SECONDS / 100)

    async def start_all(self) -> tuple[NodeId, ...]:
        """Start all stopped nodes, and return their ids. If one fails to start, the newly started nodes are killed."""
        running = self.running
        stopped = tuple(node for node in self.nodes if node not in running)
        try:
            for node in stopped:
                await self.start(node)
        except BaseException:
            for node in self._children.keys() & set(stopped):
                await self.kill(node)
            raise
        return stopped

    async def stop(self, node: NodeId) -> bool:
        """Send SIGTERM to a node, and wait until it has transferred its leaderships and exited.

        Returns False if it had to be killed.
        """
        pid = self.pid(node)
        if pid is None:
            self._forget_process(node)
            return True
        timeout_ms = self.config.timeouts.shutdown_timeout_ms + STOP_MARGIN_MS
        _signal(pid, signal.SIGTERM)
        _signal_process_group(pid, signal.SIGCONT)  # a paused process handles its SIGTERM only now
        if await self._wait_for_exit(node, pid, timeout_ms / 1000):
            self._forget_process(node)
            return True
        await self.kill(node)
        return False

    async def stop_all(self) -> tuple[NodeId, ...]:
        """Stop all running nodes one at a time, and return the ids of the nodes that had to be killed.

        Raises SupervisorError at the end if a node survived SIGKILL.
        """
        killed: list[NodeId] = []
        stuck: list[SupervisorError] = []
        for node in self.running:
            try:
                if not await self.stop(node):
                    killed.append(node)
            except SupervisorError as error:
                stuck.append(error)
        if stuck:
            raise stuck[0]
        return tuple(killed)

    async def kill(self, node: NodeId) -> None:
        """Send SIGKILL to a node, and wait for it to exit. This does nothing if the node is not running."""
        pid = self.pid(node)
        if pid is not None:
            children = process_lookup.children(pid) if self.config.node(node).siblings else []
            _signal_process_group(pid, signal.SIGKILL)
            for process_id in (pid, *children):
                if not await self._wait_for_exit(node, process_id, KILL_MARGIN_MS / 1000):
                    raise SupervisorError(
                        f"node {node} (pid {process_id}) did not exit after SIGKILL: its disk may be stuck"
                    )
        self._forget_process(node)

    def pause(self, node: NodeId) -> None:
        """Pause a node with SIGSTOP. Its connections stay open, but it does not respond."""
        self._signal_running(node, signal.SIGSTOP)

    def resume(self, node: NodeId) -> None:
        """Resume a paused node with SIGCONT."""
        self._signal_running(node, signal.SIGCONT)

    async def wait_answering(self, node: NodeId, timeout: float = 30.0) -> None:
        """Wait until a node answers on its client port, whatever the state of the cluster.

        Raises SupervisorError after `timeout` seconds, or if the node has exited or waits for an operator.
        """
        await self._wait_for_nodes([node], timeout, settled=lambda view: "")

    async def wait_ready(self, nodes: Iterable[NodeId] | None = None, timeout: float = 60.0) -> None:
        """Wait until each of `nodes` (by default, all running ones) knows a controller and reports all of them as live.

        Raises SupervisorError after `timeout` seconds, or as soon as a process exits or needs an operator.
        """
        awaited = tuple(nodes) if nodes is not None else self.running
        processes = [number for node in awaited for number in self.config.node(node).entry.process_ids]

        def unsettled_reason(view: _NodeClusterView) -> str:
            if view.controller and view.live.issuperset(processes):
                return ""
            return f"the cluster has not settled (controller: {view.controller or '-'})"

        await self._wait_for_nodes(awaited, timeout, unsettled_reason)

    async def has_controller(self) -> bool:
        """Return whether any running node knows the controller. If so, the cluster works even with nodes down."""
        responses = await asyncio.gather(*(self._describe_cluster(node) for node in self.running))
        return any(not isinstance(response, str) and response.controller for response in responses)

    # -- inside ------------------------------------------------------------------------------------------------

    async def _wait_for_nodes(self, nodes: Sequence[NodeId], timeout: float, settled: _Settled) -> None:
        loop = asyncio.get_running_loop()
        began = help_asked = loop.time()
        while amiss := await self._find_unready_node(nodes, settled):
            node, reason, is_silent = amiss
            now = loop.time()
            if is_silent and now >= began + min(WHY_AFTER_SECONDS, timeout):
                reason = await self._not_ready_reason(node) or reason
            for awaited in nodes:
                if self.pid(awaited) is None:
                    raise SupervisorError(self._exit_report(awaited))
            help_asked = help_asked if any(words in reason for words in FOR_A_PERSON) else now
            if now > began + timeout or now > help_asked + HELP_ASKED_SECONDS:
                raise SupervisorError(
                    f"node {node} is not ready after {now - began:.0f} s: {reason}; its log is {self.log_file(node)}"
                )
            await asyncio.sleep(_POLL_SECONDS)

    async def _find_unready_node(self, nodes: Sequence[NodeId], settled: _Settled) -> tuple[NodeId, str, bool] | None:
        """Find a node that is not ready yet, and return its id, the reason and whether it is unresponsive, or None if
        all are ready.

        An unresponsive node is reported first, because the others may be waiting for it.
        """
        waiting = None
        for node in nodes:
            response = await self._describe_cluster(node)
            if isinstance(response, str):
                return node, response, True
            if waiting is None and (reason := settled(response)):
                waiting = node, reason, False
        return waiting

    async def _describe_cluster(self, node: NodeId) -> _NodeClusterView | str:
        """Return the cluster as a node sees it, or the reason why it does not answer."""
        target = str(self.config.node(node).client_bind)
        try:
            security = await self._tls_settings(node)
            channel = security.dial(target, node, [("grpc.enable_http_proxy", 0)])
        except CertificateError as error:
            return str(error)
        async with channel:
            stub = broker_pb2_grpc.BrokerStub(channel)
            try:
                try:
                    response = await stub.GetMetadata(_ALL, timeout=_CALL_SECONDS, metadata=self._auth_metadata)
                except grpc.aio.AioRpcError as error:
                    if error.code() is not _WHO:
                        raise
                    self._auth_metadata = await self._sign_in(node, channel)
                    response = await stub.GetMetadata(_ALL, timeout=_CALL_SECONDS, metadata=self._auth_metadata)
            except grpc.aio.AioRpcError as error:
                reason, is_unauthenticated = error.details() or error.code().name, error.code() is _WHO
            except (RaftmqError, CertificateError) as error:
                reason, is_unauthenticated = str(error), isinstance(error, Unauthenticated)
            else:
                live = frozenset(info.node_id for info in response.nodes if not info.fenced)
                return _NodeClusterView(response.controller_node_id, live)
        # A node's certificate may lack the common name that a cluster with ACLs needs to identify the caller.
        if is_unauthenticated and " 200 " in (await self._fetch_readyz(node)).partition("\n")[0]:
            return _NodeClusterView(node, frozenset(self.config.process_ids))
        return reason

    async def _sign_in(self, node: NodeId, channel: grpc.aio.Channel) -> Metadata:
        """Log in with the node's certificate, and return call metadata that every node accepts.

        This is for listeners whose TLS handshake does not request the certificate. Raises AioRpcError, RaftmqError or
        CertificateError.
        """
        files = self.config.node(node).tls_files
        if files is None:
            raise Unauthenticated(
                "cannot log in to the node: it requires authentication, but no certificate is configured"
            )
        pems, _ = read_files(files)
        call = access_pb2_grpc.AccessStub(channel).Login(None, timeout=_LOGIN_SECONDS)
        try:
            session = await log_in_with_certificate(pems, call)
        finally:
            call.cancel()
        return (("authorization", f"Bearer {session.token}"),)

    async def _not_ready_reason(self, node: NodeId) -> str:
        """Return why a node has not joined the cluster, according to its ``/readyz`` endpoint, or "" if that is
        unknown.
        """
        _, _, reason = (await self._fetch_readyz(node)).partition("[-] cluster: ")
        return reason.partition("\n")[0].removeprefix("not in a cluster yet").removeprefix(": ")

    async def _fetch_readyz(self, node: NodeId) -> str:
        """Return the response of a node's HTTP port with its status, or "" if there is none."""
        address = self.config.node(node).http_bind
        try:
            async with asyncio.timeout(_CALL_SECONDS):
                security = await self._tls_settings(node)
                reader, writer = await security.open_http(address.host, address.port)
                try:
                    writer.write(b"GET /readyz HTTP/1.0\r\n\r\n")
                    return (await reader.read()).decode()
                finally:
                    writer.close()
        except OSError, CertificateError, TimeoutError:
            return ""

    async def _tls_settings(self, node: NodeId) -> Security:
        """Return the TLS settings for requests to a node, which use its own certificate. Raises CertificateError."""
        view = self.config.node(node)
        if view.tls_files is None:
            return PLAIN_TEXT
        node_tls = NodeTls(view.tls_files, node, view.cluster.cluster, accepts_both=view.cluster.accepts_both)
        return await node_tls.security_for(str(view.client_bind))

    def _serve_arguments(self, node: NodeId) -> list[str]:
        return ["-m", "raftmq", "serve", "--node", str(node), "--config", str(self.config_file)]

    def _read_pid_file(self, node: NodeId) -> tuple[int, str | None]:
        """Return the pid in a node's pid file, and the configuration file that this process uses (None for a stale
        pid).

        Pid files outlive crashes and pids are reused, so only the command line identifies a process.
        """
        try:
            pid = int(self._pid_file(node).read_text())
        except OSError, ValueError:
            return 0, None
        *arguments, _ = self._serve_arguments(node)
        _, is_node, file = process_lookup.command_line(pid).partition(f" {' '.join(arguments)} ")
        return pid, file if is_node else None

    def _pid_file(self, node: NodeId) -> Path:
        directory = self.config.node(node).data_directory
        return directory.with_name(directory.name + ".pid")

    def _forget_process(self, node: NodeId) -> None:
        child = self._children.pop(node, None)
        if child is not None and (status := child.poll()) is not None:
            self._exit_statuses[node] = status
        self._pid_file(node).unlink(missing_ok=True)

    async def _wait_for_exit(self, node: NodeId, pid: int, timeout: float) -> bool:
        """Wait for a process to exit. Returns False if that takes longer than `timeout` seconds."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        child = self._children.get(node)
        while child.poll() is None if child is not None and child.pid == pid else not process_lookup.has_ended(pid):
            if loop.time() > deadline:
                return False
            await asyncio.sleep(_POLL_SECONDS / 10)
        return True

    def _signal_running(self, node: NodeId, number: signal.Signals) -> None:
        pid = self.pid(node)
        if pid is None:
            raise SupervisorError(f"node {node} is not running")
        _signal_process_group(pid, number)

    def _exit_report(self, node: NodeId) -> str:
        child = self._children.get(node)
        status = f" with status {child.returncode}" if child is not None else ""
        last_lines = self.log_tail(node)
        return f"node {node} exited{status}; its log is {self.log_file(node)}" + (
            f" and ends with:\n{last_lines}" if last_lines else ""
        )


def _signal(pid: int, number: signal.Signals) -> None:
    with suppress(ProcessLookupError):  # the process has already exited, and needs no signal
        os.kill(pid, number)


def _signal_process_group(pid: int, number: signal.Signals) -> None:
    """Send a signal to a node and its child processes. `start` makes each node the leader of a process group."""
    with suppress(ProcessLookupError):
        (os.killpg if os.getpgid(pid) == pid else os.kill)(pid, number)


def _check_ports_free(node: NodeConfig) -> None:
    for address in (address for process in (node, *node.additional_processes) for address in process.bind_addresses):
        if obstacle := process_lookup.bind_failure_reason(address):
            raise SupervisorError(f"node {node.node_id} cannot start: {address} {obstacle}")
