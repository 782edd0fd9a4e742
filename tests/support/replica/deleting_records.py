"""Deletes records from a simulated partition."""

from __future__ import annotations

from raftmq.common.ids import Offset
from tests.support.replica.host import GROUP, Partition


def delete(cluster: Partition, before: int) -> int:
    lead = cluster.lead
    cluster.checker.histories.deleted_below[GROUP] = Offset(before)
    return cluster.do(lead, cluster.host(lead).delete_records(GROUP, Offset(before), 5_000)).log_start_offset
