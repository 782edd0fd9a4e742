"""The state that all SQS and SNS requests of a node share: broker access, memory accounting and metrics."""

from __future__ import annotations

import asyncio
from collections import Counter

from raftmq.config import ClusterConfig
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.leader_change_watch import LeaderWatch
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.net.interceptor import CallCounts

EVENTS = ("sent", "duplicate", "received", "deleted", "deleted_too_late", "moved")
"""The message events that the metrics count."""


class SqsContext:
    """The shared state of the SQS front end on one node."""

    def __init__(self, config: ClusterConfig, view: MetadataView, calls: CallDispatcher, counts: CallCounts) -> None:
        self.config = config
        self.view = view
        self.cluster = view.controller
        self.calls = calls
        self.call_counts = counts
        self.leaders = LeaderWatch(view.replicas)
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
