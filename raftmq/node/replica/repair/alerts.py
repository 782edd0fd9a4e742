"""Tells an operator about the damage that a node could not repair."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.ids import GroupId, PartitionId
from raftmq.node.replica.manager import ReplicaManager
from raftmq.node.replica.replica import Replica

ALERTS_MAX = 20


@frozen
class DamageAlert:
    """One problem. `topic` is empty if it is not in a partition."""

    text: str
    topic: str
    partition: int
    lost: range | None = None
    """The offsets that every replica has lost, which an operator must restore or give up."""


def damage_alerts(
    replicas: ReplicaManager,
    obstacles: Mapping[GroupId, str],
    partition_of: Callable[[GroupId], tuple[str, PartitionId] | None],
) -> list[DamageAlert]:
    """Return one alert for each problem. Replicas that have lost the same records say so in the same words.

    `obstacles` says why each replica that needs a rebuild is still waiting.
    """
    damaged = replicas.damage.replicas()
    alerts = (alert for replica in damaged for alert in replica_alerts(replicas, obstacles, partition_of, replica))
    return list(islice(alerts, ALERTS_MAX))


def replica_alerts(
    replicas: ReplicaManager,
    obstacles: Mapping[GroupId, str],
    partition_of: Callable[[GroupId], tuple[str, PartitionId] | None],
    replica: Replica,
) -> Iterator[DamageAlert]:
    """Yield the alerts of `damage_alerts` about one replica."""
    node = replicas.me.node
    topic, partition = partition_of(replica.id) or ("", 0)
    if topic:
        name = f"{topic}/{partition}"
    elif replica.id:
        name = f"Raft group {replica.id}"
    else:
        name = "the metadata"
    for file in replicas.damage.files_of(replica):
        first = file.offsets.start
        last = file.offsets.stop - 1
        records = f"the records {first} to {last}" if file.offsets else "some entries"
        if file.is_lost:
            which = f"{topic} {partition} --first {first} --last {last}"
            text = (
                f"every replica of {name} has lost {records}. 'raftmq cluster restore-lost BACKUP {which}' "
                f"gets them from a backup. Without one, 'raftmq cluster give-up-lost {which}' lets readers "
                "continue"
            )
            yield DamageAlert(text, topic, partition, file.offsets)
        elif file.obstacle:
            text = f"{records} of {name} are damaged on node {node}: {file.obstacle}"
            yield DamageAlert(text, topic, partition)
    if replicas.damage.is_unreadable(replica):
        text = f"the disk of node {node} reports read errors for its replica of {name}, and the node keeps trying"
        yield DamageAlert(text, topic, partition)
    elif replica.id in obstacles:
        text = f"the replica of {name} on node {node} is damaged, and cannot be rebuilt: {obstacles[replica.id]}"
        yield DamageAlert(text, topic, partition)
