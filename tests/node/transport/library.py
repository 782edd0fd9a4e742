"""A peer that uses the grpcio library."""

from __future__ import annotations

import asyncio

import grpc
from grpc import aio

from raftmq.common import grpc_status
from raftmq.errors import OffsetOutOfRange, Outcome
from raftmq.internal.v1 import peer_pb2
from raftmq.node.transport.codec import decode_frame, parse_frame
from raftmq.node.transport.peer_stream import BOOT_METADATA, SOURCE_PORT_METADATA
from raftmq.node.transport.wire.grpc_call import MAX_MESSAGE_BYTES

from .nodes import Recorder, info, replica

OPTIONS = (
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.keepalive_time_ms", 300),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.so_reuseport", 0),
)
REJECTION = OffsetOutOfRange("100 % too far: häkeln", field="offset", outcome=Outcome.APPLIED, metadata={"next": "4"})


class GrpcioServer:
    """Node 2, with boot count 7. It echoes forwarded requests, except for "refuse" and "hang"."""

    def __init__(self, credentials: grpc.ServerCredentials | None = None) -> None:
        self.recorder = Recorder()
        self.reads = asyncio.Event()
        self.reads.set()
        self.hangs = asyncio.Event()
        self.given_up = asyncio.Event()
        self.parts: list[peer_pb2.SnapshotPart] = []
        self.server = aio.server(options=OPTIONS)
        handlers = {
            "Send": grpc.stream_stream_rpc_method_handler(self._send),
            "Forward": grpc.unary_unary_rpc_method_handler(self._forward),
            "FetchSnapshot": grpc.unary_stream_rpc_method_handler(self._fetch),
        }
        self.server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler("raftmq.internal.v1.Peer", handlers),)
        )
        at = "127.0.0.1:0"
        self.port = self.server.add_secure_port(at, credentials) if credentials else self.server.add_insecure_port(at)

    async def _send(self, messages, context):
        if parse_frame(await anext(messages)).hello.to_node != 2:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this is node 2")
        await context.send_initial_metadata(
            ((BOOT_METADATA, "7"), (SOURCE_PORT_METADATA, context.peer().rpartition(":")[2]))
        )
        async for message in messages:
            if not message:
                yield b""  # the acknowledgement of a keepalive
                continue
            decoded = decode_frame(parse_frame(message), replica(1), replica(2))
            assert not decoded.faults
            self.recorder.on_frame(info(1), decoded.frame)
            await self.reads.wait()

    async def _forward(self, message, context):
        asked = peer_pb2.ForwardRequest.FromString(message).request
        if asked == b"refuse":
            error = grpc_status.encode(REJECTION)
            await context.abort(grpc.StatusCode[error.code], error.message, error.trailers)
        if asked == b"hang":
            self.hangs.set()
            try:
                await asyncio.Event().wait()
            finally:
                self.given_up.set()
        return peer_pb2.ForwardResponse(response=asked).SerializeToString()

    async def _fetch(self, _message, _context):
        for part in self.parts:
            yield part.SerializeToString()
