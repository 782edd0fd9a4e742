"""The SQS operations that create, list, describe, change, purge and delete queues."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial

from raftmq.common import grpc_status, rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.core.metadata import cross_protocol_queues
from raftmq.core.metadata.image import TopicRecord
from raftmq.errors import AlreadyExists, NotReady, UnexpectedVersion, UnknownQueueGroup, UnknownTopic
from raftmq.node.client_context import REDRIVE_MAX, settings_to_proto
from raftmq.protocols import privileged_calls
from raftmq.protocols.sqs import attributes, request_parameters
from raftmq.protocols.sqs.attributes import COUNTS, FIFO_SUFFIX, GROUP, OF_GROUP, Queue, find_queue
from raftmq.protocols.sqs.errors import SqsError, invalid_parameter_error, missing_parameter_error
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.session import SqsSession, single_partition_raft_group
from raftmq.protocols.sqs.stored_attributes import Label, parse_label
from raftmq.settings import QueueSettings
from raftmq.v1 import admin_pb2, queue_pb2

BATCH_BYTES = (2 * 1024 + 256) * 1024
"""The batch size limit of a queue's topic, which fits the largest message batch with its headers. In the JSON envelope
of SNS, escaping can double a message's size."""
DEDUPLICATION_MS = 300_000
DEDUPLICATION_IDS = 1_000_000
PAGE_MAX = 1_000


def _now_s(session: SqsSession) -> int:
    return session.node.wall_ms() // 1000


# -- creating and deleting ---------------------------------------------------------------------------------------------


async def create_queue(session: SqsSession, params: Json) -> Json:
    """Create a queue.

    Programs call this at every start, so an existing queue needs only the permission to describe it.
    """
    name = request_parameters.text(params, "QueueName")
    given = request_parameters.text_mapping(params, "Attributes")
    tags = request_parameters.text_mapping(params, "tags")
    is_seen = session.may_see(Resource.TOPIC, name)
    await session.catch_up()
    topic = session.context.cluster.image.topics.get(name) if is_seen else None
    if topic is None:
        attributes.check_name(name)
        with suppress(AlreadyExists):
            await _create_queue_topic(session, name, given, tags)
            return {"QueueUrl": session.url(name)}
        await session.catch_up()
        if (topic := session.context.cluster.image.topics.get(name)) is None:
            raise NotReady("this node has not yet received the queue's metadata from the controller")
    if (queue := find_queue(session.context.cluster.image, name)) is None:
        await _adopt_topic_as_queue(session, topic, given, tags)
    else:
        _require_same_attributes(session, queue, given)
        await _wait_for_start_offsets(session, name, queue.settings)
    return {"QueueUrl": session.url(name)}


def _initial_settings(
    session: SqsSession, name: str, given: Mapping[str, str], tags: Mapping[str, str], defaults: QueueSettings
) -> tuple[QueueSettings, Label]:
    """Translate a new SQS queue's attributes and tags to its raftmq queue settings and its stored SQS metadata."""
    now = _now_s(session)
    label = attributes.with_tags(Label(created_s=now, modified_s=now), tags, name)
    settings, label = attributes.apply_attributes(defaults, label, given)
    _check_dead_letter_target(session, name, settings)
    return settings, label


def _is_fifo(given: Mapping[str, str]) -> bool:
    return given.get("FifoQueue", "").lower() == "true"


async def _create_queue_topic(
    session: SqsSession, name: str, given: Mapping[str, str], tags: Mapping[str, str]
) -> None:
    """Create an SQS queue as a topic with one partition, whose leader is this node.

    An SQS client uses one endpoint, so nothing has to be forwarded.
    """
    if _is_fifo(given) != name.endswith(FIFO_SUFFIX):
        raise SqsError(
            "InvalidParameterValue",
            f"A queue name must end with {FIFO_SUFFIX} if and only if the queue is a FIFO queue.",
        )
    settings, label = _initial_settings(
        session, name, given, tags, attributes.default_queue_settings(is_fifo=_is_fifo(given), is_own=True)
    )
    request = admin_pb2.CreateTopicRequest(
        name=name,
        partitions=1,
        max_batch_bytes=BATCH_BYTES,
        sqs_settings=label.model_copy(update={"is_own": True}).text,
        leader_node_id=session.context.cluster.node_id,
    )
    if settings.ordered_by_key:
        request.message_id_window.FromMilliseconds(DEDUPLICATION_MS)
        request.message_id_window_count = DEDUPLICATION_IDS
    request.queue_groups.add(name=GROUP, settings=settings_to_proto(settings))
    await session.call(rpc_methods.CREATE_TOPIC, request, retry=True)


