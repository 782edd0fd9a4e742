"""Sample queue operations for tests of their encoding."""

from __future__ import annotations

from raftmq.common.ids import LeaseId, Offset, QueueId
from raftmq.core.partition.queues.commands import (
    CancelScheduled,
    Configure,
    DeliveryOptions,
    Enqueue,
    Extend,
    Grant,
    HoldRecordCopy,
    MarkDeadLettersRouted,
    QueueOp,
    Redrive,
    Remove,
    Resume,
    Seek,
    Settle,
    SettleKind,
)
from raftmq.core.partition.queues.settings import Ordering, QueueRetention, QueueSettings, RetriesExhaustedAction

GROUP = QueueId(5)
SECRET = bytes(range(16))
SETTINGS = QueueSettings(
    3,
    Ordering.KEY,
    20,
    4,
    RetriesExhaustedAction.DROP,
    1,
    150,
    9,
    10,
    False,
    50,
    True,
    QueueRetention.ALL_GROUPS,
    8,
    6,
    70,
    2,
)
OPS: list[QueueOp] = [
    Configure(GROUP, SETTINGS, Offset(9)),
    Remove(GROUP),
    Enqueue(GROUP, Offset(3), Offset(5), (1, 2**64 - 1), (0, 7), (DeliveryOptions(Offset(4), 9, 10, 11),)),
    Enqueue(GROUP, Offset(3), Offset(5)),
    Grant(GROUP, "worker", 100, SECRET, 30),
    Settle(GROUP, LeaseId(4), SECRET, SettleKind.ACK, (3, 9), processed_keys=(b"a", b"")),
    Settle(GROUP, LeaseId(4), SECRET, SettleKind.RETRY, (3,), 0, "why", "what"),
    Settle(GROUP, LeaseId(4), SECRET, SettleKind.RETRY, (3,)),
    Extend(GROUP, LeaseId(4), SECRET, 50),
    Seek(GROUP, Offset(8)),
    Resume(GROUP),
    Redrive(GROUP, (1, 2)),
    MarkDeadLettersRouted(GROUP, (1, 2), True),
    MarkDeadLettersRouted(GROUP, (3,), False),
    CancelScheduled(GROUP, Offset(8)),
    HoldRecordCopy(Offset(8), b"record"),
]
