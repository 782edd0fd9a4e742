"""The operations on queues: making, finding, describing, changing, emptying and deleting them."""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from contextlib import suppress

from raftmq.common import grpc_status
from raftmq.common.auth.rules import Resource
from raftmq.core.metadata.image import TopicRecord
from raftmq.errors import AlreadyExists, NotReady, UnexpectedVersion, UnknownQueueGroup, UnknownTopic
from raftmq.node.broker.queues.groups import settings_to_proto
from raftmq.protocols.sqs import attributes, fields
from raftmq.protocols.sqs.attributes import COUNTS, FIFO_SUFFIX, GROUP, OF_GROUP, Queue, queue_in
from raftmq.protocols.sqs.call import Call, only_group
from raftmq.protocols.sqs.errors import Refusal, invalid, missing
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.label import Label
from raftmq.settings import QueueSettings
from raftmq.v1 import admin_pb2, queue_pb2

BATCH_BYTES = 2 * 1024 * 1024
"""Room for the largest batch of messages, with their headers."""
DEDUPLICATION_MS = 300_000
DEDUPLICATION_IDS = 1_000_000
PAGE_MAX = 1_000


def _now_s(call: Call) -> int:
    return call.parts.view.local_partitions.wall_ms() // 1000


# -- making and deleting -----------------------------------------------------------------------------------------------


async def create_queue(call: Call, ask: Json) -> Json:
    """Programs call it whenever they start: for a queue that is there, the right to describe it will do."""
    name, given = fields.text(ask, "QueueName"), fields.text_mapping(ask, "Attributes")
    tags = fields.text_mapping(ask, "tags")
    is_seen = call.parts.calls.sees(call.caller)(Resource.TOPIC, name)
    await call.catch_up()
    topic = call.parts.cluster.image.topics.get(name) if is_seen else None
    if topic is None:
        attributes.check_name(name)
        with suppress(AlreadyExists):
            await _create(call, name, *_first(call, name, given, tags, is_own=True))
            return {"QueueUrl": call.url(name)}
        await call.catch_up()
        if (topic := call.parts.cluster.image.topics.get(name)) is None:
            raise NotReady("this node has yet to learn of a queue of this name")
    if (queue := queue_in(call.parts.cluster.image, name)) is None:
        await _adopt(call, topic, *_first(call, name, given, tags, is_own=False))
    else:
        _expect_same(call, queue, given)
    return {"QueueUrl": call.url(name)}


def _first(
    call: Call, name: str, given: Mapping[str, str], tags: Mapping[str, str], *, is_own: bool
) -> tuple[QueueSettings, Label]:
    is_fifo, now = given.get("FifoQueue", "").lower() == "true", _now_s(call)
    if is_own and is_fifo != name.endswith(FIFO_SUFFIX):
        raise Refusal("InvalidParameterValue", f"The name of a FIFO queue, and of no other, ends with {FIFO_SUFFIX}.")
    label = attributes.with_tags(Label(is_own=is_own, created_s=now, modified_s=now), tags, name)
    settings, label = attributes.changed(attributes.first_settings(is_fifo=is_fifo, is_own=is_own), label, given)
    _check_dead_letters(call, name, settings)
    return settings, label


async def _create(call: Call, name: str, settings: QueueSettings, label: Label) -> None:
    """One partition, led by this node: a client of SQS talks to one address, so nothing has to be forwarded.
    `despite_absent_nodes` is for a controller that still runs an older release."""
    request = admin_pb2.CreateTopicRequest(
        name=name, partitions=1, max_batch_bytes=BATCH_BYTES, sqs_settings=label.text,
        leader_node_id=call.parts.cluster.node_id, despite_absent_nodes=True,
    )  # fmt: skip
    if settings.ordered_by_key:
        request.message_id_window.FromMilliseconds(DEDUPLICATION_MS)
        request.message_id_window_count = DEDUPLICATION_IDS
    request.queue_groups.add(name=GROUP, settings=settings_to_proto(settings))
    await call.ask("Admin.CreateTopic", request)


async def _adopt(call: Call, topic: TopicRecord, settings: QueueSettings, label: Label) -> None:
    """A topic that was there becomes a queue. The group comes last, so that nobody finds half of one. Of two
    that try at once, one is told to ask again."""
    group = queue_pb2.SetGroupRequest(topic=topic.name, group=GROUP, settings=settings_to_proto(settings))
    call.expect("Queue.SetGroup", group)
    window_ms, ids = topic.settings.message_id_window_ms, topic.settings.message_id_window_count
    if settings.ordered_by_key and (window_ms, ids) != (DEDUPLICATION_MS, DEDUPLICATION_IDS):
        # It is not changed unasked: the topic's other producers may count on the window that it has.
        raise Refusal(
            "InvalidParameterValue",
            f"There is a topic of this name. To become a FIFO queue it has to remember ids as one does: give it "
            f"message_id_window_ms={DEDUPLICATION_MS} and message_id_window_count={DEDUPLICATION_IDS} first.",
        )
    alter = admin_pb2.AlterTopicRequest(name=topic.name, sqs_settings=label.text, expected_version=topic.version)
    await call.ask("Admin.AlterTopic", alter)
    await call.ask("Queue.SetGroup", group)


