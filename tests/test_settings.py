"""The parsing, formatting and validation that follow from a setting's declaration."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.common.settings_schema import AGE_MAX_MS, Schema, Setting, SettingKind
from raftmq.errors import InvalidArgument
from raftmq.internal.v1 import storage_pb2
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, QueueSettings, TopicSettings
from raftmq.v1 import admin_pb2, broker_pb2, queue_pb2

SCHEMAS: dict[str, tuple[Schema[Any], Any, Any]] = {
    "topic": (TOPIC_SETTINGS, TopicSettings(), broker_pb2.TopicInfo),
    "queue group": (QUEUE_GROUP_SETTINGS, QueueSettings(), queue_pb2.QueueGroupSettings),
}
EACH = [pytest.param(of, one.name, id=f"{of}: {one.name}") for of, (schema, _, _) in SCHEMAS.items() for one in schema]


def other_value(one: Setting) -> Any:
    """Allowed, and not the default."""
    if one.kind is SettingKind.BOOL:
        return not one.default
    if one.kind is SettingKind.CHOICE:
        return one.choices[-1]
    return "header:x" if one.kind is SettingKind.TEXT else max(one.low, 1) + 1


@pytest.mark.parametrize(("of", "name"), EACH)
def test_every_setting_round_trips_through_text_and_protobuf(of: str, name: str) -> None:
    schema, defaults, message_class = SCHEMAS[of]
    one = schema[name]
    value = other_value(one)
    assert one.parse(one.text(value)) == value
    changed = replace(defaults, **{name: value})
    message = message_class()
    schema.write(schema.to_full_dict(changed), message)
    assert replace(defaults, **schema.explicit_values(message_class.FromString(message.SerializeToString()))) == changed
    assert one.help.endswith(".")


@pytest.mark.parametrize(
    "settings",
    [
        *(TopicSettings(cleanup_policy=policy) for policy in ("delete", "compact", "compact_delete")),
        TopicSettings(delete_retention_ms=0, min_dirty_percent=0),
    ],
)
def test_cleanup_policies_and_explicit_zero_settings_round_trip(settings: TopicSettings) -> None:
    """A tombstone retention of zero must not become the default of one day."""
    answer = broker_pb2.TopicInfo()
    created = storage_pb2.TopicCreated()
    altered = storage_pb2.TopicAltered()
    TOPIC_SETTINGS.write(TOPIC_SETTINGS.to_full_dict(settings), answer)
    assert TopicSettings(**TOPIC_SETTINGS.explicit_values(answer)) == settings  # type: ignore[arg-type]
    for event in (created, altered):
        TOPIC_SETTINGS.to_log(settings, event)
        assert TOPIC_SETTINGS.from_log(event) == settings


@given(st.integers(0, AGE_MAX_MS))
def test_formatted_setting_numbers_parse_back_to_the_same_value(number: int) -> None:
    for name in ("retention_ms", "retention_bytes", "max_depth_records"):
        assert TOPIC_SETTINGS[name].parse(TOPIC_SETTINGS[name].text(number)) == number


@pytest.mark.parametrize(
    ("words", "meaning"),
    [
        (["retention=7d", "retention-bytes=1GiB"], {"retention_ms": 604_800_000, "retention_bytes": 1 << 30}),
        (["RETENTION_MS=500", "max_batch_bytes=1MB"], {"retention_ms": 500, "max_batch_bytes": 1_000_000}),
        (["overflow=drop-oldest"], {"overflow": "drop_oldest"}),
    ],
)
def test_setting_arguments_accept_units_dashes_and_upper_case(words: list[str], meaning: dict[str, object]) -> None:
    assert TOPIC_SETTINGS.parse(words) == meaning


@pytest.mark.parametrize(
    ("word", "expected_text"),
    [
        ("retension_ms=7d", "did you mean retention_ms?"),
        ("colour=blue", "settings are min_in_sync_replicas, "),
        ("retention_ms", "'retention_ms' is not in the form SETTING=VALUE"),
        ("retention_ms=-1", "retention_ms must be a number of milliseconds, or a time such as"),
        ("retention_bytes=7d", "retention_bytes must be a number of bytes"),
        ("max_depth_records=1GiB", "max_depth_records must be a number, not '1GiB'"),
        ("overflow=burst", "overflow must be reject or block or"),
    ],
)
def test_invalid_setting_argument_is_rejected_with_the_reason(word: str, expected_text: str) -> None:
    with pytest.raises(ValueError) as refused:
        TOPIC_SETTINGS.parse([word])
    assert expected_text in str(refused.value)


def test_out_of_range_setting_error_names_the_value_and_limits() -> None:
    with pytest.raises(InvalidArgument) as refused:
        QUEUE_GROUP_SETTINGS.check(QueueSettings(lease_ms=99), "settings.")
    assert refused.value.message == "lease_ms is 99ms, but must be 100ms to 12h"
    assert refused.value.field == "settings.lease"


def test_alter_request_changes_only_the_settings_it_sets() -> None:
    request = admin_pb2.AlterTopicRequest(name="orders", retention_bytes=0)
    request.depth.max_age.SetInParent()
    assert TOPIC_SETTINGS.explicit_values(request) == {"retention_bytes": 0, "max_depth_age_ms": 0}
