"""Manages one channel per node address, and translates gRPC errors into raftmq errors."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from raftmq.client.net.connection_monitor import Link, Options, ThroughputEstimator
from raftmq.client.net.event_loop import (
    check_loop,
    is_current_task_cancelling,
    note_grpc_channel_closed,
    note_grpc_channel_opening,
)
from raftmq.client.net.grpc_process import mocked_clock_problem, without_fork_support
from raftmq.client.net.login import LoginCall, Metadata, Session
from raftmq.client.net.produce_stream import Abandon, Done, ProduceStream
from raftmq.common import grpc_status, rpc_methods
from raftmq.common.rpc import Method, StreamMethod
from raftmq.errors import (
    InvalidArgument,
    Outcome,
    PreconditionFailed,
    RaftmqError,
    TlsFailed,
    Unauthenticated,
    Unavailable,
    WrongPort,
)
from raftmq.v1 import access_pb2, broker_pb2

if TYPE_CHECKING:
    from raftmq.common.tls.client import Credentials


MAX_RECEIVE_BYTES = 64 * 1024 * 1024
"""The largest response that the client accepts. A Fetch response has at most 8 MiB plus one batch."""
CONNECT_TIMEOUT_MS = 2_000
CALLS_MAX = 500
"""The maximum number of open calls on a connection. A node accepts 1,024."""
AVOID_MS = 1_000
"""How long a node that has just failed is avoided, if there are other nodes."""

CHANNEL_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", MAX_RECEIVE_BYTES),
    ("grpc.max_send_message_length", MAX_RECEIVE_BYTES),
    # By default gRPC's reconnect back-off grows to two minutes: a restarted node would be found far too late.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Despite its name, this option is also the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", CONNECT_TIMEOUT_MS),
    # A node may restart with another IP address under the same host name, as a pod does. The name is resolved again
    # after this time; by default gRPC would dial the old address for half a minute.
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # A cut cable causes no error. On an idle connection, only pings leave packets unacknowledged, and the second option
    # limits how long the kernel waits for those. The third limits the wait for a ping's reply, which queues behind all
    # other data on the connection. connection_monitor.py detects an unresponsive node sooner.
    ("grpc.keepalive_time_ms", 5_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 60_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # gRPC's own retries do not know whether a request was applied, and could not be counted. The client retries in
    # retry.py instead.
    ("grpc.enable_retries", 0),
    # Nodes are dialled at the addresses that they advertise, never through a web proxy set in the environment.
    ("grpc.enable_http_proxy", 0),
)


class Address(NamedTuple):
    """The host and client port of a node."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


AddressMap = Callable[[str, int], tuple[str, int]]
"""Maps the address that a node advertises to the address to dial instead (a tunnel, a proxy)."""


def parse_addresses(text: str) -> tuple[Address, ...]:
    """Parse ``"host:port,host:port"``, with IPv6 hosts in brackets. Raises InvalidArgument."""
    addresses = tuple(_parse_address(part.strip()) for part in text.split(",") if part.strip())
    if not addresses:
        raise InvalidArgument("no address was given: expected host:port, or a comma-separated list", field="addresses")
    return addresses


def _parse_address(text: str) -> Address:
    host, separator, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not separator or not host or not port.isdecimal() or not 0 < int(port) < 65_536:
        raise InvalidArgument(f"{text!r} is not an address: expected host:port", field="addresses")
    return Address(host, int(port))


class CallSize(NamedTuple):
    """The expected sizes of a request and its response, used to extend the call's timeout on slow connections."""

    sent: int = 0
    """The size of the request in bytes."""
    received: int = 0
    """The maximum size of the response in bytes."""
    limit_ms: int | None = None
    """The maximum duration of the call, even on a slow connection, or None for no limit."""


