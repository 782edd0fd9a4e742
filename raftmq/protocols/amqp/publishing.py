"""What a channel publishes: from the frames of a message to its queues, and from their receipts to its confirm.

Confirms leave in the order of their messages, a run of them as one. Without confirms nobody hears of a message that a
full queue has refused, as in RabbitMQ; any other failure closes the channel, so that nothing is lost in silence.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING

from raftmq.errors import OverflowDropped, QueueFull, Unavailable, UnknownTopic
from raftmq.protocols.amqp import methods, session
from raftmq.protocols.amqp.context import PAUSE_S, Progress
from raftmq.protocols.amqp.declarations import own_name
from raftmq.protocols.amqp.envelopes import NO_ENVELOPE, Envelope
from raftmq.protocols.amqp.errors import Code, Refusal, malformed, precondition_failed, refusal_of, thing
from raftmq.protocols.amqp.queue import MESSAGE_BYTES, Receipt
from raftmq.protocols.amqp.queues import REPLIES
from raftmq.protocols.amqp.routing import Route

if TYPE_CHECKING:
    from raftmq.protocols.amqp.channel import Channel

PUBLISH = methods.METHODS["basic.publish"].code
_REPLIES = REPLIES.encode()
_MANDATORY = 1
LARGE_BYTES = 64 * 1024
"""Of a larger message it is asked before its body comes whether it may be published."""
Waiting = Awaitable[None] | None
"""What has to end before the channel's next frame is looked at."""


