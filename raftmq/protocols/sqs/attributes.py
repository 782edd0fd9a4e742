"""The mapping of SQS queues, their names and their attributes to raftmq's settings. This does no IO.

A queue is a topic with the queue group "sqs". Each attribute is stored in exactly one place: in the group's settings if
one of them corresponds to it, where 'raftmq queue set' also finds it, and otherwise in the label.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from raftmq.common.frozen_dataclass import frozen
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord, find
from raftmq.protocols.sqs.errors import SqsError, format_value, invalid_parameter_error
from raftmq.protocols.sqs.request_parameters import parse_json_object
from raftmq.protocols.sqs.stored_attributes import DELAY_S_MAX, MESSAGE_BYTES_MAX, WAIT_S_MAX, Label, parse_label
from raftmq.settings import LEASE_MS_MAX, LEASE_MS_MIN, QueueSettings

GROUP = "sqs"
ACCOUNT = "000000000000"
"""The account id in the URLs and ARNs of responses. Requests may use any other."""
FIFO_SUFFIX = ".fifo"
VISIBILITY_S_MAX = LEASE_MS_MAX // 1000
RETENTION_S_MAX = 14 * 86_400
RECEIVES_MAX = 1_000
RECEIVES_DEFAULT = 10
RECORD_OVERHEAD_BYTES = 1_024
"""The part of a topic's batch size limit that is reserved for the system attributes of a message."""
POLICY_MAX = 8_192
TAGS_MAX = 50
TAG_KEY_MAX = 128
TAG_VALUE_MAX = 256
COUNTS = ("ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible", "ApproximateNumberOfMessagesDelayed")
OF_GROUP = ("VisibilityTimeout", "MessageRetentionPeriod", "RedrivePolicy")

_NAME = re.compile(r"[A-Za-z0-9_-]{1,80}|[A-Za-z0-9_-]{1,75}\.fifo")
_NUMBERS = {
    "VisibilityTimeout": (0, VISIBILITY_S_MAX),
    "MessageRetentionPeriod": (60, RETENTION_S_MAX),
    "DelaySeconds": (0, DELAY_S_MAX),
    "ReceiveMessageWaitTimeSeconds": (0, WAIT_S_MAX),
    "MaximumMessageSize": (1_024, MESSAGE_BYTES_MAX),
    "KmsDataKeyReusePeriodSeconds": (60, 86_400),
}
_IN_LABEL = {
    "ReceiveMessageWaitTimeSeconds": "wait_s",
    "MaximumMessageSize": "message_bytes",
}
_OF_FIFO = {
    "ContentBasedDeduplication": ("false", "true"),
    "DeduplicationScope": ("queue", "messageGroup"),
    "FifoThroughputLimit": ("perQueue", "perMessageGroupId"),
}
"""The allowed values of each FIFO attribute, with the default first."""
_NOT_ENCRYPTED = {"KmsMasterKeyId": "", "SqsManagedSseEnabled": "false"}
NAMES = frozenset(
    {
        *COUNTS, *_NUMBERS, *_OF_FIFO, *_NOT_ENCRYPTED, "All", "FifoQueue", "Policy", "RedrivePolicy", "QueueArn",
        "RedriveAllowPolicy", "CreatedTimestamp", "LastModifiedTimestamp",
    }
)  # fmt: skip
"""The attribute names that a client may request."""


@frozen
class Queue:
    """A snapshot of an SQS queue's metadata: the topic that stores its messages, the work queue (queue group) that
    delivers them, and its SQS attributes.
    """

    topic: TopicRecord
    group: QueueGroupRecord
    label: Label

    @property
    def name(self) -> str:
        return self.topic.name

    @property
    def settings(self) -> QueueSettings:
        """The raftmq queue settings that implement the SQS attributes, without the effect of policies.

        Ignoring policies lets a client repeat CreateQueue with the same attributes.
        """
        return self.group.own_settings

    @property
    def is_fifo(self) -> bool:
        return self.group.settings.ordered_by_key

    @property
    def visibility_s(self) -> int:
        return _visibility_s(self.group.settings)


