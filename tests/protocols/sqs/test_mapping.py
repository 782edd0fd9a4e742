"""Mapping SQS attributes to settings and messages to records and back, including data written by other protocols."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq import errors
from raftmq.core.metadata.queue_groups import check_settings
from raftmq.core.records.batch import check_records
from raftmq.core.records.header_signatures import NO_SEALS
from raftmq.protocols.sqs import attributes, record_mapping, request_parameters
from raftmq.protocols.sqs.errors import SqsError, to_sqs_error
from raftmq.protocols.sqs.stored_attributes import Label, parse_label
from raftmq.v1 import types_pb2
from tests.protocols.sqs.speaker import arn, redrive

pytestmark = pytest.mark.extended

WORDS = st.sampled_from(
    ["Statement", "Effect", "Allow", "maxReceiveCount", "deadLetterTargetArn", arn("q"), "redrivePermission", "byQueue",
     "sourceQueueArns", "String", "Binary", "a", "delay_s", "moves", "texts", "true", "60"]
) | st.text(',[{"\\a', max_size=4)  # fmt: skip
ANY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 2_000) | WORDS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(WORDS, inner, max_size=3),
    max_leaves=8,
)


def with_attributes(given: dict[str, str], *, is_fifo: bool = False) -> dict[str, str]:
    settings, label = attributes.apply_attributes(
        attributes.default_queue_settings(is_fifo=is_fifo, is_own=True), Label(), given
    )
    check_settings(settings)
    return attributes.describe(settings, parse_label(label.text), arn)


def test_sqs_queue_attributes_are_returned_as_they_were_set() -> None:
    wanted = {
        "VisibilityTimeout": "0", "MessageRetentionPeriod": "1209600", "DelaySeconds": "900", "FifoQueue": "true",
        "ReceiveMessageWaitTimeSeconds": "20", "MaximumMessageSize": "1024", "RedrivePolicy": redrive("dead", 1_000),
        "ContentBasedDeduplication": "true", "DeduplicationScope": "messageGroup", "FifoThroughputLimit": "perQueue",
        "Policy": '{"Statement": {"Effect": "Allow"}}', "SqsManagedSseEnabled": "false",
        "RedriveAllowPolicy": '{"redrivePermission": "denyAll"}',
    }  # fmt: skip
    assert with_attributes(wanted, is_fifo=True) == wanted
    assert with_attributes({"Policy": "", "RedrivePolicy": "", "FifoQueue": "False"}) == with_attributes({})


def test_redrive_policy_allows_ten_receives_by_default() -> None:
    policy = json.dumps({"deadLetterTargetArn": arn("dead")})
    assert with_attributes({"RedrivePolicy": policy})["RedrivePolicy"] == redrive("dead", 10)


def test_batch_result_has_the_field_failed_only_if_an_entry_has_failed() -> None:
    assert request_parameters.results([{"Id": "a"}], [{}]) == {"Successful": [{"Id": "a"}]}
    assert "Failed" in request_parameters.results([{"Id": "a"}], [SqsError("InternalFailure", "no")])


@pytest.mark.parametrize(
    ("name", "value", "error"),
    [
        ("VisibilityTimeout", "43201", "InvalidAttributeValue"),
        ("DelaySeconds", "٣", "InvalidAttributeValue"),
        ("MessageRetentionPeriod", "59", "InvalidAttributeValue"),
        ("FifoQueue", "true", "InvalidAttributeValue"),
        ("KmsMasterKeyId", "alias/orders", "InvalidAttributeValue"),
        ("SqsManagedSseEnabled", "true", "InvalidAttributeValue"),
        ("Policy", '{"Statement": [{"Effect": "Allow"}, {"Effect": "Deny"}]}', "InvalidAttributeValue"),
        ("RedriveAllowPolicy", '{"redrivePermission": "byQueue"}', "InvalidAttributeValue"),
        ("RedrivePolicy", redrive("dead", 0), "InvalidParameterValue"),
        ("ContentBasedDeduplication", "true", "InvalidAttributeName"),
        ("QueueArn", arn("q"), "InvalidAttributeName"),
    ],
)
def test_invalid_or_unsupported_sqs_attribute_is_rejected_by_name(name: str, value: str, error: str) -> None:
    with pytest.raises(SqsError, match=name) as rejection:
        with_attributes({name: value})
    assert rejection.value.name == error


@given(st.sampled_from(sorted(attributes.NAMES)), WORDS | ANY_JSON.map(json.dumps), st.booleans())
def test_returned_sqs_attributes_can_be_set_again(name: str, value: str, is_fifo: bool) -> None:
    try:
        returned = with_attributes({name: value}, is_fifo=is_fifo)
    except SqsError:
        return
    assert with_attributes(returned, is_fifo=is_fifo) == returned


def test_sqs_delay_seconds_set_before_an_upgrade_is_kept_and_moves_to_the_new_format_when_set_again() -> None:
    first = attributes.default_queue_settings(is_fifo=True, is_own=True)
    settings, label = attributes.apply_attributes(first, Label(delay_s=5), {"VisibilityTimeout": "9"})
    assert attributes.describe(settings, label, arn)["DelaySeconds"] == "5"
    settings, label = attributes.apply_attributes(settings, label, {"DelaySeconds": "5"})
    assert (settings.delay_ms, label.delay_s) == (5_000, 0)


@given(ANY_JSON)
def test_stored_sqs_queue_attributes_parse_from_any_json_and_round_trip(written: Any) -> None:
    label = parse_label(json.dumps(written))
    assert parse_label(label.text) == label


@given(ANY_JSON)
def test_sqs_json_parser_rejects_too_many_values_but_does_not_count_those_in_strings(tricky: Any) -> None:
    text = {"first": tricky, "body": '{"a":[1],\\' * request_parameters.VALUES_MAX}
    assert request_parameters.parse_json_object(json.dumps(text)) == text
    assert (
        request_parameters.parse_json_object(json.dumps({**text, "many": [{}] * request_parameters.VALUES_MAX})) is None
    )
    assert (
        request_parameters.parse_json_object(json.dumps({**text, "many": [""] * 3 * request_parameters.VALUES_MAX}))
        is None
    )


def attributes_in(record: types_pb2.Record) -> record_mapping.Attributes:
    return record_mapping.to_sqs_attributes(record, record_mapping.system_headers(record, NO_SEALS, 0), {})


def test_long_and_binary_message_attributes_round_trip() -> None:
    sent = {
        "long": {"DataType": "String", "StringValue": "€" * 50_000},
        "amqp": {"DataType": "String", "StringValue": "x"},
        "text": {"DataType": "Binary.png", "BinaryValue": base64.b64encode(b"text").decode()},
    }
    record = types_pb2.Record()
    record_mapping.add_attributes_as_headers(record, record_mapping.parse_attributes({"MessageAttributes": sent}))
    check_records([record])
    assert record_mapping.attributes_as_json(attributes_in(record)) == sent


@pytest.mark.parametrize(
    ("name", "kind", "value"),
    [
        ("AWS.x", "String", "x"), ("a..b", "String", "x"), ("a.", "String", "x"), ("sqs:id", "String", "x"),
        ("raftmq-dead-letter-topic", "String", "x"), ("a", "Strings", "x"), ("a", "Number", "1e"), ("a", "String", ""),
        ("a", "String", "\ud800"), ("a", "Binary", "ä"),
    ],
)  # fmt: skip
def test_invalid_sqs_message_attribute_is_rejected(name: str, kind: str, value: str) -> None:
    with pytest.raises(SqsError):
        record_mapping.parse_attributes(
            {"MessageAttributes": {name: {"DataType": kind, "StringValue": value, "BinaryValue": value}}}
        )


HEADER_NAMES = st.sampled_from(
    ["a", "", "ä", record_mapping.TYPES, record_mapping.ID, record_mapping.ORIGIN, record_mapping.SOURCE]
)


@given(st.lists(st.tuples(HEADER_NAMES, st.binary(max_size=4) | ANY_JSON.map(lambda one: json.dumps(one).encode()))))
def test_record_with_any_headers_is_a_valid_sqs_message_with_a_stable_id(headers: list[tuple[str, bytes]]) -> None:
    record = types_pb2.Record(headers=[types_pb2.Header(name=name, value=value) for name, value in headers])
    returned = record_mapping.attributes_as_json(found := attributes_in(record))
    assert record_mapping.parse_attributes({"MessageAttributes": returned}) == found
    system = record_mapping.system_headers(record, NO_SEALS, 0)
    known_by = record_mapping.message_id(record, system, b"here", 0, 7)
    copy = record_mapping.copy_for_move(record, system, known_by, NO_SEALS)
    assert record_mapping.message_id(copy, {one.name: one.value for one in copy.headers}, b"there", 1, 8) == known_by


def test_message_attributes_are_selected_by_name_or_prefix() -> None:
    have: record_mapping.Attributes = dict.fromkeys(("shop", "shop.id", "size"), ("String", b"x"))
    chosen = [
        list(record_mapping.AttributeSelector(asked).select(have))
        for asked in (["All"], [".*"], ["shop.*"], ["size", "sh"], [""])
    ]
    assert chosen == [[*have], [*have], ["shop", "shop.id"], ["size"], []]


@pytest.mark.parametrize("kind", [errors.NoLeader, errors.DeadlineExceeded, errors.QueueFull, errors.MemoryPressure])
def test_transient_errors_map_to_sqs_errors_that_sdks_retry(kind: type[errors.RaftmqError]) -> None:
    error = to_sqs_error(kind("now"))
    assert (error.status >= 500 or error.code == "RequestThrottled", error.is_senders_fault) == (True, False)


def test_sqs_fifo_message_id_is_kept_by_mirroring_but_changes_on_republishing() -> None:
    headers = {record_mapping.ORIGIN: b"source"}
    original = record_mapping.message_id(types_pb2.Record(), headers, b"source", 0, 7)
    assert record_mapping.message_id(types_pb2.Record(source_append_time_ms=1), headers, b"standby", 0, 7) == original
    assert record_mapping.message_id(types_pb2.Record(), headers, b"standby", 0, 7) != original