class Publishing:
    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._connection = channel.connection
        self._host = channel.connection.host
        self._parts = self._host.parts
        self.confirms = False
        self.held: list[tuple[Envelope, Sequence[str], bytes, bool, int]] | None = None
        """What waits for the end of a transaction. None: the channel has none."""
        self.reply_queue = b""
        """Where direct replies go."""
        self.arriving_since_s: float | None = None
        self._method = self._header = b""
        self._is_arriving = False
        self._left: int | None = None
        """Bytes of the body that are to come. None: its header is."""
        self._size = 0
        """What the message that arrives takes of the node's memory."""
        self._body: list[bytes] = []
        self._envelope: Envelope = NO_ENVELOPE
        self._is_mandatory = False
        self._keys: Sequence[str] = ()
        """Its further routing keys."""
        self._allowed_in = -1
        """The version of the metadata by which the client may publish `_envelope`."""
        self._unconfirmed: deque[Receipt] = deque()
        self._confirmed = 0
        self._is_confirming = False
        self._progress = Progress()
        self._failures = 0

    # -- frames ------------------------------------------------------------------------------------------------------

    @property
    def is_arriving(self) -> bool:
        """Whether the next frame has to be part of a message."""
        return self._is_arriving

    def on_method(self, payload: bytes) -> None:
        if payload != self._method:
            if methods.decode(payload)[1].immediate:
                raise Refusal(Code.NOT_IMPLEMENTED, "immediate=true")
            self._method, self._header = payload, b""
        self._is_arriving, self._left = True, None

    def on_header(self, payload: bytes) -> Waiting:
        if not self._is_arriving or self._left is not None or payload[:2] != PUBLISH[:2]:
            raise Refusal(Code.UNEXPECTED_FRAME, "a content header of basic was not expected")
        if len(payload) < 14:
            raise malformed("a content header is cut short")
        size = self._left = int.from_bytes(payload[4:12], "big")
        if (written := payload[12:]) != self._header:
            self._read_envelope(written)
        if size > LARGE_BYTES:
            self._expect_large(size)
        size += len(written) + MESSAGE_BYTES
        return self._wait_for_room(size) if self._parts.shortage(size) else self._begin(size)

    def _read_envelope(self, written: bytes) -> None:
        method, self._header = self._method, b""
        key_at = 7 + method[6]
        end = key_at + 1 + method[key_at]
        envelope = Envelope(method[6:end], written)
        if envelope.route != self._envelope.route or self._keys:
            self._allowed_in = -1
        self._is_mandatory, self._keys = bool(method[end] & _MANDATORY), ()
        if envelope.headers and (keys := envelope.further_keys("CC", "BCC")):
            self._keys, self._allowed_in = keys, -1
        if "BCC" in envelope.headers:
            envelope = envelope.changed(headers={"BCC": None})
        user, login = envelope.properties.get("user_id"), self._connection.session.login
        if user is not None and user != login.encode():
            shown = user.decode(errors="replace")
            raise precondition_failed(f"user_id property set to '{shown}' but authenticated user was '{login}'")
        if envelope.properties.get("reply_to") == _REPLIES:
            if not self.reply_queue:
                raise precondition_failed("fast reply consumer does not exist")
            self._envelope = envelope.changed(reply_to=self.reply_queue)
        else:
            self._envelope, self._header = envelope, written

    def _expect_large(self, size: int) -> None:
        if size > (most := self._parts.limits.max_message_bytes):
            raise precondition_failed(f"message size {size} is larger than configured max size {most}")
        self._expect_allowed()
        self.arriving_since_s = asyncio.get_running_loop().time()

    async def _wait_for_room(self, size: int) -> None:
        with self._connection.blocked(self._parts.shortage(size)):
            while self._parts.shortage(size):  # noqa: ASYNC110  memory comes back in many ways, none of which tells
                await asyncio.sleep(PAUSE_S)
        if self._is_arriving and (waiting := self._begin(size)) is not None:
            await waiting

    def _begin(self, size: int) -> Waiting:
        self._size = size
        self._connection.reserve(size)
        return None if self._left else self._arrived(b"")

    def on_body(self, payload: bytes) -> Waiting:
        if not self._is_arriving or self._left is None:
            raise Refusal(Code.UNEXPECTED_FRAME, "a content body was not expected")
        self._left -= len(payload)
        if self._left < 0:
            raise Refusal(Code.FRAME_ERROR, "a body is longer than its header says")
        if self._left:
            if payload:
                self._body.append(payload)
            return None
        if self._body:
            payload, self._body = b"".join((*self._body, payload)), []
        return self._arrived(payload)

    # -- to the queues -----------------------------------------------------------------------------------------------

    def _arrived(self, body: bytes) -> Waiting:
        if self._allowed_in != self._parts.cluster.image.version:
            self._expect_allowed()
        size, self._size, self._is_arriving, self.arriving_since_s = self._size, 0, False, None
        message = self._envelope, self._keys, body, self._is_mandatory, size
        if self.held is not None:
            self.held.append(message)
            return None
        return self._publish(*message)

    def _expect_allowed(self) -> None:
        envelope, who = self._envelope, self._connection.session
        if exchange := envelope.exchange:
            who.expect(session.to_publish(own_name(exchange)))
        else:
            needs = [session.to_write(own_name(key)) for key in (envelope.key, *self._keys)]
            who.expect(*needs)
            if not needs[0][1].topic:  # a reply takes no rule of its own
                who.expect_any_use()
        self._allowed_in = self._parts.cluster.image.version

    def _publish(self, envelope: Envelope, keys: Sequence[str], body: bytes, is_mandatory: bool, size: int) -> Waiting:
        route = self._host.routes.at_once(envelope, keys)
        if route is None or self._parts.calls.quotas.active or (route.fills_memory and self._parts.is_memory_full):
            return self._publish_later(envelope, keys, body, is_mandatory, size)
        self._put(route, envelope, body, is_mandatory, size)
        return None

    async def _publish_later(
        self, envelope: Envelope, keys: Sequence[str], body: bytes, is_mandatory: bool, size: int
    ) -> None:
        routes = self._host.routes
        try:
            await self._connection.session.pay_for_publish(envelope.size + len(body))
            route = routes.at_once(envelope, keys) or await routes.surely(envelope, keys)
            if route.fills_memory and self._parts.is_memory_full:
                with self._connection.blocked("the queues in this node's memory are full"):
                    while self._parts.is_memory_full:  # noqa: ASYNC110  as above
                        await asyncio.sleep(PAUSE_S)
        except BaseException:
            self._connection.reserve(-size)
            raise
        self._put(route, envelope, body, is_mandatory, size)

    def _put(self, route: Route, envelope: Envelope, body: bytes, is_mandatory: bool, size: int) -> None:
        if route.is_internal:
            self._connection.reserve(-size)
            raise Refusal(Code.ACCESS_REFUSED, f"cannot publish to internal {thing('exchange', envelope.exchange)}")
        if route.refusal:
            self._connection.reserve(-size)
            raise Refusal(Code.PRECONDITION_FAILED, route.refusal)
        self._connection.send_on(size)
        receipt = Receipt(self._on_receipt, size)
        self._progress.begun += 1
        if self.confirms:
            self._unconfirmed.append(receipt)
        delay_ms = route.delay_ms(envelope) if route.may_delay else 0
        for target in route.targets:
            target.put(envelope, body, receipt, delay_ms)
        self._parts.messages["published" if route.targets else "unroutable"] += 1
        if is_mandatory and not route.targets:
            code, exchange = Code.NO_ROUTE, envelope.route[1 : 1 + envelope.route[0]]
            why = methods.encode("basic.return", code=code, text=code.name, exchange=exchange, key=envelope.raw_key)
            self._channel.send_content(why, envelope.written, body)
        receipt.done()

    # -- confirms ----------------------------------------------------------------------------------------------------

    def _on_receipt(self, receipt: Receipt) -> None:
        self._connection.arrived(receipt.size)
        self._progress.reach(self._progress.ended + 1)
        if (error := receipt.error) is not None:
            if isinstance(error, UnknownTopic):
                receipt.error = None  # it has gone with its queue
            else:
                self._parts.messages["refused"] += 1
                self._failures += 1
                if not isinstance(error, QueueFull | OverflowDropped | Unavailable):
                    self._channel.refuse(refusal_of(error), PUBLISH)
        if self._unconfirmed and not self._is_confirming:
            self._is_confirming = True
            asyncio.get_running_loop().call_soon(self._confirm)

    def _confirm(self) -> None:
        self._is_confirming = False
        waiting = self._unconfirmed
        while waiting and not waiting[0].left:
            first, is_refused = self._confirmed + 1, waiting[0].error is not None
            while waiting and not waiting[0].left and (waiting[0].error is not None) == is_refused:
                waiting.popleft()
                self._confirmed += 1
            name = "basic.nack" if is_refused else "basic.ack"
            self._channel.send(name, tag=self._confirmed, multiple=self._confirmed > first)

    async def flush(self) -> None:
        """Return when all that was published has reached its queues, and is confirmed. No more may be published
        meanwhile."""
        await self._progress.caught_up()
        self._confirm()

    # -- transactions, and the end -----------------------------------------------------------------------------------

    async def commit(self) -> None:
        """Publish what was held back, one after the other. Raises Refusal where a queue has refused one."""
        assert self.held is not None
        failures, held = self._failures, self.held
        held.reverse()
        while held:
            if (waiting := self._publish(*held.pop())) is not None:
                await waiting
        await self.flush()
        if self._failures > failures:
            raise precondition_failed("partial tx completion")

    def roll_back(self) -> None:
        if self.held:
            self._connection.reserve(-sum(message[-1] for message in self.held))
            self.held.clear()

    def end(self) -> None:
        self.roll_back()
        self._connection.reserve(-self._size)
        self._size, self._body, self._is_arriving, self.arriving_since_s = 0, [], False, None