def find_queue(image: MetadataImage, name: str) -> Queue | None:
    topic = image.topics.get(name)
    group = None if topic is None else find(image, topic.topic_id, GROUP)
    return None if topic is None or group is None else Queue(topic, group, parse_label(topic.settings.sqs_settings))


# -- names -------------------------------------------------------------------------------------------------------------


def check_name(name: str) -> None:
    """Raise SqsError unless `name` is a valid queue name."""
    if not _NAME.fullmatch(name):
        problem = "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
        raise SqsError("InvalidParameterValue", problem)


def name_in_url(url: str) -> str:
    """Return the queue name in a URL. A bare name is also accepted."""
    return url.rstrip("/").rpartition("/")[2]


def name_in_arn(arn: object) -> str:
    """Return the queue name in an ARN, or an empty string if it is not the ARN of a queue."""
    parts = arn.split(":", 6) if isinstance(arn, str) and arn.isascii() else []
    return parts[5] if len(parts) == 6 and (parts[0], parts[2]) == ("arn", "sqs") else ""


# -- attributes --------------------------------------------------------------------------------------------------------


def default_queue_settings(*, is_fifo: bool, is_own: bool) -> QueueSettings:
    """Return the default raftmq queue settings of a new SQS queue, before its attributes are applied.

    `is_own` means that its topic is created for it; an existing topic keeps its retention.
    """
    return QueueSettings(
        ordered_by_key=is_fifo,
        attempts_max=0,
        late_acks=True,
        early_key_retries=is_fifo,
        dead_letter_on_receive=True,
        message_ttl_ms=4 * 86_400_000,
        retention="delete_on_ack" if is_own else "log",
    )


def visibility_to_lease_ms(visibility_s: int) -> int:
    """Convert a visibility timeout to a lease duration. A timeout of 0 becomes the shortest possible lease."""
    return max(LEASE_MS_MIN, visibility_s * 1000)


