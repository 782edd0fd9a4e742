"""Builds plans (previews that can then be applied) for changes to work queues (queue groups) and their dead letters."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.common.virtual_hosts import stored_name, written_name
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.errors import AlreadyExists, InvalidArgument, Outcome, PreconditionFailed, Unavailable
from raftmq.health.assessment import count, format_numbers
from raftmq.node.broker.queues.admin import OFFSETS_MAX
from raftmq.node.broker.queues.groups import QueueGroupMethods, settings_to_proto
from raftmq.node.broker.queues.redrive_to_source import check_duplicate_delivery, source_queues_of
from raftmq.node.monitoring.dead_letters import CHOSEN_MAX
from raftmq.node.monitoring.plans import removals
from raftmq.node.monitoring.plans.counts import queue_label, ready_messages
from raftmq.node.monitoring.plans.plan_builder import (
    Draft,
    PlanContext,
    are,
    command,
    outdated_error,
    parse_settings,
    setting_lines,
    unchanged_check,
)
from raftmq.settings import QUEUE_GROUP_SETTINGS, QueueSettings
from raftmq.v1 import monitoring_pb2, plans_pb2, queue_pb2

CAUSES_SHOWN = 3
DESTINATIONS_SHOWN = 10

# -- groups ------------------------------------------------------------------------------------------------------------


async def create_queue_group(planning: PlanContext, change: plans_pb2.QueueGroupChange) -> Draft:
    change.topic = stored_name(change.topic)
    values: dict[str, Any] = parse_settings(QUEUE_GROUP_SETTINGS, change.settings)
    settings = QueueSettings(**values)
    request = queue_pb2.SetGroupRequest(topic=change.topic, group=change.group, settings=settings_to_proto(settings))
    await planning.validate(rpc_methods.SET_GROUP, request)
    look = partial(_group_id_and_version, change.topic, change.group)
    if await look(planning) is not None:
        raise AlreadyExists(f"topic {change.topic} already has a queue group {change.group}", field="group")
    begin = "at the first record" if settings.start == "earliest" else "with new records"
    removed = await removals.of_queue_group(planning, change.topic, change.group, None, settings)
    return Draft(
        f"Queue group {change.group} will be created on topic {written_name(change.topic)}, starting {begin}.",
        rpc_methods.SET_GROUP,
        [request],
        f"Created queue group {change.group}.",
        _set_cli_command(change, values),
        [*setting_lines(QUEUE_GROUP_SETTINGS, values), *removed.warnings],
        bool(removed.warnings),
        unchanged_check(look, None, "the group has been created in the meantime"),
        removed.records,
    )


async def alter_queue_group(planning: PlanContext, change: plans_pb2.QueueGroupChange) -> Draft:
    values: dict[str, Any] = parse_settings(QUEUE_GROUP_SETTINGS, change.settings)
    request = queue_pb2.SetGroupRequest(topic=change.topic, group=change.group)
    await planning.authorize(rpc_methods.SET_GROUP, request)
    if not values:
        raise InvalidArgument("nothing would change: specify at least one setting", field="settings")
    await planning.current_image()  # the group may have been changed through another node a moment ago
    group = require_queue_group(planning, change.topic, change.group)
    after = replace(group.own_settings, **values)
    request.settings.CopyFrom(settings_to_proto(after))
    request.expected_version = group.version
    await planning.validate(rpc_methods.SET_GROUP, request)
    outcome = "Saved the settings."
    label = queue_label(change.topic, group.name)
    summary = f"Queue {label} will be changed without interrupting its consumers."
    if values == {"paused": True}:
        summary = f"Delivery to {label} will pause. Consumers can still settle the messages that they hold."
        outcome = f"Paused {label}."
    elif values == {"paused": False}:
        summary = f"Delivery to {label} will resume."
        outcome = f"Resumed {label}."
    removed = await removals.of_queue_group(planning, change.topic, group.name, group.own_settings, after)
    return Draft(
        summary,
        rpc_methods.SET_GROUP,
        [request],
        outcome,
        _set_cli_command(change, values),
        [*setting_lines(QUEUE_GROUP_SETTINGS, values, group.settings), *removed.warnings],
        bool(removed.warnings),
        group_unchanged_check(change.topic, group),
        removed.records,
    )


def _set_cli_command(change: plans_pb2.QueueGroupChange, values: dict[str, Any]) -> str:
    return command(
        "queue set", written_name(change.topic), change.group, *QUEUE_GROUP_SETTINGS.format_assignments(values)
    )


async def close_breaker(planning: PlanContext, request: queue_pb2.ResumeGroupRequest) -> Draft:
    await planning.authorize(rpc_methods.RESUME_GROUP, request)
    group = require_queue_group(planning, request.topic, request.group)

    def outcome(answers: Sequence[queue_pb2.ResumeGroupResponse]) -> str:
        for failure in answers[0].failures:
            raise grpc_status.from_message(failure.error)
        return "Closed the circuit breaker."

    return Draft(
        f"Delivery to {queue_label(request.topic, group.name)} will resume immediately, "
        "without waiting for the circuit breaker.",
        rpc_methods.RESUME_GROUP,
        [request],
        outcome,
        command("queue resume", written_name(request.topic), request.group, partition=list(request.partitions)),
    )


async def purge(planning: PlanContext, request: queue_pb2.PurgeRequest) -> Draft:
    await planning.authorize(rpc_methods.PURGE, request)
    group = require_queue_group(planning, request.topic, request.group)
    waiting = await _count_waiting(planning, request.topic, request.group, request.partitions)
    return Draft(
        f"All waiting messages of {queue_label(request.topic, group.name)} will be purged: "
        f"{waiting:,} now, plus any that arrive meanwhile.",
        rpc_methods.PURGE,
        [request],
        lambda answers: f"Purged {count(answers[0].purged, 'message')}.",
        command("queue purge", written_name(request.topic), request.group, partition=list(request.partitions)),
        ["Dead letters and unacknowledged messages are kept. Other groups are not affected."],
        loses_data=True,
        guard=group_unchanged_check(request.topic, group),
    )


async def _count_waiting(planning: PlanContext, topic: str, group: str, partitions: Sequence[int] = ()) -> int:
    """Return the number of a queue's messages that are neither in flight nor dead-lettered."""
    request = queue_pb2.DescribeGroupRequest(topic=topic, group=group, partitions=partitions)
    parts = (await planning.read_as_node(rpc_methods.DESCRIBE_GROUP, request)).partitions
    return sum(ready_messages(part) + part.delayed for part in parts)


