"""A simulated partition whose queue holds records after retention has deleted them."""

from __future__ import annotations

from raftmq.common.ids import GroupId, Offset
from raftmq.core.metadata.queue_groups import QueueGroupRecord, SetQueueGroup
from raftmq.core.metadata.topics import CreateTopic
from raftmq.core.partition.state_machine import PartitionMachine
from raftmq.errors import DataLoss
from raftmq.node.io_interfaces import BatchRow
from raftmq.node.queues.record_cache import Records
from raftmq.node.queues.request_types import SettleKind
from raftmq.settings import TopicSettings
from tests.support.replica.host import Partition
from tests.support.replica.queue_calls import receive, settle, tokens_of

GROUP = GroupId(1)
TRIMMED_S = 8
"""Of virtual time: within it a leader has looked several times what may go."""


class Queue(Partition):
    """A partition with minimal retention, and a queue group."""

    def form(self, retention_bytes: int = 1) -> None:
        leader = self.leader()
        wish = CreateTopic(
            "orders", partitions=1, replication_factor=3, settings=TopicSettings(retention_bytes=retention_bytes)
        )
        self.do(leader, self.at(leader).create_topic(wish, 20_000))
        self.do(leader, self.at(leader).queue_groups.set(SetQueueGroup("orders", "workers"), 10_000))

    @property
    def known(self) -> QueueGroupRecord:
        return next(iter(self.image(self.lead).queue_groups.values()))

    @property
    def machine(self) -> PartitionMachine:
        machine = self.group(self.lead, GROUP).machine
        assert isinstance(machine, PartitionMachine)
        return machine

    def park(self, values: list[bytes]) -> None:
        """Append these records, one by one, and park each."""
        for value in values:
            self.produce(self.lead, value)
            self.park_next()

    def park_next(self) -> None:
        """Park the only ready message."""
        lead = self.lead
        queues = self.node_core(lead).queues
        received = self.do(lead, receive(queues, self.known))
        claims = tokens_of(received)
        assert len(claims) == 1
        self.do(lead, settle(queues, self.known, claims, SettleKind.PARK))

    def damage(self, offsets: set[int]) -> None:
        """Make the queue's reads on the leader fail at these offsets, for as long as they are in `offsets`."""
        records = self.node_core(self.lead).queues.driver(GROUP).records
        read = records._read

        async def damaged(offset: Offset, max_bytes: int) -> list[BatchRow]:
            if offset in offsets:
                raise DataLoss(f"offset {offset} fails its checksum")
            return [row for row in await read(offset, max_bytes) if row.base_offset not in offsets]

        self.node_core(self.lead).queues.driver(GROUP).records = Records(
            damaged, records._read_held_record, records._cache
        )

    def limit(self, size: int) -> None:
        for number in self.nodes:
            self.node_core(number).queue_maintenance.held_bytes_max = size
