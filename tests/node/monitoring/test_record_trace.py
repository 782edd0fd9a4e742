"""The trace of a message whose outcome depends on a transaction."""

from __future__ import annotations

from raftmq.common.ids import Offset
from raftmq.core.partition.queues.commands import Configure
from raftmq.core.partition.queues.settings import QueueSettings
from raftmq.core.records.log_entry import LogEntry
from raftmq.node.monitoring.record_trace import IN_TRANSACTION, RecordTrace, describe_record_state
from raftmq.v1 import monitoring_pb2
from tests.core.partition.queues.build import GROUP, Partition


def test_message_trace_shows_the_delivery_and_labels_an_ack_made_in_a_transaction() -> None:
    partition = Partition()
    entries = list[LogEntry]()
    apply = partition.machine.apply
    partition.machine.apply = lambda entry: entries.append(entry) or apply(entry)  # type: ignore[func-returns-value, method-assign]
    partition.publish(1)
    partition.ask(Configure(GROUP, QueueSettings(lease_ms=50), Offset(0)))
    partition.introduce(0, 1)
    partition.reserve(partition.grant().lease, 0, elapsed=5)
    assert (
        describe_record_state(partition.machine, GROUP, 0, partition.now) == "leased to w, until its transaction ends"
    )
    partition.end()
    assert describe_record_state(partition.machine, GROUP, 0, partition.now) == "done"
    trace = RecordTrace(0, {GROUP: 50})
    trace.read(entries)
    assert [(kind, worker, detail) for _, _, kind, worker, detail in trace.events] == [
        (monitoring_pb2.RECORD_EVENT_KIND_DELIVERED, "w", ""),
        (monitoring_pb2.RECORD_EVENT_KIND_ACKNOWLEDGED, "w", IN_TRANSACTION),
    ]