def _visibility_s(settings: QueueSettings) -> int:
    return 0 if settings.lease_ms == LEASE_MS_MIN else -(-settings.lease_ms // 1000)


def describe(settings: QueueSettings, label: Label, arn: Callable[[str], str]) -> dict[str, str]:
    """Return the current values of a queue's settable attributes."""
    attributes = {name: str(getattr(label, field)) for name, field in _IN_LABEL.items()}
    attributes["VisibilityTimeout"] = str(_visibility_s(settings))
    attributes["MessageRetentionPeriod"] = str(-(-settings.message_ttl_ms // 1000) or RETENTION_S_MAX)
    attributes["DelaySeconds"] = str(-(-settings.delay_ms // 1000) or label.delay_s)
    attributes["SqsManagedSseEnabled"] = "false"
    if settings.dead_letter_topic:
        count = settings.deliveries_max or label.suspended_receives or settings.attempts_max
        policy = {"deadLetterTargetArn": arn(settings.dead_letter_topic), "maxReceiveCount": count}
        attributes["RedrivePolicy"] = json.dumps(policy)
    if settings.ordered_by_key:
        attributes |= {"FifoQueue": "true", **{name: choices[0] for name, choices in _OF_FIFO.items()}}
    return attributes | {
        name: value for name, value in label.texts.items() if name in _OF_FIFO or name not in attributes
    }


def topic_limits(topic: TopicRecord, settings: QueueSettings) -> dict[str, int]:
    """Return the maximum values that the queue's underlying topic allows for its SQS attributes.

    A topic that was created for an SQS queue limits none, unless it was altered.
    """
    limits = {"MaximumMessageSize": max(1, topic.settings.max_batch_bytes - RECORD_OVERHEAD_BYTES)}
    if topic.settings.deletes and topic.settings.retention_ms and settings.retention == "log":
        limits["MessageRetentionPeriod"] = max(1, topic.settings.retention_ms // 1000)
    return limits


def check_topic_limits(topic: TopicRecord, settings: QueueSettings, given: Mapping[str, str]) -> None:
    """Raise SqsError if one of the attributes in `given` exceeds the limit of the queue's underlying topic."""
    for name, limit in topic_limits(topic, settings).items():
        if name in given and _parse_number(name, given[name]) > limit:
            raise _invalid_attribute_error(
                name, f"The topic of this queue allows at most {limit}: change that with 'raftmq topic alter'."
            )


def apply_attributes(settings: QueueSettings, label: Label, given: Mapping[str, str]) -> tuple[QueueSettings, Label]:
    """Apply the SQS attributes `given`. Return the new raftmq queue settings, and the new `label`, which stores the
    attributes that have no raftmq setting.

    Raise SqsError if an attribute is invalid.
    """
    for spelled, value in given.items():
        name = spelled.strip()
        if name == "VisibilityTimeout":
            settings = replace(settings, lease_ms=visibility_to_lease_ms(_parse_number(name, value)))
        elif name == "MessageRetentionPeriod":
            settings = replace(settings, message_ttl_ms=_parse_number(name, value) * 1000)
        elif name == "DelaySeconds":
            settings = replace(settings, delay_ms=_parse_number(name, value) * 1000)
            label = label.model_copy(update={"delay_s": 0})
        elif name == "RedrivePolicy":
            settings = _with_redrive_policy(settings, value)
            label = label.model_copy(update={"suspended_receives": 0})
        elif name in _IN_LABEL:
            label = label.model_copy(update={_IN_LABEL[name]: _parse_number(name, value)})
        else:
            texts = label.texts | {name: _validate_text_attribute(name, value, is_fifo=settings.ordered_by_key)}
            label = label.model_copy(update={"texts": {name: text for name, text in texts.items() if text}})
    if label.partitions > 1 and "DeduplicationScope" not in label.texts:
        raise _invalid_attribute_error(
            "DeduplicationScope", "It must be messageGroup, because this queue has several partitions."
        )
    return settings, label


def _invalid_attribute_error(name: str, reason: str = "") -> SqsError:
    return SqsError(
        "InvalidAttributeValue", f"Invalid value for the parameter {name}.{reason and f' Reason: {reason}'}"
    )


def unknown_attribute_error(name: str) -> SqsError:
    return SqsError("InvalidAttributeName", f"Unknown Attribute {format_value(name)}.")


def _integer_in_range(value: object, low: int, high: int) -> int | None:
    """Return `value` as an integer, or None unless it is a number in this range or the text of one."""
    if isinstance(value, str) and re.fullmatch("[0-9]{1,10}", value):
        value = int(value)
    return value if type(value) is int and low <= value <= high else None


def _parse_number(name: str, value: str) -> int:
    if (number := _integer_in_range(value, *_NUMBERS[name])) is None:
        raise _invalid_attribute_error(name)
    return number


def _validate_text_attribute(name: str, value: str, *, is_fifo: bool) -> str:
    """Validate an SQS queue attribute that has no raftmq setting, and return the text to store for it.

    The text goes in the queue's label, and is empty if there is nothing to store.
    """
    word = value.lower() if value.lower() in ("true", "false") else value
    if name == "FifoQueue":
        if word != str(is_fifo).lower():
            raise _invalid_attribute_error(
                name, "It must be true or false, and cannot be changed after the queue is created."
            )
        return ""
    if name in _OF_FIFO and (is_fifo or word == _OF_FIFO[name][0]):
        if word not in _OF_FIFO[name]:
            raise _invalid_attribute_error(name)
        return "" if word == _OF_FIFO[name][0] else word
    if name in _NOT_ENCRYPTED:
        if word != _NOT_ENCRYPTED[name]:
            raise _invalid_attribute_error(name, "raftmq does not encrypt data at rest. Use encrypted disks instead.")
        return ""
    if name == "KmsDataKeyReusePeriodSeconds":
        return str(_parse_number(name, value))
    if name not in ("Policy", "RedriveAllowPolicy"):
        raise unknown_attribute_error(name)
    if value:
        _check_policy(name, value)
    return value


CANNOT_DENY = "raftmq does not enforce policies, so they cannot deny access. Use 'raftmq acl' instead."


def has_only_allow_statements(policy: Mapping[str, object]) -> bool:
    """Return whether every statement of an access policy has the effect Allow."""
    statements = policy.get("Statement", [])
    listed = statements if isinstance(statements, list) else [statements]
    return all(isinstance(statement, dict) and statement.get("Effect") == "Allow" for statement in listed)


def _check_policy(name: str, value: str) -> None:
    policy = parse_json_object(value) if len(value) <= POLICY_MAX else None
    if policy is None:
        raise _invalid_attribute_error(name, f"It must be a JSON object of at most {POLICY_MAX} characters.")
    if name == "Policy":
        if not has_only_allow_statements(policy):
            raise _invalid_attribute_error(name, CANNOT_DENY)
        return
    permission = policy.get("redrivePermission")
    sources = policy.get("sourceQueueArns") or []
    is_listed = isinstance(sources, list) and all(map(name_in_arn, sources))
    if (
        permission not in ("allowAll", "denyAll", "byQueue")
        or not is_listed
        or bool(sources) != (permission == "byQueue")
    ):
        raise _invalid_attribute_error(
            name, "redrivePermission must be allowAll, denyAll, or byQueue with sourceQueueArns."
        )


def _with_redrive_policy(settings: QueueSettings, value: str) -> QueueSettings:
    policy = parse_json_object(value or "{}")
    if policy is None:
        raise invalid_parameter_error("RedrivePolicy", value, "Redrive policy is not a valid JSON map.")
    target = name_in_arn(policy.get("deadLetterTargetArn"))
    count = _integer_in_range(policy.get("maxReceiveCount", RECEIVES_DEFAULT if policy else None), 1, RECEIVES_MAX)
    if policy and not (target and count):
        reason = f"It needs a queue's ARN as deadLetterTargetArn, and a maxReceiveCount of 1 to {RECEIVES_MAX}."
        raise invalid_parameter_error("RedrivePolicy", value, reason)
    if not policy and not settings.dead_letter_topic:
        return settings
    return replace(
        settings, dead_letter_topic=target, dead_letter_remove=bool(target), deliveries_max=count or 0, attempts_max=0
    )


def is_redrive_source_allowed(target: Queue, source: str) -> bool:
    """Return whether the RedriveAllowPolicy of `target` allows the queue `source`."""
    policy: dict[str, Any] = parse_json_object(target.label.texts.get("RedriveAllowPolicy", "")) or {}
    sources = policy.get("sourceQueueArns")
    if isinstance(sources, list) and sources:
        return source in map(name_in_arn, sources)
    return policy.get("redrivePermission") != "denyAll"


def with_tags(label: Label, tags: Mapping[str, str], queue: str) -> Label:
    """Return a copy of a queue's stored SQS metadata with its tags replaced. Raise SqsError if they exceed a limit."""
    if len(tags) > TAGS_MAX:
        raise SqsError("InvalidParameterValue", f"Too many tags added for queue {queue}.")
    if not all(1 <= len(key) <= TAG_KEY_MAX for key in tags):
        raise invalid_tag_keys_error()
    if any(len(value) > TAG_VALUE_MAX for value in tags.values()):
        raise SqsError("InvalidParameterValue", f"Tag values must be at most {TAG_VALUE_MAX} characters in length.")
    return label.model_copy(update={"tags": dict(tags)})


def invalid_tag_keys_error() -> SqsError:
    return SqsError("InvalidParameterValue", f"Tag keys must be between 1 and {TAG_KEY_MAX} characters in length.")
