"""Relays TCP ports, as a container engine or a load balancer publishes them. The argument maps addresses as JSON."""

import asyncio
import json
import sys
from contextlib import closing, suppress
from functools import partial


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError), closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()


async def _relay(target: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError), closing(writer):
        far_reader, far_writer = await asyncio.open_connection(*target.split(":"))
        await asyncio.gather(_copy(reader, far_writer), _copy(far_reader, writer))


async def main() -> None:
    routes = json.loads(sys.argv[1])
    servers = [await asyncio.start_server(partial(_relay, to), *source.split(":")) for source, to in routes.items()]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(main())