def _expect_same(call: Call, queue: Queue, given: Mapping[str, str]) -> None:
    present = attributes.told(queue.group.settings, queue.label, call.arn)
    wanted = attributes.told(*attributes.changed(queue.group.settings, queue.label, given), call.arn)
    for name in sorted({*present, *wanted}):
        if present.get(name) != wanted.get(name):
            problem = f"A queue already exists with the same name and a different value for attribute {name}"
            raise Refusal("QueueNameExists", problem)


def _check_dead_letters(call: Call, name: str, settings: QueueSettings) -> None:
    if not (wanted := settings.dead_letter_topic):
        return
    is_seen = call.parts.calls.sees(call.caller)(Resource.TOPIC, wanted)
    target = queue_in(call.parts.cluster.image, wanted) if is_seen else None
    if target is None:
        reason = "Dead letter target does not exist."
    elif target.is_fifo != settings.ordered_by_key:
        reason = "Dead-letter queue must be same type of queue as the source."
    elif not attributes.takes_dead_letters(target, name):
        reason = "The RedriveAllowPolicy of the dead letter target does not allow this queue."
    else:
        return
    raise invalid("RedrivePolicy", call.arn(wanted), reason)


async def delete_queue(call: Call, ask: Json) -> Json:
    """A topic that was there before the queue stays, with its records."""
    queue = await call.queue(ask, fresh=True)
    if queue.label.is_own:
        await call.ask("Admin.DeleteTopic", admin_pb2.DeleteTopicRequest(name=queue.name))
        return {}
    request = queue_pb2.DeleteGroupRequest(topic=queue.name, group=GROUP)
    call.expect("Queue.DeleteGroup", request)
    if queue.topic.settings.sqs_settings:
        await call.ask("Admin.AlterTopic", admin_pb2.AlterTopicRequest(name=queue.name, sqs_settings=""))
    await call.ask("Queue.DeleteGroup", request)
    await call.catch_up()
    return {}


async def purge_queue(call: Call, ask: Json) -> Json:
    """By a seek to the end: unlike raftmq's Purge, SQS's takes the messages in flight, too."""
    queue = await call.queue(ask)
    request = queue_pb2.SeekGroupRequest(topic=queue.name, group=GROUP, latest=True)
    for partition in (await call.ask("Queue.SeekGroup", request, only_group(queue))).partitions:
        if partition.HasField("error"):
            raise grpc_status.from_message(partition.error)
    return {}


# -- finding -----------------------------------------------------------------------------------------------------------


async def get_queue_url(call: Call, ask: Json) -> Json:
    return {"QueueUrl": call.url((await call.queue_named(fields.required(ask, "QueueName"), fresh=True)).name)}


async def list_queues(call: Call, ask: Json) -> Json:
    prefix = fields.text(ask, "QueueNamePrefix")
    call.expect("Admin.ListTopics", admin_pb2.ListTopicsRequest())
    await call.catch_up()
    if not call.parts.cluster.was_current():
        raise NotReady("this node has yet to learn from the controller which queues there are")
    page = _page(call, ask, (name for name, _ in _all(call) if name.startswith(prefix)), "QueueUrls")
    return page if page["QueueUrls"] else {}


async def list_dead_letter_source_queues(call: Call, ask: Json) -> Json:
    return _page(call, ask, sources_of(call, await call.queue(ask, fresh=True)), "queueUrls")


def sources_of(call: Call, queue: Queue) -> list[str]:
    """The queues whose dead letters `queue` takes."""
    return [name for name, settings in _all(call) if settings.dead_letter_topic == queue.name]


def _all(call: Call) -> list[tuple[str, QueueSettings]]:
    """The queues that the caller may describe."""
    image, sees = call.parts.cluster.image, call.parts.calls.sees(call.caller)
    settings = {group.topic_id: group.settings for group in image.queue_groups.values() if group.name == GROUP}
    return [
        (name, settings[topic.topic_id])
        for name, topic in image.topics.items()
        if topic.topic_id in settings and sees(Resource.TOPIC, name)
    ]


