"""What ``raftmq.node.net.grpc_poller`` relies on, which a new version of gRPC may change."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.extended

PROGRAM = textwrap.dedent(
    """
    import asyncio, os, threading
    from concurrent.futures import ThreadPoolExecutor
    from contextlib import suppress
    from pathlib import Path

    import grpc
    from grpc import aio

    from raftmq.node.net.grpc_poller import keep_polling

    CALLS = 50
    asked = threading.Semaphore(0)

    def sockets():
        return {int(file.name) for file in Path("/proc/self/fd").iterdir() if file.is_socket()}

    def answer(request, context):
        asked.release()
        return request

    def serve():
        server = grpc.server(ThreadPoolExecutor(4))
        handlers = {"Ask": grpc.unary_unary_rpc_method_handler(answer)}
        server.add_registered_method_handlers("test", handlers)
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test", handlers),))
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        return server, port

    def fill(ends):
        for end in ends:
            with suppress(BlockingIOError):
                while True:
                    os.write(end, b"1")

    async def main():
        before = sockets()
        keep_polling()
        pair = sockets() - before
        assert len(pair) == 2, "gRPC wakes the event loop in another way"
        assert not any(os.get_blocking(end) for end in pair), "gRPC's thread waits for the event loop"
        server, port = serve()
        async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            ask = channel.unary_unary("/test/Ask")
            assert await ask(b"first") == b"first"
            calls = [asyncio.ensure_future(ask(b"%d" % number)) for number in range(CALLS)]
            await asyncio.sleep(0)
            fill(pair)
            for _ in range(CALLS + 1):
                assert asked.acquire(timeout=60)  # the loop stands still meanwhile
            assert await asyncio.gather(*calls) == [b"%d" % number for number in range(CALLS)]
        server.stop(None).wait()

    asyncio.run(main())
    """
)


def test_grpc_poller_thread_neither_blocks_on_the_loop_nor_loses_events() -> None:
    """This runs in its own process, because gRPC creates its socket pair only once."""
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