class NodeChannel:
    """The gRPC connections to one address. It opens one connection for every `CALLS_MAX` concurrent calls."""

    def __init__(
        self, address: Address, session: Session | None = None, credentials: Credentials | None = None
    ) -> None:
        """Open a channel. Without a `session` the client is anonymous, and without `credentials` it uses no TLS."""
        self.address = address
        self._credentials = credentials
        self._was_connected = False
        self._session = session or Session()
        note_grpc_channel_opening()
        with without_fork_support():
            self._links = [self._create_link()]
        self._link_close_tasks: set[asyncio.Task[None]] = set()
        self._sent, self._received = ThroughputEstimator(), ThroughputEstimator()
        self._stream = ProduceStream(self._open_stream, self._translate_rpc_error)
        self._stream_auth_metadata = self._session.metadata
        self._avoid_until = 0.0

    @property
    def is_avoided(self) -> bool:
        """Whether the node failed within the last `AVOID_MS`, so that other nodes should be tried first."""
        return asyncio.get_running_loop().time() < self._avoid_until

    def _note_failure(self) -> None:
        self._avoid_until = asyncio.get_running_loop().time() + AVOID_MS / 1000

    def _unreachable_error(self, message: str) -> Unavailable:
        return Unavailable(message, outcome=Outcome.NOT_APPLIED, metadata={"host": self.address.host})

    def _open_stream(self) -> Any:
        self._stream_auth_metadata = self._session.metadata
        return self._links[0].on(rpc_methods.PRODUCE_STREAM)(None, metadata=self._stream_auth_metadata)

    def _create_link(self) -> Link:
        shown = None if self._credentials is None else self._credentials.pems
        link = Link(self._open_grpc_channel, CHANNEL_OPTIONS, self._on_link_lost, self._in_flight_transfer_s)
        link.shown = shown
        return link

    def _open_grpc_channel(self, options: Options) -> grpc.aio.Channel:
        if self._credentials is None:
            return grpc.aio.insecure_channel(str(self.address), options=options)
        return self._credentials.dial(str(self.address), options)

    def _acquire_link(self) -> Link:
        """Return a connection that is below its limit of concurrent calls, opening a new one if necessary.

        On a full connection, gRPC would queue the call while the call's timeout runs.
        """
        for link in self._links:
            if link.calls < CALLS_MAX:
                return link
        self._links.append(self._create_link())
        return self._links[-1]

    def _on_link_lost(self, link: Link) -> None:
        self._note_failure()
        for estimator in (self._sent, self._received):
            estimator.reset_estimate()
        self._replace(link)

    def _replace(self, link: Link) -> None:
        self._links.remove(link)
        if not self._links:
            self._links.append(self._create_link())
        closing = asyncio.create_task(link.close(), name="raftmq-lost-connection")
        self._link_close_tasks.add(closing)
        closing.add_done_callback(self._link_close_tasks.discard)

    def _in_flight_transfer_s(self) -> float:
        return (
            max(
                estimator.in_flight_transfer_ms if estimator.is_known else 0
                for estimator in (self._sent, self._received)
            )
            / 1000
        )

    async def _wait_until_connected(self, link: Link, timeout_ms: int) -> int:
        """Wait until the connection is established, and return the milliseconds that remain of `timeout_ms`. Raises
        Unavailable (NOT_APPLIED) if connecting fails, or takes longer than `timeout_ms` or `CONNECT_TIMEOUT_MS`.

        Without this step a call to a dead node would end in a bare UNAVAILABLE, whose outcome is unknown.
        """
        channel = link.channel
        state = channel.get_state(try_to_connect=True)
        if state is grpc.ChannelConnectivity.READY:
            self._was_connected = True
            return timeout_ms
        loop = asyncio.get_running_loop()
        began = loop.time()
        limit_ms = min(timeout_ms, CONNECT_TIMEOUT_MS)
        try:
            async with asyncio.timeout(limit_ms / 1000):
                while state is not grpc.ChannelConnectivity.READY:
                    if state in (grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN):
                        raise self._unreachable_error(f"cannot connect to {self.address}")
                    await channel.wait_for_state_change(state)
                    state = channel.get_state(try_to_connect=True)
        except TimeoutError:
            self._note_failure()
            raise self._unreachable_error(f"no connection to {self.address} within {limit_ms} ms") from None
        except Unavailable as error:
            self._note_failure()
            raise await self._explain_connection_error(error, link) from None
        return max(1, timeout_ms - int((loop.time() - began) * 1000))

    async def _explain_connection_error(self, error: Unavailable, link: Link) -> Unavailable:
        """Return the connection `error`, with the reason added if TLS or a wrong port is the cause."""
        credentials = self._credentials
        if credentials is not None:
            await asyncio.to_thread(credentials.refresh)
            # gRPC would keep using the certificate with which the channel was created. The new files may already have
            # been read, when another node rejected the old certificate.
            if link.shown != credentials.pems and link in self._links:
                self._replace(link)
        if self._was_connected and credentials is None:
            return error
        from raftmq.common.tls.diagnosis import WRONG_PORT, find_tls_problem  # slow to import, and rarely needed

        pems = None if credentials is None else credentials.pems
        reason = await asyncio.to_thread(find_tls_problem, self.address.host, self.address.port, pems)
        if not reason:
            return error
        kind = WrongPort if reason == WRONG_PORT else TlsFailed
        return kind(f"{error.message}: {reason}", outcome=Outcome.NOT_APPLIED, metadata=error.metadata)

    async def call[Request, Response](
        self, method: Method[Request, Response], request: Request, *, timeout_ms: int, load: CallSize | None = None
    ) -> Response:
        """Send one request without retries. Raises RaftmqError; a transport error has the outcome UNKNOWN.

        `timeout_ms` is the node's time to respond. The bytes in `load` get as much extra time as they need.
        """
        session = self._session
        if not session.is_signed_in:
            await session.sign_in(self)
        for delay_s in session.retry_delays_s:
            metadata = session.metadata
            try:
                response = await self._call(method, request, timeout_ms, load)
            except Unauthenticated:
                if not await self._sign_in_again(metadata, delay_s):
                    raise
            else:
                session.was_accepted = True
                return response
        return await self._call(method, request, timeout_ms, load)

    async def _sign_in_again(self, rejected: Metadata | None, delay_s: float) -> bool:
        if delay_s:
            await asyncio.sleep(delay_s)
        return await self._session.renew_after_rejection(rejected, self)

    async def _call[Request, Response](
        self, method: Method[Request, Response], request: Request, timeout_ms: int, load: CallSize | None
    ) -> Response:
        link = self._acquire_link()

        def start(left_ms: int, more_ms: int) -> Awaitable[Response]:
            send: Any = link.receive_callable() if method is rpc_methods.RECEIVE else link.on(method)
            started: Awaitable[Response] = send(
                request, timeout=(left_ms + more_ms) / 1000, metadata=self._session.metadata
            )
            return started

        return await self._await_response(link, start, timeout_ms, load)

    async def login(
        self, talk: Callable[[LoginCall], Awaitable[access_pb2.Session]], *, timeout_ms: int
    ) -> access_pb2.Session:
        """Open a Login stream, let the function `talk` authenticate on it, and return the session. Raises
        RaftmqError.
        """
        link = self._acquire_link()

        async def start(left_ms: int, _more_ms: int) -> access_pb2.Session:
            call = link.on(rpc_methods.LOGIN)(timeout=left_ms / 1000)
            try:
                return await talk(call)
            finally:
                call.cancel()

        return await self._await_response(link, start, timeout_ms, None)

    async def produce(
        self, request: broker_pb2.ProduceRequest, *, timeout_ms: int, load: CallSize | None = None
    ) -> broker_pb2.ProduceResponse:
        """Send a Produce request without retries, on the gRPC stream that all producers of this channel share."""

        def start(left_ms: int, more_ms: int) -> Awaitable[broker_pb2.ProduceResponse]:
            return self._stream.produce(request, timeout_ms=left_ms, more_ms=more_ms)

        session = self._session
        if not session.is_signed_in:
            await session.sign_in(self)
        for delay_s in session.retry_delays_s:
            try:
                return await self._await_response(self._links[0], start, timeout_ms, load)
            except Unauthenticated:
                if not await self._sign_in_again(self._stream_auth_metadata, delay_s):
                    raise
        return await self._await_response(self._links[0], start, timeout_ms, load)

    def submit(self, request: broker_pb2.ProduceRequest, timeout_ms: int, done: Done) -> Abandon | None:
        """Send a small Produce request on the shared stream without creating a task, and pass the result to `done`.

        Returns None, without any effect, if the client must first log in or open the stream.
        """
        link = self._links[0]

        def on_result(result: broker_pb2.ProduceResponse | RaftmqError) -> None:
            is_heard = not (isinstance(result, RaftmqError) and grpc_status.is_transport_error(result))
            if not is_heard:
                self._note_failure()
            link.end(is_heard=is_heard)
            done(result)

        abandon = self._stream.submit(request, timeout_ms, on_result) if self._session.is_signed_in else None
        if abandon is not None:
            link.begin()
        return abandon

    async def _await_response[Response](
        self, link: Link, start: Callable[[int, int], Awaitable[Response]], timeout_ms: int, load: CallSize | None
    ) -> Response:
        """Start a gRPC call with `start`, and wait for its response.

        `start` receives the node's timeout and the extra time for the transfer.
        """
        more_ms = 0 if load is None else self._begin_transfer(load, timeout_ms)
        link.begin(timeout_ms / 1000 if more_ms else None)
        is_heard = False
        try:
            left_ms = await self._wait_until_connected(link, timeout_ms)
            if load is None:
                response = await start(left_ms, 0)
            else:
                response = await self._await_and_measure_throughput(start(left_ms, more_ms), load)
            is_heard = True
            return response
        except grpc.aio.AioRpcError as rpc_error:
            error = self._translate_rpc_error(rpc_error)
            is_heard = not grpc_status.is_transport_error(error)
        except RaftmqError as raftmq_error:
            error = raftmq_error
            is_heard = not grpc_status.is_transport_error(error)
            if not is_heard:
                self._note_failure()
        except asyncio.CancelledError, grpc.aio.UsageError:  # UsageError: closed before the call could begin
            if is_current_task_cancelling():
                raise
            error = self._interrupted_error(link)
        finally:
            if load is not None:
                self._sent.end(load.sent)
                self._received.end(load.received)
            link.end(is_heard=is_heard)
        # Raise outside the handler, because chaining the gRPC error would only repeat its text.
        raise error

    def _begin_transfer(self, load: CallSize, timeout_ms: int) -> int:
        """Count a call's request and response bytes as in flight, and return the extra timeout, in milliseconds, that
        transferring them requires.
        """
        more_ms = self._sent.begin(load.sent) + self._received.begin(load.received)
        return more_ms if load.limit_ms is None else max(min(more_ms, load.limit_ms - timeout_ms), 0)

    async def _await_and_measure_throughput[Response](self, response: Awaitable[Response], load: CallSize) -> Response:
        loop = asyncio.get_running_loop()
        began = loop.time()
        sent = self._sent.in_flight
        received = await response
        if load.sent:
            self._sent.note_transfer(sent, loop.time() - began)
        else:
            self._received.note_transfer(cast("Message", received).ByteSize(), loop.time() - began)
        return received

    def _interrupted_error(self, link: Link) -> Unavailable:
        """Build the Unavailable error for a call that was interrupted because this client closed its connection."""
        if not link.is_lost:
            return Unavailable(f"the connection to {self.address} was closed", outcome=Outcome.UNKNOWN)
        bare = {"grpc_code": "UNAVAILABLE"}
        return Unavailable(f"{self.address} has stopped responding", outcome=Outcome.UNKNOWN, metadata=bare)

    async def read[Request, Response](
        self, method: StreamMethod[Request, Response], request: Request, *, timeout_ms: int
    ) -> AsyncGenerator[Response]:
        """Send one request on a stream, and yield the responses. Raises RaftmqError."""
        if not self._session.is_signed_in:
            await self._session.sign_in(self)
        link = self._acquire_link()
        if method.produces:  # a download may keep a slow connection too busy for health checks
            link.begin()
        is_heard = False
        try:
            left_ms = await self._wait_until_connected(link, timeout_ms)
            call = link.on(method)(iter((request,)), timeout=left_ms / 1000, metadata=self._session.metadata)
            try:
                async for response in call:
                    is_heard = True
                    yield response
                return
            finally:
                call.cancel()
        except grpc.aio.AioRpcError as rpc_error:
            error = self._translate_rpc_error(rpc_error)
            is_heard = not grpc_status.is_transport_error(error)
        except asyncio.CancelledError, grpc.aio.UsageError:
            if is_current_task_cancelling():
                raise
            error = self._interrupted_error(link)
        finally:
            if method.produces:
                link.end(is_heard=is_heard)
        raise error

    def _translate_rpc_error(self, rpc_error: grpc.aio.AioRpcError) -> RaftmqError:
        trailers = cast("Iterable[tuple[str, str | bytes]]", rpc_error.trailing_metadata() or ())
        error = grpc_status.decode(rpc_error.code().name, rpc_error.details() or "", trailers)
        if grpc_status.is_transport_error(error):
            if rpc_error.code() is grpc.StatusCode.DEADLINE_EXCEEDED and (problem := mocked_clock_problem()):
                return PreconditionFailed(problem, outcome=Outcome.UNKNOWN)
            self._note_failure()
            error.message = f"{self.address}: {error.message}"
            error.args = (error.message,)
        return error

    async def close(self) -> None:
        await self._stream.close()
        await asyncio.gather(*(link.close() for link in self._links), *self._link_close_tasks)
        note_grpc_channel_closed()