def require_queue_group(planning: PlanContext, topic: str, name: str) -> QueueGroupRecord:
    return QueueGroupMethods(planning.view).group(topic, name)


async def _group_id_and_version(topic: str, name: str, planning: PlanContext) -> tuple[int, int] | None:
    group = planning.view.controller.queue_groups.find_group(topic, name)
    return None if group is None else (group.id, group.version)


def group_unchanged_check(topic: str, group: QueueGroupRecord) -> Any:
    why = f"queue group {group.name} was altered, or recreated"
    return unchanged_check(partial(_group_id_and_version, topic, group.name), (group.id, group.version), why)


# -- dead letters ------------------------------------------------------------------------------------------------------


async def redrive(planning: PlanContext, change: plans_pb2.LettersChange) -> Draft:
    await planning.authorize(rpc_methods.REDRIVE, queue_pb2.RedriveRequest(topic=change.topic, group=change.group))
    counted = await _count_dead_letters(planning, change, redrivable=True)
    requests = _requests_for_previewed(queue_pb2.RedriveRequest, change, counted)
    number = sum(request.max_messages for request in requests)
    details = _summarize_causes(counted, counted.total - counted.looping - number)
    if counted.looping:
        details.append(f"{counted.looping:,} more will stay, because they have reached redrives_max.")
    return Draft(
        f"{count(number, 'dead letter')} will be redriven to {queue_label(change.topic, change.group)}, with a new "
        "set of attempts.",
        rpc_methods.REDRIVE,
        requests,
        partial(_dead_letter_result_text, "redriven", "Redrove", number),
        _dead_letter_cli_command("redrive", change, counted),
        details,
        guard=partial(_check_still_dead_lettered, requests),
    )


