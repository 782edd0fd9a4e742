"""Message move tasks, which redrive the messages of a dead-letter queue.

A task is stored in the label of its source queue, so every node can report it and it survives the loss of any node. The
leader of the source's first partition runs it::

    lease ──> append copies, each with an id derived from its source offset ──> acknowledge

If a node dies before it acknowledges, its leases expire. The next leader copies those messages again with the same ids,
and the destination drops them within its deduplication window. Nothing is acknowledged before it is copied, so nothing
is lost, even while two nodes both believe that they lead.

A task runs with the permissions of the user who started it. Anyone who may alter the topic could write another user's
name into the label. A task therefore carries a seal: an HMAC, with the cluster's secret, of all that determines what it
may do.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
from collections.abc import Sequence
from contextlib import suppress

import structlog

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import Caller
from raftmq.core.metadata.cross_protocol_queues import other_queue_groups
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.metadata.immutable_maps import differences
from raftmq.core.records.header_signatures import HeaderSigner
from raftmq.errors import PermissionDenied, RaftmqError
from raftmq.node.client_context import CALL_MS
from raftmq.protocols import privileged_calls
from raftmq.protocols.sqs import record_mapping, request_parameters
from raftmq.protocols.sqs.attributes import GROUP, Queue, find_queue, name_in_arn
from raftmq.protocols.sqs.errors import SHOWN, SqsError, invalid_parameter_error, to_sqs_error
from raftmq.protocols.sqs.queues import count_visible, dead_letter_sources, fetch_partition_counts
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.send_message import assign_partitions
from raftmq.protocols.sqs.session import SqsSession, single_partition_raft_group
from raftmq.protocols.sqs.shared_state import SqsContext
from raftmq.protocols.sqs.stored_attributes import RATE_MAX, Label, Move
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2

_log = structlog.get_logger(__name__)

TASKS_KEPT = 10
AT_ONCE = 100
BYTES_AT_ONCE = 512 * 1024
LEASE_S = 10
PAUSE_S = 1.0


# -- the operations ----------------------------------------------------------------------------------------------------


async def start_message_move_task(session: SqsSession, params: Json) -> Json:
    source = await _queue_from_arn(session, params, "SourceArn")
    destination = ""
    per_s = request_parameters.number(params, "MaxNumberOfMessagesPerSecond", 1, RATE_MAX, 0)
    session.authorize(rpc_methods.RECEIVE, queue_pb2.ReceiveRequest(topic=source.name, group=GROUP))
    if not dead_letter_sources(session, source):
        raise SqsError("InvalidParameterValue", "Source queue must be configured as a Dead Letter Queue.")
    if request_parameters.text(params, "DestinationArn"):
        target = await _queue_from_arn(session, params, "DestinationArn")
        if target.name == source.name or target.is_fifo != source.is_fifo:
            raise invalid_parameter_error(
                "DestinationArn",
                params["DestinationArn"],
                "It must be a different queue of the same type (standard or FIFO) as the source.",
            )
        destination = target.name
        session.authorize(rpc_methods.PRODUCE, broker_pb2.ProduceRequest(topic=destination))
    counts = await fetch_partition_counts(session, source)
    ends = await session.call(
        rpc_methods.LIST_OFFSETS,
        broker_pb2.ListOffsetsRequest(topic=source.name),
        group=single_partition_raft_group(source),
        retry=True,
    )
    move = Move(
        id=record_mapping.new_id(),
        status="RUNNING",
        started_ms=session.node.wall_ms(),
        until=tuple(bounds.high_watermark for bounds in sorted(ends.partitions, key=lambda bounds: bounds.partition)),
        destination=destination,
        per_s=per_s,
        to_move=count_visible(counts),
        acked_before=_total_acked(counts),
    )
    if session.node.authorizer is not None:
        await session.context.cluster.ensure_secret(CALL_MS)
        move = move.model_copy(update={"user": session.caller.name})
        move = move.model_copy(update={"seal": _sign_move_task(session.context.cluster.image, source, move)})

    def add_move(label: Label) -> Label:
        if any(other.id == move.id for other in label.moves):
            return label
        if label.running_move is not None:
            raise SqsError("InvalidParameterValue", "There is already a task running for this source queue.")
        return label.model_copy(update={"moves": (move, *label.moves[: TASKS_KEPT - 1])})

    await session.update_queue_metadata(source, add_move)
    return {"TaskHandle": _encode_task_handle(session, source, move)}


async def list_message_move_tasks(session: SqsSession, params: Json) -> Json:
    source = await _queue_from_arn(session, params, "SourceArn")
    results = []
    for move in source.label.moves[: request_parameters.number(params, "MaxResults", 1, TASKS_KEPT, 1)]:
        is_running = move.status == "RUNNING"
        optional = {
            "TaskHandle": is_running and _encode_task_handle(session, source, move),
            "DestinationArn": move.destination and session.arn(move.destination),
            "MaxNumberOfMessagesPerSecond": move.per_s,
            "FailureReason": move.failure,
        }
        results.append(
            {
                "Status": move.status,
                "SourceArn": session.arn(source.name),
                "StartedTimestamp": move.started_ms,
                "ApproximateNumberOfMessagesToMove": move.to_move,
                "ApproximateNumberOfMessagesMoved": await _count_moved(session, source, move)
                if is_running
                else move.moved,
                **{name: value for name, value in optional.items() if value},
            }
        )
    return {"Results": results}


async def cancel_message_move_task(session: SqsSession, params: Json) -> Json:
    handle = request_parameters.required_text(params, "TaskHandle")
    try:
        named = request_parameters.parse_json_object(base64.b64decode(handle, validate=True)) or {}
    except ValueError:
        named = {}
    if not name_in_arn(named.get("sourceArn")):
        raise invalid_parameter_error("TaskHandle", handle, "It is not the handle of a message move task.")
    source = await _queue_from_arn(session, named, "sourceArn")
    session.authorize(rpc_methods.ALTER_TOPIC, admin_pb2.AlterTopicRequest(name=source.name))
    if (move := source.label.running_move) is None or move.id != named.get("taskId"):
        raise SqsError("ResourceNotFoundException", "Task does not exist, or is not running.", 404)
    return {"ApproximateNumberOfMessagesMoved": await _end_move_task(session, source, move, "CANCELLED")}


async def _queue_from_arn(session: SqsSession, params: Json, parameter: str) -> Queue:
    arn = request_parameters.required_text(params, parameter)
    if not (name := name_in_arn(arn)):
        raise invalid_parameter_error(parameter, arn, "It is not a queue ARN.")
    try:
        return await session.queue_named(name, fresh=True)
    except (SqsError, RaftmqError) as error:
        if to_sqs_error(error).name != "QueueDoesNotExist":
            raise
    problem = f"The resource that you specified for the {parameter} parameter doesn't exist."
    raise SqsError("ResourceNotFoundException", problem, 404)


def _encode_task_handle(session: SqsSession, source: Queue, move: Move) -> str:
    return base64.b64encode(json.dumps({"taskId": move.id, "sourceArn": session.arn(source.name)}).encode()).decode()


def _sign_move_task(image: MetadataImage, source: Queue, move: Move) -> str:
    sealed = ["sqs move task", source.topic.topic_id, move.id, move.user, move.destination, move.until]
    return hmac.digest(image.users.secret, json.dumps(sealed).encode(), "sha256").hex()


def _total_acked(counts: Sequence[queue_pb2.QueueCounts]) -> int:
    return sum(partition_counts.acked for partition_counts in counts)


async def _count_moved(session: SqsSession, source: Queue, move: Move) -> int:
    """Return how many messages a move task has moved, counted as the acknowledgements on its source queue since the
    task began. This avoids storing the progress in the cluster metadata.

    It includes messages that other clients delete.
    """
    return max(0, _total_acked(await fetch_partition_counts(session, source)) - move.acked_before)


async def _end_move_task(session: SqsSession, source: Queue, move: Move, status: str, failure: str = "") -> int:
    """End the message move task unless it has already ended, and return the number of messages moved."""
    moved = await _count_moved(session, source, move)
    last = move.model_copy(update={"status": status, "moved": moved, "failure": failure, "seal": ""})

    def finish_move(label: Label) -> Label:
        return label.model_copy(update={"moves": (last, *label.moves[1:])}) if label.running_move == move else label

    await session.update_queue_metadata(source, finish_move)
    return moved


# -- running tasks -----------------------------------------------------------------------------------------------------


class MoveTaskRunner:
    """Runs the message move tasks (dead-letter redrives) of the queues that this node leads."""

    def __init__(self, context: SqsContext) -> None:
        self._context = context
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def run(self) -> None:
        """Start and stop move tasks as the cluster's metadata and partition leaders change, until cancelled."""
        cluster = self._context.cluster
        image = MetadataImage()
        sources = set[str]()
        async with asyncio.TaskGroup() as tasks:
            while True:
                for old, new in differences(image.topics, cluster.image.topics):
                    if old is not None:
                        sources.discard(old.name)
                    if new is not None and "RUNNING" in new.settings.sqs_settings:
                        sources.add(new.name)
                image = cluster.image
                self._context.leaders.fail_calls_to_old_leaders()
                for name in sorted(sources):
                    if (due_move := self._running_move_if_leader(name)) is not None and (
                        key := (name, due_move[1].id)
                    ) not in self._tasks:
                        self._tasks[key] = tasks.create_task(self._run_move(*key), name="sqs-move")
                with suppress(TimeoutError):  # a leader is known a moment before it leads
                    async with asyncio.timeout(PAUSE_S if sources else None):
                        await cluster.change()

    def _running_move_if_leader(self, name: str) -> tuple[Queue, Move] | None:
        source = find_queue(self._context.cluster.image, name)
        if source is None or source.label.running_move is None:
            return None
        return (
            (source, source.label.running_move)
            if self._context.node.leadership.leads(source.topic.partitions[0].group)
            else None
        )

    async def _run_move(self, name: str, task: str) -> None:
        """Run a message move task until it ends, or until this node no longer leads the source's first partition."""
        run = _MoveExecution(self._context)
        try:
            while (due_move := self._running_move_if_leader(name)) is not None and due_move[1].id == task:
                try:
                    await run.step(*due_move)
                except RaftmqError, SqsError:
                    await asyncio.sleep(PAUSE_S)
        except Exception as error:  # noqa: BLE001  one task must not end the node
            _log.error("the sqs port failed with a bug", exc_info=error)
        else:
            del self._tasks[name, task]