def _page(call: Call, ask: Json, names: Iterable[str], field: str) -> Json:
    """A token is the last name of the page before. As in SQS, only who names a size of pages gets one."""
    size, token = fields.number(ask, "MaxResults", 1, PAGE_MAX, None), fields.text(ask, "NextToken")
    try:
        after = base64.b64decode(token, validate=True).decode()
    except ValueError:
        raise invalid("NextToken", token, "It is no token of this operation.") from None
    found = sorted(name for name in names if name > after)
    page: Json = {field: [call.url(name) for name in found[: size or PAGE_MAX]]}
    if size and len(found) > size:
        page["NextToken"] = base64.b64encode(found[size - 1].encode()).decode()
    return page


# -- attributes and tags -----------------------------------------------------------------------------------------------


async def counts_of(call: Call, queue: Queue) -> list[queue_pb2.QueueCounts]:
    request = queue_pb2.DescribeGroupRequest(topic=queue.name, group=GROUP)
    return list((await call.ask("Queue.DescribeGroup", request, only_group(queue))).partitions)


def visible(counts: Iterable[queue_pb2.QueueCounts]) -> int:
    return sum(one.ready + one.unseen + one.waiting for one in counts)


async def get_queue_attributes(call: Call, ask: Json) -> Json:
    queue, wanted = await call.queue(ask, fresh=True), set(fields.texts(ask, "AttributeNames"))
    if unknown := wanted - attributes.NAMES:
        raise attributes.unknown(min(unknown))
    found = attributes.told(queue.group.settings, queue.label, call.arn)
    found["QueueArn"] = call.arn(queue.name)
    found["CreatedTimestamp"] = str(queue.label.created_s)
    found["LastModifiedTimestamp"] = str(queue.label.modified_s)
    if not wanted.isdisjoint(("All", *COUNTS)):
        counts = await counts_of(call, queue)
        numbers = visible(counts), sum(one.leased for one in counts), sum(one.delayed for one in counts)
        found.update(zip(COUNTS, map(str, numbers), strict=True))
    elif not wanted.isdisjoint(OF_GROUP):
        call.expect("Queue.DescribeGroup", queue_pb2.DescribeGroupRequest(topic=queue.name, group=GROUP))
    found = {name: value for name, value in found.items() if name in wanted or "All" in wanted}
    return {"Attributes": found} if found else {}


async def set_queue_attributes(call: Call, ask: Json) -> Json:
    """Two steps, the group's settings and the label, each only on what was read. All is checked before the first."""
    queue, given = await call.queue(ask, fresh=True), fields.text_mapping(ask, "Attributes")
    if not given:
        raise missing("Attributes")
    call.expect("Admin.AlterTopic", admin_pb2.AlterTopicRequest(name=queue.name))
    while (settings := attributes.changed(queue.group.settings, queue.label, given)[0]) != queue.group.settings:
        if settings.dead_letter_topic != queue.group.settings.dead_letter_topic:
            _check_dead_letters(call, queue.name, settings)
        try:
            await _set_group(call, queue, settings)
            break
        except UnexpectedVersion:
            queue = await call.again(queue)
    modified = {"modified_s": _now_s(call)}
    await call.relabel(queue, lambda label: attributes.changed(settings, label, given)[1].model_copy(update=modified))
    await call.catch_up()
    return {}


async def _set_group(call: Call, queue: Queue, settings: QueueSettings) -> None:
    request = queue_pb2.SetGroupRequest(
        topic=queue.name, group=GROUP, settings=settings_to_proto(settings), expected_version=queue.group.version
    )
    try:
        await call.ask("Queue.SetGroup", request)
    except (UnknownTopic, UnknownQueueGroup) as error:
        if error.field != "settings.dead_letter_topic":
            raise
        reason = "Dead letter target does not exist: set another RedrivePolicy, or an empty one."
        raise invalid("RedrivePolicy", call.arn(settings.dead_letter_topic), reason) from None


async def list_queue_tags(call: Call, ask: Json) -> Json:
    tags = (await call.queue(ask, fresh=True)).label.tags
    return {"Tags": dict(tags)} if tags else {}


async def tag_queue(call: Call, ask: Json) -> Json:
    queue, tags = await call.queue(ask, fresh=True), fields.text_mapping(ask, "Tags")
    if not tags:
        raise missing("Tags")
    await call.relabel(queue, lambda label: attributes.with_tags(label, label.tags | tags, queue.name))
    return {}


async def untag_queue(call: Call, ask: Json) -> Json:
    queue, keys = await call.queue(ask, fresh=True), set(fields.texts(ask, "TagKeys"))
    if not keys:
        raise attributes.bad_tag_keys()

    def without(label: Label) -> Label:
        return label.model_copy(update={"tags": {key: value for key, value in label.tags.items() if key not in keys}})

    await call.relabel(queue, without)
    return {}
