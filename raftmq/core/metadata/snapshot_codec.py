"""Encodes the metadata image as key-value pairs (rows) on disk, and decodes it again. Together the pairs are the
snapshot of the metadata log.

Each record of the image has its own row, so the cost of storing a change does not depend on the size of the image. A
key starts with one byte for its `Table`. Numbers in keys have 8 bytes and are big-endian, so that rows sort in the
order in which their records were created. The values are defined in ``metadata_rows.proto`` and ``storage.proto``.
The indexes of the image are not stored: `decode` rebuilds them.

All rows have the kind ``StateKind.METADATA``, even the header with the applied index. Releases before cluster version
13 never read that kind. They would treat a row of any kind that they know as damage, and discard the replica.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields
from enum import IntEnum
from functools import lru_cache
from types import MappingProxyType
from typing import Any

from google.protobuf.message import Message

from raftmq.common.auth.acl_rules import Rule, Rules, with_rules
from raftmq.common.ids import NodeId, ReplicaId, StoreId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.common.settings_schema import Schema
from raftmq.common.virtual_hosts import VirtualHost
from raftmq.core.metadata.acl_enforcement import AclEnforcementSet
from raftmq.core.metadata.exchanges import Binding, Bindings, ExchangeRecord
from raftmq.core.metadata.image import MetadataImage, NodeRecord, OperationRecord, PartitionRecord, TopicRecord
from raftmq.core.metadata.immutable_maps import SharedMap, changed_keys, differences
from raftmq.core.metadata.policies import PolicySet
from raftmq.core.metadata.queue_groups import QueueGroupRecord
from raftmq.core.metadata.quota import ClientQuotaSet
from raftmq.core.metadata.share_groups import ShareGroupSet
from raftmq.core.metadata.users import AccessKeyMade, Users, UserSet
from raftmq.core.metadata.virtual_hosts import VirtualHostAltered, VirtualHostCreated
from raftmq.core.records.state_machine import parse_strictly
from raftmq.internal.v1 import metadata_rows_pb2 as rows_pb2
from raftmq.internal.v1 import storage_pb2
from raftmq.settings import QUEUE_GROUP_SETTINGS, TOPIC_SETTINGS, QueueSettings, TopicSettings

Change = tuple[bytes, bytes | None]
"""The key of a row and its new value, or None if the row is deleted."""
_Rows = list[tuple[bytes, bytes]]


class Table(IntEnum):
    """The type of an entry in the stored metadata snapshot, which is the first byte of its key. The numbers are on
    disk, so never change or reuse one.
    """

    HEADER = 0
    NODES = 1
    TOPIC = 2
    """The topic id follows."""
    PARTITION = 3
    """The topic id and the partition number follow."""
    OPERATION = 4
    """The operation id follows."""
    QUEUE_GROUP = 5
    """The id of the queue group follows."""
    EXCHANGE = 6
    """The name of the exchange follows."""
    BINDING = 7
    """The name of the exchange, a zero byte and the position of the binding follow."""
    QUOTA = 8
    """The client id follows."""
    USERS = 9
    USER = 10
    """The user name follows."""
    ACCESS_KEY = 11
    """The key id follows."""
    LOGOUTS = 12
    """The user name follows."""
    RULE = 13
    """The user name, a zero byte, the kind of resource as one byte, and the name of the resource follow."""
    ACL_ENFORCEMENT = 14
    APPLIED_DEFINITION = 15
    """The digest of the entry follows. The value is empty."""
    VIRTUAL_HOST = 70
    """The prefix of the virtual host follows."""
    VIRTUAL_HOST_SETTINGS = 71
    """The prefix of the virtual host follows."""
    POLICY = 80
    """`PolicySet.key` follows."""
    SHARE_GROUP = 90
    """The name of the share group follows."""

    def key(self, *parts: int | str) -> bytes:
        encoded = (part.encode() if isinstance(part, str) else part.to_bytes(_NUMBER_BYTES, "big") for part in parts)
        return bytes((self,)) + b"".join(encoded)


_NUMBER_BYTES = 8
_COUNTERS = tuple(field.name for field in rows_pb2.MetadataHeaderRow.DESCRIPTOR.fields if field.name != "applied")
_SHARED_BY_USERS = tuple(field.name for field in rows_pb2.MetadataUsersRow.DESCRIPTOR.fields)
_SETTINGS: dict[type, tuple[Schema[Any], type[Message]]] = {
    TopicSettings: (TOPIC_SETTINGS, storage_pb2.TopicAltered),
    QueueSettings: (QUEUE_GROUP_SETTINGS, storage_pb2.QueueGroupSet),
}
_SETTINGS_CACHED = 256
"""The number of converted settings to cache. They take longer to convert than the rest of a row, and many topics have
the same settings.
"""


# -- encoding ----------------------------------------------------------------------------------------------------------


def header(image: MetadataImage, applied: storage_pb2.AppliedRow) -> tuple[bytes, bytes]:
    """Return the header entry of a metadata snapshot, which holds the counters of `image` and its position in
    the log.
    """
    row = rows_pb2.MetadataHeaderRow(applied=applied, **{name: getattr(image, name) for name in _COUNTERS})
    return Table.HEADER.key(), row.SerializeToString()


def changes(before: MetadataImage, after: MetadataImage) -> dict[bytes, bytes | None]:
    """Return the key-value writes and deletions that update the stored metadata snapshot from `before` to `after`. The
    snapshot's header is not included.

    `after` must descend from `before`. Every image descends from the empty image.
    """
    if after is before:
        return {}
    return dict(
        (
            *_node_changes(before, after),
            *_topic_changes(before.topics, after.topics),
            *_table_changes(Table.OPERATION, rows_pb2.MetadataOperationRow, before.operations, after.operations),
            *_table_changes(Table.QUEUE_GROUP, rows_pb2.MetadataQueueGroupRow, before.queue_groups, after.queue_groups),
            *_exchange_changes(before.exchanges, after.exchanges),
            *_table_changes(Table.POLICY, storage_pb2.PolicySet, before.policies, after.policies),
            *_table_changes(Table.QUOTA, storage_pb2.ClientQuotaSet, before.quotas, after.quotas),
            *_table_changes(
                Table.VIRTUAL_HOST, storage_pb2.VirtualHostCreated, before.virtual_hosts, after.virtual_hosts
            ),
            *_table_changes(
                Table.VIRTUAL_HOST_SETTINGS,
                storage_pb2.VirtualHostAltered,
                before.virtual_host_settings,
                after.virtual_host_settings,
            ),
            *_table_changes(Table.SHARE_GROUP, storage_pb2.ShareGroupSet, before.share_groups, after.share_groups),
            *_user_changes(before.users, after.users),
            *_rule_changes(before.rules, after.rules),
            *_acl_enforcement_changes(before.acl_enforcement, after.acl_enforcement),
            *(
                (Table.APPLIED_DEFINITION.key(digest), b"")
                for digest in changed_keys(before.applied_definitions, after.applied_definitions)
            ),
        )
    )


def _encode(message: type[Message], record: Any, omit: str = "", **others: Any) -> bytes:
    """Serialize every field of `record` except `omit`. Raises ValueError for a field that `message` lacks."""
    values = {field.name: getattr(record, field.name) for field in fields(record) if field.name != omit}
    for name in ("settings", "overridden"):
        if values.get(name) is not None:
            values[name] = _encode_settings(values[name])
    return message(**{name: to_fields(value) for name, value in values.items()}, **others).SerializeToString()


@lru_cache(_SETTINGS_CACHED)
def _encode_settings(settings: TopicSettings | QueueSettings) -> bytes:
    schema, message_class = _SETTINGS[type(settings)]
    message = message_class()
    schema.to_log(settings, message)
    return message.SerializeToString()


def _table_changes(
    table: Table, message: type[Message], before: Mapping[Any, Any], after: Mapping[Any, Any]
) -> Iterator[Change]:
    """Yield the key-value writes and deletions for the entries that changed between two versions of a mapping."""
    for key in changed_keys(before, after):
        yield table.key(key), _encode(message, after[key]) if key in after else None


def _node_changes(before: MetadataImage, after: MetadataImage) -> Iterator[Change]:
    if after.nodes != before.nodes or after.removed != before.removed:
        nodes = to_fields(tuple(after.nodes.values()))
        removed = to_fields(tuple(sorted(after.removed)))
        yield Table.NODES.key(), rows_pb2.MetadataNodesRow(nodes=nodes, removed=removed).SerializeToString()


def _topic_changes(before: Mapping[str, TopicRecord], after: Mapping[str, TopicRecord]) -> Iterator[Change]:
    for old, new in differences(before, after):
        stored = () if old is None else old.partitions
        if old is not None and (new is None or new.topic_id != old.topic_id):
            yield Table.TOPIC.key(old.topic_id), None
            yield from ((Table.PARTITION.key(old.topic_id, partition.partition), None) for partition in stored)
            stored = ()
        if new is None:
            continue
        yield Table.TOPIC.key(new.topic_id), _encode(rows_pb2.MetadataTopicRow, new, omit="partitions")
        for number, partition in enumerate(new.partitions):
            if number >= len(stored) or partition is not stored[number]:
                yield Table.PARTITION.key(new.topic_id, number), _encode(rows_pb2.MetadataPartitionRow, partition)


def _exchange_changes(before: Mapping[str, ExchangeRecord], after: Mapping[str, ExchangeRecord]) -> Iterator[Change]:
    for name in changed_keys(before, after):
        old, new = (Bindings(exchanges[name].bindings if name in exchanges else ()) for exchanges in (before, after))
        row = None
        if name in after:
            row = _encode(rows_pb2.MetadataExchangeRow, after[name], omit="bindings", next_position=new.next_position)
        yield Table.EXCHANGE.key(name), row
        # Deletions come first, because an exchange that was deleted and declared again reuses positions.
        moved = [(binding, new.positions.get(binding)) for binding in changed_keys(old.positions, new.positions)]
        for binding, _ in moved:
            if binding in old:
                yield Table.BINDING.key(name, "\0", old.positions[binding]), None
        for binding, position in moved:
            if position is not None:
                yield Table.BINDING.key(name, "\0", position), _encode(storage_pb2.Binding, binding)


def _user_changes(before: Users, after: Users) -> Iterator[Change]:
    old, new = ({name: getattr(users, name) for name in _SHARED_BY_USERS} for users in (before, after))
    if new != old:
        yield Table.USERS.key(), rows_pb2.MetadataUsersRow(**new).SerializeToString()
    yield from _table_changes(Table.USER, storage_pb2.UserSet, before.by_name, after.by_name)
    yield from _table_changes(Table.ACCESS_KEY, storage_pb2.AccessKeyMade, before.keys, after.keys)
    for name in changed_keys(before.ended, after.ended):
        if (ended := after.ended.get(name)) != before.ended.get(name):
            row = None if ended is None else rows_pb2.MetadataLogoutsRow(expires_s=ended).SerializeToString()
            yield Table.LOGOUTS.key(name), row


def _rule_changes(before: Rules, after: Rules) -> Iterator[Change]:
    for user in changed_keys(before, after):
        old, new = (rules[user].by_name if user in rules else {} for rules in (before, after))
        for resource, name in changed_keys(old, new):
            rule = new.get((resource, name))
            key = Table.RULE.key(user, "\0", chr(resource), name)
            yield key, None if rule is None else _encode(storage_pb2.AccessRule, rule)


def _acl_enforcement_changes(before: AclEnforcementSet, after: AclEnforcementSet) -> Iterator[Change]:
    if after != before:
        yield Table.ACL_ENFORCEMENT.key(), _encode(storage_pb2.AclEnforcementSet, after)


# -- decoding ----------------------------------------------------------------------------------------------------------


def decode(stored: Iterable[tuple[bytes, bytes]]) -> tuple[MetadataImage, storage_pb2.AppliedRow]:
    """Decode the key-value pairs of a snapshot, and return the metadata image and its position in the log.

    Raises ValueError or KeyError if the rows are malformed, are incomplete, or have fields that this version lacks.
    """
    tables: dict[Table, _Rows] = {table: [] for table in Table}
    for key, value in sorted(stored):
        tables[Table(int.from_bytes(key[:1], "big"))].append((key[1:], value))
    if not tables[Table.HEADER]:
        raise ValueError("the stored metadata snapshot has no header")
    head = _parse_single_row(rows_pb2.MetadataHeaderRow, tables[Table.HEADER])
    nodes = _parse_single_row(rows_pb2.MetadataNodesRow, tables[Table.NODES])
    operations = _decode_records(OperationRecord, rows_pb2.MetadataOperationRow, tables[Table.OPERATION])
    quotas = _decode_records(ClientQuotaSet, storage_pb2.ClientQuotaSet, tables[Table.QUOTA])
    vhosts = _decode_records(VirtualHostCreated, storage_pb2.VirtualHostCreated, tables[Table.VIRTUAL_HOST])
    vhost_settings = _decode_records(
        VirtualHostAltered, storage_pb2.VirtualHostAltered, tables[Table.VIRTUAL_HOST_SETTINGS]
    )
    share_groups = _decode_records(ShareGroupSet, storage_pb2.ShareGroupSet, tables[Table.SHARE_GROUP])
    image = MetadataImage(
        **{name: getattr(head, name) for name in _COUNTERS},
        nodes=_index_by(lambda node: node.id.node, (from_message(NodeRecord, node) for node in nodes.nodes)),
        removed=frozenset(ReplicaId(NodeId(disk.node), StoreId(disk.store)) for disk in nodes.removed),
        topics=_index_by(lambda topic: topic.name, _decode_topics(tables[Table.TOPIC], tables[Table.PARTITION])),
        operations=_index_by(lambda operation: operation.id, operations),
        queue_groups=_index_by(lambda group: group.id, _decode_queue_groups(tables[Table.QUEUE_GROUP])),
        policies=_index_by(
            lambda policy: policy.key, _decode_records(PolicySet, storage_pb2.PolicySet, tables[Table.POLICY])
        ),
        quotas=_index_by(lambda quota: quota.client_id, quotas),
        exchanges=_index_by(
            lambda exchange: exchange.name, _decode_exchanges(tables[Table.EXCHANGE], tables[Table.BINDING])
        ),
        virtual_hosts=_index_by(lambda vhost: VirtualHost(vhost.name).prefix, vhosts),
        virtual_host_settings=_index_by(lambda vhost: VirtualHost(vhost.name).prefix, vhost_settings),
        share_groups=_index_by(lambda group: group.name, share_groups),
        users=_decode_users(tables),
        rules=with_rules({}, list(_decode_records(Rule, storage_pb2.AccessRule, tables[Table.RULE]))),
        acl_enforcement=from_message(
            AclEnforcementSet, _parse_single_row(storage_pb2.AclEnforcementSet, tables[Table.ACL_ENFORCEMENT])
        ),
        applied_definitions=SharedMap({digest.decode(): True for digest, _ in tables[Table.APPLIED_DEFINITION]}),
    )
    return image.with_rebuilt_indexes(), head.applied


def _parse_single_row(message: type[Message], rows: _Rows) -> Any:
    """Parse the only stored value of one type in a metadata snapshot as `message`, or return an empty message if there
    is none.
    """
    ((_, value),) = rows or [(b"", b"")]
    return parse_strictly(message, value)


def _decode_records[T](cls: type[T], message: type[Message], rows: _Rows) -> Iterator[T]:
    return (from_message(cls, parse_strictly(message, value)) for _, value in rows)


def _index_by[T](key: Callable[[T], Any], records: Iterable[T]) -> Mapping[Any, T]:
    return SharedMap({key(record): record for record in records})


@lru_cache(_SETTINGS_CACHED)
def _decode_settings(cls: type, value: bytes) -> Any:
    schema, message = _SETTINGS[cls]
    return schema.from_log(parse_strictly(message, value))


def _decode_topics(topic_rows: _Rows, partition_rows: _Rows) -> Iterator[TopicRecord]:
    by_topic: dict[bytes, list[PartitionRecord]] = {key: [] for key, _ in topic_rows}
    for key, value in partition_rows:
        row = parse_strictly(rows_pb2.MetadataPartitionRow, value)
        by_topic[key[:_NUMBER_BYTES]].append(from_message(PartitionRecord, row))
    for key, value in topic_rows:
        topic = parse_strictly(rows_pb2.MetadataTopicRow, value)
        partitions = tuple(by_topic[key])
        if not partitions or partitions[-1].partition != len(partitions) - 1:
            raise ValueError(f"a partition of topic {topic.name} is missing from the stored metadata snapshot")
        settings = _decode_settings(TopicSettings, topic.settings)
        yield from_message(TopicRecord, topic, partitions=partitions, settings=settings)


def _decode_queue_groups(rows: _Rows) -> Iterator[QueueGroupRecord]:
    for _, value in rows:
        row = parse_strictly(rows_pb2.MetadataQueueGroupRow, value)
        settings = _decode_settings(QueueSettings, row.settings)
        overridden = _decode_settings(QueueSettings, row.overridden) if row.HasField("overridden") else None
        yield from_message(QueueGroupRecord, row, settings=settings, overridden=overridden)


def _decode_exchanges(exchange_rows: _Rows, binding_rows: _Rows) -> Iterator[ExchangeRecord]:
    positions: dict[bytes, dict[Binding, int]] = {name: {} for name, _ in exchange_rows}
    for key, value in binding_rows:
        name, _, position = key.partition(b"\0")
        binding = from_message(Binding, parse_strictly(storage_pb2.Binding, value))
        positions[name][binding] = int.from_bytes(position, "big")
    for name, value in exchange_rows:
        row = parse_strictly(rows_pb2.MetadataExchangeRow, value)
        yield from_message(ExchangeRecord, row, bindings=Bindings.from_snapshot(positions[name], row.next_position))


def _decode_users(tables: Mapping[Table, _Rows]) -> Users:
    ended = {
        name.decode(): tuple(parse_strictly(rows_pb2.MetadataLogoutsRow, value).expires_s)
        for name, value in tables[Table.LOGOUTS]
    }
    return from_message(
        Users,
        _parse_single_row(rows_pb2.MetadataUsersRow, tables[Table.USERS]),
        by_name=_index_by(lambda user: user.name, _decode_records(UserSet, storage_pb2.UserSet, tables[Table.USER])),
        keys=_index_by(
            lambda key: key.key_id, _decode_records(AccessKeyMade, storage_pb2.AccessKeyMade, tables[Table.ACCESS_KEY])
        ),
        ended=MappingProxyType(ended),
    )
