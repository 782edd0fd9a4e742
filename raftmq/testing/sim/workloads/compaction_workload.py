"""The workload for log compaction: a few keys are updated and deleted constantly while readers scan any replica.

``invariants.compaction`` checks what the readers received. The properties of ``Send`` do not apply, because they
assume that a log loses only its prefix.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.frozen_dataclass import frozen
from raftmq.errors import DataLoss, NotFound, RaftmqError
from raftmq.node.wiring import NodeCore
from raftmq.testing.sim.models.client_history import KeyedRead, KeyedRecord
from raftmq.testing.sim.workloads.keyed_writer import Writer, WriterPlan
from raftmq.testing.sim.workloads.workload import ClientTask, retry_until_done
from raftmq.testing.sim.world.client import SimChannel
from raftmq.v1 import broker_pb2

if TYPE_CHECKING:
    from raftmq.testing.sim.scenarios.scenario_generator import Plan
    from raftmq.testing.sim.world.cluster import SimCluster

PRICES = "prices"
"""The topic. It has one partition."""
SHARE = 0.2
"""The share of seeds with a compacted topic, among those without a consumer group or a queue group."""


@frozen
class CompactionPlan:
    """The parameters of the compaction workload. Times are in milliseconds."""

    keys: int
    deleted: float
    """The share of records that are tombstones."""
    delete_retention_ms: int
    pause_ms: float
    look_ms: int
    """The interval at which leaders check for records to compact."""
    in_transactions: bool = False
    """Whether records are written in transactions, some of which are aborted."""

    def tune(self, node_core: NodeCore) -> None:
        """Configure a starting node to compact as early as possible, even while other replicas are down."""
        node_core.maintenance.tune(trim_interval=self.look_ms, waited_for=self.look_ms, held_bytes_max=0)
        node_core.maintenance.compactor.little_ms = 0


def draw_compaction(rng: Random, plan: Plan) -> CompactionPlan | None:
    """Draw the compaction plan of this seed, if it has one, and reduce the other clients of `plan`."""
    if rng.random() >= SHARE:
        return None
    plan.producers = plan.producers[:1]
    plan.thin = []
    plan.consumers = 1
    return CompactionPlan(
        keys=rng.choice((2, 5, 20)),
        deleted=rng.choice((0.1, 0.3)),
        delete_retention_ms=int(plan.election_ms * rng.choice((0.1, 1, 100))),
        pause_ms=plan.safety / 1000 / rng.choice((10, 20)),
        look_ms=int(plan.election_ms * rng.choice((0.1, 0.3))),
        in_transactions=plan.transactions is not None,
    )


class CompactionWorkload:
    """The writer and the reader of one run."""

    def __init__(self, cluster: SimCluster, plan: CompactionPlan) -> None:
        self._cluster = cluster
        self._plan = plan
        self._oracle = cluster.checker.oracle

    def create_topic(self, limit: int) -> None:
        """Create the topic, within `limit` microseconds."""
        process, client = self._cluster.client("k-setup")
        plan = self._cluster.plan

        async def create() -> None:
            await retry_until_done(client.__aenter__)
            await retry_until_done(
                lambda: client.admin.create_topic(
                    PRICES,
                    partitions=1,
                    replication_factor=plan.replication_factor,
                    cleanup_policy="compact",
                    delete_retention_ms=self._plan.delete_retention_ms,
                    min_dirty_percent=0,
                    exist_ok=True,
                )
            )
            await client.close()

        self._cluster.expect(limit, self._cluster.spawn(process, create()).done, "no compacted topic was created")

    # -- writing -----------------------------------------------------------------------------------------------------

    async def write(self, task: ClientTask) -> None:
        """Write updates and tombstones to the compacted topic until the run is over."""
        plan = self._plan
        writer = Writer(
            task,
            WriterPlan(
                PRICES,
                plan.keys,
                tombstone_share=plan.deleted,
                pause_ms=plan.pause_ms,
                timeout_ms=self._cluster.plan.election_ms,
                transaction_timeout_ms=3_000,
            ),
        )
        await (writer.transact(records_min=1, pauses_before_abort=True) if plan.in_transactions else writer.produce())

    # -- reading -----------------------------------------------------------------------------------------------------

    async def read(self, task: ClientTask) -> None:
        """Scan the topic repeatedly, with small and large fetches that each go to a different node."""
        channels = self._cluster.channels()
        rng = task.rng
        at = 0
        while not task.should_stop():
            try:
                answer = await self._fetch(rng.choice(channels), at, rng.choice((1, 100, 0)))
                at = 0 if rng.random() < 0.3 else answer.next_offset
            except RaftmqError as error:
                if not error.retriable and not isinstance(error, (NotFound, DataLoss)):
                    raise
            await task.rest(rng.expovariate(1.0) * self._plan.pause_ms / 1000)

    async def _fetch(self, channel: SimChannel, at: int, max_bytes: int) -> broker_pb2.FetchResponse:
        request = broker_pb2.FetchRequest(
            topic=PRICES, partition=0, offset=at, max_bytes=max_bytes, any_replica=True, plain_records=True
        )
        answer: broker_pb2.FetchResponse = await channel.call(rpc_methods.FETCH, request, timeout_ms=2_000)
        records = tuple(KeyedRecord.from_record(stored.offset, stored.record) for stored in answer.records)
        history = self._cluster.checker.histories.of_partition(PRICES, 0)
        assert history is not None, "the topic is never deleted"
        self._oracle.keyed_reads.append(KeyedRead(at, answer.next_offset, records, len(history.chains) - 1))
        return answer

    # -- the end -----------------------------------------------------------------------------------------------------

    def end(self, limit: int) -> None:
        """Wait until compaction has finished on all replicas, then check that all nodes return the same records, and
        record the latest value per key.

        Raises RecoveryTimeout if either step takes more than `limit` microseconds.
        """
        self._cluster.expect_well(limit, self._describe_uncompacted, "compaction does not end")
        process, client = self._cluster.client("k-reads")

        async def read() -> None:
            wholes = [await self._read_whole_topic(channel) for channel in self._cluster.channels()]
            assert all(whole == wholes[0] for whole in wholes), (
                f"K2 equal bases: the nodes return different records: {wholes}"
            )
            async with client, client.table(PRICES) as table:
                self._oracle.table = dict(table)

        self._cluster.expect(limit, self._cluster.spawn(process, read()).done, "the compacted topic cannot be read")

    def _describe_uncompacted(self) -> str:
        group = self._cluster.checker.histories.metadata().topics[PRICES].partitions[0].group
        for node_core in self._cluster.node_cores:
            replica = node_core.replicas.group(group)
            if replica is not None and (
                replica.compaction_state.is_due(replica) or not replica.compaction_state.is_settled
            ):
                return f"{replica.me} is at {replica.compaction_state.segment}"
        return ""

    async def _read_whole_topic(self, channel: SimChannel) -> list[KeyedRecord]:
        at = 0
        records = list[KeyedRecord]()
        while True:
            answer = await self._fetch(channel, at, 0)
            records += self._oracle.keyed_reads[-1].records
            at = answer.next_offset
            if at >= answer.last_stable_offset:
                return records
