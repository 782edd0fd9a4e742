"""One connection: its frames, how it is opened and kept alive, and how it ends.

    protocol header ──> start ──> start-ok: who it is ──> tune ──> tune-ok ──> open ──> channels

Until it is open a connection has `HANDSHAKE_S`, and frames as small as a login needs. However it ends, what it had sent
whole is still published and acknowledged; then its other messages are put back, and its exclusive queues deleted.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import structlog

from raftmq.common.auth.audit import client_address
from raftmq.errors import RaftmqError
from raftmq.node.broker.security.identity import address_of
from raftmq.node.net.tls_sniffing import origin
from raftmq.protocols.amqp import methods
from raftmq.protocols.amqp.channel import METHOD_S, Channel, closing_fields
from raftmq.protocols.amqp.errors import Code, Refusal, refusal_of
from raftmq.protocols.amqp.flow import WRITE_BYTES, Flow
from raftmq.protocols.amqp.methods import BODY, FRAME_END, FRAME_HEAD, FRAME_OVERHEAD, HEARTBEAT, METHOD, PROTOCOL
from raftmq.protocols.amqp.session import Session
from raftmq.protocols.amqp.transient.queue import MemoryQueue
from raftmq.version import __version__

if TYPE_CHECKING:
    from raftmq.protocols.amqp.vhost import VirtualHost

_log = structlog.get_logger(__name__)

HANDSHAKE_S = 10.0
CLOSE_S = 5.0
"""How long a client has to take note that its connection is closed."""
ARRIVAL_S = 60.0
"""How long a large message may take to arrive, for which room is kept."""
STRANGER_BYTES = 8 * 1024
FRAME_BYTES_MIN, FRAME_BYTES = 4_096, 128 * 1024
CHANNELS_MAX = 2_047
HEARTBEAT_S = 60
_CAPABILITIES = (
    "publisher_confirms", "exchange_exchange_bindings", "basic.nack", "consumer_cancel_notify", "connection.blocked",
    "consumer_priorities", "authentication_failure_close", "per_consumer_qos", "direct_reply_to",
)  # fmt: skip
_SERVER = {
    "product": "RabbitMQ",
    "version": "3.13.0",
    "platform": f"raftmq {__version__}",
    "information": "This is raftmq. Clients choose what basic.qos means by product and version, so those are theirs.",
    "capabilities": dict.fromkeys(_CAPABILITIES, True),
}
_HEARTBEAT = methods.frame(HEARTBEAT, 0, b"")
_CLOSE, _CLOSE_OK, _CHANNEL_OPEN, _CHANNEL_CLOSE_OK = (
    methods.METHODS[name].code
    for name in ("connection.close", "connection.close_ok", "channel.open", "channel.close_ok")
)


class Connection(Flow):
    def __init__(self, host: VirtualHost, connections_max: int) -> None:
        super().__init__(host.parts)
        self.host = host
        self.channels: dict[int, Channel] = {}
        self.session: Session
        self.frame_bytes = STRANGER_BYTES
        self.ending: asyncio.Task[None] | None = None
        self._connections_max = connections_max
        self._channels_max = CHANNELS_MAX
        self._context = contextvars.Context()
        self._arrived = b""
        self._expected: str | None = None
        """The next method of the handshake; empty: none, it is this node's turn. None: the protocol header."""
        self._is_open = self._is_refused = self._is_garbled = self._owes = False
        self._client: dict[str, Any] = {}
        self._queues: set[MemoryQueue] = set()
        self._heartbeat_s = 0
        self._heard_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        address, port, *_ = transport.get_extra_info("peername") or ("?", 0)
        address = address_of(origin(f"ipv4:{address}:{port}"))
        self._context.run(client_address.set, address)  # for the audit log
        tls = transport.get_extra_info("ssl_object")
        self.session = Session(self.parts, address, tls and tls.getpeercert(), is_encrypted=tls is not None)
        self._transport.set_write_buffer_limits(WRITE_BYTES)
        if len(self.host.connections) >= self._connections_max:
            self._transport.abort()
            return
        self.host.connections.add(self)
        self._after(HANDSHAKE_S, self._transport.abort)

    def _after(self, delay_s: float, action: Any) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if self.is_lost else asyncio.get_running_loop().call_later(delay_s, action)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self.parts.spawn(work, self._context.copy())

    # -- frames in ---------------------------------------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._is_garbled:
            return
        self._heard_s = asyncio.get_running_loop().time()
        data = self._arrived + data if self._arrived else data
        try:
            at = 0 if self._expected is not None else self._greet(data)
            if self._expected is not None:
                at = self._context.run(self._take_frames, data, at)
        except Refusal as refusal:
            self._is_garbled, data, at = True, b"", 0  # nobody can tell where the next frame begins
            self.refuse(refusal)
        self._arrived = data[at:]

    def _greet(self, data: bytes) -> int:
        if not PROTOCOL.startswith(data[: len(PROTOCOL)]):
            self._is_garbled = True
            self.write(PROTOCOL)
            self._close()
        elif len(data) >= len(PROTOCOL):
            self._expected = "connection.start_ok"
            properties = _SERVER | {"cluster_name": self.parts.cluster.cluster_name}
            mechanisms = " ".join(self.session.mechanisms).encode()
            self._send("connection.start", minor=9, properties=properties, mechanisms=mechanisms, locales=b"en_US")
            return len(PROTOCOL)
        return 0

    def _take_frames(self, data: bytes, at: int) -> int:
        """Returns where the first one begins that is not whole."""
        length, unpack, channels = len(data), FRAME_HEAD.unpack_from, self.channels
        while length - at >= FRAME_HEAD.size:
            kind, number, size = unpack(data, at)
            if size > self.frame_bytes:  # some clients do not count what is around a payload
                raise Refusal(Code.FRAME_ERROR, f"a frame has {size + FRAME_OVERHEAD} bytes, not {self.frame_bytes}")
            end = at + 7 + size
            if end >= length:
                break
            if kind == HEARTBEAT and number:
                raise Refusal(Code.UNEXPECTED_FRAME, f"a heartbeat on channel {number}")
            if data[end] != FRAME_END or not (METHOD <= kind <= BODY or kind == HEARTBEAT):
                raise Refusal(Code.FRAME_ERROR, f"a frame of type {kind} ends with {data[end]}")
            if self._is_open and (channel := channels.get(number)) is not None:
                channel.on_frame(kind, data[at + 7 : end])
            elif kind != HEARTBEAT:
                self.on_frame(kind, number, data[at + 7 : end])
            at = end + 1
        return at

    def on_frame(self, kind: int, number: int, payload: bytes) -> None:
        code = payload[:4] if kind == METHOD else b""
        try:
            if self._is_refused or self.ending is not None:
                if not number and self._is_refused and code in (_CLOSE, _CLOSE_OK):
                    self._close(answer=code == _CLOSE)
            elif number and self._is_open:
                self._on_channel(kind, number, payload)
            elif number or kind != METHOD:
                raise Refusal(Code.UNEXPECTED_FRAME, f"a frame of type {kind} on channel {number} was not expected")
            else:
                self._on_method(*methods.decode(payload))
        except Refusal as refusal:
            self.refuse(refusal, code)

    def _on_channel(self, kind: int, number: int, payload: bytes) -> None:
        if number in self.channels:
            self.channels[number].on_frame(kind, payload)
        elif kind == METHOD and payload[:4] == _CHANNEL_OPEN:
            if number > self._channels_max:
                raise Refusal(Code.NOT_ALLOWED, f"channel {number} is beyond channel_max ({self._channels_max})")
            channel = self.channels[number] = Channel(self, number)
            channel.send("channel.open_ok")
        elif kind != METHOD or payload[:4] != _CHANNEL_CLOSE_OK:
            raise Refusal(Code.CHANNEL_ERROR, "expected 'channel.open'")

    def remove(self, channel: Channel) -> None:
        if self.channels.get(channel.number) is channel:
            del self.channels[channel.number]

    def own(self, queue: MemoryQueue) -> None:
        """`queue` ends with this connection."""
        if len(self._queues) & 1_023 == 1_023:
            self._queues = {known for known in self._queues if not known.is_gone}
        self._queues.add(queue)

    # -- the handshake -----------------------------------------------------------------------------------------------

    def _on_method(self, name: str, asked: Any) -> None:
        if name == "connection.close":
            self._end(is_asked=True)
        elif name == "connection.update_secret" and self._is_open:
            self.spawn(self._step(self._update_secret(asked)))
        elif name != self._expected:
            raise Refusal(Code.COMMAND_INVALID, f"{name} was not expected")
        elif name == "connection.tune_ok":
            self._tune(asked)
        else:
            self._expected = ""
            self.spawn(self._step(self._sign_in(asked) if name == "connection.start_ok" else self._open(asked)))

    async def _step(self, step: Coroutine[Any, Any, None]) -> None:
        try:
            await step
        except RaftmqError as error:
            self.refuse(refusal_of(error))
        except Refusal as refusal:
            self.refuse(refusal)

    async def _sign_in(self, asked: Any) -> None:
        capabilities = asked.properties.get("capabilities")
        self._client = capabilities if isinstance(capabilities, dict) else {}
        await self.host.until_ready()
        try:
            await self.session.sign_in(asked.mechanism, asked.response)
        except RaftmqError as error:
            if not self.can("authentication_failure_close"):  # the specification has no word for it
                self.note(refusal_of(error))
                self._close()
            raise
        self._expected = "connection.tune_ok"
        self._send("connection.tune", channels=CHANNELS_MAX, frame_bytes=FRAME_BYTES, heartbeat_s=HEARTBEAT_S)

    async def _update_secret(self, asked: Any) -> None:
        await self.session.use_password(asked.secret)
        self._send("connection.update_secret_ok")

    def _tune(self, asked: Any) -> None:
        if asked.frame_bytes and not FRAME_BYTES_MIN <= asked.frame_bytes <= FRAME_BYTES:
            raise Refusal(Code.NOT_ALLOWED, f"frame_max is {FRAME_BYTES_MIN} to {FRAME_BYTES}, not {asked.frame_bytes}")
        self.frame_bytes = asked.frame_bytes or FRAME_BYTES
        self._channels_max = min(asked.channels or CHANNELS_MAX, CHANNELS_MAX)
        self._heartbeat_s, self._expected = asked.heartbeat_s, "connection.open"

    async def _open(self, asked: Any) -> None:
        if asked.vhost not in ("/", ""):
            raise Refusal(Code.NOT_ALLOWED, f"vhost {asked.vhost} not found: raftmq has the virtual host '/' alone")
        self.host.expect_version()
        if self.ending is None:
            self._is_open = True
            self.room_changed()
            self._send("connection.open_ok")
            self._after((self._heartbeat_s or HEARTBEAT_S) / 2, self._look)

    def can(self, capability: str) -> bool:
        return self._client.get(capability) is True

    # -- while it is open --------------------------------------------------------------------------------------------

    def _look(self) -> None:
        """Send a heartbeat, and end a connection whose client has sent none. What was not read cannot be missed."""
        now = asyncio.get_running_loop().time()
        self._after(min(self._heartbeat_s or HEARTBEAT_S, HEARTBEAT_S) / 2, self._look)
        if self._heartbeat_s or not self.is_reading:
            self.write(_HEARTBEAT)
        if not self.is_reading:
            self._heard_s = now
            for channel in self.channels.values():
                channel.publishing.arriving_since_s = channel.publishing.arriving_since_s and now
        elif self._heartbeat_s and now - self._heard_s > 2 * self._heartbeat_s:
            self.note(Refusal(Code.CONNECTION_FORCED, "missed heartbeats from the client"))
            self._transport.abort()
        elif any(now - (one.publishing.arriving_since_s or now) > ARRIVAL_S for one in self.channels.values()):
            self.refuse(Refusal(Code.RESOURCE_ERROR, f"a message has not arrived within {ARRIVAL_S:.0f} s"))

    def expect_rights(self) -> None:
        """Users or rules have changed: end what is allowed no more."""
        if self._is_open and self.session.has_ended:
            self.refuse(Refusal(Code.CONNECTION_FORCED, "the user was deleted, or has another password"))
        for channel in list(self.channels.values()):
            try:
                channel.consuming.expect_rights()
            except RaftmqError as error:
                channel.refuse(refusal_of(error))

    def _send(self, name: str, /, **values: Any) -> None:
        if not self._is_refused:
            self.write(methods.frame(METHOD, 0, methods.encode(name, **values)))

    def write_message(self, frames: bytes) -> None:
        self.write(frames)
        if self.parts.calls.quotas.active and self.session.pay_for_delivery(len(frames)) and not self._owes:
            self._owes = True
            self.room_changed()
            self.spawn(self._pay())

    async def _pay(self) -> None:
        await self.session.until_paid()
        self._owes = False
        self.room_changed()

    def room_changed(self) -> None:
        self.takes_messages = self._is_open and not self._is_congested and not self._owes
        for channel in self.channels.values() if self.takes_messages else ():
            channel.consuming.feed_soon()

    def tell_blocked(self, reason: str | None) -> None:
        if self._is_open and self.can("connection.blocked"):
            self._send("connection.unblocked" if reason is None else "connection.blocked", reason=reason)

    # -- the end -----------------------------------------------------------------------------------------------------

    def note(self, refusal: Refusal) -> None:
        """Log why a channel or the connection was closed, but not again and again."""
        if self.parts.is_news(self.session.host, refusal.code.name):
            _log.info("amqp client refused", user=self.session.login, host=self.session.host, reason=str(refusal))

    def failed(self, error: Exception) -> None:
        _log.error("the amqp port failed with a bug", exc_info=error)
        self.refuse(Refusal(Code.INTERNAL_ERROR, "a bug in raftmq: the node's log has more"))

    def refuse(self, refusal: Refusal, method: bytes = b"") -> None:
        """Close the connection. `method`: class and number of the one that is refused."""
        if self._is_refused:
            return
        self.note(refusal)
        self._send("connection.close", **closing_fields(refusal, method))
        self._is_refused = True
        for channel in self.channels.values():
            channel.end()
        self._end()
        self._after(0.1 if self._is_garbled else CLOSE_S, self._close)

    def _close(self, *, answer: bool = False) -> None:
        if answer:
            self.write(methods.frame(METHOD, 0, methods.encode("connection.close_ok")))
        self._flush()
        self._transport.close()
        self._after(CLOSE_S, self._transport.abort)  # a client that does not read would keep it open

    def connection_lost(self, _error: Exception | None) -> None:
        self.is_lost, self._arrived = True, b""
        self._after(0, None)
        self._end()
        assert self.ending is not None
        self.ending.add_done_callback(lambda _: self.host.connections.discard(self))

    def _end(self, *, is_asked: bool = False) -> None:
        self._is_open = False
        self.room_changed()
        self.ending = self.ending or self.spawn(self._clean_up(is_asked=is_asked))

    async def _clean_up(self, *, is_asked: bool) -> None:
        is_safe = False
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(METHOD_S):
                    while busy := {channel.busy for channel in self.channels.values() if channel.busy is not None}:
                        await asyncio.wait(busy)
                    await asyncio.gather(
                        *(channel.close() for channel in self.channels.values()), self._delete_queues()
                    )
                    is_safe = True
        finally:
            for channel in self.channels.values():
                channel.end()
                if channel.busy is not None:
                    channel.busy.cancel()
            for queue in self._queues:
                self.host.queues.delete_now(queue)
            self.channels.clear()
        if is_asked:
            self._close(answer=is_safe and not self._is_refused)

    async def _delete_queues(self) -> None:
        if self._queues:
            await self.host.queues.delete(*self._queues)
