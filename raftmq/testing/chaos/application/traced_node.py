"""Runs a node that logs every delivery and acknowledgement, and stops the application at the one that a fault chose.

``python -m raftmq.testing.chaos.application.traced_node -m raftmq serve ...`` otherwise equals ``python -m raftmq
serve ...``. Calls are observed on the node to which the client is connected, before they are forwarded or merged with
those of other clients. The connection then tells which process made the call.
"""

from __future__ import annotations

import asyncio
import json
import os
import runpy
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any, TextIO
from weakref import WeakKeyDictionary

from raftmq.errors import Outcome, Unavailable
from raftmq.node.broker.dispatch.client_activity import ClientActivity, ConsumedSource
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.streaming_rpc import Stream
from raftmq.protocols.amqp.connections.channel_consumers import ChannelSubscriber, Unacknowledged
from raftmq.protocols.amqp.queues.queue_interface import Queue, Settlement
from raftmq.protocols.amqp.queues.queued_message import Message
from raftmq.protocols.kafka.fetch.fetches import _Fetch as KafkaFetch
from raftmq.testing.chaos.application.client_calls import MessageSpan, acknowledged_by, amqp_spans, delivered_by
from raftmq.testing.chaos.application.sessions import ClientSocket, signal_session
from raftmq.testing.chaos.application.triggers import (
    DIRECTORY_VARIABLE,
    IGNORED_VARIABLE,
    NODE_VARIABLE,
    EventKind,
    MessageEvent,
    Trigger,
    TriggerFiles,
)
from raftmq.v1 import queue_pb2


class Tracer:
    """Logs message events, and fires the experiment's trigger."""

    def __init__(self, files: TriggerFiles, log: TextIO, node: str, ignored_topic: str) -> None:
        self.files = files
        self._log = log
        self._node = node
        self._ignored_topic = ignored_topic
        self._sockets: WeakKeyDictionary[ClientActivity, ClientSocket] = WeakKeyDictionary()
        self._lowest_delivered_offsets: dict[tuple[int, str, int], int] = {}
        """The lowest offset that a process has received from any node, by process, topic and partition."""
        self._highest_committed_offsets: dict[tuple[int, str, int, str], int] = {}
        """The highest offset that a process has committed, by process, topic, partition and group."""

    def observe(
        self, client: ClientActivity, kind: EventKind, spans: Sequence[MessageSpan], *, may_fire: bool = True
    ) -> Trigger | None:
        """Log a client's call, and return the trigger that it fired. The caller finishes that of an acknowledgement."""
        spans = [span for span in spans if span.topic != self._ignored_topic]
        if not spans:
            return None
        now_ns = time.monotonic_ns()
        pid = self._socket_of_client(client).session()
        events = [MessageEvent(now_ns, kind, *span, pid, client.label) for span in spans]
        trigger = self._claim_matching_trigger(events) if may_fire else None
        if trigger is not None:
            if kind == "delivered":
                asyncio.get_running_loop().call_later(trigger.delay_s, self._pause_and_finish_trigger, trigger)
            else:
                _pause_trigger_processes(trigger)
            events = [event._replace(fired=trigger.moment) for event in events]
        self._log.write("".join(json.dumps(event) + "\n" for event in events))
        return trigger

    def _socket_of_client(self, client: ClientActivity) -> ClientSocket:
        if client not in self._sockets:
            source_port = int(client.address.rpartition(":")[2])
            self._sockets[client] = ClientSocket(source_port, self.files.dialed_port(self._node, client.protocol))
        return self._sockets[client]

    def _claim_matching_trigger(self, events: Sequence[MessageEvent]) -> Trigger | None:
        armed = self.files.armed_trigger()
        matching = [event for event in events if armed is not None and armed.matches(event)]
        if matching and matching[0].kind == "committed":
            matching = self._advancing_commits(matching)
        return self.files.claim_trigger() if matching else None

    def _advancing_commits(self, commits: Sequence[MessageEvent]) -> list[MessageEvent]:
        """Return the commits that acknowledge a record. Clients also commit where they start, and repeat commits."""
        for event in self.files.new_events():
            place = event.pid, event.topic, event.partition
            if event.kind == "delivered":
                self._lowest_delivered_offsets[place] = min(
                    event.first, self._lowest_delivered_offsets.get(place, event.first)
                )
            elif event.kind == "committed":
                self._highest_committed_offsets[*place, event.group] = max(
                    event.end, self._highest_committed_offsets.get((*place, event.group), 0)
                )
        return [
            commit
            for commit in commits
            if commit.end > self._lowest_delivered_offsets.get((commit.pid, commit.topic, commit.partition), commit.end)
            and commit.end
            > self._highest_committed_offsets.get((commit.pid, commit.topic, commit.partition, commit.group), 0)
        ]

    def _pause_and_finish_trigger(self, trigger: Trigger) -> None:
        _pause_trigger_processes(trigger)
        self.files.finish()