class ClientClosed(Unavailable):
    """The client has been closed. Callers that are still waiting for a response should not retry."""

    retriable = False


class ConnectionPool:
    """Holds a channel per address. Channels are opened on first use, and kept until the client closes."""

    def __init__(
        self,
        address_map: AddressMap | None = None,
        open_channel: Callable[[Address], NodeChannel] = NodeChannel,
    ) -> None:
        self._address_map = address_map
        self._open_channel = open_channel
        self._session: Session | None = None
        """The session that all channels share, which closes with the pool."""
        self._channels: dict[Address, NodeChannel] = {}
        self._closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the first use, to which the channels belong."""

    def use_credentials(self, session: Session, credentials: Credentials | None) -> None:
        """Open all channels with this session and these TLS credentials."""
        assert not self._channels
        self._session = session
        self._open_channel = lambda address: NodeChannel(address, session, credentials)

    def channel_at(self, address: Address) -> NodeChannel:
        """Return the channel to exactly this address. Raises ClientClosed after `close`."""
        if self._closed:
            raise ClientClosed("the client is closed")
        self.check()
        channel = self._channels.get(address)
        if channel is None:
            channel = self._channels[address] = self._open_channel(address)
        return channel

    def check(self) -> None:
        """Check that the caller runs in the event loop of the first use. Raises RuntimeError otherwise."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        check_loop("the client", self._loop)

    def channel_for_advertised(self, host: str, port: int) -> NodeChannel:
        """Return the channel to a node's advertised address, as rewritten by the application's ``address_map``."""
        if self._address_map is not None:
            host, port = self._address_map(host, port)
        return self.channel_at(Address(host, port))

    async def close(self) -> None:
        self._closed = True
        channels = self._channels
        self._channels = {}
        if self._session is not None:
            await self._session.close()
        await asyncio.gather(*(channel.close() for channel in channels.values()))
