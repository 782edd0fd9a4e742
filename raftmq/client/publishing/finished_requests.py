"""Asks a request's queue whether it will deliver the request again.

Workers report their verdicts in the reply topic. Nodes do not, when they dead-letter, drop or purge a request.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from raftmq.client.admin.queues import Queues
from raftmq.client.net.router import Router
from raftmq.client.publishing.retrier import IdempotentRetrier
from raftmq.client.queues.backlog import has_deliverable_messages, partition_counts
from raftmq.errors import RaftmqError


class Finished(NamedTuple):
    reason: str
    is_dead_letter: bool
    """If not, the request may have been acknowledged by a responder that replies afterwards."""


async def find_out_if_finished(
    router: Router, retrier: IdempotentRetrier, topic: str, partition: int, offset: int
) -> Finished | None:
    """Return how a request has ended, or None if it may yet be delivered or its queue does not say."""
    queues = Queues(router)
    finished = None
    with suppress(RaftmqError):  # such as PermissionDenied; the reply may arrive all the same
        groups = await queues.list_groups(topic, timeout_ms=retrier.left_ms)
        if len(groups) != 1:
            return None
        group = groups[0].group
        [counts] = await partition_counts(router, topic, group, [partition], retrier.left_ms)
        if counts.lowest_unfinished > offset or not has_deliverable_messages(counts):
            finished = Finished(f"the request has left the queue {group} without a reply", is_dead_letter=False)
        if counts.parked:
            page, _ = await queues.peek(
                topic, group, partition, offset=offset, max_messages=1, timeout_ms=retrier.left_ms
            )
            if page and page[0].offset == offset:
                return Finished(": ".join(filter(None, (page[0].reason, page[0].error))), is_dead_letter=True)
    return finished
