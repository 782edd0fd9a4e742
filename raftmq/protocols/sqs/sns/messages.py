"""What is published, and what a queue gets of it: the message itself, or an envelope of JSON around it. Pure."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from hashlib import sha256
from typing import Any

from raftmq.protocols.sqs import fields, records
from raftmq.protocols.sqs.fields import Json
from raftmq.protocols.sqs.sns import filters
from raftmq.protocols.sqs.sns.labels import TopicLabel, bad

BYTES_MAX = 256 * 1024
"""Of a message with its attributes, and of all in a batch."""
SUBJECT_MAX = 100
_TOKEN = re.compile(r"[\x21-\x7e]{0,128}")


@dataclass
class Message:
    """One that is checked."""

    id: str
    text: str
    subject: str
    attributes: Json
    """As SQS's requests have them."""
    group: str
    once: str
    """Its deduplication id. Only those of FIFO topics have one, and a `sequence_number`."""
    size: int
    time_ns: int

    @property
    def sequence_number(self) -> str:
        return f"{self.time_ns:020}"

    @property
    def answer(self) -> Json:
        return {"MessageId": self.id, **({"SequenceNumber": self.sequence_number} if self.once else {})}

    @cached_property
    def by_attributes(self) -> Any:
        """What filters see, as `by_body` is."""
        return filters.of_attributes(self.attributes)

    @cached_property
    def by_body(self) -> Any:
        return filters.of_body(self.text)

    def envelope(self, topic_arn: str, unsubscribe_url: str) -> str:
        """It is not signed: whoever may write to the queue is known to the cluster."""
        time = datetime.fromtimestamp(self.time_ns / 1e9, UTC).isoformat(timespec="milliseconds")
        attributes = {
            name: {"Type": one["DataType"], "Value": one.get("StringValue", one.get("BinaryValue"))}
            for name, one in self.attributes.items()
        }
        told = {
            "Type": "Notification", **self.answer, "TopicArn": topic_arn, "Subject": self.subject, "Message": self.text,
            "Timestamp": time.replace("+00:00", "Z"), "UnsubscribeURL": unsubscribe_url,
            "MessageAttributes": attributes,
        }  # fmt: skip
        return json.dumps({name: value for name, value in told.items() if value}, ensure_ascii=False)


def message_of(ask: Json, topic: TopicLabel, known_by: str, time_ns: int) -> Message:
    """That in the parameters of Publish, or in an entry of a batch. Raises Refusal."""
    given, subject = fields.text(ask, "Message"), fields.text(ask, "Subject")
    if not given:
        raise bad("Empty message")
    if len(subject) > SUBJECT_MAX or any(character < " " for character in subject):
        raise bad(f"Subject: has at most {SUBJECT_MAX} characters, in one line")
    attributes = records.attributes_of(ask)
    if (size := len(given.encode()) + records.size_of(attributes)) > BYTES_MAX:
        raise bad("Message too long")
    group, once = (_token(ask, name) for name in ("MessageGroupId", "MessageDeduplicationId"))
    if not topic.is_fifo and once:
        raise bad("MessageDeduplicationId: is for FIFO topics only")
    if topic.is_fifo and not group:
        raise bad("The MessageGroupId parameter is required for FIFO topics")
    if topic.is_fifo and not once:
        if not topic.deduplicates_by_content:
            raise bad("MessageDeduplicationId: is required where a FIFO topic has no ContentBasedDeduplication")
        once = sha256(given.encode()).hexdigest()
    text = _for_queues(given, fields.text(ask, "MessageStructure"))
    return Message(known_by, text, subject, records.attributes_told(attributes), group, once, size, time_ns)


def _token(ask: Json, name: str) -> str:
    if not _TOKEN.fullmatch(value := fields.text(ask, name)):
        raise bad(f"{name}: has 1 to 128 letters, digits and punctuation marks")
    return value


def _for_queues(given: str, structure: str) -> str:
    """With a structure, `given` has a message for each protocol."""
    if not structure:
        return given
    if structure != "json":
        raise bad("MessageStructure: is json, or absent")
    by_protocol = fields.json_object(given) or {}
    if not isinstance(by_protocol.get("default"), str):
        raise bad("MessageStructure: the message must be a JSON object with a text under the key 'default'")
    return fields.required(by_protocol, "sqs" if isinstance(by_protocol.get("sqs"), str) else "default")
