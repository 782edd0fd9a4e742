"""Delivers the messages that may have crashed a worker one at a time, before any of them becomes a dead letter.

When a worker dies, all of its messages fail together, and they would be delivered together again. A *suspect* is a
message whose last failure was an expired lease, and whose next failure is its last. It gets a lease of its own, and its
worker gets nothing else from the partition until it is settled.

The leader decides this alone, and releases what a grant has taken beyond it, so replicas need not know the rule. A new
leader does not know which workers hold a suspect, and may give such a worker one more.
"""

from __future__ import annotations

from dataclasses import replace

from raftmq.core.metadata.cross_protocol_queues import PROTOCOL_GROUPS
from raftmq.core.partition.queues.commands import Granted, QueueAnswer, Settle, SettleKind
from raftmq.core.partition.queues.delivery_state import QueueGroup
from raftmq.errors import RaftmqError
from raftmq.node.queues.pending_receives import ReceiveLease
from raftmq.node.queues.views import GroupView


class PoisonSuspects:
    def __init__(self, group: GroupView) -> None:
        self._group = group
        self.holders: dict[str, ReceiveLease] = {}
        """The leases of suspects by worker. `forget_settled` removes those that have ended."""
        self.releasing = 0
        """The number of releases in flight of what was granted beside a suspect."""

    def is_suspect(self, offset: int) -> bool:
        state = self._group.state
        record = self._group.record
        # One worker of these protocols stands for many consumers, and their delivery rules are not raftmq's to change.
        if state is None or record.name in PROTOCOL_GROUPS or not state.settings.expiry_is_failure:
            return False
        is_last_attempt = 0 < state.records.failures[offset] == state.settings.attempts_max - 1
        return is_last_attempt and not state.records.due[offset]  # a handler's failure has a back-off

    def is_suspect_next(self, state: QueueGroup) -> bool:
        """Return whether the next grant will probably begin with a suspect, so that it should take no more."""
        if not state.records.failures.pages:
            return False
        offset = next(state.dispatch.peek_upcoming(), None)
        return offset is not None and self.is_suspect(offset)

    def deliverable(self, worker: str, granted: Granted) -> int:
        """Return how many of the first messages of a new lease may be delivered to `worker`."""
        if worker in self.holders:
            return 0
        if granted.again:
            for position, offset in enumerate(granted.offsets):
                if offset in granted.again and self.is_suspect(offset):
                    return position or 1
        return len(granted.offsets)

    def trim(self, leased: ReceiveLease, count: int) -> Granted:
        """Release all but the first `count` messages of a new lease, and return what is left of it."""
        group = self._group
        granted = leased.granted
        release = Settle(group.queue, granted.lease, leased.secret, SettleKind.RELEASE, list(granted.offsets[count:]))
        self.releasing += 1
        group.outputs.submit(replace(release, undelivered=True), self._on_release_done)
        return replace(granted, offsets=granted.offsets[:count])

    def _on_release_done(self, _answer: QueueAnswer | RaftmqError) -> None:
        self.releasing -= 1

    def note_delivery(self, worker: str, leased: ReceiveLease) -> None:
        if worker and leased.granted.again and self.is_suspect(leased.granted.offsets[0]):
            self.holders[worker] = leased

    def forget_settled(self) -> None:
        state = self._group.state
        log_tick = self._group.partition.stamp().log_tick
        self.holders = {
            worker: leased
            for worker, leased in self.holders.items()
            if leased.unsettled_part(state, log_tick).granted.offsets
        }
