"""Checks the history of client requests and of served metadata against the same properties as a chaos experiment.

``raftmq.testing.history.properties`` states them. They cover records, metadata, consumer groups and transactions.
"""

from __future__ import annotations

from typing import NoReturn

from raftmq.common.ids import CONTROLLER_GROUP, LogIndex
from raftmq.testing.history.history import History, ReportedMetadata, TopicLayout
from raftmq.testing.history.properties import Check, all_checks
from raftmq.testing.history.properties.log_integrity import delivered, read_whole
from raftmq.testing.history.properties.recovery_limits import Bounds
from raftmq.testing.sim.invariants.base import FinalState, Invariant, ReplicaObservation, Violated
from raftmq.testing.sim.models.client_history import OperationRecorder
from raftmq.testing.sim.workloads.queue_workload import LETTERS
from raftmq.testing.sim.world.node import NodeProcess

NOT_HERE = {"delivered", "resources", "availability", "elections", "liveness"}
"""Properties that are skipped: simulated consumers stop before the end of the log, and the others need real time."""
BOUNDS = Bounds(retention_bytes=1)
"""These bounds allow any removal by retention, because ``log.LogStartObeysRetention`` checks removals against the log
itself.
"""


class ClientPropertiesHold(Invariant):
    name = "history"

    def check_final(self, final: FinalState) -> None:
        oracle = final.oracle
        for partition, read in final.read.items():
            oracle.read(partition, read)
        for partition, logs in final.logs.items():
            for node, entries in enumerate(logs, 1):
                oracle.note_replica(node, partition, entries)
        if violation := first_violation(oracle.history()):
            self.raise_violation(violation)

    def raise_violation(self, what: str) -> NoReturn:
        raise Violated(what)


def first_violation(history: History) -> str:
    """Return the first violation of the client properties, or an empty string if they all hold."""
    history.copies.update(n for n, name in enumerate(history.partitions.names) if name.startswith(f"{LETTERS}/"))
    checks = [check for check in all_checks(BOUNDS) if check.name not in NOT_HERE]
    for check in (*checks, Check("delivered", read_whole, delivered.__doc__ or "")):
        findings = check.run(history)
        if findings.count:
            return f"{check.statement.partition('. ')[0]} {check.name.replace('-', ' ')}: {findings.violations[0]}"
    return ""


class ServedMetadataRecorder(Invariant):
    """Records the cluster metadata of each process whenever it changes."""

    name = "C1 metadata"

    def __init__(self, oracle: OperationRecorder) -> None:
        self._oracle = oracle
        self._processes: list[NodeProcess] = []
        self._last_recorded_versions: dict[int, LogIndex] = {}

    def on_boot(self, process: NodeProcess) -> None:
        self._record_metadata(process, 0, (), {}, "")

    def on_replica_changed(self, observation: ReplicaObservation) -> None:
        if observation.group_id != CONTROLLER_GROUP:
            return
        image = observation.process.core.controller.image
        number = self._process_number(observation.process)
        if image.version == self._last_recorded_versions.get(number):
            return
        self._last_recorded_versions[number] = image.version
        resized = {operation.group for operation in image.operations.values() if operation.replication_factor}
        topics = {
            topic.name: TopicLayout(
                topic.topic_id,
                topic.replicas if topic.partitions[0].group in resized else topic.replication_factor,
                tuple(tuple(replica.node for replica in partition.replicas) for partition in topic.partitions),
                topic.partitions[0].group in resized,
            )
            for topic in image.topics.values()
        }
        self._record_metadata(observation.process, image.version, tuple(sorted(image.nodes)), topics, image.digest())

    def _process_number(self, process: NodeProcess) -> int:
        for number, candidate in enumerate(self._processes):
            if candidate is process:
                return number
        self._processes.append(process)
        return len(self._processes) - 1

    def _record_metadata(
        self, process: NodeProcess, version: int, nodes: tuple[int, ...], topics: dict[str, TopicLayout], digest: str
    ) -> None:
        info = process.info
        time = self._oracle.next_unique_time()
        fields = time, info.node, self._process_number(process), info.boot, version, nodes, topics
        self._oracle.record.metadata.append(
            ReportedMetadata(*fields, is_last=False, store=info.store, is_exact=True, digest=digest)
        )
