"""One channel: takes its frames in their order, and answers its methods.

A frame is dealt with at once where that can be. Where it has to wait for the cluster, those behind it wait, too, and
other channels go on. A refusal closes the channel: then all is ignored until the client has taken note.
"""

from __future__ import annotations

import asyncio
import re
import struct
from collections import deque
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from raftmq.errors import RaftmqError
from raftmq.protocols.amqp import declarations, methods, session
from raftmq.protocols.amqp.consuming import Consuming
from raftmq.protocols.amqp.declarations import own_name
from raftmq.protocols.amqp.errors import Code, Refusal, not_found, precondition_failed, refusal_of
from raftmq.protocols.amqp.methods import BODY, HEADER, METHOD
from raftmq.protocols.amqp.publishing import PUBLISH, Publishing, Waiting
from raftmq.protocols.amqp.queue import Verdict
from raftmq.protocols.amqp.queues import REPLIES
from raftmq.protocols.amqp.transient.queue import MemoryQueue

if TYPE_CHECKING:
    from raftmq.protocols.amqp.connection import Connection

METHOD_S = 60.0
"""A method that the cluster has not answered by then ends the connection."""
FRAME_BYTES = 100
"""What a frame that waits takes in memory beside its payload."""
_ACK, _CLOSE, _CLOSE_OK = (methods.METHODS[name].code for name in ("basic.ack", "channel.close", "channel.close_ok"))
_ACK_BYTES = 13
_COUNT_MAX = 2**32 - 1
_LINE_ENDS = re.compile("[\r\n]")


