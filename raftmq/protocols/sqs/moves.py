"""Move tasks, which take the messages of a dead-letter queue to where they are worked on again.

A task is written in the label of its source, so every node can tell of it, and it outlives each of them. The node that
leads the source's first partition carries it out::

    lease ──> append copies, each under an id made of its place in the source ──> acknowledge

A node that dies before it has acknowledged leaves leases, which end. The next leader copies these messages again under
the same ids, and the destination leaves them out for as long as it remembers ids. Nothing is acknowledged before it
is copied, so nothing is lost, also while two nodes believe that it is their turn.

A task has the rights of who has started it. Whoever may alter the topic could write another user's name into the label:
so a task bears a seal, made with the cluster's secret, over all that says what it may do.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
from collections.abc import Sequence
from contextlib import suppress

import structlog

from raftmq.common.auth.callers import NODE, Caller
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.maps import differences
from raftmq.errors import PermissionDenied, RaftmqError
from raftmq.protocols.sqs import fields, records
from raftmq.protocols.sqs.attributes import GROUP, Queue, name_in_arn, queue_in
from raftmq.protocols.sqs.call import CALL_MS, Call, only_group
from raftmq.protocols.sqs.context import Parts
from raftmq.protocols.sqs.errors import SHOWN, Refusal, invalid, refusal_of
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.label import RATE_MAX, Label, Move
from raftmq.protocols.sqs.queues import counts_of, sources_of, visible
from raftmq.protocols.sqs.sending import by_partition
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2

_log = structlog.get_logger(__name__)

TASKS_KEPT = 10
AT_ONCE = 100
BYTES_AT_ONCE = 512 * 1024
LEASE_S = 10
PAUSE_S = 1.0


# -- the operations ----------------------------------------------------------------------------------------------------


async def start_message_move_task(call: Call, ask: Json) -> Json:
    source, destination = await _named(call, ask, "SourceArn"), ""
    per_s = fields.number(ask, "MaxNumberOfMessagesPerSecond", 1, RATE_MAX, 0)
    call.expect("Queue.Receive", queue_pb2.ReceiveRequest(topic=source.name, group=GROUP))
    if not sources_of(call, source):
        raise Refusal("InvalidParameterValue", "Source queue must be configured as a Dead Letter Queue.")
    if fields.text(ask, "DestinationArn"):
        target = await _named(call, ask, "DestinationArn")
        if target.name == source.name or target.is_fifo != source.is_fifo:
            raise invalid("DestinationArn", ask["DestinationArn"], "It must be another queue of the source's type.")
        destination = target.name
        call.expect("Broker.Produce", broker_pb2.ProduceRequest(topic=destination))
    counts = await counts_of(call, source)
    ends = await call.ask("Broker.ListOffsets", broker_pb2.ListOffsetsRequest(topic=source.name), only_group(source))
    move = Move(
        id=records.new_id(), status="RUNNING", started_ms=call.parts.view.local_partitions.wall_ms(),
        until=tuple(one.high_watermark for one in sorted(ends.partitions, key=lambda one: one.partition)),
        destination=destination, per_s=per_s, to_move=visible(counts), acked_before=_acked(counts),
    )  # fmt: skip
    if call.parts.calls.authorizer is not None:
        await call.parts.cluster.ensure_secret(CALL_MS)
        move = move.model_copy(update={"user": call.caller.name})
        move = move.model_copy(update={"seal": _seal(call.parts.cluster.image, source, move)})

    def started(label: Label) -> Label:
        if any(known.id == move.id for known in label.moves):
            return label
        if label.running is not None:
            raise Refusal("InvalidParameterValue", "There is already a task running for this source queue.")
        return label.model_copy(update={"moves": (move, *label.moves[: TASKS_KEPT - 1])})

    await call.relabel(source, started)
    return {"TaskHandle": _handle(call, source, move)}


async def list_message_move_tasks(call: Call, ask: Json) -> Json:
    source, results = await _named(call, ask, "SourceArn"), []
    for move in source.label.moves[: fields.number(ask, "MaxResults", 1, TASKS_KEPT, 1)]:
        is_running = move.status == "RUNNING"
        optional = {
            "TaskHandle": is_running and _handle(call, source, move),
            "DestinationArn": move.destination and call.arn(move.destination),
            "MaxNumberOfMessagesPerSecond": move.per_s,
            "FailureReason": move.failure,
        }
        results.append(
            {
                "Status": move.status,
                "SourceArn": call.arn(source.name),
                "StartedTimestamp": move.started_ms,
                "ApproximateNumberOfMessagesToMove": move.to_move,
                "ApproximateNumberOfMessagesMoved": await _moved(call, source, move) if is_running else move.moved,
                **{name: value for name, value in optional.items() if value},
            }
        )
    return {"Results": results}


async def cancel_message_move_task(call: Call, ask: Json) -> Json:
    handle = fields.required(ask, "TaskHandle")
    try:
        named = fields.json_object(base64.b64decode(handle, validate=True)) or {}
    except ValueError:
        named = {}
    if not name_in_arn(named.get("sourceArn")):
        raise invalid("TaskHandle", handle, "It is no handle of a task.")
    source = await _named(call, named, "sourceArn")
    call.expect("Admin.AlterTopic", admin_pb2.AlterTopicRequest(name=source.name))
    if (move := source.label.running) is None or move.id != named.get("taskId"):
        raise Refusal("ResourceNotFoundException", "Task does not exist, or is not running.", 404)
    return {"ApproximateNumberOfMessagesMoved": await _end(call, source, move, "CANCELLED")}


async def _named(call: Call, ask: Json, parameter: str) -> Queue:
    arn = fields.required(ask, parameter)
    if not (name := name_in_arn(arn)):
        raise invalid(parameter, arn, "It is no ARN of a queue.")
    try:
        return await call.queue_named(name, fresh=True)
    except (Refusal, RaftmqError) as error:
        if refusal_of(error).name != "QueueDoesNotExist":
            raise
    problem = f"The resource that you specified for the {parameter} parameter doesn't exist."
    raise Refusal("ResourceNotFoundException", problem, 404)


def _handle(call: Call, source: Queue, move: Move) -> str:
    return base64.b64encode(json.dumps({"taskId": move.id, "sourceArn": call.arn(source.name)}).encode()).decode()


def _seal(image: MetadataImage, source: Queue, move: Move) -> str:
    sealed = ["sqs move task", source.topic.topic_id, move.id, move.user, move.destination, move.until]
    return hmac.digest(image.users.secret, json.dumps(sealed).encode(), "sha256").hex()


def _acked(counts: Sequence[queue_pb2.QueueCounts]) -> int:
    return sum(one.acked for one in counts)


async def _moved(call: Call, source: Queue, move: Move) -> int:
    """The partitions count it anyway, so progress costs no change of the metadata. What others delete is among it."""
    return max(0, _acked(await counts_of(call, source)) - move.acked_before)


async def _end(call: Call, source: Queue, move: Move, status: str, failure: str = "") -> int:
    """Unless it has ended already. Returns how many messages it has moved."""
    moved = await _moved(call, source, move)
    last = move.model_copy(update={"status": status, "moved": moved, "failure": failure, "seal": ""})

    def ended(label: Label) -> Label:
        return label.model_copy(update={"moves": (last, *label.moves[1:])}) if label.running == move else label

    await call.relabel(source, ended)
    return moved


# -- carrying them out -------------------------------------------------------------------------------------------------


class Mover:
    """Has a task of asyncio for each move task whose turn it is at this node."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Follow the cluster's metadata and leaders, until cancelled."""
        cluster, image, sources = self._parts.cluster, MetadataImage(), set[str]()
        async with asyncio.TaskGroup() as tasks:
            while True:
                for old, new in differences(image.topics, cluster.image.topics):
                    if old is not None:
                        sources.discard(old.name)
                    if new is not None and "RUNNING" in new.settings.sqs_settings:
                        sources.add(new.name)
                image = cluster.image
                self._parts.leaders.look()
                for name in sorted(sources):
                    if (found := self._due(name)) is not None and (key := (name, found[1].id)) not in self._tasks:
                        self._tasks[key] = tasks.create_task(self._carry_out(*key), name="sqs-move")
                with suppress(TimeoutError):  # a leader is known a moment before it leads
                    async with asyncio.timeout(PAUSE_S if sources else None):
                        await cluster.change()

    def _due(self, name: str) -> tuple[Queue, Move] | None:
        source = queue_in(self._parts.cluster.image, name)
        if source is None or source.label.running is None:
            return None
        return (
            (source, source.label.running)
            if self._parts.view.local_partitions.leads(source.topic.partitions[0].group)
            else None
        )

    async def _carry_out(self, name: str, task: str) -> None:
        """Until it has ended, or it is another node's turn."""
        run = _Run(self._parts)
        try:
            while (found := self._due(name)) is not None and found[1].id == task:
                try:
                    await run.step(*found)
                except (RaftmqError, Refusal):
                    await asyncio.sleep(PAUSE_S)
        except Exception as error:  # noqa: BLE001  one task must not end the node
            _log.error("the sqs port failed with a bug", exc_info=error)
        else:
            del self._tasks[name, task]


