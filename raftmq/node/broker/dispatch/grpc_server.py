"""The gRPC listener for clients. It serves the method table, health checks and reflection, and applies quotas."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any, cast

import grpc
from grpc import aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection as grpc_reflection

from raftmq.common import rpc_methods
from raftmq.common.auth.sessions import TOKEN_BYTES_MAX
from raftmq.common.rpc import AnyMethod, services
from raftmq.node.background_tasks import start_supervised
from raftmq.node.broker.dispatch.advertised_addresses import AddressOf, with_listener_addresses
from raftmq.node.broker.dispatch.connection_table import ConnectionTable, GrpcActivity
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.method_table import StreamHandler
from raftmq.node.broker.dispatch.overload import THROTTLED_PER_S, reject_if_overloaded, work_class_of
from raftmq.node.broker.security.identity import ClientIdentity, Identification
from raftmq.node.broker.security.quotas import StreamAllowance
from raftmq.node.net.bind import Listener
from raftmq.node.net.call_queue import leave_window
from raftmq.node.net.call_slots import WAITING_FACTOR
from raftmq.node.net.grpc_acceptors import Acceptors
from raftmq.node.net.interceptor import (
    ANONYMOUS,
    AdmittedCaller,
    Behaviour,
    CallCounts,
    CallInterceptor,
    CallLimits,
    Context,
    Handler,
)
from raftmq.node.net.listener_info import KEEPALIVE_MS
from raftmq.node.net.rejection_limit import RejectionLimit
from raftmq.node.net.request_admission import unread_bytes
from raftmq.node.net.tcp_progress import GrpcSockets
from raftmq.node.net.tls_sniffing import PlainTextClients
from raftmq.node.scheduling.memory_budget import UNCOUNTED_BYTES, MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import add_wait_s
from raftmq.node.scheduling.transfers import Transfer

HEALTH_SERVICE = "grpc.health.v1.Health"
_SERVING = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
_UNKNOWN = health_pb2.HealthCheckResponse.SERVICE_UNKNOWN


class HealthService(health_pb2_grpc.HealthServicer):  # type: ignore[misc]  # it has no types
    """Serves ``grpc.health.v1`` for load balancers and orchestrators, per service and for the whole node ("").

    The status is NOT_SERVING while the node is cut off, and as soon as it begins to stop, so that watchers switch to
    another node before calls fail. The gRPC library's own servicer holds a lock while it writes to a watcher, so a
    watcher that does not read would block shutdown. In this class each watcher waits for an event, and nothing waits
    for a watcher.
    """

    def __init__(self, services: Iterable[str], connections: ConnectionTable) -> None:
        self._services = frozenset({"", *services})
        self._connections = connections
        self._is_shutting_down = False
        self._watches_ended = False
        self._changed = asyncio.Event()
        connections.on_rejection_changed.append(self._wake_watchers)

    def report_not_serving(self) -> None:
        """Answer all further health checks with NOT_SERVING. This is idempotent."""
        self._is_shutting_down = True
        self._wake_watchers()

    def end(self) -> None:
        """Close all health Watch streams, which would otherwise stay open forever. This is idempotent."""
        self._watches_ended = True
        self.report_not_serving()

    async def Check(self, request: health_pb2.HealthCheckRequest, context: Context) -> health_pb2.HealthCheckResponse:
        if request.service not in self._services:
            await context.abort(grpc.StatusCode.NOT_FOUND, "this node has no such service")
        return self._status_response(request.service)

    async def Watch(
        self, request: health_pb2.HealthCheckRequest, _context: Context
    ) -> AsyncIterator[health_pb2.HealthCheckResponse]:
        sent = None
        while True:
            if (report := self._status_response(request.service)) != sent:
                sent = report
                yield report
            elif self._watches_ended:
                return
            else:
                await self._changed.wait()

    def _status_response(self, service: str) -> health_pb2.HealthCheckResponse:
        if service not in self._services:
            return health_pb2.HealthCheckResponse(status=_UNKNOWN)
        is_serving = not self._is_shutting_down and not self._connections.rejection
        return health_pb2.HealthCheckResponse(status=_SERVING if is_serving else _NOT_SERVING)

    def _wake_watchers(self) -> None:
        self._changed.set()
        self._changed.clear()


_client: ContextVar[ClientIdentity] = ContextVar("client")
"""The client of the current call."""
REQUEST_COPIES = 2
"""The request of a unary call is in memory as bytes, and as a message."""
RESPONSE_COPIES = 2
"""An unsent response is in memory as bytes, and in gRPC's buffer."""
IDLE_MS = 600_000
BARE_FACTOR = 2
"""gRPC's own limits are this multiple of raftmq's. A request above raftmq's limit gets an error with raftmq's trailers,
but one above gRPC's limit gets only a bare status."""

