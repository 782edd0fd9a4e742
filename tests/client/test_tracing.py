"""Tests OpenTelemetry spans and context propagation from the producer of a record to its consumer."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

pytest.importorskip("opentelemetry.sdk", reason="it is in the extra test")
from opentelemetry import baggage, trace
from opentelemetry.context import attach, detach
from opentelemetry.trace import SpanKind, StatusCode

import raftmq
from raftmq.client import Client, NewRecord, tracing
from raftmq.client.blocking import BlockingClient
from raftmq.client.producing.producer import Producer
from raftmq.client.queues.message import QueueMessage
from raftmq.client.queues.traced import TracedWorker
from raftmq.client.queues.worker import QueueWorker
from raftmq.core.records.batch import decode_records
from raftmq.v1 import queue_pb2, types_pb2
from tests.support.client.blocking import program
from tests.support.client.cluster import Cluster
from tests.support.client.leases import Partition
from tests.support.client.tracing import Spans, name, parent, spans

pytestmark = pytest.mark.extended

__all__ = ["spans"]  # fixtures

OWN = ("traceparent", b"00-0123456789abcdef0123456789abcdef-0123456789abcdef-01")


async def read(client: Client, topic: str) -> list[raftmq.ConsumedRecord]:
    async with client.consumer(topic, start="earliest", until="high_watermark") as consumer:
        return [record async for record in consumer]


async def test_trace_and_baggage_propagate_from_producer_to_consumer(
    cluster: Cluster, client: Client, spans: Spans
) -> None:
    cluster.create("orders")
    cluster.create("invoices")
    with spans.tracer.start_as_current_span("checkout") as checkout:
        token = attach(baggage.set_baggage("customer", "7"))
        async with client.producer("orders") as producer:
            await producer.send(b"a", key=b"k")
        detach(token)
    async with (
        client.producer("invoices") as producer,
        client.consumer("orders", start="earliest", until="high_watermark") as consumer,
    ):
        async for record in consumer:
            with consumer.processing(record):
                assert baggage.get_baggage("customer") == "7"
                await producer.send(b"b")
    [invoice] = await read(client, "invoices")

    send = spans.one("send orders")
    receive = spans.one("receive orders")
    process = spans.one("process orders")
    answer = spans.one("send invoices")
    assert [span.parent.span_id for span in (send, process, answer)] == [
        span.get_span_context().span_id for span in (checkout, send, process)
    ]
    assert parent(record.headers) == name(send)
    assert parent(invoice.headers) == name(answer)
    assert [span.kind for span in (send, receive, process)] == [SpanKind.PRODUCER, SpanKind.CLIENT, SpanKind.CONSUMER]
    assert [link.context.span_id for link in receive.links] == [send.context.span_id]
    assert dict(send.attributes) == dict(process.attributes) | {
        "messaging.operation.name": "send", "messaging.operation.type": "send",
    }  # fmt: skip
    assert dict(send.attributes) == {
        "messaging.system": "raftmq", "messaging.system.name": "raftmq",
        "messaging.operation.name": "send", "messaging.operation.type": "send",
        "messaging.destination.name": "orders", "messaging.destination.partition.id": "0",
        "messaging.message.id": "orders/0@0", "messaging.raftmq.message.offset": 0,
    }  # fmt: skip


async def test_records_sent_in_one_span_share_their_trace_headers(
    cluster: Cluster, client: Client, spans: Spans
) -> None:
    cluster.create("orders")
    async with client.producer("orders") as producer:
        with spans.tracer.start_as_current_span("import"):
            receipts = [await producer.enqueue(b"%d" % number) for number in range(10)]
            receipts.append(producer.send_nowait(b"10"))
            await asyncio.gather(*receipts)
        await asyncio.gather(producer.send(b"alone"), producer.send(b"too"))
        await producer.send_batch([NewRecord(b"x"), NewRecord(b"y")])
    records = await read(client, "orders")
    assert len({record.headers for record in records[:11]}) == 1
    assert len({parent(record.headers)[:32] for record in records}) == 4, "what has nothing in common shares no trace"
    assert [span.attributes.get("messaging.batch.message_count") for span in spans.named("send orders")] == [
        11, None, None, 2,
    ]  # fmt: skip


async def test_application_traceparent_header_is_not_overwritten(
    cluster: Cluster, client: Client, spans: Spans
) -> None:
    cluster.create("orders")
    async with client.producer("orders") as producer:
        await producer.send(b"a", headers=[OWN])
        await producer.send_batch([NewRecord(b"b", headers=[OWN]), NewRecord(b"c", headers=[("x", b"y")])])
    first, second, third = await read(client, "orders")
    assert first.headers == second.headers == (OWN,)
    assert [header for header, _ in third.headers] == ["x", "traceparent"]


async def test_trace_header_is_omitted_if_the_record_would_be_too_large(
    cluster: Cluster, client: Client, spans: Spans
) -> None:
    cluster.create("orders")
    cluster.alter("orders", max_batch_bytes=1_024)
    async with client.producer("orders") as producer:
        await producer.send(bytes(864))
        with pytest.raises(raftmq.MessageTooLarge):
            await producer.send(bytes(1_024))
    [record] = await read(client, "orders")
    assert record.headers == ()
    assert [span.status.status_code for span in spans.named("send orders")] == [StatusCode.UNSET, StatusCode.ERROR]
    assert spans.named("send orders")[1].attributes["error.type"] == "MESSAGE_TOO_LARGE"  # type: ignore[index]


async def test_send_with_a_message_id_adds_no_trace_header_so_that_retries_are_deduplicated(
    cluster: Cluster, client: Client, spans: Spans
) -> None:
    cluster.create("orders")
    for _ in range(2):
        with spans.tracer.start_as_current_span("attempt"):
            [receipt] = await client.send_once("orders", [NewRecord(b"a")], message_id="order-7")
    assert receipt.duplicate
    [record] = await read(client, "orders")
    assert record.headers == ()
    assert [span.kind for span in spans.named("send orders")] == [SpanKind.CLIENT] * 2


async def test_publish_through_an_exchange_propagates_the_trace(cluster: Cluster, client: Client, spans: Spans) -> None:
    cluster.create("a")
    await client.exchanges.declare("events", "fanout")
    await client.exchanges.bind("events", topic="a")
    await client.publish("events", b"1")
    [record] = await read(client, "a")
    assert parent(record.headers) == name(spans.one("send events"))


async def test_a_request_and_its_reply_belong_to_one_trace(cluster: Cluster, client: Client, spans: Spans) -> None:
    cluster.create("questions")
    cluster.create("answers")

    async def answer() -> None:
        async with client.consumer("questions", start="earliest") as consumer:
            request = await anext(consumer)
            with consumer.processing(request):
                await client.reply(request, b"42")

    with spans.tracer.start_as_current_span("ask") as asking:
        answering = asyncio.create_task(answer())
        reply = await client.request(b"?", topic="questions", reply_to="answers")
        await answering
    assert parent(reply.headers) == name(spans.one("process questions"))
    assert parent(reply.headers)[:32] == name(asking)[:32]


async def test_records_posted_by_the_blocking_producer_carry_the_calling_threads_trace_context(
    cluster: Cluster, spans: Spans
) -> None:
    cluster.create("orders")

    def work(client: BlockingClient) -> list[tuple[str, str]]:
        sent = []
        with client.producer("orders") as producer:
            for number in range(3):
                with spans.tracer.start_as_current_span(f"order {number}") as span:
                    producer.post(b"%d" % number)
                    sent.append(name(span)[:32])
        with client.consumer("orders", start="earliest", until="high_watermark") as consumer:
            for record in consumer:
                with consumer.processing(record):
                    assert name(trace.get_current_span())[:32] == sent[record.offset]
            assert record.offset == 2
        return []

    await program(cluster, work)
    assert len(spans.named("process orders")) == 3


class Queue(Partition):
    """A partition whose messages were all sent in one trace."""

    async def _receive(self, request: queue_pb2.ReceiveRequest) -> queue_pb2.ReceiveResponse:
        answer = await super()._receive(request)
        for message in answer.messages:
            message.record.headers.append(types_pb2.Header(name=OWN[0], value=OWN[1]))
        return answer

    def worker(self, prefetch: int | None = None, lease_ms: int | None = None) -> QueueWorker:
        plain = super().worker(prefetch, lease_ms)
        return TracedWorker(plain._router, plain.topic, plain.group, plain._settings, plain._open_objects)


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_handler_runs_within_the_trace_of_its_message(spans: Spans, is_async: bool) -> None:
    stop = asyncio.Event()
    seen = []
    loop = asyncio.get_running_loop()

    def plain(message: QueueMessage) -> None:
        seen.append(name(trace.get_current_span()))
        if message.offset == 1:
            loop.call_soon_threadsafe(stop.set)
            raise ValueError("no such customer")

    async def handle(message: QueueMessage) -> None:
        plain(message)

    async with Queue(2).worker() as worker:
        await worker.run(handle if is_async else plain, stop=stop)
    first, second = spans.named("process orders")
    assert seen == [name(first), name(second)]
    assert {span.parent.span_id for span in (first, second) if span.parent} == {0x0123456789ABCDEF}
    assert first.attributes is not None
    assert first.attributes["messaging.consumer.group.name"] == "billing"
    assert (first.status.status_code, second.status.status_code) == (StatusCode.UNSET, StatusCode.ERROR)
    assert second.attributes is not None
    assert second.attributes["error.type"] == "ValueError"
    assert [event.name for event in second.events] == ["exception"]
    assert not spans.named("receive orders")


async def test_async_with_on_a_queue_message_makes_the_messages_trace_the_current_trace(spans: Spans) -> None:
    async with Queue(1).worker() as worker:
        async with await anext(worker) as message:
            assert name(trace.get_current_span())[:32] == parent([OWN])[:32]
            [kept] = tracing.with_work([NewRecord(b"x")])
            with spans.tracer.start_as_current_span("inner"):
                assert tracing.with_work([NewRecord(b"x")]) == [kept], "a repeated call must have the same records"
        assert not trace.get_current_span().get_span_context().is_valid
    assert message.is_settled
    assert parent(kept.headers) == name(spans.one("process orders"))
    assert len(spans.named("receive orders")) == 1


async def test_importing_opentelemetry_alone_adds_no_trace_headers(cluster: Cluster, client: Client) -> None:
    cluster.create("orders")
    async with client.producer("orders") as producer:
        await producer.send(b"a")
    [record] = await read(client, "orders")
    assert record.headers == ()


def test_client_does_not_import_opentelemetry_by_itself() -> None:
    made = (
        "import sys, raftmq; from raftmq.client import tracing; client = raftmq.connect('127.0.0.1:1');"
        "print(type(client.producer('orders')).__name__, tracing.find(), 'opentelemetry' in sys.modules)"
    )
    run = subprocess.run([sys.executable, "-c", made], capture_output=True, text=True, check=True)
    assert run.stdout.split() == [Producer.__name__, "None", "False"]


async def test_transactional_records_carry_the_trace_header(cluster: Cluster, client: Client, spans: Spans) -> None:
    (bills,) = cluster.create("bills")
    with spans.tracer.start_as_current_span("bill"):
        async with client.transaction("billing") as transaction:
            for _ in range(3):
                await transaction.send("bills", b"a")
    found = [decode_records(batch.header, batch.records) for batch in bills.batches]
    sent = [
        parent([(header.name, header.value) for header in record.headers]) for records in found for record in records
    ]
    assert sent == [name(spans.one("send bills"))] * 3
