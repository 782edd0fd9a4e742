"""The metadata as rows: a machine that is restored from them has the state of the machine that wrote them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from hashlib import blake2b
from random import Random
from typing import Any

import pytest

from raftmq.common.auth.acl_rules import Resource, allowed_operations
from raftmq.common.ids import GroupId, LogIndex, NodeId
from raftmq.core.metadata import events, immutable_maps
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.applied_definitions import DefinitionsApplied
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.exchanges import (
    Binding,
    BindingAdded,
    BindingRemoved,
    ExchangeDeclared,
    ExchangeDeleted,
    ExchangeKind,
)
from raftmq.core.metadata.image import REPLICATION_FACTORS
from raftmq.core.metadata.incarnations import INCARNATIONS
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.core.metadata.snapshot_codec import Table
from raftmq.core.metadata.state_machine import METADATA_SNAPSHOTS, MetadataMachine
from raftmq.core.metadata.users import SessionKeySet
from raftmq.core.metadata.virtual_hosts import VirtualHostCreated, VirtualHostDeleted
from raftmq.core.raft.types import EntryKind
from raftmq.core.records.state_machine import CorruptState, PoisonEntry, StateKind
from raftmq.settings import QueueSettings, TopicSettings
from tests.support.metadata.image import created, registered, replica
from tests.support.metadata.metadata_machine import entry
from tests.support.metadata.rows import FIRST, HISTORY, RAISED

pytestmark = pytest.mark.extended

RESIZE = events.OperationKind.CHANGE_REPLICATION_FACTOR
LATER_EVENTS: list[Event] = [
    events.ClusterVersionRaised(INCARNATIONS),
    VirtualHostCreated("late"),
    ExchangeDeclared("late", ExchangeKind.FANOUT),
    BindingAdded("late", FIRST),
    BindingRemoved("late", FIRST),
    events.TopicDemoted(3, "another cluster", 2),
    events.TopicPromoted(3, (7,)),
    events.TopicAltered(3, TopicSettings(cleanup_policy="compact")),
    events.TopicAltered(3, TopicSettings(tiered=True)),
    events.TopicAltered(3, TopicSettings()),
    events.ClusterVersionRaised(REPLICATION_FACTORS),
    events.OperationStarted(4, RESIZE, NodeId(0), None, GroupId(3), NodeId(0), "", 0, 1, 5, replication_factor=1),
    events.MoveBegun(4, GroupId(3), None, None, (replica(1),)),
]
"""Events that follow `HISTORY`, whose rows are frozen."""


class Node:
    """A machine, and the rows that it has written to its disk."""

    def __init__(self) -> None:
        self.machine = MetadataMachine()
        self.disk: dict[bytes, bytes] = {}

    def apply(self, *happened: Event) -> None:
        self.machine.apply(entry(self.machine.applied_index + 1, EntryKind.COMMAND, list(happened)))

    def truncate(self, raft_start: int) -> None:
        body = events.encode_truncation(LogIndex(raft_start))
        self.machine.apply(entry(self.machine.applied_index + 1, EntryKind.COMMAND, inline=body))

    def flush(self) -> int:
        """Write the changed rows, and return their number."""
        taken = self.machine.take_changed_rows()
        for _, key, value in taken:
            if value is None:
                self.disk.pop(key, None)
            else:
                self.disk[key] = value
        return len(taken)

    @property
    def rows(self) -> list[tuple[StateKind, bytes, bytes]]:
        return [(StateKind.METADATA, key, value) for key, value in sorted(self.disk.items())]

    def restart(self) -> None:
        self.machine = MetadataMachine()
        self.machine.restore(self.rows)


def after(history: list[Event]) -> Node:
    node = Node()
    for event in history:
        node.apply(event)
    node.flush()
    return node


def state_of(machine: MetadataMachine) -> dict[str, Any]:
    """Return every public attribute, and the order of those mappings whose order clients can see."""
    image = machine.image
    order = [list(mapping) for mapping in (image.nodes, image.topics, image.groups, image.queue_groups)]
    return {name: value for name, value in vars(machine).items() if not name.startswith("_")} | {"order": order}


@pytest.mark.quick
@pytest.mark.parametrize("seed", range(6))
def test_restored_metadata_equals_the_replayed_log(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Seed 0 restarts after every event. Odd seeds make mappings forget which of their keys have changed."""
    if seed % 2:
        monkeypatch.setattr(immutable_maps, "REMEMBERED", 1)
    rng = Random(seed)
    replaying = Node()
    node = Node()
    for event in (*HISTORY, *LATER_EVENTS):
        replaying.apply(event)
        node.apply(event)
        if rng.random() < 1 / (1 + seed):
            node.flush()
            assert node.rows == replaying.machine.all_rows(), event
            node.restart()
        assert state_of(node.machine) == state_of(replaying.machine), event
        assert node.machine.image.digest() == replaying.machine.image.digest()


def records_in(value: Any) -> Iterator[Any]:
    if is_dataclass(value):
        yield value
        if not isinstance(value, TopicSettings | QueueSettings):
            for field in fields(value):
                yield from records_in(getattr(value, field.name))
    elif isinstance(value, Collection) and not isinstance(value, str | bytes):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from records_in(item)


