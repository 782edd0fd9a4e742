"""Simulates a stream with one request, whose responses reach the client as soon as the node sends them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

from raftmq.common import grpc_status
from raftmq.errors import RaftmqError
from raftmq.testing.sim.world.node import NodeProcess


class ResponseStream:
    """The node's end of the stream. The client fetches each response with a call over the simulated network."""

    def __init__(self, method: str, request: bytes) -> None:
        self._method = method
        self._request = request
        self._results: asyncio.Queue[bytes | RaftmqError] = asyncio.Queue()
        self._handler: tuple[NodeProcess, asyncio.Task[None]] | None = None
        self._is_reset = False

    async def next_response(self, target: NodeProcess) -> bytes:
        """Return the next response, or b"" at the end. The first call starts the handler. Raises RaftmqError."""
        if self._is_reset or (self._handler is not None and self._handler[0] is not target):
            raise grpc_status.decode("UNAVAILABLE", "the stream was reset", ())
        self._handler = self._handler or (target, target.loop.create_task(self._run(target)))
        result = await self._results.get()
        if isinstance(result, RaftmqError):
            raise result
        return result

    def reset(self) -> None:
        """Cancel the handler, if it is still running."""
        self._is_reset = True
        if self._handler is not None and not self._handler[1].done():
            self._handler[0].post(self._handler[1].cancel)

    async def _run(self, process: NodeProcess) -> None:
        async def requests() -> AsyncIterator[bytes]:
            yield self._request

        try:
            await process.serve_bidirectional_stream(self._method, requests(), self._results.put)
        except RaftmqError as error:
            self._results.put_nowait(error)
        except Exception as bug:  # noqa: BLE001  an unhandled error in a stream's handler fails the run
            process.loop.failures.append(bug)
        else:
            self._results.put_nowait(b"")
