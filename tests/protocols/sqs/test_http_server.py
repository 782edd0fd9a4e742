"""Which connections are closed when the SQS port is at its connection limit."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

from aiohttp import web

from raftmq.node.scheduling.memory_budget import MemoryBudget
from raftmq.node.scheduling.scheduler import Scheduler
from raftmq.protocols.listener import ConnectionRegistry
from raftmq.protocols.sqs.http_server import HttpServer, SqsConnection

REQUEST = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"


async def test_connection_limit_evicts_silent_connections_but_not_busy_ones() -> None:
    context: Any = SimpleNamespace(is_closing=False, node=SimpleNamespace(scheduler=Scheduler(), budget=MemoryBudget()))
    asked = asyncio.Semaphore(0)
    may_answer = asyncio.Event()
    writers = []

    async def answer(_request: web.BaseRequest, connection: SqsConnection) -> web.Response:
        http.mark_busy(connection)
        asked.release()
        await may_answer.wait()
        return web.Response()

    async def dial(data: bytes) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        writers.append(writer)
        if data:
            writer.write(data)
            await asked.acquire()
        return reader

    http = HttpServer(context, answer, ConnectionRegistry("sqs", 2))
    async with await asyncio.get_running_loop().create_server(http.accept, "127.0.0.1") as server:
        first = await dial(REQUEST)
        silent = await dial(b"")
        second = await dial(REQUEST)
        assert (await silent.read(), await (await dial(b"")).read()) == (b"", b"")
        may_answer.set()
        await http.close(60)
        assert [(await busy.read()).split()[1] for busy in (first, second)] == [b"200", b"200"]
        assert len(http.connections) == 0
        for writer in writers:
            writer.close()
            await writer.wait_closed()