async def _adopt_topic_as_queue(
    session: SqsSession, topic: TopicRecord, given: Mapping[str, str], tags: Mapping[str, str]
) -> None:
    """Turn an existing topic into an SQS queue.

    The group is created last, so no client sees an incomplete queue. Of two concurrent attempts, one gets a retriable
    error.
    """
    image = session.context.cluster.image
    defaults = attributes.default_queue_settings(is_fifo=_is_fifo(given), is_own=False)
    settings, label = _initial_settings(
        session,
        topic.name,
        given,
        tags,
        cross_protocol_queues.settings_for_existing_topic(image, topic, GROUP, defaults),
    )
    before = parse_label(topic.settings.sqs_settings)
    label = label.model_copy(update={"is_own": before.is_own, "was_deleted": before.was_deleted})
    group = queue_pb2.SetGroupRequest(topic=topic.name, group=GROUP, settings=settings_to_proto(settings))
    session.authorize(rpc_methods.SET_GROUP, group)
    attributes.check_topic_limits(topic, settings, given)
    if topic.settings.unused_ms:
        raise SqsError(
            "QueueNameExists",
            "A queue or topic with this name already exists, and is set to be deleted with its messages when unused. "
            "Choose another name.",
        )
    window_ms = topic.settings.message_id_window_ms
    ids = topic.settings.message_id_window_count
    if settings.ordered_by_key and (window_ms, ids) != (DEDUPLICATION_MS, DEDUPLICATION_IDS):
        # The window is not changed implicitly, because the topic's other producers may rely on it.
        raise SqsError(
            "InvalidParameterValue",
            f"A topic with this name already exists. To use it as a FIFO queue, enable deduplication by setting "
            f"message_id_window_ms={DEDUPLICATION_MS} and message_id_window_count={DEDUPLICATION_IDS} first.",
        )
    if "DeduplicationScope" in label.texts:
        label = label.model_copy(update={"partitions": len(topic.partitions)})
    alter = admin_pb2.AlterTopicRequest(name=topic.name, sqs_settings=label.text, expected_version=topic.version)
    await session.call(rpc_methods.ALTER_TOPIC, alter, retry=True)
    await session.call(rpc_methods.SET_GROUP, group, retry=True)
    await _wait_for_start_offsets(session, topic.name, settings)


async def _wait_for_start_offsets(session: SqsSession, name: str, settings: QueueSettings) -> None:
    """If a new queue skips its topic's existing messages, wait until every partition has recorded the offset at which
    the queue starts.

    A message that was sent before that would be skipped.
    """
    if settings.start == "latest":
        request = queue_pb2.DescribeGroupRequest(topic=name, group=GROUP)
        await session.with_node_permissions(privileged_calls.SQS_GROUP_START).call(
            rpc_methods.DESCRIBE_GROUP, request, retry=True
        )


def _require_same_attributes(session: SqsSession, queue: Queue, given: Mapping[str, str]) -> None:
    present = attributes.describe(queue.settings, queue.label, session.arn)
    wanted = attributes.describe(*attributes.apply_attributes(queue.settings, queue.label, given), session.arn)
    for name in sorted({*present, *wanted}):
        if present.get(name) != wanted.get(name):
            problem = f"A queue already exists with the same name and a different value for attribute {name}"
            raise SqsError("QueueNameExists", problem)


def _check_dead_letter_target(session: SqsSession, name: str, settings: QueueSettings) -> None:
    if not (wanted := settings.dead_letter_topic):
        return
    is_seen = session.may_see(Resource.TOPIC, wanted)
    target = find_queue(session.context.cluster.image, wanted) if is_seen else None
    if target is None:
        reason = "Dead letter target does not exist."
    elif target.is_fifo != settings.ordered_by_key:
        reason = "Dead-letter queue must be same type of queue as the source."
    elif not attributes.is_redrive_source_allowed(target, name):
        reason = "The RedriveAllowPolicy of the dead letter target does not allow this queue."
    else:
        return
    raise invalid_parameter_error("RedrivePolicy", session.arn(wanted), reason)


async def delete_queue(session: SqsSession, params: Json) -> Json:
    """Delete a queue. Its topic is kept if it existed before the queue, or if other consumers still need it."""
    queue = await session.queue(params, fresh=True)
    await session.call(
        rpc_methods.DELETE_TOPIC, admin_pb2.DeleteTopicRequest(name=queue.name, protocol=GROUP), retry=True
    )
    await session.catch_up()
    return {}


