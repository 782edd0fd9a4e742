"""The state that clients share in a simulation that combines broker features on one topic."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace

from raftmq.settings import QueueSettings
from raftmq.testing.sim.models.client_history import OperationRecorder
from raftmq.testing.sim.pairs.feature_catalog import (
    COMPACT,
    COMPACT_DELETE,
    DEPTH_LIMIT,
    DEPTH_RECORDS,
    DROP_OLDEST,
    SCHEDULES,
    Feature,
)
from raftmq.testing.sim.pairs.feature_selection import TOPIC, PairPlan
from raftmq.testing.sim.workloads.keyed_writer import Writer, WriterPlan
from raftmq.testing.sim.workloads.workload import ClientTask
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.testing.sim.world.process import WALL_START_MS

BURST_RECORDS = DEPTH_RECORDS + 1
"""A burst exceeds its partition's length limit. Without bursts, consumers and retention keep the partitions so short
that almost no run drops a record."""


@dataclass(slots=True)
class Context:
    cluster: SimCluster
    plan: PairPlan
    features: list[Feature]
    """The features of the plan, without those that the cluster has rejected."""
    name_prefix: str = ""
    """Keeps the clients of a restored cluster from taking over, and so cleaning up, old transactional ids."""
    pause_ms: int = 0
    """The time that has passed between the backup and the restore of the cluster."""

    @property
    def oracle(self) -> OperationRecorder:
        return self.cluster.checker.oracle

    @property
    def counts(self) -> Counter[str]:
        return self.oracle.counts

    @property
    def compacts(self) -> bool:
        return COMPACT in self.features or COMPACT_DELETE in self.features

    @property
    def removes_acknowledged(self) -> bool:
        """Whether acknowledgements remove records. They never do in a compacted topic."""
        return not self.compacts and any(group.retention != "log" for group in self.queue_groups().values())

    @property
    def timeout_ms(self) -> int:
        """How long a client waits for one attempt."""
        return self.cluster.plan.election_ms

    def now(self) -> int:
        """Return the virtual time in microseconds. No two calls return the same value."""
        return self.oracle.next_unique_time()

    def wall_ms(self) -> int:
        """Return the virtual time of day, in milliseconds since the Unix epoch."""
        return WALL_START_MS + self.cluster.agenda.now // 1000 + self.pause_ms

    def writer(self, task: ClientTask) -> Writer:
        plan = WriterPlan(
            TOPIC,
            self.plan.keys,
            tombstone_share=0.3 if self.compacts else 0.0,
            pause_ms=self.plan.pause_ms,
            timeout_ms=self.timeout_ms,
            transaction_timeout_ms=1_000,
            burst_records=BURST_RECORDS if DROP_OLDEST in self.features else 0,
            wall_ms=self.wall_ms if SCHEDULES in self.features else None,
        )
        return Writer(task, plan)

    def queue_groups(self) -> dict[str, QueueSettings]:
        """Return the settings of the topic's work queues by name. They never dead-letter or drop a message."""
        plan = self.plan
        common = QueueSettings(lease_ms=plan.lease_ms, attempts_max=0, late_acks=plan.late_acks)
        groups: dict[str, QueueSettings] = {}
        for feature in self.features:
            if retention := feature.queue_retention:
                is_limited = DEPTH_LIMIT in self.features and plan.limits_queue_group and not groups
                depth = DEPTH_RECORDS if is_limited else 0
                groups[retention] = replace(
                    common, retention=retention, max_depth_records=depth, overflow=plan.overflow
                )
        return groups
