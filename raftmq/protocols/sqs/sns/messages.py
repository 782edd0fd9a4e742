"""Published SNS messages, which a queue receives either raw or in a JSON envelope. This does no IO."""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cached_property
from hashlib import sha256
from typing import Any

from raftmq.protocols.sqs import record_mapping, request_parameters
from raftmq.protocols.sqs.request_parameters import Json
from raftmq.protocols.sqs.sns import filters
from raftmq.protocols.sqs.sns.exchange_mapping import TopicLabel, invalid_parameter_error

ATTRIBUTES_MAX = 100
"""SNS limits attributes only for raw delivery, to 10. This limit keeps a copy within the headers of a record."""
SUBJECT_MAX = 100
PLACEHOLDER_SIGNATURE = {
    "SignatureVersion": "1",
    "Signature": "dW5zaWduZWQ=",
    "SigningCertURL": "https://sns.us-east-1.amazonaws.com/raftmq-unsigned.pem",
}
"""Amazon's .NET library parses only envelopes with a known version and a certificate URL of this form. The signature is
the word "unsigned" in base64, which is too short to be valid for any RSA key."""
_TOKEN = re.compile(r"[\x21-\x7e]{0,128}")


@dataclass
class Message:
    """A validated SNS message."""

    id: str
    text: str
    subject: str
    attributes: Json
    """The attributes, in the shape of an SQS request."""
    group: str
    deduplication_id: str
    """Only messages of FIFO topics have a deduplication id and a `sequence_number`."""
    size: int
    time_ns: int

    @property
    def sequence_number(self) -> str:
        return f"{self.time_ns:020}"

    @property
    def result(self) -> Json:
        return {"MessageId": self.id, **({"SequenceNumber": self.sequence_number} if self.deduplication_id else {})}

    @cached_property
    def attributes_document(self) -> Any:
        """The message's attributes as a document for filter policies. `body_document` is the equivalent for its
        body."""
        return filters.attributes_document(self.attributes)

    @cached_property
    def body_document(self) -> Any:
        return filters.parse_json_body(self.text)

    def envelope(self, topic_arn: str, unsubscribe_url: str, *, placeholder_signature: bool = False) -> str:
        """Return the JSON notification that a queue receives when raw message delivery is off.

        It is not signed, because the cluster already controls who may write to the queue.
        """
        time = datetime.fromtimestamp(self.time_ns / 1e9, UTC).isoformat(timespec="milliseconds")
        attributes = {
            name: {"Type": attribute["DataType"], "Value": attribute.get("StringValue", attribute.get("BinaryValue"))}
            for name, attribute in self.attributes.items()
        }
        notification = {
            "Type": "Notification",
            **self.result,
            "TopicArn": topic_arn,
            "Subject": self.subject,
            "Message": self.text,
            "Timestamp": time.replace("+00:00", "Z"),
            **(PLACEHOLDER_SIGNATURE if placeholder_signature else {}),
            "UnsubscribeURL": unsubscribe_url,
            "MessageAttributes": attributes,
        }
        return json.dumps({name: value for name, value in notification.items() if value}, ensure_ascii=False)


def parse_message(params: Json, topic: TopicLabel, message_id: str, time_ns: int) -> Message:
    """Validate the message of Publish or of a batch entry, and raise SqsError if it is invalid."""
    given = request_parameters.text(params, "Message")
    subject = request_parameters.text(params, "Subject")
    if not given:
        raise invalid_parameter_error("Empty message")
    if len(subject) > SUBJECT_MAX or any(character < " " for character in subject):
        raise invalid_parameter_error(f"Subject: must be a single line of at most {SUBJECT_MAX} characters")
    attributes = record_mapping.parse_attributes(params, ATTRIBUTES_MAX)
    if (size := len(given.encode()) + record_mapping.attributes_size(attributes)) > topic.message_bytes_max:
        raise invalid_parameter_error("Message too long")
    group, deduplication_id = (_parse_fifo_id(params, name) for name in ("MessageGroupId", "MessageDeduplicationId"))
    if not topic.is_fifo and deduplication_id:
        raise invalid_parameter_error("MessageDeduplicationId: is valid only for FIFO topics")
    if topic.is_fifo and not group:
        raise invalid_parameter_error("The MessageGroupId parameter is required for FIFO topics")
    if topic.is_fifo and not deduplication_id:
        if not topic.deduplicates_by_content:
            raise invalid_parameter_error(
                "MessageDeduplicationId: is required unless the FIFO topic has ContentBasedDeduplication enabled"
            )
        deduplication_id = sha256(given.encode()).hexdigest()
    text = _text_for_queues(given, request_parameters.text(params, "MessageStructure"))
    return Message(
        message_id, text, subject, record_mapping.attributes_as_json(attributes), group, deduplication_id, size, time_ns
    )


def _parse_fifo_id(params: Json, name: str) -> str:
    if not _TOKEN.fullmatch(value := request_parameters.text(params, name)):
        raise invalid_parameter_error(f"{name}: must have 1 to 128 letters, digits or punctuation marks")
    return value


def _text_for_queues(given: str, structure: str) -> str:
    """Return the message text to deliver to SQS queues. With a MessageStructure, `given` holds one message per
    protocol."""
    if not structure:
        return given
    if structure != "json":
        raise invalid_parameter_error("MessageStructure: must be 'json' or omitted")
    by_protocol = request_parameters.parse_json_object(given) or {}
    if not isinstance(by_protocol.get("default"), str):
        raise invalid_parameter_error(
            "MessageStructure: the message must be a JSON object with a string under the key 'default'"
        )
    return request_parameters.required_text(
        by_protocol, "sqs" if isinstance(by_protocol.get("sqs"), str) else "default"
    )
