"""Kafka connections, with pipelined requests and responses in request order.

    read a frame ──> start a task for it ──> read the next frame, up to `IN_FLIGHT_MAX`
                          └──> responses are written in the order of their requests

As in Kafka, a request starts when the earlier ones on its connection have completed, so it sees their effects. Only
Produce requests overlap. They pass the login check in order, and ``append_order`` keeps each partition's batches in
order from there on. A Fetch with nothing before it needs no task, which matters because idle consumers keep sending
them. A malformed request closes only its own connection.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial

import structlog

from raftmq.common.auth.audit import client_address
from raftmq.errors import RaftmqError
from raftmq.node.client_context import NodeAccess
from raftmq.node.net.interceptor import CallCounts, drop_tracebacks
from raftmq.node.scheduling.memory_budget import MemoryBudget, Purpose, Reservation
from raftmq.node.scheduling.scheduler import Flow, WorkClass, is_budget_exhausted, pause, switch_work_class
from raftmq.node.scheduling.transfers import Transfer
from raftmq.protocols.connection_stats import TransportActivity
from raftmq.protocols.kafka.request_handler import Encoded, Handler, RequestHandler, reject_oversized_produce
from raftmq.protocols.kafka.session import KafkaSession
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.encoding import Malformed
from raftmq.protocols.kafka.wire.errors import CloseConnection
from raftmq.protocols.kafka.wire.frames import CHUNK_BYTES, FrameReader, ProduceTooLarge
from raftmq.protocols.kafka.wire.oversized_produce import skim_produce
from raftmq.protocols.listener import UNAUTHENTICATED_BYTES, ConnectionRegistry, FrontEnd, peer_of
from raftmq.protocols.log_limiter import LogLimiter
from raftmq.protocols.sasl import OAUTHBEARER

_log = structlog.get_logger(__name__)

REQUEST_SHARE = 16
"""A request may take the memory limit divided by this, because handling it makes up to five copies."""
REQUEST_BYTES_MIN = 9 * 1024 * 1024
"""The memory limit always allows this size, which has room for the largest batch."""
IN_FLIGHT_MAX = 128
"""The maximum number of requests per connection whose responses are unsent. Reading pauses at this limit."""
TOKEN_REQUEST_BYTES_MAX = 512 * 1024
"""The size limit of a request with a token, as in Kafka. It exceeds that of tokens, so that a client with too large a
token gets an error instead of a closed connection, which it would retry."""
TOGETHER_BYTES = 1024 * 1024
"""A larger response is written at once, instead of together with those that follow it."""
_PRODUCE, _FETCH = (key.to_bytes(2, "big") for key in (ApiKey.PRODUCE, ApiKey.FETCH))
_RELEASING = frozenset(
    key.to_bytes(2, "big")
    for key in (
        ApiKey.HEARTBEAT,
        ApiKey.CONSUMER_GROUP_HEARTBEAT,
        ApiKey.SHARE_GROUP_HEARTBEAT,
        ApiKey.JOIN_GROUP,
        ApiKey.SYNC_GROUP,
        ApiKey.LEAVE_GROUP,
        ApiKey.OFFSET_COMMIT,
        ApiKey.TXN_OFFSET_COMMIT,
        ApiKey.END_TXN,
        ApiKey.SHARE_ACKNOWLEDGE,
    )
)
"""The requests that go before new work on a busy node, like the reading of requests and the writing of responses."""


class KafkaServer(FrontEnd):
    """Serves Kafka connections with a table of handlers. A request without a handler closes its connection.

    `check` runs before each request, and raises Unauthenticated if the connection's login has expired.
    """

    def __init__(
        self,
        node: NodeAccess,
        handlers: Mapping[ApiKey, Handler],
        *,
        max_request_bytes: int,
        connections_max: int,
        budget: MemoryBudget,
        counts: CallCounts,
        check: Callable[[KafkaSession], Awaitable[None]],
    ) -> None:
        self.connections: ConnectionRegistry[_Connection] = ConnectionRegistry("kafka", connections_max)
        self.request_handler = RequestHandler(handlers, check)
        self.budget = budget
        self._node = node
        self._call_counts = counts
        self._max_request_bytes = max_request_bytes
        self._log_limiter = LogLimiter()

    def accept(self) -> asyncio.BaseProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(limit=CHUNK_BYTES), self._on_connection)

    async def close(self, grace_s: float) -> None:
        if self.connections:
            await asyncio.wait({connection.task for connection in self.connections}, timeout=grace_s)
        tasks = [connection.task for connection in self.connections]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _on_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = peer_of(writer.transport)
        session = KafkaSession(self._node, self._call_counts, peer.host, peer.caller)
        session.accepts_passwords = peer.accepts_passwords
        client_address.set(peer.host)  # for the audit log; the tasks of this connection inherit it
        connection = _Connection(self, session, reader, writer)
        try:
            if self.connections.admit(connection, peer.host):
                with suppress(asyncio.CancelledError):  # by ``close``: asyncio would log it as an error
                    await connection.run()
        finally:
            self.connections.discard(connection)
            session.close()
            writer.close()

    def log_closed(self, session: KafkaSession, reason: str) -> None:
        """Log why a connection was closed, at most once a minute for each host and reason."""
        if self._log_limiter.should_log(session.host, reason):
            _log.info("kafka connection closed", client=session.client_id, host=session.host, reason=reason)

    def request_bytes_max(self, session: KafkaSession) -> int:
        if session.is_admitted:
            return min(self._max_request_bytes, max(self.budget.capacity // REQUEST_SHARE, REQUEST_BYTES_MIN))
        return TOKEN_REQUEST_BYTES_MAX if session.mechanism == OAUTHBEARER else UNAUTHENTICATED_BYTES


class _Connection:
    """One client's connection. It is created in the task that serves it."""

    def __init__(
        self, server: KafkaServer, session: KafkaSession, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self._server = server
        self._session = session
        self._writer = writer
        self.activity = session.activity = TransportActivity(
            "kafka", writer.transport, self._disconnect, lambda: (session.caller.name, session.client_id)
        )
        self._flow = session.flow = Flow(session.node.scheduler, session.quota_principal, self.activity.label)
        arrival = Transfer(self.activity.received_bytes, self.abort)
        self._frame_reader = FrameReader(
            reader, server.budget, self._flow, lambda: server.request_bytes_max(session), arrival
        )
        self._in_flight: set[asyncio.Task[Encoded | None]] = set()
        self._has_only_produce_in_flight = False
        """Whether all requests in flight are Produce requests."""
        self._responses: asyncio.Queue[asyncio.Task[Encoded | None] | None] = asyncio.Queue(IN_FLIGHT_MAX)
        self._unsent_response_count = 0
        """The number of responses that are queued, or that the sender has not finished with."""

    def abort(self) -> None:
        self._writer.transport.abort()

    def _disconnect(self, _reason: str) -> None:
        """Close the connection, and cancel its requests, which may be long polls."""
        self.abort()
        self.task.cancel()

    async def run(self) -> None:
        """Serve the connection until the client disconnects, stays idle for too long or sends a malformed request."""
        sending = asyncio.create_task(
            self._flow.task(self._send_responses_in_order(), WorkClass.RELEASING), name="kafka-answers"
        )
        reading = asyncio.create_task(self._flow.task(self._read(), WorkClass.RELEASING), name="kafka-requests")
        try:
            done, _ = await asyncio.wait({sending, reading}, return_when=asyncio.FIRST_COMPLETED)
            if reading in done and reading.exception() is None:
                await asyncio.wait({sending})  # requests in flight still get their responses
        finally:
            for task in (reading, sending, *self._in_flight):
                task.cancel()
            self._frame_reader.close()
            while not self._responses.empty():
                if (response := self._responses.get_nowait()) is not None:
                    response.cancel()  # so that asyncio does not log the error of one that has failed
            for problem in await asyncio.gather(reading, sending, return_exceptions=True):
                if isinstance(problem, Exception):
                    self._log_failure(problem)
                    drop_tracebacks(problem)
                    break

    def _log_failure(self, problem: Exception) -> None:
        if isinstance(problem, OSError | EOFError | TimeoutError):
            return  # the client disconnected, or the network failed
        if isinstance(problem, Malformed | CloseConnection | RaftmqError):
            self._server.log_closed(self._session, str(problem))
            return
        _log.error("a kafka request failed with a bug", exc_info=problem)

    async def _read(self) -> None:
        while True:
            try:
                return await self._read_requests()
            except ProduceTooLarge as error:
                if not self._session.is_admitted:
                    raise
                request = await skim_produce(self._frame_reader.read_some, error.size)
                reason = f"{error} (limits.kafka_request_bytes, or a sixteenth of the node's memory)"
                await self._queue_response(asyncio.create_task(reject_oversized_produce(request, reason)))

    async def _read_requests(self) -> None:
        blocked_writes = self._session.node.blocked_writes
        while (arrived := await self._frame_reader.next()) is not None:
            frame, memory = arrived
            if not self._unsent_response_count and frame.startswith(_FETCH):
                await self._handle_fetch_inline(frame, memory)
            else:
                await self._start_request_task(frame, memory)
            del arrived, frame  # the next request may be a long time in coming
            if self._frame_reader.has_buffered_bytes and is_budget_exhausted():
                await pause()
            while self._in_flight and self._flow.blocked_bytes and blocked_writes.should_pause(self._flow):
                await asyncio.wait(self._in_flight, return_when=asyncio.FIRST_COMPLETED)
        await self._responses.put(None)

    async def _handle_fetch_inline(self, frame: bytes, memory: Reservation) -> None:
        with memory:
            await switch_work_class(WorkClass.NEW)
            data = await self._server.request_handler.handle(frame, self._session)
        if data is not None:
            await self._write(data)
        await switch_work_class(WorkClass.RELEASING)

    async def _start_request_task(self, frame: bytes, memory: Reservation) -> None:
        try:
            await self._wait_for_earlier_requests(has_records=frame.startswith(_PRODUCE))
        except BaseException:
            memory.release()
            raise
        work_class = WorkClass.RELEASING if frame[:2] in _RELEASING else WorkClass.NEW
        handling = self._server.request_handler.handle(frame, self._session)
        response = asyncio.create_task(self._flow.task(handling, work_class), name="kafka-request")
        self._in_flight.add(response)
        response.add_done_callback(partial(self._on_response_done, memory))
        await self._queue_response(response)

    async def _queue_response(self, response: asyncio.Task[Encoded | None]) -> None:
        self._unsent_response_count += 1
        try:
            await self._responses.put(response)
        except BaseException:
            response.cancel()
            raise

    def _on_response_done(self, memory: Reservation, response: asyncio.Task[Encoded | None]) -> None:
        self._in_flight.discard(response)
        memory.release()

    async def _wait_for_earlier_requests(self, *, has_records: bool) -> None:
        if self._in_flight and not (has_records and self._has_only_produce_in_flight):
            await asyncio.wait(set(self._in_flight))
        self._has_only_produce_in_flight = has_records

    async def _send_responses_in_order(self) -> None:
        """Write the responses in order, combining those that are ready together."""
        ready: list[bytes] = []
        while (response := await self._responses.get()) is not None:
            if ready and not response.done():
                await self._flush(ready)
            try:
                data = await response
            except BaseException:
                response.cancel()
                raise
            if isinstance(data, list):
                data[:0] = ready
                ready.clear()
                await self._write(data)
            elif data is not None:
                ready.append(data)
            if ready and (self._responses.empty() or len(ready[-1]) > TOGETHER_BYTES):
                await self._flush(ready)
            self._unsent_response_count -= 1
            del response, data  # the next response may be a long time in coming
        if ready:
            await self._flush(ready)

    async def _flush(self, ready: list[bytes]) -> None:
        data = b"".join(ready)
        ready.clear()
        await self._write(data)

    async def _write(self, data: Encoded) -> None:
        """Send a response. A list is emptied, so that no waiting or failed caller keeps what is no longer reserved."""
        try:
            if self._writer.is_closing():  # uvloop would raise RuntimeError, which counts as a bug
                raise ConnectionResetError("the client has disconnected")
            if isinstance(data, list):
                self._writer.writelines(data)
            else:
                self._writer.write(data)
            if self._writer.transport.get_write_buffer_size():
                with Reservation(self._server.budget, Purpose.RESPONSES) as memory:
                    memory.resize(sum(map(len, data)) if isinstance(data, list) else len(data))
                    memory.transfer = Transfer(self.activity.sent_bytes, self.abort)
                    await self._writer.drain()
        finally:
            if isinstance(data, list):
                data.clear()
