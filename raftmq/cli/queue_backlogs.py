"""Counts the messages of many queue groups with one call for each thousand, for ``raftmq queue list``."""

from __future__ import annotations

from typing import NamedTuple

from raftmq.cli import output
from raftmq.client import Client
from raftmq.common import rpc_methods
from raftmq.errors import RaftmqError
from raftmq.v1 import monitoring_pb2

PAGE_ROWS = 1_000
"""The most rows that a node returns at once."""
PAGE_TIMEOUT_MS = 5_000


class QueueBacklog(NamedTuple):
    """The unfinished messages of a queue group, summed over its partitions."""

    backlog: int
    """The messages that are unseen, ready, or waiting behind one with the same key."""
    leased: int
    delayed: int
    parked: int


async def fetch_queue_backlogs(client: Client, topic: str) -> dict[tuple[str, str], QueueBacklog]:
    """Return the counts by topic and group, for all topics if `topic` is empty.

    A group that no leader reports is left out. An error or a silent node only prints a notice.
    """
    request = monitoring_pb2.ListQueueActivityRequest(topic=topic, limit=PAGE_ROWS)
    backlogs = {}
    silent_nodes: set[int] = set()
    while True:
        try:
            response = await client.monitoring._read(rpc_methods.LIST_QUEUE_ACTIVITY, request, PAGE_TIMEOUT_MS)
        except RaftmqError as error:
            output.print_notice(f"the messages could not be counted: {error.message}")
            break
        silent_nodes.update(response.silent_node_ids)
        for row in response.queues:
            counts = QueueBacklog(row.unseen + row.ready + row.waiting, row.leased, row.delayed, row.parked)
            if any(counts) or row.state != monitoring_pb2.QUEUE_STATE_UNSPECIFIED:
                backlogs[row.topic, row.group] = counts
        request.skip += PAGE_ROWS
        if request.skip >= response.total:
            break
    if silent_nodes:
        output.print_notice(
            f"no answer from node {', '.join(map(str, sorted(silent_nodes)))}, so counts may be too low"
        )
    return backlogs