EXTRA_BYTES = {path: method.extra_bytes for path, method in rpc_methods.BY_PATH.items() if method.extra_bytes}


def server_options(
    max_message_bytes: int, max_connections: int, memory_bytes: int, keepalive_ms: int = KEEPALIVE_MS
) -> tuple[tuple[str, int], ...]:
    """Return the gRPC server options for clients, which may be remote and untrusted."""
    return (
        # By default gRPC probes the bandwidth-delay product, and buffers megabytes for each call.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", unread_bytes(memory_bytes)),
        # Each connection takes a file descriptor, and storage needs some too. Excess connections are refused.
        ("grpc.max_allowed_incoming_connections", max_connections),
        # Closing idle connections frees slots. The client reconnects transparently on its next call.
        ("grpc.max_connection_idle_ms", IDLE_MS),
        # With room for more than the largest token, one that is somewhat too large gets a clear error.
        ("grpc.max_metadata_size", 2 * TOKEN_BYTES_MAX),
        ("grpc.absolute_max_metadata_size", 2 * TOKEN_BYTES_MAX),
        ("grpc.max_receive_message_length", BARE_FACTOR * max_message_bytes),
        # Requests already bound their responses. A lower limit here would turn a response into an error without
        # trailers.
        ("grpc.max_send_message_length", -1),
        # With port reuse, two processes could bind the same port, and each would get half of the connections.
        ("grpc.so_reuseport", 0),
        ("grpc.max_concurrent_streams", 1_024),
        # gRPC cancels some calls of a method when this many wait to be accepted, and all at the hard limit. Its default
        # is less than one connection may open.
        ("grpc.server.max_pending_requests", CallLimits.calls),
        ("grpc.server.max_pending_requests_hard_limit", BARE_FACTOR * CallLimits.calls),
        ("grpc.server_handshake_timeout_ms", 10_000),
        # A client in a long poll may ping every few seconds. Clients that ping faster are disconnected.
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.min_ping_interval_without_data_ms", 1_000),
        # Clients that vanish must not hold their calls forever. The second option is the kernel's timeout for
        # unacknowledged packets. The third gives a ping more time, because on a slow link its reply queues behind all
        # that the client sends. gRPC also pings while data arrives.
        ("grpc.keepalive_time_ms", keepalive_ms),
        ("grpc.keepalive_timeout_ms", 10_000),
        ("grpc.http2.ping_timeout_ms", 60_000),
    )