def _pause_trigger_processes(trigger: Trigger) -> None:
    """Stop the processes. A kill would close their connections, which could cancel the acknowledgement in flight."""
    for pid in trigger.pids:
        signal_session(pid, signal.SIGSTOP)


def trace_deliveries(tracer: Tracer) -> None:
    """Observe the responses to gRPC and SQS clients and to Kafka's share consumers, and Kafka's fetches."""
    responded = ClientActivity.note_response
    kafka_fetch = KafkaFetch.run

    def around_response(client: ClientActivity, source: ConsumedSource | None, response: Any) -> None:
        responded(client, source, response)
        if source is not None:
            tracer.observe(client, "delivered", delivered_by(source, response))

    async def around_kafka_fetch(request: KafkaFetch, *arguments: Any) -> Any:
        response = await kafka_fetch(request, *arguments)
        if (client := request._session.activity) is not None:
            reads = request._records.items()
            spans = [MessageSpan(at.topic, at.index, at.fetch_offset, read.next_offset) for at, read in reads]
            tracer.observe(client, "delivered", [span for span in spans if span.first < span.end])
        return response

    ClientActivity.note_response = around_response  # type: ignore[method-assign, assignment]
    KafkaFetch.run = around_kafka_fetch  # type: ignore[method-assign, assignment]


def trace_acknowledging_calls(tracer: Tracer) -> None:
    """Observe the requests of all clients but AMQP's as they arrive, and drop or finish the one that fired."""
    begin = ClientActivity.begin
    requests = Stream.requests
    call = CallDispatcher._call
    fired: object = None
    lost: object = None

    def on_request(client: ClientActivity, request: object) -> None:
        nonlocal fired, lost
        if request is not lost and (trigger := tracer.observe(client, *acknowledged_by(request))):
            fired = request
            if trigger.moment == "acknowledging":
                lost = request  # a front end retries with the same object, and its retries must fail too

    def around_begin(client: ClientActivity, request: Any) -> ConsumedSource | None:
        on_request(client, request)
        return begin(client, request)

    async def around_requests(stream: Stream) -> AsyncIterator[Any]:
        async for request in requests(stream):
            is_work = isinstance(request, queue_pb2.WorkRequest)
            if is_work and stream._activity is not None and (field := request.WhichOneof("request")):
                on_request(stream._activity, getattr(request, field))
            yield request

    async def around_call(dispatcher: CallDispatcher, method: Any, request: Any, *rest: Any) -> Any:
        nonlocal fired
        try:
            if request is lost:
                raise Unavailable("a chaos experiment dropped this acknowledgement", outcome=Outcome.NOT_APPLIED)
            return await call(dispatcher, method, request, *rest)
        finally:
            if request is fired:
                fired = None
                tracer.files.finish()

    ClientActivity.begin = around_begin  # type: ignore[method-assign, assignment]
    Stream.requests = around_requests  # type: ignore[method-assign, assignment]
    CallDispatcher._call = around_call  # type: ignore[method-assign, assignment]


def trace_amqp_channels(tracer: Tracer) -> None:
    """Observe AMQP clients at their channels. Beyond those, all consumers of a queue on a node act as one worker."""
    deliver = ChannelSubscriber.deliver
    settle = ChannelSubscriber._settle_in_queues

    def around_deliver(
        channel: ChannelSubscriber, queue: Queue, consumer: Any, messages: Sequence[Message], **options: Any
    ) -> None:
        client = channel.connection.activity
        spans = amqp_spans(queue, messages)
        tracer.observe(client, "delivered", spans)
        if options["no_ack"]:  # the node acknowledges these itself
            tracer.observe(client, "acknowledged", spans, may_fire=False)
        deliver(channel, queue, consumer, messages, **options)

    def around_settle(channel: ChannelSubscriber, settlement: Settlement, settled: Iterable[Unacknowledged]) -> None:
        if settlement is Settlement.ACK:
            settled = list(settled)
            runs = groupby(settled, itemgetter(0))
            spans = [span for queue, run in runs for span in amqp_spans(queue, [item[2] for item in run])]
            if trigger := tracer.observe(channel.connection.activity, "acknowledged", spans):
                tracer.files.finish()
                if trigger.moment == "acknowledging":
                    settlement = Settlement.REQUEUE  # as when a connection closes before the acknowledgement
        settle(channel, settlement, settled)

    ChannelSubscriber.deliver = around_deliver  # type: ignore[method-assign, assignment]
    ChannelSubscriber._settle_in_queues = around_settle  # type: ignore[method-assign, assignment]


def main() -> None:
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    _, option, module, *arguments = sys.argv
    assert option == "-m", "started by raftmq.testing.chaos.application.triggers only"
    with (directory / f"{os.getpid()}.jsonl").open("a", buffering=1) as log:
        tracer = Tracer(TriggerFiles(directory), log, os.environ[NODE_VARIABLE], os.environ[IGNORED_VARIABLE])
        trace_deliveries(tracer)
        trace_acknowledging_calls(tracer)
        trace_amqp_channels(tracer)
        sys.argv = [module, *arguments]
        runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
