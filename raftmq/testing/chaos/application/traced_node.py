"""Runs a node that logs every delivery and acknowledgement, and stops the application at the one that a fault chose.

``python -m raftmq.testing.chaos.application.traced_node -m raftmq serve ...`` otherwise equals ``python -m raftmq
serve ...``. Messages leave through Receive, Fetch or Kafka's Fetch. All protocols but AMQP acknowledge with a call on
behalf of the client. The AMQP front end first collects acknowledgements, so they are seen where they arrive.
"""

from __future__ import annotations

import asyncio
import json
import os
import runpy
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from raftmq.common.auth.principals import CallerKind
from raftmq.errors import InvalidArgument, Outcome, Unavailable
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.fetch import FetchMethod
from raftmq.node.broker.queues.receive import ReceiveMethod, partition_of, unpack_token
from raftmq.protocols.amqp.leased_delivery import LeasedQueue
from raftmq.protocols.amqp.queue_interface import Settlement
from raftmq.protocols.amqp.queued_message import Message
from raftmq.protocols.kafka.fetches import _Fetch as KafkaFetch
from raftmq.testing.chaos.application.triggers import (
    DIRECTORY_VARIABLE,
    IGNORED_VARIABLE,
    EventKind,
    MessageEvent,
    Trigger,
    TriggerFiles,
    text_of,
)
from raftmq.v1 import groups_pb2, queue_pb2


class Span(NamedTuple):
    topic: str
    partition: int
    first: int
    end: int
    text: str = ""


class Tracer:
    """Logs message events, and fires the experiment's trigger."""

    def __init__(self, files: TriggerFiles, log: TextIO, ignored_topic: str) -> None:
        self.files = files
        self._log = log
        self._ignored_topic = ignored_topic

    def observe(self, kind: EventKind, spans: Sequence[Span]) -> Trigger | None:
        """Log an event, and return the trigger that it fired. After an acknowledgement, the caller finishes that."""
        spans = [span for span in spans if span.topic != self._ignored_topic]
        if not spans:
            return None
        now_ns = time.monotonic_ns()
        claims = (self.files.claim(kind, topic) for topic in {span.topic for span in spans})
        trigger = next(filter(None, claims), None)
        if trigger is not None and kind == "delivered":
            asyncio.get_running_loop().call_later(trigger.delay_s, self._stop_and_finish, trigger)
        elif trigger is not None:
            _stop(trigger)
        fired = None if trigger is None else trigger.moment
        self._log.write("".join(json.dumps(MessageEvent(now_ns, kind, *span, fired)) + "\n" for span in spans))
        return trigger

    def _stop_and_finish(self, trigger: Trigger) -> None:
        _stop(trigger)
        self.files.finish()


def _stop(trigger: Trigger) -> None:
    """Stop the processes. A kill would close their connections, which could cancel the acknowledgement in flight."""
    for pid in trigger.pids:
        with suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGSTOP)


def _spans_of(topic: str, tokens: Sequence[bytes]) -> list[Span]:
    try:
        places = [(partition_of(token, 0), unpack_token(token).offset) for token in tokens]
    except InvalidArgument:
        return []  # the broker rejects the request
    return [Span(topic, partition, offset, offset + 1) for partition, offset in places]


def _acknowledged_by(request: object) -> tuple[EventKind, list[Span]]:
    match request:
        case queue_pb2.AckRequest() | queue_pb2.AckAndPublishRequest():
            return "acknowledged", _spans_of(request.topic, request.tokens)
        case queue_pb2.ReceiveRequest():
            return "acknowledged", _spans_of(request.topic, request.acks)
        case groups_pb2.CommitOffsetsRequest():
            offsets = [one for one in request.offsets if one.offset]
            return "committed", [Span(one.topic, one.partition, one.offset - 1, one.offset) for one in offsets]
        case _:
            return "acknowledged", []


def trace_deliveries(tracer: Tracer) -> None:
    receive, fetch = ReceiveMethod.receive, FetchMethod.fetch
    kafka_fetch = KafkaFetch.run

    async def around_receive(methods: ReceiveMethod, request: Any, context: CallContext) -> Any:
        response = await receive(methods, request, context)
        if request.HasField("partition"):  # a request for any partition is split into such requests
            spans = [
                Span(
                    request.topic, one.partition, one.offset, one.offset + 1, text_of(one.record.key, one.record.value)
                )
                for one in response.messages
            ]
            tracer.observe("delivered", spans)
        return response

    async def around_fetch(methods: FetchMethod, request: Any, context: CallContext) -> Any:
        response = await fetch(methods, request, context)
        if response.records or response.batches:
            tracer.observe("delivered", [Span(request.topic, request.partition, request.offset, response.next_offset)])
        return response

    async def around_kafka_fetch(request: KafkaFetch, *arguments: Any) -> Any:
        response = await kafka_fetch(request, *arguments)
        found = request._records.items()
        tracer.observe("delivered", [Span(at.topic, at.index, at.fetch_offset, read.next_offset) for at, read in found])
        return response

    KafkaFetch.run = around_kafka_fetch  # type: ignore[method-assign, assignment]
    ReceiveMethod.receive = around_receive  # type: ignore[method-assign, assignment]
    FetchMethod.fetch = around_fetch  # type: ignore[method-assign, assignment]


def trace_acknowledging_calls(tracer: Tracer) -> None:
    call = CallDispatcher._call
    lost: object = None

    async def around(
        dispatcher: CallDispatcher, method: Any, request: Any, data: bytes | None, context: CallContext, *rest: Any
    ) -> Any:
        nonlocal lost
        trigger = None
        if request is not lost and not context.forwarded and context.caller.kind is not CallerKind.NODE:
            trigger = tracer.observe(*_acknowledged_by(request))
        try:
            if trigger is not None and trigger.moment == "acknowledging":
                lost = request  # a front end retries with the same object, and its retries must fail too
            if request is lost:
                raise Unavailable("a chaos experiment dropped this acknowledgement", outcome=Outcome.NOT_APPLIED)
            return await call(dispatcher, method, request, data, context, *rest)
        finally:
            if trigger is not None:
                tracer.files.finish()

    CallDispatcher._call = around  # type: ignore[method-assign, assignment]


def trace_amqp_acknowledgements(tracer: Tracer) -> None:
    settle = LeasedQueue.settle

    def around(queue: LeasedQueue, settlement: Settlement, messages: Sequence[Message]) -> None:
        topic = getattr(queue.source, "_name", None)  # only a durable queue has a topic
        if settlement is Settlement.ACK and topic:
            trigger = tracer.observe("acknowledged", _spans_of(topic, [message.token for message in messages]))
            if trigger is not None:
                tracer.files.finish()
                if trigger.moment == "acknowledging":
                    settlement = Settlement.REQUEUE  # as when a connection closes before the acknowledgement
        settle(queue, settlement, messages)

    LeasedQueue.settle = around  # type: ignore[method-assign, assignment]


def main() -> None:
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    _, option, module, *arguments = sys.argv
    assert option == "-m", "started by raftmq.testing.chaos.application.triggers only"
    with (directory / f"{os.getpid()}.jsonl").open("a", buffering=1) as log:
        tracer = Tracer(TriggerFiles(directory), log, os.environ[IGNORED_VARIABLE])
        trace_deliveries(tracer)
        trace_acknowledging_calls(tracer)
        trace_amqp_acknowledgements(tracer)
        sys.argv = [module, *arguments]
        runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