def test_metadata_snapshot_test_fixture_covers_every_event_type_and_every_metadata_field() -> None:
    """A new field fails here until `HISTORY` sets it, and then fails the test above until the rows store it. Settings
    are stored as in events, which ``tests/test_settings.py`` checks for each setting."""
    assert {type(event) for event in (*HISTORY, *LATER_EVENTS)} == set(events._CLASSES.values())
    is_set: dict[str, bool] = defaultdict(bool)
    node = Node()
    for event in (*HISTORY, *LATER_EVENTS):
        node.apply(event)
        for record in records_in(node.machine.image):
            for field in () if isinstance(record, TopicSettings | QueueSettings) else fields(record):
                value = getattr(record, field.name)
                default = field.default if field.default_factory is MISSING else field.default_factory()
                is_set[f"{type(record).__name__}.{field.name}"] |= bool(value) and value != default
    assert "Verifier.salt" in is_set
    assert [name for name, found in is_set.items() if not found] == []


def test_metadata_snapshot_encoding_matches_golden_checksums() -> None:
    """If this fails, rows that a release wrote may have another meaning now. New fields need a cluster version."""
    node = Node()
    digest = blake2b(digest_size=8)
    share_groups = [event for event in HISTORY if isinstance(event, ShareGroupSet)]  # since cluster version 15
    access = [event for event in HISTORY if isinstance(event, SessionKeySet | AclEnforcementSet | DefinitionsApplied)]
    earlier = [event for event in HISTORY if event not in share_groups + access]
    *share_groups, idle = share_groups  # since cluster version 16
    for history, expected in (
        (earlier, "f9a0e9dcad93e8a1"),
        (share_groups, "150952169d26371d"),
        ([idle], "08aa697e586d6a34"),
        (access, "bb3faecd81259785"),  # since cluster version 17
    ):
        for event in history:
            node.apply(event)
            digest.update(b"".join(key + (value or b"") for _, key, value in node.machine.take_changed_rows()))
        assert digest.hexdigest() == expected


def test_prefix_acl_rules_still_match_after_a_restore_from_the_metadata_snapshot() -> None:
    node = after(HISTORY)
    node.restart()
    assert allowed_operations(node.machine.image.rules, "ada", Resource.TOPIC, "orders") & 3 == 3


def test_metadata_change_rewrites_only_the_affected_entries_of_the_stored_snapshot() -> None:
    node = after([RAISED, created(1, "orders", 1, partitions=50), ExchangeDeclared("events", ExchangeKind.TOPIC)])
    node.apply(*(BindingAdded("events", Binding("orders", routing_key=str(number))) for number in range(50)))
    node.flush()
    node.restart()
    assert node.flush() == 0
    for event in (BindingAdded("events", FIRST), events.AssignmentChanged(GroupId(7), (replica(3),))):
        node.apply(event)
        assert node.flush() == 3, "the header, the exchange or topic, and the binding or partition"


def test_deleted_topic_leaves_no_keys_in_the_stored_metadata_snapshot() -> None:
    node = after([RAISED, created(1, "orders", 1), ExchangeDeclared("events", ExchangeKind.TOPIC)])
    keys = set(node.disk)
    for event in (
        created(2, "brief", 3),
        QueueGroupSet(1, 2, "workers", QueueSettings()),
        BindingAdded("events", Binding("brief")),
        events.TopicDeleted(2),
    ):
        node.apply(event)
        node.flush()
    assert set(node.disk) == keys


def test_metadata_log_is_neither_snapshotted_nor_truncated_until_the_cluster_version_allows_it() -> None:
    node = after([events.ClusterVersionRaised(METADATA_SNAPSHOTS - 1), registered(1), created(1, "orders", 1)])
    assert node.disk == {}
    with pytest.raises(PoisonEntry, match="which cluster version 12 does not allow"):
        node.truncate(2)
    node.apply(RAISED)
    node.flush()
    assert node.rows == node.machine.all_rows()


def test_metadata_log_truncation_only_advances_the_log_start_and_keeps_the_metadata() -> None:
    node = after(HISTORY)
    image = node.machine.image
    node.truncate(9)
    node.truncate(5)
    with pytest.raises(PoisonEntry, match="which is beyond its own index"):
        node.truncate(node.machine.applied_index + 2)
    assert node.machine.image is image
    node.flush()
    node.restart()
    assert (node.machine.raft_start, node.machine.applied_index) == (9, len(HISTORY) + 2)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (Table.HEADER.key(), None),
        (Table.TOPIC.key(2), None),
        (Table.PARTITION.key(2, 0), None),
        (Table.EXCHANGE.key("events"), None),
        (Table.TOPIC.key(2), b"\xff"),
        (Table.USERS.key(), b"\xf8\x07\x01"),
        (b"\xee", b""),
    ],
)
def test_restoring_a_metadata_snapshot_with_a_missing_or_unknown_key_raises_corrupt_state(
    key: bytes, value: bytes | None
) -> None:
    node = after(HISTORY[:-2])
    if value is None:
        del node.disk[key]
    else:
        node.disk[key] = value
    with pytest.raises(CorruptState):
        node.restart()


def test_recreated_exchange_or_virtual_host_gets_a_higher_incarnation_number() -> None:
    node = after([*HISTORY, *LATER_EVENTS[:3]])
    first = node.machine.image
    assert first.exchanges["events"].incarnation == 0, "it was created before the cluster version allowed one"
    node.apply(*LATER_EVENTS[3:])
    assert node.machine.image.exchanges["late"].incarnation == first.exchanges["late"].incarnation
    node.apply(VirtualHostDeleted("late"), ExchangeDeleted("late"), *LATER_EVENTS[1:3])
    second = node.machine.image
    assert second.exchanges["late"].incarnation > first.exchanges["late"].incarnation > 0
    assert second.virtual_hosts["late~"].incarnation > first.virtual_hosts["late~"].incarnation > 0
