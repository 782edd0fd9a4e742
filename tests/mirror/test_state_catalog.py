"""Every kind of replicated state says what a mirror does with it."""

from __future__ import annotations

from collections import Counter
from dataclasses import fields
from importlib.util import find_spec

import pytest

from raftmq.core.metadata.exchanges import ExchangeRecord
from raftmq.core.metadata.image import MetadataImage, PartitionRecord, TopicRecord
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.metadata.users import Users
from raftmq.core.records.state_machine import StateKind
from raftmq.mirror.findings import Kind
from raftmq.mirror.state_catalog import KAFKA_STATES, LOCAL, STATES, StateCategory

RECORDS = (MetadataImage, TopicRecord, PartitionRecord, QueueGroupRecord, ExchangeRecord, Users)


def test_every_replicated_field_is_listed_once_as_mirrored_or_cluster_local() -> None:
    stored = [f"{record.__name__}.{field.name}" for record in RECORDS for field in fields(record)]
    stored += [f"StateKind.{kind.name}" for kind in StateKind]
    declared = " ".join([*(state.stored_in for state in STATES), *LOCAL.values()]).split()
    assert Counter(declared) == Counter(stored), "declare it in raftmq/mirror/state_catalog.py"


def test_every_kind_of_difference_that_a_mirror_reports_is_declared_exactly_once() -> None:
    assert sorted(state.kind for state in (*STATES, *KAFKA_STATES)) == sorted(Kind)


@pytest.mark.parametrize("state", STATES, ids=lambda state: state.kind.value)
def test_every_kind_of_mirrored_state_is_compared_with_the_source_or_has_a_documented_limitation(
    state: StateCategory,
) -> None:
    assert state.definition or state.compared_by or state.limit
    assert state.limit or not state.option
    assert state.compared_by or not state.copied_by
    assert state.definition is None or state.definition.kind is state.kind
    assert all(find_spec(f"raftmq.mirror.{module}") for module in (state.copied_by, state.compared_by) if module)