class Channel:
    """A method of AMQP is one of this class: "queue.bind" is `_queue_bind`."""

    def __init__(self, connection: Connection, number: int) -> None:
        self.connection = connection
        self.number = number
        self.is_open = True
        self.publishing = Publishing(self)
        self.consuming = Consuming(self)
        self.busy: asyncio.Task[None] | None = None
        self._topology = connection.host.topology
        self._who = connection.session
        self._backlog: deque[tuple[int, bytes]] = deque()
        self._notices: list[bytes] = []
        self._code = b""
        """Of the method that is being answered."""
        self._last_queue = ""

    # -- frames in ---------------------------------------------------------------------------------------------------

    def on_frame(self, kind: int, payload: bytes) -> None:
        if self.busy is not None:
            self._backlog.append((kind, payload))
            self.connection.hold(len(payload) + FRAME_BYTES)
        elif (waiting := self._try(kind, payload)) is not None:
            self.busy = self.connection.spawn(self._wait(waiting))

    def _try(self, kind: int, payload: bytes) -> Waiting:
        try:
            if not self.is_open:
                self._while_closing(kind, payload)
                return None
            if kind == BODY:
                return self.publishing.on_body(payload)
            if kind == HEADER:
                return self.publishing.on_header(payload)
            return self._on_method(payload)
        except Exception as error:  # noqa: BLE001  whatever it is, it ends this connection at most
            self._failed(error)
            return None

    def _on_method(self, payload: bytes) -> Waiting:
        code = self._code = payload[:4]
        if self.publishing.is_arriving:
            raise Refusal(Code.UNEXPECTED_FRAME, "expected the content of a message, got a method")
        if code == PUBLISH:
            self.publishing.on_method(payload)
            return None
        if code == _ACK and len(payload) == _ACK_BYTES and not payload[-1]:
            self.consuming.acknowledge(int.from_bytes(payload[4:-1], "big"))
            return None
        self.consuming.pass_on()
        name, asked = methods.decode(payload)
        answer: Callable[[Any], Waiting] | None = getattr(self, f"_{name.replace('.', '_')}", None)
        if answer is None:
            raise Refusal(Code.COMMAND_INVALID, f"a client does not send {name} on a channel")
        waiting = answer(asked)
        return waiting and _in_time(waiting)

    def _while_closing(self, kind: int, payload: bytes) -> None:
        if kind == METHOD and payload[:4] == _CLOSE:  # the two have crossed
            self.connection.write(methods.frame(METHOD, self.number, methods.encode("channel.close_ok")))
        elif kind == METHOD and payload[:4] == _CLOSE_OK:
            self.connection.remove(self)

    async def _wait(self, waiting: Waiting) -> None:
        try:
            while waiting is not None:
                try:
                    await waiting
                except Exception as error:  # noqa: BLE001  as above
                    self._failed(error)
                waiting = None
                self._send_notices()
                while self._backlog and waiting is None and self.connection.channels.get(self.number) is self:
                    kind, payload = self._backlog.popleft()
                    self.connection.hold(-len(payload) - FRAME_BYTES)
                    waiting = self._try(kind, payload)
        finally:
            self.busy = None
            backlog, self._backlog = self._backlog, deque()
            self.connection.hold(-sum(len(payload) + FRAME_BYTES for _, payload in backlog))
        for kind, payload in backlog:  # of the next channel that has this number
            self.connection.on_frame(kind, self.number, payload)

    def _failed(self, error: Exception) -> None:
        if isinstance(error, RaftmqError):
            error = refusal_of(error)
        if isinstance(error, Refusal):
            self.refuse(error, self._code)
        else:
            self.connection.failed(error)

    def refuse(self, refusal: Refusal, method: bytes = b"") -> None:
        """`method`: class and number of the one that is refused."""
        if refusal.closes_connection:
            self.connection.refuse(refusal, method)
        elif self.is_open:
            self.connection.note(refusal)
            self.send("channel.close", **closing_fields(refusal, method))
            self.end()

    def end(self) -> None:
        """Consumers leave, and their messages are put back. Idempotent."""
        self.is_open = False
        self.publishing.end()
        self.consuming.end()

    # -- frames out --------------------------------------------------------------------------------------------------

    def send(self, name: str, /, **values: Any) -> None:
        """Nothing follows the end of a channel, not even a confirm: some clients take that for an error."""
        if self.is_open:
            self.connection.write(methods.frame(METHOD, self.number, methods.encode(name, **values)))

    def answer(self, asked: Any, name: str, /, **values: Any) -> None:
        if not getattr(asked, "no_wait", False):
            self.send(name, **values)

    def send_content(self, method: bytes, properties: bytes, body: bytes) -> None:
        if self.is_open:
            self.connection.write_message(
                methods.content(self.number, method, properties, body, self.connection.frame_bytes)
            )

    def send_when_idle(self, name: str, /, **values: Any) -> None:
        self._notices.append(methods.frame(METHOD, self.number, methods.encode(name, **values)))
        if self.busy is None:
            self._send_notices()

    def _send_notices(self) -> None:
        notices, self._notices = self._notices, []
        if notices and self.is_open:
            self.connection.write(b"".join(notices))

    # -- the channel -------------------------------------------------------------------------------------------------

    def _channel_open(self, _asked: Any) -> None:
        raise Refusal(Code.CHANNEL_ERROR, "second 'channel.open' seen")

    def _channel_flow(self, asked: Any) -> None:
        if not asked.active:
            raise Refusal(Code.NOT_IMPLEMENTED, "active=false")
        self.send("channel.flow_ok", active=True)

    def _channel_flow_ok(self, _asked: Any) -> None:
        pass

    def _channel_close_ok(self, _asked: Any) -> None:
        """Comes where this channel's predecessor was closed from both sides at once."""

    async def _channel_close(self, _asked: Any) -> None:
        await self.close()
        self.connection.write(methods.frame(METHOD, self.number, methods.encode("channel.close_ok")))
        self.connection.remove(self)

    async def close(self) -> None:
        """Return when what was published and acknowledged is safe: so a program that ends in order loses nothing, and
        gets nothing again, also without confirms."""
        had_consumers = bool(self.consuming.consumers)
        self.end()
        await self.publishing.flush()
        await self.consuming.flush()
        if had_consumers:
            await self.connection.host.telling.told()

    def _confirm_select(self, asked: Any) -> None:
        if self.publishing.held is not None:
            raise precondition_failed("cannot switch from tx to confirm mode")
        self.publishing.confirms = True
        self.answer(asked, "confirm.select_ok")

    def _tx_select(self, _asked: Any) -> None:
        if self.publishing.confirms:
            raise precondition_failed("cannot switch from confirm to tx mode")
        if self.publishing.held is None:
            self.publishing.held, self.consuming.held = [], []
        self.send("tx.select_ok")

    async def _tx_commit(self, _asked: Any) -> None:
        """Acknowledgements follow when all that was published is safe: a failure in between loses no work."""
        self._expect_transaction()
        await self.publishing.commit()
        if self.is_open:
            self.consuming.commit()
            await self.consuming.flush()
            self.send("tx.commit_ok")

    def _tx_rollback(self, _asked: Any) -> None:
        self._expect_transaction()
        self.publishing.roll_back()
        self.consuming.roll_back()
        self.send("tx.rollback_ok")

    def _expect_transaction(self) -> None:
        if self.publishing.held is None:
            raise precondition_failed("channel is not transactional")

    # -- consuming ---------------------------------------------------------------------------------------------------

    def _basic_qos(self, asked: Any) -> None:
        self.consuming.set_limit(asked)

    def _basic_consume(self, asked: Any) -> Waiting:
        asked.name = self._queue_name(asked)
        return self.consuming.consume(asked)

    def _basic_cancel(self, asked: Any) -> Waiting:
        return self.consuming.cancel(asked)

    def _basic_cancel_ok(self, _asked: Any) -> None:
        """Some clients answer the notice that their queue is gone."""

    def _basic_get(self, asked: Any) -> Waiting:
        asked.name = self._queue_name(asked)
        return self.consuming.get(asked)

    def _basic_ack(self, asked: Any) -> None:
        self.consuming.settle(Verdict.ACK, asked.tag, multiple=asked.multiple)

    def _basic_nack(self, asked: Any) -> None:
        verdict = Verdict.REQUEUE if asked.requeue else Verdict.REJECT
        self.consuming.settle(verdict, asked.tag, multiple=getattr(asked, "multiple", False))

    _basic_reject = _basic_nack

    def _basic_recover(self, asked: Any) -> None:
        if asked.requeue:
            self.send("basic.recover_ok")
        self._basic_recover_async(asked)

    def _basic_recover_async(self, asked: Any) -> None:
        if not asked.requeue:
            raise Refusal(Code.NOT_IMPLEMENTED, "requeue=false")
        self.consuming.requeue_all()

    # -- queues ------------------------------------------------------------------------------------------------------

    def _queue_name(self, asked: Any) -> str:
        """An empty one means the queue that was declared last."""
        name: str = _stripped(asked.name) or self._last_queue
        if not name:
            raise Refusal(Code.NOT_FOUND, "no previously declared queue")
        return name

    async def _queue_declare(self, asked: Any) -> None:
        queues, name = self.connection.host.queues, _stripped(asked.name)
        if name.startswith(REPLIES):  # whoever is to reply asks whether anybody still waits
            if name != REPLIES and await queues.find(own_name(name)) is None:
                raise not_found("queue", name)
            self.answer(asked, "queue.declare_ok", name=name, consumers=1)
            return
        if asked.passive:
            name = self._queue_name(asked)
            queue = await self._topology.queue(self._who, name, session.to_see(own_name(name)))
        else:
            wanted = declarations.declared_queue(
                name, asked.durable, asked.exclusive, asked.auto_delete, asked.arguments
            )
            queue = await self._topology.declare_queue(self._who, wanted)
            if isinstance(queue, MemoryQueue) and queue.owner is self._who:
                self.connection.own(queue)
        name = self._last_queue = name or queue.declared.name
        if not asked.no_wait or "x-expires" in queue.declared.arguments:
            await self.consuming.until_buried(queue)
            ready = min(await queue.count(is_use=True), _COUNT_MAX)
            self.answer(asked, "queue.declare_ok", name=name, messages=ready, consumers=queues.consumers(queue.key))

    async def _queue_bind(self, asked: Any) -> None:
        await self._bind_queue(asked, is_bound=True)
        self.answer(asked, "queue.bind_ok")

    async def _queue_unbind(self, asked: Any) -> None:
        await self._bind_queue(asked, is_bound=False)
        self.send("queue.unbind_ok")

    def _bind_queue(self, asked: Any, *, is_bound: bool) -> Awaitable[None]:
        if not asked.name and not asked.key:
            asked.key = self._last_queue
        asked.name, asked.source = self._queue_name(asked), _stripped(asked.source)
        return self._topology.bind(self._who, asked, to_queue=True, is_bound=is_bound)

    async def _queue_purge(self, asked: Any) -> None:
        name = self._queue_name(asked)
        queue = await self._topology.queue(self._who, name, session.to_delete(own_name(name)))
        self.answer(asked, "queue.purge_ok", messages=min(await queue.purge(), _COUNT_MAX))

    async def _queue_delete(self, asked: Any) -> None:
        name = self._queue_name(asked)
        left = await self._topology.delete_queue(self._who, name, if_unused=asked.if_unused, if_empty=asked.if_empty)
        self.answer(asked, "queue.delete_ok", messages=min(left, _COUNT_MAX))

    # -- exchanges ---------------------------------------------------------------------------------------------------

    async def _exchange_declare(self, asked: Any) -> None:
        name = _stripped(asked.name)
        if asked.passive:
            await self._topology.expect_exchange(self._who, name)
        else:
            wanted = declarations.declared_exchange(
                name, asked.type, asked.durable, asked.auto_delete, asked.internal, asked.arguments
            )
            await self._topology.declare_exchange(self._who, wanted)
        self.answer(asked, "exchange.declare_ok")

    async def _exchange_delete(self, asked: Any) -> None:
        await self._topology.delete_exchange(self._who, _stripped(asked.name), if_unused=asked.if_unused)
        self.answer(asked, "exchange.delete_ok")

    async def _exchange_bind(self, asked: Any) -> None:
        asked.name, asked.source = _stripped(asked.name), _stripped(asked.source)
        await self._topology.bind(self._who, asked, to_queue=False, is_bound=True)
        self.answer(asked, "exchange.bind_ok")

    async def _exchange_unbind(self, asked: Any) -> None:
        asked.name, asked.source = _stripped(asked.name), _stripped(asked.source)
        await self._topology.bind(self._who, asked, to_queue=False, is_bound=False)
        self.answer(asked, "exchange.unbind_ok")


def closing_fields(refusal: Refusal, method: bytes) -> dict[str, Any]:
    class_id, method_id = struct.unpack(">HH", method.ljust(4, b"\0"))
    return {"code": refusal.code, "text": str(refusal), "class_id": class_id, "method_id": method_id}


def _stripped(name: str) -> str:
    """As RabbitMQ reads names."""
    return _LINE_ENDS.sub("", name)


async def _in_time(waiting: Awaitable[None]) -> None:
    try:
        async with asyncio.timeout(METHOD_S):
            await waiting
    except TimeoutError:
        raise Refusal(Code.CONNECTION_FORCED, f"the cluster has not answered within {METHOD_S:.0f} s") from None
