"""The mapping of SNS topics and subscriptions to exchanges and bindings. This does no IO.

Attributes without a field in an exchange or binding are stored as JSON in its label, after the prefix `SNS`. A binding
without such a label is a subscription with raw delivery and no filter, which a publish through any protocol can reach.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from functools import lru_cache
from hashlib import blake2b
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from raftmq.core.metadata.exchanges import SNS, ExchangeKind, ExchangeRecord
from raftmq.protocols.sqs.attributes import (
    ACCOUNT,
    CANNOT_DENY,
    FIFO_SUFFIX,
    TAG_KEY_MAX,
    TAG_VALUE_MAX,
    TAGS_MAX,
    has_only_allow_statements,
)
from raftmq.protocols.sqs.errors import SqsError, format_value
from raftmq.protocols.sqs.record_mapping import as_uuid
from raftmq.protocols.sqs.request_parameters import parse_json_object
from raftmq.protocols.sqs.sns.filters import BadPolicy, Policy, compile_policy
from raftmq.protocols.sqs.stored_attributes import MESSAGE_BYTES_MAX

BODY = "MessageBody"
ATTRIBUTES = "MessageAttributes"
DISPLAY_NAME_MAX = 100
MESSAGE_BYTES_MIN = 1_024
MESSAGE_BYTES_DEFAULT = 256 * 1024
_CHOICES = {"TracingConfig": ("PassThrough", "Active"), "SignatureVersion": ("1", "2")}
_NAME = re.compile(r"[A-Za-z0-9_-]{1,249}|[A-Za-z0-9_-]{1,244}\.fifo")


class _StoredLabel(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, defer_build=True)

    def _serialize(self) -> str:
        return SNS + self.model_dump_json(exclude_defaults=True)


def invalid_parameter_error(problem: str) -> SqsError:
    return SqsError("InvalidParameter", f"Invalid parameter: {problem}")


def _parse_flag(name: str, value: str) -> bool:
    if value.lower() not in ("true", "false"):
        raise invalid_parameter_error(f"{name}: must be true or false, not {format_value(value)}")
    return value.lower() == "true"


def _reject_unsupported_attribute(name: str, value: str) -> None:
    """Reject an unsupported attribute unless it is empty or 0, which tools send for attributes that they do not use."""
    if value not in ("", "0"):
        raise invalid_parameter_error(f"Attributes: {format_value(name)} is not supported")


# -- topics ------------------------------------------------------------------------------------------------------------


class TopicLabel(_StoredLabel):
    """The attributes and tags of an SNS topic."""

    is_fifo: bool = False
    deduplicates_by_content: bool = False
    deduplicates_in_group: bool = False
    display_name: str = ""
    tags: dict[str, str] = {}
    message_bytes: Annotated[int, Field(ge=0, le=MESSAGE_BYTES_MAX)] = 0
    """The MaximumMessageSize, or 0 if it is not set."""
    texts: dict[str, str] = {}
    """The attributes that are stored without effect, by their SNS names."""

    @property
    def label(self) -> str:
        return self._serialize()

    @property
    def message_bytes_max(self) -> int:
        """The size limit of a message with its attributes, and also of a whole batch."""
        return self.message_bytes or MESSAGE_BYTES_DEFAULT

    def attributes(self, arn: str) -> dict[str, str]:
        attributes = {"DisplayName": self.display_name, "Policy": _default_policy(arn), **self.texts}
        if self.message_bytes:
            attributes["MaximumMessageSize"] = str(self.message_bytes)
        if not self.is_fifo:
            return attributes
        return attributes | {
            "FifoTopic": "true",
            "ContentBasedDeduplication": str(self.deduplicates_by_content).lower(),
            "FifoThroughputScope": "MessageGroup" if self.deduplicates_in_group else "Topic",
        }

    def with_attributes(self, attributes: Mapping[str, str]) -> TopicLabel:
        """Return a copy with these attributes. Raise SqsError if one is invalid."""
        texts = dict(self.texts)
        changes: dict[str, object] = {"texts": texts}
        for name, value in attributes.items():
            if name == "DisplayName":
                if len(value) > DISPLAY_NAME_MAX:
                    raise invalid_parameter_error(f"DisplayName: must have at most {DISPLAY_NAME_MAX} characters")
                changes["display_name"] = value
            elif name == "FifoTopic":
                if _parse_flag(name, value) != self.is_fifo:
                    raise invalid_parameter_error(
                        f"FifoTopic: must be true if and only if the name ends with {FIFO_SUFFIX}, and cannot change"
                    )
            elif name == "ContentBasedDeduplication":
                changes["deduplicates_by_content"] = _parse_flag(name, value)
            elif name == "FifoThroughputScope":
                if value not in ("Topic", "MessageGroup"):
                    raise invalid_parameter_error("FifoThroughputScope: must be Topic or MessageGroup")
                changes["deduplicates_in_group"] = value != "Topic"
            elif name == "MaximumMessageSize":
                changes["message_bytes"] = _parse_max_message_size(value)
            elif name == "Policy" or name in _CHOICES:
                if value in ("", "0"):
                    texts.pop(name, None)
                else:
                    texts[name] = _validate_text_attribute(name, value)
            else:
                _reject_unsupported_attribute(name, value)
        label = self.model_copy(update=changes)
        if not label.is_fifo and (label.deduplicates_by_content or label.deduplicates_in_group):
            raise invalid_parameter_error("Attributes: deduplication attributes are valid only for FIFO topics")
        return label

    def with_tags(self, tags: Mapping[str, str]) -> TopicLabel:
        """Return a copy with exactly these tags. Raise SqsError if they exceed the limits."""
        if len(tags) > TAGS_MAX:
            raise SqsError("TagLimitExceeded", f"A topic can have at most {TAGS_MAX} tags.")
        if any(not 1 <= len(key) <= TAG_KEY_MAX or len(value) > TAG_VALUE_MAX for key, value in tags.items()):
            raise invalid_parameter_error(
                f"Tags: a key must have 1 to {TAG_KEY_MAX} characters, and a value at most {TAG_VALUE_MAX}"
            )
        return self.model_copy(update={"tags": dict(tags)})


def _parse_max_message_size(value: str) -> int:
    if value in ("", "0"):
        return 0
    if not re.fullmatch("[0-9]{4,7}", value) or not MESSAGE_BYTES_MIN <= int(value) <= MESSAGE_BYTES_MAX:
        raise invalid_parameter_error(
            f"MaximumMessageSize: must be a number from {MESSAGE_BYTES_MIN} to {MESSAGE_BYTES_MAX}"
        )
    return int(value)


def _validate_text_attribute(name: str, value: str) -> str:
    if name in _CHOICES:
        if value not in _CHOICES[name]:
            raise invalid_parameter_error(f"{name}: must be {' or '.join(_CHOICES[name])}")
    elif (policy := parse_json_object(value)) is None:
        raise invalid_parameter_error("Policy: must be a JSON object")
    elif not has_only_allow_statements(policy):
        raise invalid_parameter_error(f"Policy: {CANNOT_DENY}")
    return value


def _default_policy(arn: str) -> str:
    """Return the access policy of an SNS topic that has none. SNS always reports one, and Terraform fails without
    it.
    """
    statement = {
        "Sid": "__default_statement_ID",
        "Effect": "Allow",
        "Principal": {"AWS": "*"},
        "Action": "SNS:*",
        "Resource": arn,
        "Condition": {"StringEquals": {"AWS:SourceOwner": ACCOUNT}},
    }
    return json.dumps({"Version": "2008-10-17", "Id": "__default_policy_ID", "Statement": [statement]})


@lru_cache(1_024)
def parse_topic_label(label: str) -> TopicLabel:
    """Parse an SNS topic's attributes from `label`, the free-form text field of the exchange that implements the topic.

    Text that holds no valid SNS attributes gives a standard topic with the defaults.
    """
    try:
        return TopicLabel.model_validate_json(label[len(SNS) :] if label.startswith(SNS) else "{}")
    except ValidationError:
        return TopicLabel()


def check_name(name: str) -> None:
    """Raise SqsError unless `name` is a valid topic name."""
    if not _NAME.fullmatch(name):
        raise invalid_parameter_error(
            f"Name: must have 1 to 249 letters, digits, '_' or '-', and end with {FIFO_SUFFIX} for a FIFO topic"
        )


def is_topic(exchange: ExchangeRecord) -> bool:
    return exchange.kind is ExchangeKind.FANOUT


# -- subscriptions -----------------------------------------------------------------------------------------------------


class SubscriptionLabel(_StoredLabel):
    """The attributes of an SNS subscription."""

    is_raw: bool = False
    policy: str = ""
    scope: Literal["MessageAttributes", "MessageBody"] = "MessageAttributes"

    @property
    def label(self) -> str:
        return "" if self == RAW else self._serialize()

    def attributes(self) -> dict[str, str]:
        filtering = {"FilterPolicy": self.policy, "FilterPolicyScope": self.scope} if self.policy else {}
        return {"RawMessageDelivery": str(self.is_raw).lower(), **filtering}

    def with_attributes(self, attributes: Mapping[str, str]) -> SubscriptionLabel:
        """Return a copy with these attributes. Raise SqsError if one is invalid."""
        is_raw = self.is_raw
        policy = self.policy
        scope = str(self.scope)
        for name, value in attributes.items():
            if name == "RawMessageDelivery":
                is_raw = _parse_flag(name, value)
            elif name == "FilterPolicy":
                policy = value
            elif name == "FilterPolicyScope":
                if (scope := value) not in (ATTRIBUTES, BODY):
                    raise invalid_parameter_error(f"FilterPolicyScope: must be {ATTRIBUTES} or {BODY}")
            else:
                _reject_unsupported_attribute(name, value)
        try:
            policy = "" if compile_policy(policy, may_nest=scope == BODY) is None else policy
        except BadPolicy as error:
            raise invalid_parameter_error(f"FilterPolicy: {error}") from None
        return self.model_copy(update={"is_raw": is_raw, "policy": policy, "scope": scope})


RAW = SubscriptionLabel.model_construct(is_raw=True)


@lru_cache(4_096)
def parse_subscription_label(label: str) -> tuple[SubscriptionLabel, Policy | None]:
    """Parse the subscription attributes from `label`, the free-form text field of the binding that implements the
    subscription, and compile the filter policy.

    Raise SqsError if it is unreadable, because it may hold a filter.
    """
    if not label.startswith(SNS):
        return RAW, None
    try:
        parsed = SubscriptionLabel.model_validate_json(label[len(SNS) :])
        return parsed, compile_policy(parsed.policy, may_nest=parsed.scope == BODY)
    except ValueError:
        raise SqsError(
            "InvalidState", "The stored attributes of a subscription cannot be parsed. Delete it with Unsubscribe."
        ) from None


# -- names of resources ------------------------------------------------------------------------------------------------


def topic_arn(region: str, topic: str) -> str:
    return f"arn:aws:sns:{region}:{ACCOUNT}:{topic}"


def subscription_id(topic: str, queue_id: int) -> str:
    """Derive a subscription's id from its topic and queue, so that concurrent subscribers get the same one.

    `queue_id` is the id of the queue's topic, which a recreated queue does not share.
    """
    return as_uuid(blake2b(f"{topic}/{queue_id}".encode(), digest_size=16).hexdigest())


def parse_arn(arn: str, parameter: str, count: int = 1) -> list[str]:
    """Parse an SNS ARN into the topic name and, if `count` is 2, the subscription id.

    Raise SqsError if it is invalid.
    """
    parts = arn.split(":", 7)
    if len(parts) != 5 + count or (parts[0], parts[2]) != ("arn", "sns") or not all(parts[5:]):
        raise invalid_parameter_error(
            f"{parameter}: {format_value(arn)} is not the ARN of a {'topic' if count == 1 else 'subscription'}"
        )
    return parts[5:]