class _MoveExecution:
    """The execution of one message move task on this node."""

    def __init__(self, context: SqsContext) -> None:
        self._context = context
        self._privileged_session = SqsSession(context).with_node_permissions(privileged_calls.SQS_MOVE_STATUS)
        self._last_active_at = asyncio.get_running_loop().time()

    async def step(self, source: Queue, move: Move) -> None:
        """Move some messages, or end the task. Only transient errors are raised."""
        try:
            if await self._move_batch(self._owner_session(source, move), source, move):
                return
        except (RaftmqError, SqsError) as error:
            sqs_error = to_sqs_error(error)
            if not sqs_error.is_senders_fault or (isinstance(error, RaftmqError) and error.retriable):
                self._last_active_at = asyncio.get_running_loop().time()
                raise
            _log.warning("sqs move task failed", queue=source.name, reason=sqs_error.text)
            await _end_move_task(
                self._privileged_session, source, move, "FAILED", f"{sqs_error.code}: {sqs_error.text}"[:SHOWN]
            )
        else:
            # A dead node's leases expire within this time. Messages that others hold for longer stay theirs.
            has_waited = asyncio.get_running_loop().time() - self._last_active_at > LEASE_S + 2 * PAUSE_S
            counts = await fetch_partition_counts(self._privileged_session, source)
            if has_waited or all(
                partition_counts.lowest_unfinished >= _end_offset(move, partition_counts.partition)
                for partition_counts in counts
            ):
                await _end_move_task(self._privileged_session, source, move, "COMPLETED")
        await asyncio.sleep(PAUSE_S)

    def _owner_session(self, source: Queue, move: Move) -> SqsSession:
        """Return a session of the user who started the task."""
        if self._context.node.authorizer is None:
            return SqsSession(self._context).with_node_permissions(privileged_calls.SQS_MOVE_WITHOUT_ACLS)
        image = self._context.cluster.image
        if not image.users.secret or not hmac.compare_digest(
            move.seal.encode(), _sign_move_task(image, source, move).encode()
        ):
            raise PermissionDenied(
                "the move task has no valid signature, so the user who started it cannot be verified"
            )
        return SqsSession(self._context, Caller.user(move.user))

    async def _move_batch(self, session: SqsSession, source: Queue, move: Move) -> bool:
        """Move one batch, and return whether it had any messages."""
        loop = asyncio.get_running_loop()
        count = min(AT_ONCE, move.per_s or AT_ONCE)
        began = loop.time()
        request = queue_pb2.ReceiveRequest(
            topic=source.name,
            group=GROUP,
            max_messages=count,
            max_bytes=BYTES_AT_ONCE,
            worker="sqs move task",
            key_run_max=count,
            only_existing_group=True,
        )
        request.lease.FromSeconds(LEASE_S)
        leased = (
            await session.call(rpc_methods.RECEIVE, request, group=single_partition_raft_group(source), retry=True)
        ).messages
        due = [message for message in leased if message.offset < _end_offset(move, message.partition)]
        left = {message.token for message in leased}
        try:
            for destination, messages in _group_by_destination(move, due, session.seals).items():
                await self._copy_to_destination(session, source, move, destination, messages)
                acks = queue_pb2.AckRequest(
                    topic=source.name, group=GROUP, tokens=[message.token for message in messages]
                )
                await session.call(rpc_methods.ACK, acks, group=single_partition_raft_group(source), retry=True)
                left.difference_update(acks.tokens)
                self._context.messages["moved"] += len(messages)
        except RaftmqError, SqsError:
            await self._release_messages(source, left)
            raise
        await self._release_messages(source, left)
        if due:
            await asyncio.sleep(began + len(due) / move.per_s - loop.time() if move.per_s else 0)
            self._last_active_at = loop.time()
        return bool(due)

    async def _release_messages(self, source: Queue, tokens: set[bytes]) -> None:
        if tokens:
            request = queue_pb2.ReleaseRequest(topic=source.name, group=GROUP, tokens=sorted(tokens), undelivered=True)
            await self._privileged_session.call(
                rpc_methods.RELEASE, request, group=single_partition_raft_group(source), retry=True
            )

    async def _copy_to_destination(
        self, session: SqsSession, source: Queue, move: Move, name: str, messages: Sequence[queue_pb2.QueueMessage]
    ) -> None:
        if not name:
            raise SqsError(
                "CouldNotDetermineMessageSource", "A message has no source queue, so DestinationArn is required."
            )
        destination = await session.queue_named(name)
        if not move.destination and other_queue_groups(self._context.cluster.image, destination.topic, GROUP):
            raise SqsError(
                "UnsupportedOperation",
                f"Other consumers of {name} would get these messages twice if they were moved back to that queue. "
                "Set its ARN as DestinationArn to move them anyway.",
            )
        origin = record_mapping.topic_identity(self._context.cluster.cluster_id, source.topic.topic_id)
        copies = []
        ids = []
        for message in messages:
            record = message.record
            place = (message.partition, message.offset)
            system = record_mapping.system_headers(record, session.seals, message.append_time_ms)
            is_restored = session.is_record_from_backup(message.append_time_ms)
            message_id = record_mapping.message_id(record, system, origin, *place, is_restored=is_restored)
            copies.append(record_mapping.copy_for_move(record, system, message_id, session.seals))
            ids.append(f"move {record_mapping.message_id_at(origin, *place)}")  # no deduplication id has a space
        for partition, positions in assign_partitions(destination, copies, ids).items():
            request = broker_pb2.ProduceRequest(
                topic=name,
                partition=partition,
                records=[copies[at] for at in positions],
                record_ids=[ids[at] for at in positions],
            )
            await session.call(
                rpc_methods.PRODUCE, request, group=destination.topic.partitions[partition].group, retry=True
            )


def _end_offset(move: Move, partition: int) -> int:
    return move.until[partition] if partition < len(move.until) else 0


def _group_by_destination(
    move: Move, messages: Sequence[queue_pb2.QueueMessage], seals: HeaderSigner
) -> dict[str, list[queue_pb2.QueueMessage]]:
    """Group dead letters by the queue to move them to: the task's destination, or else each one's source queue.

    The key is empty for messages that need a source queue but have no verified one.
    """
    by_destination: dict[str, list[queue_pb2.QueueMessage]] = {}
    for message in messages:
        source = record_mapping.system_headers(message.record, seals, message.append_time_ms).get(record_mapping.SOURCE)
        by_destination.setdefault(move.destination or record_mapping.decode_sqs_text(source) or "", []).append(message)
    return by_destination
