"""What all of the port shares on one node: the way into the broker, and counts."""

from __future__ import annotations

import asyncio
from collections import Counter

from raftmq.config import ClusterConfig
from raftmq.core.exchanges import Router
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.node.broker.dispatch.leader_watch import LeaderWatch
from raftmq.node.broker.view import MetadataView
from raftmq.node.net.fairness import Turnstile
from raftmq.node.net.interceptor import CallCounts

AT_ONCE = 32
"""Requests that begin in one pass of the event loop."""
EVENTS = ("sent", "duplicate", "received", "deleted", "deleted_too_late", "moved")
"""What can happen to a message, and is counted."""


class Parts:
    def __init__(self, config: ClusterConfig, view: MetadataView, calls: CallDispatcher, counts: CallCounts) -> None:
        self.config = config
        self.view = view
        self.cluster = view.controller
        self.calls = calls
        self.call_counts = counts
        self.leaders = LeaderWatch(view.local_partitions)
        self.router = Router({})
        """Of the exchanges as they were when SNS last needed them."""
        self.turnstile = Turnstile(AT_ONCE)
        self.connections = 0
        self.bytes_under_way = 0
        """Of requests that are read or answered, and of large answers that their clients have yet to take."""
        self.polls: set[asyncio.Timeout] = set()
        self.is_closing = False
        self.requests: Counter[tuple[str, str]] = Counter({("SendMessage", "OK"): 0, ("ReceiveMessage", "OK"): 0})
        """By operation, and "OK" or the error's name."""
        self.messages = dict.fromkeys(EVENTS, 0)

    def end_polls(self) -> None:
        """The node stops: those that wait are answered with nothing, and ask again elsewhere."""
        self.is_closing = True
        for poll in self.polls:
            if not poll.expired():
                poll.reschedule(0)
