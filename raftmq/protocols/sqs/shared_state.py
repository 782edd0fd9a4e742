"""The state that all SQS and SNS requests of a node share: broker access, memory accounting and metrics."""

from __future__ import annotations

import asyncio
from collections import Counter

from raftmq.config import ClusterConfig
from raftmq.node.client_context import NodeAccess
from raftmq.node.net.interceptor import CallCounts

EVENTS = ("sent", "duplicate", "received", "deleted", "deleted_too_late", "moved")
"""The message events that the metrics count."""


class SqsContext:
    """The shared state of the SQS front end on one node."""

    def __init__(self, config: ClusterConfig, node: NodeAccess, counts: CallCounts) -> None:
        self.config = config
        self.node = node
        self.cluster = node.cluster
        self.call_counts = counts
        self.leaders = node.new_leader_watch()
        self.polls: set[asyncio.Timeout] = set()
        self.is_closing = False
        self.requests: Counter[tuple[str, str]] = Counter({("SendMessage", "OK"): 0, ("ReceiveMessage", "OK"): 0})
        """Request counts by operation and outcome, which is "OK" or the name of an error."""
        self.messages = dict.fromkeys(EVENTS, 0)

    def end_long_polls(self) -> None:
        """End all long polls because the node is stopping.

        They return no messages, and clients poll again elsewhere.
        """
        self.is_closing = True
        for poll in self.polls:
            if not poll.expired():
                poll.reschedule(0)
