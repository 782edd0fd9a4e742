"""Queue groups in the metadata: valid names and settings, and their encoding."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftmq.common.ids import GroupId
from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.events import VERSION, decode, encode
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.queue_groups import (
    GROUPS_OF_TOPIC_MAX,
    QueueGroupDeleted,
    QueueGroupEvent,
    QueueGroupRecord,
    QueueGroupSet,
    SetQueueGroup,
    delete_group,
    set_group,
)
from raftmq.core.records.state_machine import PoisonEntry
from raftmq.errors import InvalidArgument, PreconditionFailed, UnexpectedVersion, UnknownQueueGroup, UnknownTopic
from raftmq.internal.v1 import storage_pb2
from raftmq.settings import LEASE_MS_MAX, LEASE_MS_MIN, QueueSettings, TopicSettings

TOPIC = 7
SETTINGS = QueueSettings()
WISH = SetQueueGroup("orders", "workers")


class Groups:
    """A metadata image with three topics, to which queue group events are applied."""

    def __init__(self) -> None:
        topics = {"orders": TOPIC, "failed": 8, "hopeless": 9}
        records = {name: TopicRecord(topic_id, name, 1, (), TopicSettings()) for name, topic_id in topics.items()}
        self.image = MetadataImage(topics=records)

    def happen(self, events: Sequence[QueueGroupEvent]) -> None:
        for event in events:
            self.image = self.image.replay(event)

    def set(self, wish: SetQueueGroup) -> list[QueueGroupSet]:
        decided = set_group(self.image, wish)
        self.happen(decided)
        return decided


def test_queue_group_is_created_altered_and_deleted_without_reusing_its_id() -> None:
    groups = Groups()
    assert groups.set(WISH) == [QueueGroupSet(1, TOPIC, "workers", SETTINGS)]
    assert groups.set(WISH) == []
    slower = replace(SETTINGS, drain_per_s=5)
    groups.set(replace(WISH, settings=slower))
    assert groups.image.queue_groups == {
        1: QueueGroupRecord(1, TOPIC, "workers", slower, version=2, added_from=GroupId(1))
    }
    groups.happen(delete_group(groups.image, "orders", "workers"))
    groups.set(WISH)
    assert list(groups.image.queue_groups) == [2]
    assert groups.set(replace(WISH, topic="failed"))[0].id == 3, "another topic's group of the same name is another one"


def test_creating_a_queue_group_only_if_absent_leaves_an_existing_one_unchanged() -> None:
    groups = Groups()
    groups.set(replace(WISH, settings=replace(SETTINGS, drain_per_s=5)))
    assert groups.set(replace(WISH, only_new=True)) == []


def test_queue_group_change_rejects_an_unexpected_version() -> None:
    groups = Groups()
    with pytest.raises(UnexpectedVersion):
        groups.set(replace(WISH, expected_version=1))
    groups.set(WISH)
    altered = replace(WISH, settings=replace(SETTINGS, paused=True), expected_version=1)
    groups.set(altered)
    with pytest.raises(UnexpectedVersion) as refused:
        groups.set(replace(altered, settings=SETTINGS))
    assert refused.value.metadata == {"version": "2"}


def test_queue_group_changes_reject_an_unknown_topic_or_group() -> None:
    groups = Groups()
    with pytest.raises(UnknownTopic):
        groups.set(replace(WISH, topic="lost"))
    with pytest.raises(UnknownTopic):
        delete_group(groups.image, "lost", "workers")
    with pytest.raises(UnknownQueueGroup):
        delete_group(groups.image, "orders", "workers")


def test_queue_groups_per_topic_are_limited() -> None:
    groups = Groups()
    for number in range(GROUPS_OF_TOPIC_MAX):
        groups.set(replace(WISH, name=f"g{number}"))
    with pytest.raises(PreconditionFailed):
        groups.set(WISH)
    groups.set(replace(WISH, topic="failed"))
    groups.set(replace(WISH, name="g0", settings=replace(SETTINGS, paused=True)))


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "a b", "x" * 250, "__mine", "ä", "a\n"])
def test_invalid_queue_group_names_are_rejected(name: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        Groups().set(replace(WISH, name=name))
    assert refused.value.field == "group"


@pytest.mark.parametrize(
    ("field", "value", "blamed"),
    [
        ("lease_ms", LEASE_MS_MIN - 1, "lease"),
        ("lease_ms", LEASE_MS_MAX + 1, "lease"),
        ("attempts_max", 10_001, "attempts_max"),
        ("backoff_first_ms", 0, "backoff.first"),
        ("backoff_factor_percent", 99, "backoff.factor_percent"),
        ("backoff_max_ms", 999, "backoff.max"),
        ("backoff_jitter_percent", 101, "backoff.jitter_percent"),
        ("drain_per_s", -1, "drain_per_s"),
        ("processed_keys_max", 0, "processed_keys_max"),
        ("breaker_failures", -1, "breaker_failures"),
        ("breaker_pause_ms", 0, "breaker_pause"),
        ("redrives_max", 256, "redrives_max"),
        ("fair_by", "header:", "fair_by"),
        ("fair_by", "keys", "fair_by"),
    ],
)
def test_out_of_range_queue_group_settings_are_rejected_naming_the_field(field: str, value: Any, blamed: str) -> None:
    with pytest.raises(InvalidArgument) as refused:
        Groups().set(replace(WISH, settings=replace(SETTINGS, **{field: value})))
    assert refused.value.field == f"settings.{blamed}"


def test_cycle_of_dead_letter_topics_is_rejected() -> None:
    groups = Groups()

    def route(topic: str, to: str) -> None:
        groups.set(SetQueueGroup(topic, "workers", replace(SETTINGS, dead_letter_topic=to)))

    route("orders", "failed")
    route("failed", "hopeless")
    for topic, to in (("hopeless", "orders"), ("failed", "orders")):
        with pytest.raises(InvalidArgument, match="would form a cycle back to this topic") as refused:
            route(topic, to)
        assert refused.value.field == "settings.dead_letter_topic"
    route("orders", "hopeless")
    route("failed", "orders")  # open now


@pytest.mark.parametrize("change", [{"ordered_by_key": True}, {"fair_by": "key"}])
def test_altering_a_queue_groups_key_ordering_or_fairness_key_is_rejected(change: Any) -> None:
    groups = Groups()
    groups.set(WISH)
    with pytest.raises(InvalidArgument):
        groups.set(replace(WISH, settings=replace(SETTINGS, **change)))


@pytest.mark.parametrize(
    "event",
    [
        QueueGroupSet(3, TOPIC, "others", SETTINGS),
        QueueGroupSet(1, TOPIC, "others", SETTINGS),
        QueueGroupSet(1, 8, "workers", SETTINGS),
        QueueGroupDeleted(2),
    ],
)
def test_replaying_a_queue_group_event_that_contradicts_the_metadata_raises_a_fatal_error(
    event: QueueGroupEvent,
) -> None:
    groups = Groups()
    groups.set(WISH)
    with pytest.raises(PoisonEntry):
        groups.happen([event])


@given(
    st.builds(
        QueueSettings,
        start=st.sampled_from(["earliest", "latest"]),
        ordered_by_key=st.booleans(),
        lease_ms=st.integers(LEASE_MS_MIN, LEASE_MS_MAX),
        at_end=st.sampled_from(["park", "drop"]),
        retention=st.sampled_from(["log", "delete_on_ack", "all_groups"]),
        drain_per_s=st.integers(0, 10_000_000),
        fair_by=st.sampled_from(["", "key", "header:tenant"]),
        paused=st.booleans(),
        expiry_is_failure=st.booleans(),
        max_depth_records=st.integers(0, 9),
        max_depth_age_ms=st.integers(0, 9),
        overflow=st.sampled_from(["reject", "sample"]),
    )
)
def test_queue_group_settings_round_trip(settings: QueueSettings) -> None:
    event = QueueGroupSet(1, TOPIC, "workers", settings)
    assert decode(encode([event]), VERSION) == [event]
    queue_groups.check_settings(settings)


@pytest.mark.parametrize("field", ["start", "ordering", "at_end", "retention"])
def test_decoding_a_queue_group_event_with_an_unknown_enum_value_raises_a_fatal_error(field: str) -> None:
    record = storage_pb2.MetadataRecord.FromString(encode([QueueGroupSet(1, TOPIC, "workers", SETTINGS)]))
    setattr(record.events[0].queue_group_set, field, 99)
    with pytest.raises(PoisonEntry, match="a queue group has a setting that this release does not support"):
        decode(record.SerializeToString(), VERSION)
