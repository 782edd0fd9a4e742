"""Speaks the JSON protocol of SQS over HTTP/1.1, with unsigned requests."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Sequence
from itertools import cycle
from typing import Any

from raftmq.protocols.sqs.attributes import ACCOUNT
from raftmq.testing.load.connections.base import Address, LoadConnection, Queue, Rejected, TrafficCounts, User

BATCH_MAX = 10
_WAIT_S = 5
_CONTENT_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)
_RESPONSE = 0


class SqsConnection(LoadConnection):
    is_pipelined = False

    def __init__(self, address: Address, user: User, tally: TrafficCounts) -> None:
        super().__init__(address, user, tally)
        self._request_lock = asyncio.Lock()

    @property
    def has_room(self) -> bool:
        return not self._request_lock.locked()

    async def handshake(self) -> None:
        """Do nothing, because HTTP has no handshake."""

    async def create(self, name: str) -> None:
        await self._call("CreateQueue", QueueName=name)

    async def send(self, queue: Queue, values: Sequence[bytes], *, compress: bool = False) -> None:
        entries = [{"Id": str(number), "MessageBody": value.decode()} for number, value in enumerate(values)]
        response = await self._call("SendMessageBatch", QueueUrl=self._queue_url(queue), Entries=entries)
        if failed := response.get("Failed"):
            raise Rejected(failed[0])

    async def consume(self, queues: Sequence[Queue], offsets: dict[Queue, int], *, decode: bool) -> None:
        for queue in cycle(queues):
            if handles := await self._receive(queue):
                entries = [{"Id": str(number), "ReceiptHandle": handle} for number, handle in enumerate(handles)]
                await self._call("DeleteMessageBatch", QueueUrl=self._queue_url(queue), Entries=entries)

    async def request_backlog(self, queues: Sequence[Queue]) -> None:
        for queue in queues:
            self._request("ReceiveMessage", QueueUrl=self._queue_url(queue), MaxNumberOfMessages=BATCH_MAX)

    async def hold(self, queue: Queue, until: float) -> None:
        while True:
            await self._receive(queue, VisibilityTimeout=max(1, round(until - time.monotonic())))

    async def _receive(self, queue: Queue, **options: int) -> list[str]:
        """Return the receipt handles of the next messages."""
        response = await self._call(
            "ReceiveMessage",
            QueueUrl=self._queue_url(queue),
            MaxNumberOfMessages=BATCH_MAX,
            WaitTimeSeconds=_WAIT_S,
            **options,
        )
        messages = response.get("Messages", ())
        for message in messages:
            self._tally.note_delivery(message["Body"].encode())
        return [message["ReceiptHandle"] for message in messages]

    def _queue_url(self, queue: Queue) -> str:
        return f"http://{self.address.host}:{self.address.port}/{ACCOUNT}/{queue.name}"

    async def _call(self, action: str, **parameters: object) -> Any:
        async with self._request_lock:
            self._request(action, **parameters)
            return json.loads(await self._expect_response(_RESPONSE))

    def _request(self, action: str, **parameters: object) -> None:
        body = json.dumps(parameters)
        self._write(
            f"POST / HTTP/1.1\r\nHost: {self.address.host}:{self.address.port}\r\nX-Amz-Target: AmazonSQS.{action}\r\n"
            f"Content-Type: application/x-amz-json-1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )

    def _parse_frames(self, data: bytearray) -> int:
        at = 0
        while (head_end := data.find(b"\r\n\r\n", at)) >= 0:
            head = bytes(data[at:head_end])
            length = _CONTENT_LENGTH.search(head)
            if (end := head_end + 4 + (int(length[1]) if length else 0)) > len(data):
                break
            body = bytes(data[head_end + 4 : end])
            self._resolve_response(_RESPONSE, body if head.startswith(b"HTTP/1.1 200") else Rejected(body.decode()))
            at = end
        return at
