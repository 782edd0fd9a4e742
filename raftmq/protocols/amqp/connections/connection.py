"""An AMQP connection: framing, the handshake, heartbeats and shutdown.

    protocol header ──> start ──> start-ok (authentication) ──> tune ──> tune-ok ──> open ──> channels

The handshake must finish within `HANDSHAKE_S`, and frames are limited to the size of a login until they are tuned.
However the connection ends, the complete publishes and acknowledgements that it has sent still take effect. Its other
messages are then requeued, and its exclusive queues are deleted.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import structlog

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.principals import Caller
from raftmq.errors import RaftmqError
from raftmq.node.scheduling.load_history import Client
from raftmq.node.scheduling.scheduler import WorkClass, collect_wait_s, is_budget_exhausted
from raftmq.protocols.amqp.connections.channel import Channel, close_method_fields
from raftmq.protocols.amqp.connections.channel_consumers import UNACKNOWLEDGED_MAX
from raftmq.protocols.amqp.connections.connection_channel_base import BaseChannel, BaseConnection
from raftmq.protocols.amqp.connections.consumer_stats import AmqpActivity
from raftmq.protocols.amqp.connections.flow_control import WRITE_BYTES
from raftmq.protocols.amqp.connections.queue_set import QueueSet
from raftmq.protocols.amqp.node_services import AmqpNode
from raftmq.protocols.amqp.session import METHOD_S, AmqpSession
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.protocols.amqp.wire import methods
from raftmq.protocols.amqp.wire.errors import AmqpError, Code, to_amqp_error
from raftmq.protocols.amqp.wire.methods import BODY, FRAME_END, FRAME_HEAD, FRAME_OVERHEAD, HEARTBEAT, METHOD, PROTOCOL
from raftmq.protocols.listener import HANDSHAKE_S, ConnectionRegistry, peer_of
from raftmq.version import __version__

if TYPE_CHECKING:
    from raftmq.protocols.amqp.wire import request_types


_log = structlog.get_logger(__name__)

CLOSE_S = 5.0
"""The time that a client has to confirm that its connection is closed, or to close the socket."""
ARRIVAL_S = 60.0
"""The time in which a large message must arrive. Memory is reserved for it meanwhile."""
FRAME_BYTES_MIN = 4_096
FRAME_BYTES = 128 * 1024
CHANNELS_MAX = 2_047
HEARTBEAT_S = 60
_CAPABILITIES = (
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "consumer_priorities",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
)
RABBITMQ_VERSION = "3.13.0"
_SERVER = {
    "product": "RabbitMQ",
    "version": RABBITMQ_VERSION,
    "platform": f"raftmq {__version__}",
    "information": "This is raftmq. It reports RabbitMQ's product and version, as clients use them for basic.qos.",
    "capabilities": dict.fromkeys(_CAPABILITIES, True),
}
_USER_CHANGED = "the user was deleted, or its password was changed"
_HEARTBEAT = methods.frame(HEARTBEAT, 0, b"")
_CLOSE, _CLOSE_OK, _CHANNEL_OPEN, _CHANNEL_CLOSE_OK = (
    methods.METHODS[name].code
    for name in ("connection.close", "connection.close_ok", "channel.open", "channel.close_ok")
)


class AmqpConnection(BaseConnection):
    """One client's connection. It parses frames, performs the handshake and owns the channels.

    If `registry` is full, it waits in `rejected` until the handshake has come far enough to tell the client why.
    """

    activity: AmqpActivity

    def __init__(
        self, node: AmqpNode, registry: ConnectionRegistry[AmqpConnection], rejected: ConnectionRegistry[AmqpConnection]
    ) -> None:
        super().__init__(node)
        self.channels: dict[int, Channel] = {}
        self.ending: asyncio.Task[None] | None = None
        self._registry = registry
        self._rejected_connections = rejected
        self._is_rejected = False
        self._channels_max = CHANNELS_MAX
        self._context_variables = contextvars.Context()
        self._unparsed_input = b""
        self._is_parsing = False
        """Whether `_unparsed_input` waits for its turn, or is being parsed."""
        self._is_parsing_preempted = False
        """Whether the turn has ended before the parsing."""
        self._next_handshake_method: str | None = None
        """The next handshake method. It is None before the protocol header, and empty while it is the server's turn."""
        self._is_open = self._is_closing = self._is_garbled = self._is_throttled = False
        self._client_capabilities: dict[str, Any] = {}
        self._queues: QueueSet[MemoryQueue] = QueueSet()
        self._heartbeat_interval_s = 0
        self._last_received_s = 0.0
        self._handshake_since_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = peer_of(transport)
        self._context_variables.run(client_address.set, peer.host)  # for the audit log
        self.session = AmqpSession(self.context, peer.host, peer.caller, accepts_passwords=peer.accepts_passwords)
        self.activity = AmqpActivity(
            transport, self._force_close, lambda: self.session.caller.name, self.channels.values()
        )
        self.flow.client = Client(self.session.quota_principal, self.activity.label)
        self._transport.set_write_buffer_limits(WRITE_BYTES)
        self.watch_transfers(self.activity)
        self._is_rejected = self._registry.is_full and not self._rejected_connections.is_full
        if self._is_rejected:
            self._registry.log_rejection(peer.host)
        if (self._rejected_connections if self._is_rejected else self._registry).admit(self, peer.host):
            self._handshake_since_s = asyncio.get_running_loop().time()
            self._set_timer(HANDSHAKE_S, self._check_handshake_timeout)

    def _check_handshake_timeout(self) -> None:
        if left_s := self.flow.time_left_s(HANDSHAKE_S, self._handshake_since_s):
            self._set_timer(left_s, self._check_handshake_timeout)
        else:
            self.abort()

    def abort(self) -> None:
        self._transport.abort()

    def _force_close(self, reason: str) -> None:
        self.close_with(AmqpError(Code.CONNECTION_FORCED, reason))

    def _set_timer(self, delay_s: float, action: Any) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if self.is_lost else asyncio.get_running_loop().call_later(delay_s, action)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self.context.spawn(work, self.flow, variables=self._context_variables.copy())

    # -- frames in ---------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._is_garbled:
            return
        self._last_received_s = asyncio.get_running_loop().time()
        self._unparsed_input += data
        self.resume_parsing()

    def resume_parsing(self) -> None:
        if not self._is_parsing:
            self._is_parsing = True
            self.flow.call(self._parse, WorkClass.RELEASING)  # acknowledgements and heartbeats are among the frames
        if self._is_parsing:
            self.set_unparsed_bytes(len(self._unparsed_input))

    def _parse(self) -> None:
        """Handle the frames that have arrived, as far as this turn allows."""
        data = self._unparsed_input
        self._is_parsing_preempted = False
        try:
            at = 0 if self._next_handshake_method is not None else self._check_protocol_header(data)
            if self._next_handshake_method is not None:
                at = self._context_variables.run(self._handle_frames, data, at)
        except AmqpError as error:
            self._is_garbled, data, at = True, b"", 0  # the start of the next frame is unknown
            self.close_with(error)
        except Exception as error:  # noqa: BLE001  a bug closes only this connection
            self._is_garbled = True
            data = b""
            at = 0
            self.close_after_bug(error)
        self._unparsed_input = data[at:]
        self._is_parsing = self._is_parsing_preempted
        if self._is_parsing:
            self.flow.defer(self._parse, WorkClass.RELEASING)
        elif self.is_lost:
            self._on_connection_lost()
        self.set_unparsed_bytes(len(self._unparsed_input) if self._is_parsing else 0)

    def _check_protocol_header(self, data: bytes) -> int:
        if not PROTOCOL.startswith(data[: len(PROTOCOL)]):
            self._is_garbled = True
            self.write(PROTOCOL)
            self._flush_and_close_socket()
        elif len(data) >= len(PROTOCOL):
            self._next_handshake_method = "connection.start_ok"
            properties = _SERVER | {"cluster_name": self.context.cluster.cluster_name}
            mechanisms = " ".join(self.session.sasl_mechanisms).encode()
            self._send_method(
                "connection.start", minor=9, properties=properties, mechanisms=mechanisms, locales=b"en_US"
            )
            return len(PROTOCOL)
        return 0

    def _handle_frames(self, data: bytes, at: int) -> int:
        """Handle the complete frames as time and memory allow, and return the position of the first one left."""
        first = at
        length = len(data)
        unpack = FRAME_HEAD.unpack_from
        channels = self.channels
        memory = self.memory
        while length - at >= FRAME_HEAD.size and memory.waiting is None:
            kind, number, size = unpack(data, at)
            if size > self.frame_bytes:  # some clients do not count the frame overhead
                raise AmqpError(
                    Code.FRAME_ERROR, f"frame size {size + FRAME_OVERHEAD} exceeds frame_max ({self.frame_bytes})"
                )
            end = at + 7 + size
            if end >= length:
                break
            if kind == METHOD and at > first and is_budget_exhausted():
                self._is_parsing_preempted = True
                break
            if kind == HEARTBEAT and number:
                raise AmqpError(Code.UNEXPECTED_FRAME, f"heartbeats must use channel 0, not channel {number}")
            if data[end] != FRAME_END or not (METHOD <= kind <= BODY or kind == HEARTBEAT):
                raise AmqpError(Code.FRAME_ERROR, f"invalid frame type or end marker: type {kind}, end {data[end]}")
            if self._is_open and (channel := channels.get(number)) is not None:
                channel.on_frame(kind, data[at + 7 : end])
            elif kind != HEARTBEAT:
                self.on_frame(kind, number, data[at + 7 : end])
            at = end + 1
        return at

    def on_frame(self, kind: int, number: int, payload: bytes) -> None:
        code = payload[:4] if kind == METHOD else b""
        try:
            if self._is_closing or self.ending is not None:
                if not number and self._is_closing and code == _CLOSE:  # both sides closed at the same time
                    self._send_close_ok()
                elif not number and self._is_closing and code == _CLOSE_OK:
                    self._flush_and_close_socket()
            elif number and self._is_open:
                self._on_channel_frame(kind, number, payload)
            elif number or kind != METHOD:
                raise AmqpError(Code.UNEXPECTED_FRAME, f"a frame of type {kind} is not allowed on channel {number} now")
            else:
                self._on_method(*methods.decode(payload))
        except AmqpError as error:
            self.close_with(error, code)

    def _on_channel_frame(self, kind: int, number: int, payload: bytes) -> None:
        if number in self.channels:
            self.channels[number].on_frame(kind, payload)
        elif kind == METHOD and payload[:4] == _CHANNEL_OPEN:
            if number > self._channels_max:
                raise AmqpError(Code.NOT_ALLOWED, f"channel {number} exceeds channel_max ({self._channels_max})")
            channel = self.channels[number] = Channel(self, number)
            channel.send("channel.open_ok")
        elif kind != METHOD or payload[:4] != _CHANNEL_CLOSE_OK:
            raise AmqpError(Code.CHANNEL_ERROR, "expected 'channel.open'")

    def has(self, channel: BaseChannel) -> bool:
        return self.channels.get(channel.number) is channel

    def remove(self, channel: BaseChannel) -> None:
        if self.has(channel):
            del self.channels[channel.number]

    def add_exclusive_queue(self, queue: MemoryQueue) -> None:
        self._queues.add(queue)

    # -- the handshake -----------------------------------------------------------------------------------------------

    def _on_method(self, name: str, request: Any) -> None:
        if name == "connection.close":
            self._start_cleanup(is_requested=True)
        elif name == "connection.update_secret" and self._is_open:
            self.spawn(self._run_handshake_step(self._update_secret(request)))
        elif name != self._next_handshake_method:
            raise AmqpError(Code.COMMAND_INVALID, f"method {name} is not allowed in the connection's current state")
        elif name == "connection.tune_ok":
            self._tune(request)
        else:
            self._next_handshake_method = ""
            self.spawn(
                self._run_handshake_step(
                    self._authenticate(request) if name == "connection.start_ok" else self._open(request)
                )
            )

    async def _run_handshake_step(self, step: Coroutine[Any, Any, None]) -> None:
        try:
            await step
            self._handshake_since_s += collect_wait_s()  # the client has waited for this node
        except RaftmqError as error:
            self.close_with(to_amqp_error(error))
        except AmqpError as error:
            self.close_with(error)

    async def _authenticate(self, request: request_types.ConnectionStartOk) -> None:
        self.activity.set_client_name(request.properties)
        capabilities = request.properties.get("capabilities")
        self._client_capabilities = capabilities if isinstance(capabilities, dict) else {}
        await self.node.wait_until_ready()
        try:
            await self.session.authenticate(request.mechanism, request.response)
        except RaftmqError as error:
            if not self.has_client_capability(
                "authentication_failure_close"
            ):  # the specification has no reply for this
                self.log_error(to_amqp_error(error))
                self._flush_and_close_socket()
            raise
        self.flow.set_user(self.session.quota_principal)
        self._next_handshake_method = "connection.tune_ok"
        self._send_method("connection.tune", channels=CHANNELS_MAX, frame_bytes=FRAME_BYTES, heartbeat_s=HEARTBEAT_S)

    async def skip_login(self, caller: Caller) -> None:
        """Continue with ``connection.open``, for a client that the HTTP port has authenticated: see ``direct``."""
        await self.node.wait_until_ready()
        self.session.caller = caller
        self.session.login = caller.name
        self.activity.client_name = "management API"
        self.flow.set_user(self.session.quota_principal)
        self.frame_bytes = FRAME_BYTES
        self._next_handshake_method = "connection.open"

    async def _update_secret(self, request: request_types.ConnectionUpdateSecret) -> None:
        await self.session.verify_password(request.secret)
        self._send_method("connection.update_secret_ok")

    def _tune(self, request: request_types.ConnectionTuneOk) -> None:
        if request.frame_bytes and not FRAME_BYTES_MIN <= request.frame_bytes <= FRAME_BYTES:
            raise AmqpError(
                Code.NOT_ALLOWED,
                f"frame_max must be from {FRAME_BYTES_MIN} to {FRAME_BYTES}, not {request.frame_bytes}",
            )
        self.frame_bytes = request.frame_bytes or FRAME_BYTES
        self._channels_max = min(request.channels or CHANNELS_MAX, CHANNELS_MAX)
        self._heartbeat_interval_s = request.heartbeat_s
        self._next_handshake_method = "connection.open"

    async def _open(self, request: request_types.ConnectionOpen) -> None:
        if self._is_rejected:
            raise AmqpError(
                Code.NOT_ALLOWED, f"connection refused: node connection limit ({self._registry.limit}) is reached"
            )
        await self.session.open_vhost(request.vhost)
        if self.session.has_stale_credentials:  # ``reauthorize`` passes over connections that are not open yet
            raise AmqpError(Code.CONNECTION_FORCED, _USER_CHANGED)
        self.activity.vhost = self.session.vhost.name
        if self.ending is None:
            self._is_open = True
            self.on_flow_changed()
            self._send_method("connection.open_ok")
            self._set_timer((self._heartbeat_interval_s or HEARTBEAT_S) / 2, self._check_heartbeat)

    def has_client_capability(self, capability: str) -> bool:
        return self._client_capabilities.get(capability) is True

    # -- the open connection -----------------------------------------------------------------------------------------

    def _check_heartbeat(self) -> None:
        """Send a heartbeat, and close the connection if the client has missed its own."""
        self._set_timer(min(self._heartbeat_interval_s or HEARTBEAT_S, HEARTBEAT_S) / 2, self._check_heartbeat)
        if self._heartbeat_interval_s or not self.is_reading:
            self.write(_HEARTBEAT)
        if self.flow.held_back_since_s is not None:
            return
        time_left_s = self.flow.time_left_s
        arrivals = (channel.publisher.arriving_since_s for channel in self.channels.values())
        if self._heartbeat_interval_s and not time_left_s(2 * self._heartbeat_interval_s, self._last_received_s):
            self.log_error(AmqpError(Code.CONNECTION_FORCED, "missed heartbeats from the client"))
            self._transport.abort()
        elif not all(time_left_s(ARRIVAL_S, since_s) for since_s in arrivals if since_s is not None):
            self.close_with(
                AmqpError(Code.RESOURCE_ERROR, f"a message was not fully received within {ARRIVAL_S:.0f} s")
            )

    @property
    def is_receiving_body(self) -> bool:
        return any(channel.publisher.arriving_since_s is not None for channel in self.channels.values())

    def extend_timeouts_after_pause(self, seconds: float) -> None:
        now_s = asyncio.get_running_loop().time()
        self._last_received_s = min(now_s, self._last_received_s + seconds)
        for channel in self.channels.values():
            if (since_s := channel.publisher.arriving_since_s) is not None:
                channel.publisher.arriving_since_s = min(now_s, since_s + seconds)

    def reauthorize(self) -> None:
        """Recheck the client's access after users, ACLs or virtual hosts have changed, and close the connection or
        channels that lost it."""
        if self._is_open and self.session.has_stale_credentials:
            self.close_with(AmqpError(Code.CONNECTION_FORCED, _USER_CHANGED))
        elif self._is_open and not self.session.has_vhost_access:
            self._force_close(f"vhost '{self.session.vhost.name}' was deleted, or the user has lost access to it")
        elif self._is_open:
            try:
                self.session.reauthorize_private_bindings()
            except RaftmqError as error:
                self._force_close(f"the user may no longer bind its queues: {error.message}")
        for channel in list(self.channels.values()):
            try:
                channel.subscriber.reauthorize()
            except RaftmqError as error:
                channel.close_with(to_amqp_error(error))

    def write(self, data: bytes) -> None:
        """Send frames, unless this node has already sent ``connection.close`` or ``connection.close-ok``.

        A later reply, such as ``channel.close-ok``, could tell the client that its acknowledgements are safe although
        the connection was closed because they are not.
        """
        if not self._is_closing:
            super().write(data)

    def _send_method(self, name: str, /, **values: Any) -> None:
        self.write(methods.frame(METHOD, 0, methods.encode(name, **values)))

    def write_message(self, frames: bytes, count: int = 1) -> None:
        self.write(frames)
        if not self.context.node.quotas.active:
            return
        allowance = self.session.charge_delivery(len(frames))
        self.quota_credit = 1 + int(min(max(0, allowance) * count / len(frames), UNACKNOWLEDGED_MAX))
        if allowance <= 0 and not self._is_throttled:
            self._is_throttled = True
            self.on_flow_changed()
            self.spawn(self._wait_for_delivery_quota())

    async def _wait_for_delivery_quota(self) -> None:
        await self.session.wait_for_delivery_quota()
        self._is_throttled = False
        self.on_flow_changed()

    def on_flow_changed(self) -> None:
        self.takes_messages = self._is_open and not (self._is_congested or self._is_throttled or self.is_lost)
        if self.takes_messages:
            # The channel that has waited longest goes first, because it may congest the connection again.
            for channel in sorted(self.channels.values(), key=lambda channel: channel.subscriber.last_turn):
                channel.subscriber.resume_all()

    def notify_blocked(self, reason: str | None) -> None:
        if self._is_open and self.has_client_capability("connection.blocked"):
            self._send_method("connection.unblocked" if reason is None else "connection.blocked", reason=reason)

    # -- closing -----------------------------------------------------------------------------------------------------

    def log_error(self, error: AmqpError) -> None:
        if self.context.log_limiter.should_log(self.session.host, error.code.name):
            _log.info("amqp client refused", user=self.session.login, host=self.session.host, reason=str(error))

    def close_after_bug(self, error: Exception) -> None:
        _log.error("the amqp port failed with a bug", exc_info=error)
        self.close_with(AmqpError(Code.INTERNAL_ERROR, "internal error in raftmq: see the node's log for details"))

    def close_with(self, error: AmqpError, method: bytes = b"") -> None:
        if self._is_closing:
            return
        self.log_error(error)
        self._send_method("connection.close", **close_method_fields(error, method))
        self._is_closing = True
        self.is_forced_to_close = error.code is Code.CONNECTION_FORCED
        for channel in self.channels.values():
            channel.end()
        self._start_cleanup()
        self._set_timer(0.1 if self._is_garbled else CLOSE_S, self._flush_and_close_socket)

    def _send_close_ok(self) -> None:
        """Send ``connection.close-ok``, and leave it to the client to close the socket, as RabbitMQ does.

        Some clients report a broken connection if they see the end of the stream before they have handled the reply.
        """
        super().write(methods.frame(METHOD, 0, methods.encode("connection.close_ok")))
        if not self._is_closing:
            self._is_closing = True
            self._set_timer(CLOSE_S, self._flush_and_close_socket)

    def _flush_and_close_socket(self) -> None:
        self._flush()
        self._transport.close()
        self._set_timer(CLOSE_S, self._transport.abort)  # a client that does not read would keep it open

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.on_flow_changed()
        self._set_timer(0, None)
        self.resume_parsing()  # The frames that have arrived take effect first.

    def _on_connection_lost(self) -> None:
        self._unparsed_input = b""
        self._start_cleanup()
        assert self.ending is not None
        registry = self._rejected_connections if self._is_rejected else self._registry
        self.ending.add_done_callback(lambda _: registry.discard(self))

    def _start_cleanup(self, *, is_requested: bool = False) -> None:
        self._is_open = False
        self.memory.close()
        self.on_flow_changed()
        self.ending = self.ending or self.spawn(self._clean_up(is_requested=is_requested))

    async def _clean_up(self, *, is_requested: bool) -> None:
        is_safe = False
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(METHOD_S):
                    while busy := {channel.busy for channel in self.channels.values() if channel.busy is not None}:
                        await asyncio.wait(busy)
                    await asyncio.gather(
                        *(channel.close() for channel in self.channels.values()), self._delete_exclusive_queues()
                    )
                    is_safe = True
        finally:
            for channel in self.channels.values():
                channel.end()
                if channel.busy is not None:
                    channel.busy.cancel()
            for queue in self._queues:
                self.node.queues.delete_now(queue)
            self.channels.clear()
        if is_requested and is_safe and not self._is_closing:
            self._send_close_ok()
        elif is_requested:
            self._flush_and_close_socket()

    async def _delete_exclusive_queues(self) -> None:
        if self._queues:
            await self.node.queues.delete(*self._queues)