class ClientServer:
    """The gRPC server for clients. It serves the method table and ``grpc.health.v1`` on one event loop.

    `reflection` also enables server reflection, for tools such as grpcurl. `credentials` enables TLS. If `plain_text`
    is given, plain text is accepted alongside TLS and its clients are recorded there. `identification` authenticates
    callers; the default is that of a cluster without ACLs. `address_of` returns the addresses that a named listener
    advertises.
    """

    def __init__(
        self,
        address: str,
        dispatcher: CallDispatcher,
        *,
        max_message_bytes: int,
        max_concurrent_calls: int = CallLimits.calls,
        max_connections: int = 1_024,
        counts: CallCounts | None = None,
        budget: MemoryBudget | None = None,
        reflection: bool = False,
        credentials: grpc.ServerCredentials | None = None,
        plain_text: PlainTextClients | None = None,
        identification: Identification | None = None,
        address_of: AddressOf | None = None,
        keepalive_ms: int = KEEPALIVE_MS,
    ) -> None:
        self._keepalive_ms = keepalive_ms
        self._advertised_address_of = address_of
        self.counts = CallCounts() if counts is None else counts
        self._listener = Listener(address, max_connections, credentials, plain_text)
        self._identification = identification or Identification(
            dispatcher.authenticator, has_tls=credentials is not None
        )
        self._session_watch_task: asyncio.Task[None] | None = None
        self._dispatcher = dispatcher
        self._limits = CallLimits(max_message_bytes, max_concurrent_calls, extra_bytes=EXTRA_BYTES)
        self._max_connections = max_connections
        self._memory_budget = MemoryBudget() if budget is None else budget
        self._interceptor = CallInterceptor(
            self.counts, self._limits, self._identify_caller, self._memory_budget, dispatcher.scheduler
        )
        self._acceptors = Acceptors(self._interceptor)
        self._overload_rejection_limit = RejectionLimit(THROTTLED_PER_S)
        self._is_reflection_enabled = reflection
        self._service_names = tuple(service.full_name for service in services())
        self._health = HealthService(self._service_names, dispatcher.connections)
        self._server: aio.Server | None = None
        self._sockets = GrpcSockets()

    async def start(self) -> int:
        """Start listening and return the port. Raises OSError if the address is in use or not local."""
        server = aio.server(
            interceptors=(self._interceptor,),
            options=server_options(
                self._limits.message_bytes,
                self._max_connections,
                self._memory_budget.capacity,
                keepalive_ms=self._keepalive_ms,
            ),
            maximum_concurrent_rpcs=(BARE_FACTOR + WAITING_FACTOR) * self._limits.calls,
        )
        self._interceptor.slots.open()
        registered = self._add_handlers(server)
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        if self._is_reflection_enabled:
            names = (*self._service_names, HEALTH_SERVICE, grpc_reflection.SERVICE_NAME)
            grpc_reflection.enable_server_reflection(names, server)
        port = await self._listener.start(server)
        self._server = server
        self._acceptors.start(server, registered)
        self._session_watch_task = start_supervised(self._dispatcher.watch_stream_sessions(), "callers-of-streams")
        return port

    def announce_shutdown(self) -> None:
        """Keep serving, but answer health checks with NOT_SERVING because the node will stop. This is idempotent."""
        self._health.report_not_serving()

    async def stop(self, grace_s: float | None) -> None:
        """Stop accepting calls, give in-flight calls `grace_s` seconds, then cancel them. Idempotent.

        Streams end with SHUTTING_DOWN, since they would otherwise stay open.
        """
        server = self._server
        self._server = None
        if self._session_watch_task is not None:
            self._session_watch_task.cancel()
        self._health.end()
        self._listener.close()
        if server is not None:
            self._acceptors.close()
            self._interceptor.slots.end_waits()
            self._dispatcher.end_streams()
            await server.stop(grace_s)
            self._interceptor.queue.clear()  # gRPC has cancelled them

    # -- call handlers -----------------------------------------------------------------------------------------------

    async def _identify_caller(self, name: str, context: Context) -> AdmittedCaller:
        """Identify the caller before any of the request is read."""
        entry = self._dispatcher.methods.get(name) or self._dispatcher.streams.get(name)
        if entry is None:
            return ANONYMOUS  # health and reflection
        client = await self._identification.identify_client(context)
        if not self._dispatcher.is_admitted(client.caller):
            self._dispatcher.check(entry.method, None, client.caller)
        _client.set(client)
        return AdmittedCaller(client.quota, self._dispatcher.may_open_stream(entry.method, client.caller))

    def _add_handlers(self, server: aio.Server) -> dict[str, Handler]:
        """Add the handlers without serializers, so that a request stays bytes and can be forwarded unchanged.

        All are registered, so that gRPC keeps a queue for each method, and `Acceptors` can take their calls. They are
        returned by path.
        """
        handlers = {
            path: grpc.unary_unary_rpc_method_handler(self._unary_handler(entry.method))
            for path, entry in self._dispatcher.methods.items()
        } | {
            path: grpc.stream_stream_rpc_method_handler(self._streaming_handler(stream))
            for path, stream in self._dispatcher.streams.items()
        }
        for path, handler in handlers.items():
            _, service, name = path.split("/")
            cast(Any, server).add_registered_method_handlers(service, {name: handler})
        return handlers

    def _unary_handler(self, method: AnyMethod) -> Behaviour:
        dispatcher = self._dispatcher
        budget = self._memory_budget
        work_class = work_class_of(method)

        async def call(request: bytes, context: Context) -> bytes:
            client = _client.get()
            if not method.free:
                budget.check(REQUEST_COPIES * len(request))
            if dispatcher.quotas.active:
                dispatcher.quotas.admit(client.quota, method, len(request))
            with (
                dispatcher.connections.track_grpc_call(context, client) as activity,
                Reservation(budget, Purpose.REQUESTS, activity.flow) as memory,
            ):
                memory.resize(REQUEST_COPIES * len(request))
                response = await activity.flow.run(self._serve_unary(method, request, context, activity), work_class)
            if len(response) > UNCOUNTED_BYTES:
                # gRPC keeps the response in memory until the client has read it, however long that takes.
                unsent = Reservation(budget, Purpose.RESPONSES, activity.flow)
                unsent.resize(RESPONSE_COPIES * len(response))
                unsent.transfer = self._transfer_to(context.peer())
                context.add_done_callback(cast(Any, lambda _: unsent.release()))
            return response

        return (
            call
            if self._advertised_address_of is None
            else with_listener_addresses(method, call, self._advertised_address_of)
        )

    def _transfer_to(self, peer: str) -> Transfer:
        return Transfer(partial(self._sockets.sent_steps, peer), partial(self._sockets.shut_down, peer))

    async def _serve_unary(self, method: AnyMethod, request: bytes, context: Context, activity: GrpcActivity) -> bytes:
        """Serve a unary call that has got its first turn."""
        dispatcher = self._dispatcher
        client = _client.get()
        if held_s := leave_window():
            add_wait_s(held_s)
        if method.produces or method.fetches:
            reject_if_overloaded(self._overload_rejection_limit)
        response = await self._dispatch(method, request, context, activity)
        if len(response) > UNCOUNTED_BYTES and method.reads and not (method.fetches or method.free):
            # Only records are read into reserved memory. Any other response is made again if it has to wait for some.
            with Reservation(self._memory_budget, Purpose.RESPONSES) as memory:
                if not memory.fits(size := RESPONSE_COPIES * len(response)):
                    del response
                    await memory.acquire(size)
                    memory.release()  # the method may wait for memory itself
                    response = await self._dispatch(method, request, context, activity)
        # Recheck the caller only after repeatable long polls. Queue messages are already leased by then.
        if method.reads and method.fetches and client.authorization:
            await self._identification.check(client)  # the user may have been deleted meanwhile
        if dispatcher.quotas.active:
            dispatcher.quotas.charge_response(client.quota, method, len(response))
        return response

    def _dispatch(
        self, method: AnyMethod, request: bytes, context: Context, activity: GrpcActivity
    ) -> Awaitable[bytes]:
        remaining_s = context.time_remaining()
        remaining_ms = None if remaining_s is None else remaining_s * 1000
        client = _client.get()
        return self._dispatcher.serve(
            method.path, request, remaining_ms, client.caller, activity=activity, quota_principal=client.quota
        )

    def _streaming_handler(self, entry: StreamHandler) -> Behaviour:
        method = entry.method
        dispatcher = self._dispatcher
        budget = self._memory_budget
        identification = self._identification

        async def call(requests: AsyncIterator[bytes], context: Context) -> None:
            leave_window()
            client = _client.get()
            # Quotas may be set while the stream is open.
            quotas = dispatcher.quotas
            quota_principal = client.quota

            async def send(response: bytes) -> None:
                if quotas.active:  # A client that has read the response may cancel the call before the write returns.
                    quotas.charge_response(quota_principal, method, len(response))
                if len(response) <= UNCOUNTED_BYTES:
                    await context.write(response)
                else:
                    with Reservation(budget, Purpose.RESPONSES) as memory:
                        memory.resize((RESPONSE_COPIES + 1) * len(response))  # the caller still has the message
                        memory.transfer = self._transfer_to(context.peer())
                        await context.write(response)

            if not entry.refuses:
                requests = quotas.throttle_stream(requests, quota_principal, method)
            allowance = StreamAllowance(quotas, budget, quota_principal, method)
            try:
                with dispatcher.connections.track_grpc_call(context, client) as activity:
                    check = partial(identification.check, client)
                    details = client.address, check, activity, self.counts
                    serving = dispatcher.serve_stream(method.path, requests, send, allowance, client.caller, *details)
                    await activity.flow.run(serving, work_class_of(method))
            finally:
                allowance.end()

        return call
