"""Waiting receive calls keep their order and totals without being scanned."""

from __future__ import annotations

from raftmq.node.queues.pending_receives import PendingReceive, PendingReceives
from raftmq.node.queues.request_types import ReceiveRequest


def test_long_poll_put_back_on_the_wait_list_is_first_again_and_counts_toward_pending_demand() -> None:
    pending = PendingReceives()
    first, second = (
        PendingReceive(ReceiveRequest("worker", count, 1_000, 1_000), lambda _: None, 0, 0, 0, 0) for count in (1, 10)
    )
    pending.append(first)
    pending.append(second)
    pending.remove(first)  # its grant is in flight
    pending.mark_due(first)
    assert (pending.wanted, pending.due()) == (10, [])
    pending.appendleft(first)  # the grant was empty
    assert (list(pending), pending.wanted, pending.due()) == ([first, second], 11, [first])
    first.is_due = False  # a retry waits again
    assert pending.due() == []
