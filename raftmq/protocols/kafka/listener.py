"""The port for Kafka's clients: frames in, answers out in the order of the requests.

    read a frame ──> begin to answer it (a task) ──> next frame, while there is room
                              └──> answers leave one after the other, in the order in which their requests came

As in Kafka, a request begins once those before it on its connection are answered, and so sees what they have done. Only
records are taken in while others are on their way to the disks: an append to a partition led here is made before its
task waits for anything, so batches that a producer sends without waiting keep their order. A request that cannot be
read ends its connection, and no other.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import structlog

from raftmq.common.auth.audit import client_address
from raftmq.common.auth.callers import by_certificate
from raftmq.errors import RaftmqError
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.grpc_server import ANSWER_BYTES
from raftmq.node.broker.security.identity import address_of
from raftmq.node.net.interceptor import CallCounts, forget_frames
from raftmq.node.net.tcp import StreamListener
from raftmq.node.net.tls_sniffing import origin
from raftmq.node.replica.resources import MemoryBudget, Share
from raftmq.protocols.kafka.api import ApiKey
from raftmq.protocols.kafka.encoding import Malformed
from raftmq.protocols.kafka.frames import FrameReader
from raftmq.protocols.kafka.request_handler import Answering, Handler
from raftmq.protocols.kafka.session import Session

_log = structlog.get_logger(__name__)

IN_FLIGHT_MAX = 128
"""Requests of one connection whose answers have not left. No more are read before."""
HANDSHAKE_S = 10.0
STRANGER_BYTES = 8 * 1024
"""Of a request before its client is known: as much as a login needs."""
NOTED_S = 60.0
"""So long the same reason is not logged again for the same host."""
NOTED_MAX = 1_000
_PRODUCE = ApiKey.PRODUCE.to_bytes(2, "big")


class KafkaListener(StreamListener):
    """`handlers`: by the key of what they answer; other requests end their connection. `tls`: makes the context of new
    connections; None: plain text. `check`: raises Unauthenticated where the login of a connection is over, which ends
    the connection."""

    def __init__(
        self,
        calls: CallDispatcher,
        handlers: Mapping[ApiKey, Handler],
        *,
        max_request_bytes: int,
        connections_max: int,
        budget: MemoryBudget,
        counts: CallCounts,
        tls: Callable[[], ssl.SSLContext] | None,
        check: Callable[[Session], Awaitable[None]],
    ) -> None:
        super().__init__(self._connected, tls, HANDSHAKE_S)
        self._calls = calls
        self.answering = Answering(calls, handlers, check)
        self._max_request_bytes = max_request_bytes
        self.budget = budget
        self._connections_max = connections_max
        self._counts = counts
        self._connections: set[asyncio.Task[None]] = set()
        self._noted: dict[tuple[str, str], float] = {}
        """Hosts with the reason why a connection was closed, and when that was logged."""

    async def close(self, grace_s: float) -> None:
        """Take no more connections, and end those that are open after `grace_s`. Idempotent."""
        self.stop()
        if self._connections:
            await asyncio.wait(set(self._connections), timeout=grace_s)
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if len(self._connections) >= self._connections_max:
            writer.close()
            return
        self._connections.add(task)
        try:
            with suppress(asyncio.CancelledError):  # by ``close``: asyncio would log it as an error
                await _Connection(self, reader, writer).run()
        finally:
            self._connections.discard(task)
            writer.close()

    def session(self, host: str) -> Session:
        return Session(self._calls, self._counts, host)

    def note_end(self, session: Session, reason: str) -> None:
        """Log why a connection was closed, but not again and again: anybody may connect as often as they like."""
        since, key = asyncio.get_running_loop().time(), (session.host, reason)
        if since - self._noted.get(key, -NOTED_S) < NOTED_S:
            return
        self._noted[key] = since
        if len(self._noted) > NOTED_MAX:
            del self._noted[next(iter(self._noted))]
        _log.info("kafka connection closed", client=session.client_id, host=session.host, reason=reason)

    def request_bytes_max(self, session: Session) -> int:
        return self._max_request_bytes if self._calls.admits(session.caller) else STRANGER_BYTES


class _Connection:
    def __init__(self, listener: KafkaListener, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._listener = listener
        self._reader = reader
        self._writer = writer
        host, port, *_ = writer.get_extra_info("peername") or ("?", 0)
        host = address_of(origin(f"ipv4:{host}:{port}"))
        self._session = listener.session(host)
        client_address.set(host)  # for the audit log; the tasks of this connection inherit it
        if (encrypted := writer.get_extra_info("ssl_object")) is not None:
            self._session.caller, self._session.is_encrypted = by_certificate(encrypted.getpeercert()), True
        session = self._session
        self._frames = FrameReader(reader, listener.budget, lambda: listener.request_bytes_max(session))
        self._unanswered: set[asyncio.Task[bytes | None]] = set()
        self._takes_records = False
        """All of `_unanswered` are for records."""
        self._answers: asyncio.Queue[asyncio.Task[bytes | None] | None] = asyncio.Queue(IN_FLIGHT_MAX)

    async def run(self) -> None:
        """Serve the connection until the client leaves, says nothing for long, or sends what is no request."""
        sending = asyncio.create_task(self._send(), name="kafka-answers")
        reading = asyncio.create_task(self._read(), name="kafka-requests")
        try:
            done, _ = await asyncio.wait({sending, reading}, return_when=asyncio.FIRST_COMPLETED)
            if reading in done and reading.exception() is None:
                await asyncio.wait({sending})  # what is under way is still answered
        finally:
            for task in (reading, sending):
                task.cancel()
            while not self._answers.empty():
                if (answer := self._answers.get_nowait()) is not None:
                    answer.cancel()
            for problem in await asyncio.gather(reading, sending, return_exceptions=True):
                if isinstance(problem, Exception):
                    self._report(problem)
                    forget_frames(problem)
                    break

    def _report(self, problem: Exception) -> None:
        if isinstance(problem, OSError | EOFError | TimeoutError):
            return  # the client has left, or the network has
        if isinstance(problem, Malformed | RaftmqError):
            self._listener.note_end(self._session, str(problem))
            return
        _log.error("a kafka request failed with a bug", exc_info=problem)

    async def _read(self) -> None:
        while (arrived := await self._frames.next()) is not None:
            frame, share = arrived
            try:
                await self._wait_for_turn(has_records=frame.startswith(_PRODUCE))
            except BaseException:
                share.end()
                raise
            answer = asyncio.create_task(self._answer(frame, share), name="kafka-request")
            self._unanswered.add(answer)
            answer.add_done_callback(self._unanswered.discard)
            await self._answers.put(answer)
        await self._answers.put(None)

    async def _wait_for_turn(self, *, has_records: bool) -> None:
        if self._unanswered and not (has_records and self._takes_records):
            await asyncio.wait(set(self._unanswered))
        self._takes_records = has_records

    async def _answer(self, frame: bytes, share: Share) -> bytes | None:
        with share:
            return await self._listener.answering.answer(frame, self._session)

    async def _send(self) -> None:
        """Answers that are ready together are written together."""
        ready: list[bytes] = []
        while (answer := await self._answers.get()) is not None:
            if ready and not answer.done():
                await self._write(ready)
            try:
                data = await answer
            except BaseException:
                answer.cancel()
                raise
            if data is not None:
                ready.append(data)
            if ready and (self._answers.empty() or len(ready[-1]) > ANSWER_BYTES):
                await self._write(ready)
        if ready:
            await self._write(ready)

    async def _write(self, ready: list[bytes]) -> None:
        self._writer.write(ready[0] if len(ready) == 1 else b"".join(ready))
        ready.clear()
        await self._writer.drain()