async def purge_queue(session: SqsSession, params: Json) -> Json:
    """Handle PurgeQueue by moving the queue's read position to the end of the topic. Unlike raftmq's Purge, this also
    removes the messages in flight, and makes a FIFO queue forget its deduplication ids.
    """
    queue = await session.queue(params)
    request = queue_pb2.SeekGroupRequest(topic=queue.name, group=GROUP, latest=True)
    request.forget_record_ids = queue.is_fifo
    for partition in (
        await session.call(rpc_methods.SEEK_GROUP, request, group=single_partition_raft_group(queue), retry=True)
    ).partitions:
        if partition.HasField("error"):
            raise grpc_status.from_message(partition.error)
    return {}


# -- finding -----------------------------------------------------------------------------------------------------------


async def get_queue_url(session: SqsSession, params: Json) -> Json:
    return {
        "QueueUrl": session.url(
            (await session.queue_named(request_parameters.required_text(params, "QueueName"), fresh=True)).name
        )
    }


async def list_queues(session: SqsSession, params: Json) -> Json:
    prefix = request_parameters.text(params, "QueueNamePrefix")
    session.authorize(rpc_methods.LIST_TOPICS, admin_pb2.ListTopicsRequest())
    await session.catch_up()
    if not session.context.cluster.was_current():
        raise NotReady("this node has not yet received the current list of queues from the controller")
    page = _queue_urls_page(
        session, params, (name for name, _ in _describable_queues(session) if name.startswith(prefix)), "QueueUrls"
    )
    return page if page["QueueUrls"] else {}


async def list_dead_letter_source_queues(session: SqsSession, params: Json) -> Json:
    return _queue_urls_page(
        session, params, dead_letter_sources(session, await session.queue(params, fresh=True)), "queueUrls"
    )


def dead_letter_sources(session: SqsSession, queue: Queue) -> list[str]:
    """Return the queues that use `queue` as their dead-letter queue."""
    return [name for name, settings in _describable_queues(session) if settings.dead_letter_topic == queue.name]


def _describable_queues(session: SqsSession) -> list[tuple[str, QueueSettings]]:
    """Return the queues that the caller may describe."""
    image = session.context.cluster.image
    sees = session.sees
    settings = {group.topic_id: group.own_settings for group in image.queue_groups.values() if group.name == GROUP}
    return [
        (name, settings[topic.topic_id])
        for name, topic in image.topics.items()
        if topic.topic_id in settings and sees(Resource.TOPIC, name)
    ]


def _queue_urls_page(session: SqsSession, params: Json, names: Iterable[str], field: str) -> Json:
    """Return one page of queue URLs for a list operation.

    The token is the last name of the previous page, and as in SQS it is returned only with MaxResults.
    """
    size = request_parameters.number(params, "MaxResults", 1, PAGE_MAX, None)
    token = request_parameters.text(params, "NextToken")
    try:
        after = base64.b64decode(token, validate=True).decode()
    except ValueError:
        raise invalid_parameter_error(
            "NextToken", token, "It is not a pagination token that this operation returned."
        ) from None
    remaining = sorted(name for name in names if name > after)
    page: Json = {field: [session.url(name) for name in remaining[: size or PAGE_MAX]]}
    if size and len(remaining) > size:
        page["NextToken"] = base64.b64encode(remaining[size - 1].encode()).decode()
    return page


# -- attributes and tags -----------------------------------------------------------------------------------------------


async def fetch_partition_counts(session: SqsSession, queue: Queue) -> list[queue_pb2.QueueCounts]:
    request = queue_pb2.DescribeGroupRequest(topic=queue.name, group=GROUP)
    return list(
        (
            await session.call(
                rpc_methods.DESCRIBE_GROUP, request, group=single_partition_raft_group(queue), retry=True
            )
        ).partitions
    )


def count_visible(counts: Iterable[queue_pb2.QueueCounts]) -> int:
    return sum(
        partition_counts.ready + partition_counts.unseen + partition_counts.waiting for partition_counts in counts
    )


def _count_not_visible(counts: Iterable[queue_pb2.QueueCounts], queue: Queue) -> int:
    """Compute ApproximateNumberOfMessagesNotVisible: the messages in flight, plus the dead letters that have not been
    moved to a dead-letter queue.
    """
    has_dead_letters = queue.group.settings.has_dead_letters
    return sum(
        partition_counts.leased + (partition_counts.unrouted if has_dead_letters else partition_counts.parked)
        for partition_counts in counts
    )


