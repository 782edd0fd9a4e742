"""A real node's SQS listener answers malformed requests and greedy clients with a sender error, and keeps running."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.protocols.sqs.operations import OPERATIONS
from tests.protocols.sqs.speaker import Refused, arn, redrive, refused, sqs_json_client
from tests.support.hostile.sqs import MIB, node

__all__ = ["node"]  # fixtures

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

JUNK = (None, True, -1, 2**70, 1.5, "", "\ud800", "x" * 300, [[]], {"\ud800": {}})


def junk_variants(value: Any) -> Iterator[Any]:
    """`value`, with each of its parts in turn replaced by each piece of junk."""
    for key, part in value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ():
        for other in (*JUNK, *junk_variants(part)):
            copy = value.copy()
            copy[key] = other
            yield copy


def good_requests(handle: str) -> dict[str, dict[str, Any]]:
    """Return a valid request for each operation, with every parameter that the listener reads."""
    queue = {"QueueUrl": "q"}
    line = {"QueueUrl": "line.fifo"}
    source = {"SourceArn": arn("dead")}
    text = {"DataType": "String", "StringValue": "x"}
    page = {"MaxResults": 1, "NextToken": "YQ=="}
    message = {
        "MessageBody": "x", "DelaySeconds": 0, "MessageGroupId": "g", "MessageDeduplicationId": "d",
        "MessageAttributes": {"a": {"DataType": "Binary", "BinaryValue": "YQ=="}},
        "MessageSystemAttributes": {"AWSTraceHeader": text},
    }  # fmt: skip
    hidden = {"ReceiptHandle": handle, "VisibilityTimeout": 60}
    return {
        "CreateQueue": {"QueueName": "q", "Attributes": {"RedrivePolicy": redrive("dead", 9)}, "tags": {"a": "b"}},
        "GetQueueUrl": {"QueueName": "q"},
        "ListQueues": {"QueueNamePrefix": "q", **page},
        "ListDeadLetterSourceQueues": queue | page,
        "GetQueueAttributes": queue | {"AttributeNames": ["All"]},
        "SetQueueAttributes": queue | {"Attributes": {"Policy": "{}"}},
        "ListQueueTags": queue,
        "TagQueue": queue | {"Tags": {"a": "b"}},
        "UntagQueue": queue | {"TagKeys": ["a"]},
        "SendMessage": line | message,
        "SendMessageBatch": line | {"Entries": [{"Id": "a", **message}]},
        "ReceiveMessage": line | {
            "MaxNumberOfMessages": 1, "WaitTimeSeconds": 0, "VisibilityTimeout": 0, "ReceiveRequestAttemptId": "a",
            "AttributeNames": ["All"], "MessageAttributeNames": ["All"], "MessageSystemAttributeNames": ["All"],
        },
        "ChangeMessageVisibility": queue | hidden,
        "ChangeMessageVisibilityBatch": queue | {"Entries": [{"Id": "a", **hidden}]},
        "DeleteMessage": queue | {"ReceiptHandle": handle},
        "DeleteMessageBatch": queue | {"Entries": [{"Id": "a", "ReceiptHandle": handle}]},
        "StartMessageMoveTask": source | {"DestinationArn": arn("q"), "MaxNumberOfMessagesPerSecond": 1},
        "ListMessageMoveTasks": source | {"MaxResults": 1},
        "CancelMessageMoveTask": {"TaskHandle": "e30="},
        "AddPermission": queue,
        "RemovePermission": queue,
        "PurgeQueue": queue,
        "DeleteQueue": queue,
    }  # fmt: skip


async def test_junk_in_any_sqs_parameter_causes_no_server_error(node: LocalCluster) -> None:
    async with sqs_json_client(node) as sqs:
        await sqs.create("line.fifo")
        await sqs.send(await sqs.create("q", RedrivePolicy=redrive(await sqs.create("dead"), 9)), "x")
        requests = good_requests((await sqs.receive("q", VisibilityTimeout=3_600))[0]["ReceiptHandle"])
        assert requests.keys() == OPERATIONS.keys()
        wrong = []
        never_good = set(requests)
        for operation, good in requests.items():
            for request in (good, *junk_variants(good)):
                try:
                    await sqs.post(operation, json.dumps(request).encode())
                    never_good.discard(operation)
                except Refused as error:
                    if error.status >= 500 or len(error.text) > 500:
                        wrong.append((operation, request, error))
    assert (wrong, never_good) == ([], {"AddPermission", "RemovePermission", "CancelMessageMoveTask"})


@pytest.mark.parametrize(
    "body",
    [
        b"[]",
        b"{",
        b'{"a":"\xff"}',
        b'{"a":' + b"[" * 3_000,
        b'{"a":%b}' % (b"9" * 9_999),
        b'{"a":[%b0]}' % (b"{}," * MIB),
    ],
    ids=["a list", "cut short", "no UTF-8", "deep", "a long number", "a million values"],
)
async def test_malformed_sqs_json_body_fails_with_serialization_exception(node: LocalCluster, body: bytes) -> None:
    async with sqs_json_client(node) as sqs:
        assert await refused(sqs.post("ListQueues", body)) == "SerializationException"


@asynccontextmanager
async def sent(node: LocalCluster, data: bytes) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    reader, writer = await asyncio.open_connection("127.0.0.1", node.config.nodes[0].sqs_port)
    writer.write(data)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()
        with suppress(OSError):
            await writer.wait_closed()


def head(*lines: str, target: str = "AmazonSQS.ListQueues") -> bytes:
    return "\r\n".join(("POST / HTTP/1.1", "Host: localhost", f"X-Amz-Target: {target}", *lines, "\r\n")).encode()


HEADS = {
    "no HTTP": (b"AMQP\0\0\x09\x01\r\n\r\n", 400),
    "a header without end": (head("A: " + "a" * 9_000), 400),
    "many headers": (head(*(f"A{number}: a" for number in range(100))), 400),
    "another service": (head(target="DynamoDB_20120810.ListTables"), 400),
    "a page in a browser": (head("Origin: null"), 403),
    "a terabyte": (head(f"Content-Length: {2**40}"), 413),
    "chunks without end": (head("Transfer-Encoding: chunked") + b"600000\r\n" + bytes(6 * MIB), 413),
    "a compressed body": (head("Content-Encoding: deflate", "Content-Length: 4") + b"\xab\xae\5\0", 400),
    "one who asks first": (head("Expect: 100-continue", "Content-Length: 2"), 100),
}


@pytest.mark.parametrize("what", HEADS)
async def test_sqs_listener_answers_unusual_http_requests_with_the_right_status(node: LocalCluster, what: str) -> None:
    data, status = HEADS[what]
    async with sent(node, data) as (reader, _):
        assert int((await reader.readline()).split()[1]) == status


async def test_incomplete_sqs_uploads_do_not_delay_small_requests_and_free_their_memory(node: LocalCluster) -> None:
    async with sqs_json_client(node) as sqs:
        async with sent(node, head(f"Content-Length: {4 * MIB}") + bytes(MIB)) as (_, writer):
            await writer.drain()
            await sqs.ask("ListQueues")
            large = asyncio.create_task(sqs.post("ListQueues", b"{}" + b" " * (4 * MIB)))
            small = await sqs.ask("ListQueues")
        assert await large == small