async def drop(planning: PlanContext, change: plans_pb2.LettersChange) -> Draft:
    await planning.authorize(
        rpc_methods.DROP_PARKED, queue_pb2.DropParkedRequest(topic=change.topic, group=change.group)
    )
    counted = await _count_dead_letters(planning, change, redrivable=False)
    requests = _requests_for_previewed(queue_pb2.DropParkedRequest, change, counted)
    number = sum(request.max_messages for request in requests)
    return Draft(
        f"{count(number, 'dead letter')} will be dropped permanently from {queue_label(change.topic, change.group)}.",
        rpc_methods.DROP_PARKED,
        requests,
        partial(_dead_letter_result_text, "dropped", "Dropped", number),
        _dead_letter_cli_command("drop", change, counted),
        _summarize_causes(counted, counted.total - number),
        loses_data=True,
        guard=partial(_check_still_dead_lettered, requests),
    )


async def move_back(planning: PlanContext, request: queue_pb2.MoveBackRequest) -> Draft:
    await planning.authorize(rpc_methods.MOVE_BACK, request)
    group = require_queue_group(planning, request.topic, request.group)
    image = planning.view.image
    origins = source_queues_of(image, request.topic)
    warning = await check_duplicate_delivery(
        image,
        origins,
        partial(planning.read_as_node, rpc_methods.LIST_CONSUMER_GROUPS),
        planning.visibility_filter,
        allow=request.allow_duplicates,
    )
    request.allow_duplicates = bool(warning)  # a plan accepts duplicates only if it has warned of them
    by_name = {origin.topic.name: origin.topic for origin in origins}
    topics = [topic for name, topic in by_name.items() if planning.visibility_filter(Resource.TOPIC, name)]
    waiting = await _count_waiting(planning, request.topic, request.group)
    limit = request.max_messages
    if not waiting:
        raise PreconditionFailed("the dead-letter queue has no messages to move", field="topic")
    request.max_messages = min(waiting, limit or waiting, 2**32 - 1)
    details = [f"Possible destination: {written_name(topic.name)}" for topic in topics[:DESTINATIONS_SHOWN]]
    details.append("They are appended as new messages, so every group that reads a destination receives them.")
    drops = any(
        removals.drops_on_overflow(other.settings)
        for topic in topics
        for other in image.queue_groups_of(topic.topic_id)
    )
    details += ["A destination has a length limit, and drops messages that exceed it."] * drops

    def outcome(responses: Sequence[queue_pb2.MoveBackResponse]) -> str:
        (response,) = responses
        skipped = f" Left {response.skipped:,} whose origin is unknown." * (response.skipped > 0)
        return f"Moved {count(response.moved, 'message')} back.{skipped}" + " More remain." * (not response.is_complete)

    return Draft(
        f"{count(request.max_messages, 'message')} will be moved from "
        f"{queue_label(request.topic, group.name)} "
        "back to the queues that they came from." + f" Warning: {warning}." * bool(warning),
        rpc_methods.MOVE_BACK,
        [request],
        outcome,
        command(
            "queue move-back",
            written_name(request.topic),
            request.group,
            max=limit or None,
            allow_duplicates=bool(warning),
        ),
        details,
        loses_data=drops,
        guard=group_unchanged_check(request.topic, group),
    )


async def _count_dead_letters(
    planning: PlanContext, change: plans_pb2.LettersChange, *, redrivable: bool
) -> monitoring_pb2.CountDeadLettersResponse:
    request = monitoring_pb2.CountDeadLettersRequest(
        topic=change.topic,
        group=change.group,
        partition=_selected_partition(change),
        filter=change.filter,
        max_chosen=min(change.max_messages or CHOSEN_MAX, CHOSEN_MAX),
        redrivable=redrivable,
    )
    counted: monitoring_pb2.CountDeadLettersResponse = await planning.read_as_node(
        rpc_methods.COUNT_DEAD_LETTERS, request
    )
    if counted.silent_partitions:
        raise Unavailable(
            f"partitions {format_numbers(counted.silent_partitions, ', ')} are not responding: select another partition"
        )
    if not counted.chosen:
        looping = f": {are(counted.looping, 'dead letter')} at the queue's redrives_max" * (counted.looping > 0)
        raise PreconditionFailed(f"no dead letter matches{looping}", field="filter")
    if not planning.may(rpc_methods.COUNT_DEAD_LETTERS, request):
        del counted.causes[:]  # errors may quote records
    return counted