class _Run:
    """One node's part in one task."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self._busy_at = asyncio.get_running_loop().time()

    async def step(self, source: Queue, move: Move) -> None:
        """Move some messages, or end the task. Raises what may pass."""
        own = Call(self._parts, NODE)
        try:
            if await self._move_some(Call(self._parts, self._caller(source, move)), source, move):
                return
        except (RaftmqError, Refusal) as error:
            refusal = refusal_of(error)
            if not refusal.is_senders_fault or (isinstance(error, RaftmqError) and error.retriable):
                self._busy_at = asyncio.get_running_loop().time()
                raise
            _log.warning("sqs move task failed", queue=source.name, reason=refusal.text)
            await _end(own, source, move, "FAILED", f"{refusal.code}: {refusal.text}"[:SHOWN])
        else:
            # What a node has leased before it died comes back in time. What others keep for longer is theirs.
            has_waited = asyncio.get_running_loop().time() - self._busy_at > LEASE_S + 2 * PAUSE_S
            counts = await counts_of(own, source)
            if has_waited or all(one.lowest_unfinished >= _until(move, one.partition) for one in counts):
                await _end(own, source, move, "COMPLETED")
        await asyncio.sleep(PAUSE_S)

    def _caller(self, source: Queue, move: Move) -> Caller:
        if self._parts.calls.authorizer is None:
            return NODE
        image = self._parts.cluster.image
        if not image.users.secret or not hmac.compare_digest(move.seal.encode(), _seal(image, source, move).encode()):
            raise PermissionDenied("no user has started this task")
        return Caller.user(move.user)

    async def _move_some(self, call: Call, source: Queue, move: Move) -> bool:
        """Whether there were any."""
        loop, count = asyncio.get_running_loop(), min(AT_ONCE, move.per_s or AT_ONCE)
        began = loop.time()
        request = queue_pb2.ReceiveRequest(
            topic=source.name, group=GROUP, max_messages=count, max_bytes=BYTES_AT_ONCE, worker="sqs move task",
            key_run_max=count, only_existing_group=True,
        )  # fmt: skip
        request.lease.FromSeconds(LEASE_S)
        leased = (await call.ask("Queue.Receive", request, only_group(source))).messages
        due = [message for message in leased if message.offset < _until(move, message.partition)]
        left = {message.token for message in leased}
        try:
            for destination, messages in _by_destination(move, due).items():
                await self._copy(call, source, destination, messages)
                acks = queue_pb2.AckRequest(topic=source.name, group=GROUP, tokens=[one.token for one in messages])
                await call.ask("Queue.Ack", acks, only_group(source))
                left.difference_update(acks.tokens)
                self._parts.messages["moved"] += len(messages)
        except (RaftmqError, Refusal):
            await self._release(source, left)
            raise
        await self._release(source, left)
        if due:
            await asyncio.sleep(began + len(due) / move.per_s - loop.time() if move.per_s else 0)
            self._busy_at = loop.time()
        return bool(due)

    async def _release(self, source: Queue, tokens: set[bytes]) -> None:
        if tokens:
            request = queue_pb2.ReleaseRequest(topic=source.name, group=GROUP, tokens=sorted(tokens), undelivered=True)
            await Call(self._parts, NODE).ask("Queue.Release", request, only_group(source))

    async def _copy(self, call: Call, source: Queue, name: str, messages: Sequence[queue_pb2.QueueMessage]) -> None:
        if not name:
            raise Refusal("CouldNotDetermineMessageSource", "A message is no dead letter: name a DestinationArn.")
        destination = await call.queue_named(name)
        origin = records.origin_of(self._parts.cluster.cluster_id, source.topic.topic_id)
        copies, ids = [], []
        for message in messages:
            record, place = message.record, (message.partition, message.offset)
            headers = {header.name: header.value for header in record.headers}
            copies.append(records.moved(record, records.message_id(record, headers, origin, *place)))
            ids.append(f"move {records.id_at(origin, *place)}")  # no deduplication id has a space
        for partition, positions in by_partition(destination, copies, ids).items():
            request = broker_pb2.ProduceRequest(
                topic=name, partition=partition, records=[copies[at] for at in positions],
                record_ids=[ids[at] for at in positions],
            )  # fmt: skip
            await call.ask("Broker.Produce", request, destination.topic.partitions[partition].group)


def _until(move: Move, partition: int) -> int:
    return move.until[partition] if partition < len(move.until) else 0


def _by_destination(move: Move, messages: Sequence[queue_pb2.QueueMessage]) -> dict[str, list[queue_pb2.QueueMessage]]:
    """Under "": those that do not say where they came from."""
    found: dict[str, list[queue_pb2.QueueMessage]] = {}
    for message in messages:
        source = {header.name: header.value for header in message.record.headers}.get(records.SOURCE)
        found.setdefault(move.destination or records.text_of(source) or "", []).append(message)
    return found
