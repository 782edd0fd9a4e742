"""The HTTP endpoints /metrics, /healthz and /readyz. Other routes, such as the console's, can be added."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import chain
from pathlib import Path

from aiohttp import web
from prometheus_client import CONTENT_TYPE_PLAIN_0_0_4, GCCollector, ProcessCollector, generate_latest
from prometheus_client.registry import CollectorRegistry

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Operation, Resource
from raftmq.common.auth.principals import ANONYMOUS, CallerKind
from raftmq.common.process_layout import node_of_directory
from raftmq.errors import PermissionDenied, RaftmqError, Unauthenticated
from raftmq.server.observe import health, metrics
from raftmq.server.observe.authentication import (
    authenticate_request,
    caller_from_certificate,
    presents_node_certificate,
)
from raftmq.server.observe.exposition import render_metrics
from raftmq.server.observe.health import HealthReport
from raftmq.server.observe.http import BODY_BYTES_MAX
from raftmq.server.observe.metric_collector import collect
from raftmq.server.observe.metrics import Readings
from raftmq.server.observe.node_components import NodeParts

NO_STORE = {"Cache-Control": "no-store"}
ASK_TO_SIGN_IN = 'Basic realm="raftmq", charset="UTF-8"'
CONSOLE_IS_OFF = """\
The console is turned off on this port. By default, only nodes that listen on loopback serve it.
To turn it on, set 'console: true' in cluster.yml, or RAFTMQ_CFG_CONSOLE=true, and restart the node.
This port also serves /healthz, /readyz and /metrics.
"""
AddRoutes = Callable[[web.UrlDispatcher], None]


class MonitoringEndpoints:
    """Serves the metrics and health endpoints of one node."""

    def __init__(self, observed: NodeParts, further: AddRoutes | None = None, api: AddRoutes | None = None) -> None:
        """Set up the HTTP endpoints. The callback `further` adds the routes of the console, and `api` adds those of the
        management API.
        """
        self._node_parts = observed
        self._prometheus_registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._prometheus_registry)
        GCCollector(registry=self._prometheus_registry)
        # With one thread, scrapes that arrive too fast queue behind each other, apart from the node's work.
        self._metrics_render_pool = ThreadPoolExecutor(1, thread_name_prefix="raftmq-metrics")
        self._add_console_routes = further
        self._add_management_routes = api

    def application(self) -> web.Application:
        application = web.Application(client_max_size=BODY_BYTES_MAX)
        routes = application.router
        routes.add_get("/metrics", self._require_authorization(self._serve_metrics))
        routes.add_get("/healthz", self._healthz)
        routes.add_get("/readyz", self._readyz)
        if self._add_management_routes is not None:
            self._add_management_routes(routes)
        if self._add_console_routes is None:
            routes.add_get("/", _serve_console_disabled)
        else:
            self._add_console_routes(routes)
        return application

    def close(self) -> None:
        self._metrics_render_pool.shutdown(wait=False, cancel_futures=True)

    def _require_authorization(
        self, page: Callable[[web.Request], Awaitable[web.Response]]
    ) -> Callable[[web.Request], Awaitable[web.Response]]:
        """Wrap the HTTP handler `page` so that it answers only authorized clients."""

        async def respond(request: web.Request) -> web.Response:
            error = await self._authorization_error(request)
            if error is None:
                if (
                    caller := caller_from_certificate(request)
                ).kind is CallerKind.USER and self._node_parts.node_core is not None:
                    # While ACLs are not enforced, this records whom they would deny.
                    self._node_parts.node_core.dispatcher.dry_run_acl(rpc_methods.DESCRIBE_CLUSTER, caller)
                return await page(request)
            text = f"{error.message}\n"
            if isinstance(error, Unauthenticated):
                return web.Response(status=401, text=text, headers={"WWW-Authenticate": ASK_TO_SIGN_IN})
            return web.Response(status=403, text=text)

        return respond

    async def _authorization_error(self, request: web.Request) -> RaftmqError | None:
        """Authorize a request for metrics or health details. Return the error if access is denied, and otherwise None.

        With ACLs enabled, a client needs ``cluster describe``. An administrator's certificate or the node's own is
        enough, even while the node starts.
        """
        permissions = self._node_parts.config.cluster.permissions
        caller = caller_from_certificate(request)
        node_core = self._node_parts.node_core
        if permissions is None:
            if node_core is not None and node_core.acl_enforcement.is_locked:
                return PermissionDenied("the cluster enforces ACLs, but this node has no 'permissions' section")
            if caller is not ANONYMOUS or not request.secure:
                return None
            return PermissionDenied("this page requires a client certificate that the cluster accepts")
        if caller.name in permissions.administrators or presents_node_certificate(request, self._node_parts):
            return None
        try:
            caller = await authenticate_request(request, self._node_parts)
            assert node_core is not None
            assert node_core.dispatcher.authorizer is not None, "there are permissions"
            rights = node_core.dispatcher.authorizer.permissions.allowed_operations(caller, Resource.CLUSTER, "")
        except RaftmqError as error:
            return error
        if rights & Operation.DESCRIBE.value:
            return None
        if caller.kind is not CallerKind.USER:
            return Unauthenticated(
                "this page requires permission to describe the cluster: use a certificate, a password or a token"
            )
        return PermissionDenied(f"{caller} may not describe the cluster")

    async def _healthz(self, _request: web.Request) -> web.Response:
        return _health_response(health.live(self._node_parts.state()))

    async def _readyz(self, request: web.Request) -> web.Response:
        """Report readiness. Unauthorized clients do not get the reasons, which name partitions and nodes."""
        report = self._node_parts.readiness()
        if await self._authorization_error(request) is None:
            return _health_response(report)
        text = "ok\n" if report.is_healthy else "not ok: the details require the same access as /metrics\n"
        return web.Response(status=200 if report.is_healthy else 503, text=text, headers=NO_STORE)

    async def _serve_metrics(self, _request: web.Request) -> web.Response:
        readings = collect(self._node_parts)
        readings.put(metrics.NODE_TASKS, len(asyncio.all_tasks()))
        body = await asyncio.get_running_loop().run_in_executor(
            self._metrics_render_pool, self._render_metrics, readings
        )
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_PLAIN_0_0_4, **NO_STORE})

    def _render_metrics(self, readings: Readings) -> bytes:
        _read_disk_usage(readings, self._node_parts.config.data_directory)
        return render_metrics(readings) + generate_latest(self._prometheus_registry)


async def _serve_console_disabled(_request: web.Request) -> web.Response:
    return web.Response(status=404, text=CONSOLE_IS_OFF, headers=NO_STORE)


def _health_response(report: HealthReport) -> web.Response:
    return web.Response(status=200 if report.is_healthy else 503, text=str(report), headers=NO_STORE)


def _read_disk_usage(readings: Readings, directory: Path) -> None:
    """Read disk usage and free space from the file system. This can be slow, and must not run on the event loop."""
    try:
        system = os.statvfs(directory)
    except FileNotFoundError:
        return  # the node has not created the directory yet
    readings.put(metrics.STORAGE_FREE, system.f_bavail * system.f_frsize)
    readings.put(metrics.STORAGE_CAPACITY, system.f_blocks * system.f_frsize)
    readings.put(metrics.STORAGE_SIZE, _directory_size(directory))


def _directory_size(directory: Path) -> int:
    """Return the total size of all files below a directory, tolerating files that are created or deleted meanwhile.

    The directories of additional processes are left out, because each process reports its own.
    """
    total = 0
    paths = [path for path in directory.glob("*") if not node_of_directory(path.name)]
    for path in chain(paths, *(path.rglob("*") for path in paths)):
        try:
            total += path.lstat().st_size
        except FileNotFoundError:
            continue
    return total