def _selected_partition(change: plans_pb2.LettersChange) -> int | None:
    return change.partition if change.HasField("partition") else None


def _requests_for_previewed(
    kind: type[Any], change: plans_pb2.LettersChange, counted: monitoring_pb2.CountDeadLettersResponse
) -> list[Any]:
    """Build requests that select, by offset, exactly the dead letters shown in a preview. A message that is
    dead-lettered again after the preview is not selected.
    """
    requests = []
    for chosen in counted.chosen:
        for first in range(0, len(chosen.offsets), OFFSETS_MAX):
            offsets = chosen.offsets[first : first + OFFSETS_MAX]
            request = kind(
                topic=change.topic, group=change.group, partition=chosen.partition, max_messages=len(offsets)
            )
            request.filter.offsets.extend(offsets)
            request.filter.parked_before.FromMilliseconds(chosen.last_parked.ToMilliseconds() + 1)
            requests.append(request)
    return requests


async def _check_still_dead_lettered(requests: Sequence[Any], planning: PlanContext) -> None:
    gone = 0
    for request in requests:
        pinned = monitoring_pb2.LetterFilter(offsets=request.filter.offsets, parked_before=request.filter.parked_before)
        asked = monitoring_pb2.CountDeadLettersRequest(
            topic=request.topic, group=request.group, partition=request.partition, filter=pinned
        )
        gone += request.max_messages - (await planning.read_as_node(rpc_methods.COUNT_DEAD_LETTERS, asked)).total
    if gone:
        raise outdated_error(f"{gone:,} of the selected dead letters have already been redriven or dropped")


def _summarize_causes(counted: monitoring_pb2.CountDeadLettersResponse, beyond: int) -> list[str]:
    """Summarize why the messages were dead-lettered. `beyond` is the number of matches that exceed the plan's limit."""
    shown = counted.causes[:CAUSES_SHOWN]
    lines = [
        f"{cause.count:,} × {cause.reason or 'no reason'}: {cause.error[:200] or 'no error text'}" for cause in shown
    ]
    if shown and (others := counted.total - sum(cause.count for cause in shown)):
        lines.append(f"{others:,} with other causes")
    return [*lines, f"{beyond:,} more will need another plan."] if beyond else lines


def _dead_letter_result_text(column: str, done: str, planned: int, answers: Sequence[Any]) -> str:
    parts = [part for answer in answers for part in answer.partitions]
    number = sum(getattr(part, column) for part in parts)
    for part in parts:
        if part.HasField("error"):
            error = grpc_status.from_message(part.error)
            error.outcome = Outcome.UNKNOWN
            raise error
    fewer = f" The other {planned - number:,} changed in the meantime." * (number < planned)
    return f"{done} {count(number, 'dead letter')}.{fewer}"


def _dead_letter_cli_command(
    verb: str, change: plans_pb2.LettersChange, counted: monitoring_pb2.CountDeadLettersResponse
) -> str:
    """Return the equivalent command line, or "" if its options cannot express the filter."""
    wanted = change.filter
    is_exact = wanted.HasField("error") or (wanted.HasField("reason") and not wanted.reason)
    if is_exact or wanted.HasField("parked_after") or wanted.HasField("parked_before"):
        return ""
    most = max(len(chosen.offsets) for chosen in counted.chosen)
    return command(
        f"queue {verb}",
        written_name(change.topic),
        change.group,
        partition=_selected_partition(change),
        offset=list(wanted.offsets),
        reason=wanted.reason,
        error_contains=wanted.error_contains,
        max=most if most > 1_000 or change.max_messages else None,
    )