async def get_queue_attributes(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params, fresh=True)
    wanted = set(request_parameters.texts(params, "AttributeNames"))
    if unknown := wanted - attributes.NAMES:
        raise attributes.unknown_attribute_error(min(unknown))
    values = attributes.describe(queue.settings, queue.label, session.arn)
    for name, limit in attributes.topic_limits(queue.topic, queue.settings).items():
        values[name] = str(min(int(values[name]), limit))
    values["QueueArn"] = session.arn(queue.name)
    values["CreatedTimestamp"] = str(queue.label.created_s)
    values["LastModifiedTimestamp"] = str(queue.label.modified_s)
    if not wanted.isdisjoint(("All", *COUNTS)):
        counts = await fetch_partition_counts(session, queue)
        numbers = (
            count_visible(counts),
            _count_not_visible(counts, queue),
            sum(partition_counts.delayed for partition_counts in counts),
        )
        values.update(zip(COUNTS, map(str, numbers), strict=True))
    elif not wanted.isdisjoint(OF_GROUP):
        session.authorize(rpc_methods.DESCRIBE_GROUP, queue_pb2.DescribeGroupRequest(topic=queue.name, group=GROUP))
    values = {name: value for name, value in values.items() if name in wanted or "All" in wanted}
    return {"Attributes": values} if values else {}


async def set_queue_attributes(session: SqsSession, params: Json) -> Json:
    """Handle SetQueueAttributes: update the raftmq queue settings, and then the stored SQS metadata. Each write is
    conditional on the version that was read.

    Everything is validated first.
    """
    queue = await session.queue(params, fresh=True)
    given = request_parameters.text_mapping(params, "Attributes")
    if not given:
        raise missing_parameter_error("Attributes")
    session.authorize(rpc_methods.ALTER_TOPIC, admin_pb2.AlterTopicRequest(name=queue.name))
    attributes.check_topic_limits(queue.topic, queue.settings, given)
    had_dead_letters = bool(queue.settings.dead_letter_topic)
    changed = partial(attributes.apply_attributes, given=given)
    while (settings := changed(queue.settings, queue.label)[0]) != queue.settings:
        is_resumed = settings.deliveries_max and queue.label.suspended_receives
        if is_resumed or settings.dead_letter_topic != queue.settings.dead_letter_topic:
            _check_dead_letter_target(session, queue.name, settings)
        try:
            await _update_queue_settings(session, queue, settings)
            break
        except UnexpectedVersion:
            queue = await session.reload_queue(queue)
    modified = {"modified_s": _now_s(session)}
    await session.update_queue_metadata(queue, lambda label: changed(settings, label)[1].model_copy(update=modified))
    await session.catch_up()
    if had_dead_letters and not settings.dead_letter_topic:
        await _requeue_pending_dead_letters(session, queue)
    return {}


async def _requeue_pending_dead_letters(session: SqsSession, queue: Queue) -> None:
    """Redeliver the messages that were waiting to move to a dead-letter queue when the redrive policy was removed."""
    request = queue_pb2.RedriveRequest(topic=queue.name, group=GROUP, max_messages=REDRIVE_MAX)
    request.filter.reason = "TOO_MANY_DELIVERIES"
    for partition in (
        await session.call(rpc_methods.REDRIVE, request, group=single_partition_raft_group(queue), retry=True)
    ).partitions:
        if partition.HasField("error"):
            raise grpc_status.from_message(partition.error)


async def _update_queue_settings(session: SqsSession, queue: Queue, settings: QueueSettings) -> None:
    request = queue_pb2.SetGroupRequest(
        topic=queue.name, group=GROUP, settings=settings_to_proto(settings), expected_version=queue.group.version
    )
    try:
        await session.call(rpc_methods.SET_GROUP, request, retry=True)
    except (UnknownTopic, UnknownQueueGroup) as error:
        if error.field != "settings.dead_letter_topic":
            raise
        reason = "Dead letter target does not exist: set another RedrivePolicy, or an empty one."
        raise invalid_parameter_error("RedrivePolicy", session.arn(settings.dead_letter_topic), reason) from None


async def list_queue_tags(session: SqsSession, params: Json) -> Json:
    tags = (await session.queue(params, fresh=True)).label.tags
    return {"Tags": dict(tags)} if tags else {}


async def tag_queue(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params, fresh=True)
    tags = request_parameters.text_mapping(params, "Tags")
    if not tags:
        raise missing_parameter_error("Tags")
    await session.update_queue_metadata(queue, lambda label: attributes.with_tags(label, label.tags | tags, queue.name))
    return {}


async def untag_queue(session: SqsSession, params: Json) -> Json:
    queue = await session.queue(params, fresh=True)
    keys = set(request_parameters.texts(params, "TagKeys"))
    if not keys:
        raise attributes.invalid_tag_keys_error()

    def without(label: Label) -> Label:
        return label.model_copy(update={"tags": {key: value for key, value in label.tags.items() if key not in keys}})

    await session.update_queue_metadata(queue, without)
    return {}
