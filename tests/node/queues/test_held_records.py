"""A queue holds the records that it still needs when the log is trimmed, up to a limit. The nodes are simulated."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftmq.common.ids import Offset
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.partition.queues import state_machine
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.node.partition.leader.append import Acks
from raftmq.node.queues import maintenance
from raftmq.node.queues.peek import RedriveCount
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.support.replica.appends import append
from tests.support.replica.queue_calls import ask, receive, redrive, settle, tokens_of
from tests.support.replica.queue_holding import GROUP, TRIMMED_S, Queue

pytestmark = pytest.mark.extended


@pytest.fixture
def queue() -> Iterator[Queue]:
    with formed(Queue()) as cluster:
        cluster.form()
        yield cluster


def test_redrive_skips_dead_letters_at_the_redrive_limit(queue: Queue) -> None:
    """Otherwise every repeated call would choose such a message first, and nothing after it would be redriven."""
    lead = queue.lead
    once = SetQueueGroup("orders", "workers", QueueSettings(redrives_max=1))
    queue.do(lead, queue.at(lead).queue_groups.set(once, 10_000))
    queues = queue.node_core(lead).queues

    queue.park([b"loops"])
    assert queue.do(lead, redrive(queues, queue.known, 1)) == RedriveCount(matched=1, redriven=1, looping=0)
    queue.park_next()
    queue.park([b"good"])
    assert queue.do(lead, redrive(queues, queue.known, 1, dry_run=True)) == RedriveCount(
        matched=2, redriven=0, looping=1
    )
    assert queue.do(lead, redrive(queues, queue.known, 1)) == RedriveCount(matched=2, redriven=1, looping=1)


def test_scheduled_message_survives_retention_without_any_receive(queue: Queue) -> None:
    """Only records that the group has loaded are held, so it must load them even if no worker asks."""
    lead = queue.lead
    for at in range(3):
        record = types_pb2.Record(value=b"%d" % at, deliver_at_ms=0 if at else 4_000_000_000_000)
        batch = check_batch(make_batch([record]), max_batch_bytes=1 << 20)
        queue.do(lead, append(queue.host(lead), GROUP, batch, Acks.ALL, 2, 5_000))
    queue.pass_time(TRIMMED_S)
    assert queue.machine.log_start_offset > 1
    assert list(queue.machine.queues.held.offsets) == [0]
    group = next(iter(queue.machine.queues.groups.values()))
    assert list(group.delayed) == [0]


def test_many_leases_expiring_at_once_are_requeued_over_several_raft_entries(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replica applies an entry in one step, and a million expiring leases in one entry would take seconds."""
    monkeypatch.setattr(state_machine, "DUE_MAX", 2)
    records = [types_pb2.Record(value=b"v", expires_at_ms=10**11)] * 3 + [types_pb2.Record(value=b"v")] * 20
    lead = queue.lead
    queues = queue.node_core(queue.lead).queues
    queue.do(
        lead,
        append(queue.host(lead), GROUP, check_batch(make_batch(records), max_batch_bytes=1 << 20), Acks.ALL, 2, 5_000),
    )
    for _ in range(20):
        received = queue.do(lead, receive(queues, queue.known, 1, 3_000))
        assert len(received.deliveries) == 1
    group = next(iter(queue.machine.queues.groups.values()))
    applied = queue.machine.applied_index
    queue.pass_time(3 + maintenance.INTERVAL_S + 0.5)
    assert (group.leases.outstanding, group.ready) == (0, 20)
    assert queue.machine.applied_index - applied >= 10


def test_scheduled_messages_that_fall_due_continuously_are_batched_into_one_raft_entry_per_interval() -> None:
    """Entries must not follow back to back just because another message is due whenever one commits."""
    with formed(Queue()) as queue:
        queue.form(retention_bytes=1 << 30)
        lead = queue.lead
        now = queue.produce(queue.lead, b"now").wall_ms
        records = [types_pb2.Record(value=b"v", deliver_at_ms=now + 2 * number) for number in range(1, 2_000)]
        batch = check_batch(make_batch(records), max_batch_bytes=1 << 20)
        queue.do(lead, append(queue.host(lead), GROUP, batch, Acks.ALL, 2, 5_000))
        queues = queue.node_core(lead).queues
        queue.do(lead, receive(queues, queue.known))
        group = next(iter(queue.machine.queues.groups.values()))
        applied = queue.machine.applied_index
        delayed = len(group.delayed)
        queue.pass_time(2)
        assert len(group.delayed) < delayed - 400
        assert queue.machine.applied_index - applied <= 2 / maintenance.INTERVAL_S + 1


def test_log_is_trimmed_while_dead_letters_keep_arriving(queue: Queue) -> None:
    """A check that finds a record to hold must not always defer the trim to the next check."""
    for _ in range(4):
        queue.park([b"bad"])
        queue.pass_time(TRIMMED_S / 4)
    assert queue.machine.log_start_offset > 0


def _take(queue: Queue, name: str, most: int) -> int:
    """Receive and acknowledge a group's messages, and return their number."""
    lead = queue.lead
    queues = queue.node_core(queue.lead).queues
    group = next(group for group in queue.image(lead).queue_groups.values() if group.name == name)
    received = queue.do(lead, receive(queues, group, most))
    claims = tokens_of(received)
    queue.do(lead, settle(queues, group, claims))
    return len(claims)


def test_delete_on_ack_keeps_messages_that_another_group_needs() -> None:
    with formed(Queue()) as queue:
        queue.form(retention_bytes=0)
        lead = queue.lead
        tidy = SetQueueGroup("orders", "tidy", QueueSettings(retention="delete_on_ack"))
        queue.do(lead, queue.at(lead).queue_groups.set(tidy, 10_000))
        queue.until(lambda: len(queue.machine.queues.groups) == 2)
        for _ in range(4):
            queue.produce(lead, b"v")
        assert _take(queue, "tidy", 4) == 4
        queue.pass_time(TRIMMED_S)
        assert queue.machine.log_start_offset == 0
        assert _take(queue, "workers", 3) == 3
        queue.pass_time(TRIMMED_S)
        assert queue.machine.log_start_offset == 3
        assert _take(queue, "workers", 3) == 1


def test_delete_on_ack_queue_trims_acked_messages_even_if_another_queue_group_has_not_read_them(queue: Queue) -> None:
    """Otherwise an abandoned group would retain everything, just because another group uses delete_on_ack."""
    lead = queue.lead
    tidy = SetQueueGroup("orders", "tidy", QueueSettings(retention="delete_on_ack"))
    queue.do(lead, queue.at(lead).queue_groups.set(tidy, 10_000))
    queue.until(lambda: len(queue.machine.queues.groups) == 2)
    for _ in range(4):
        queue.produce(lead, b"v")
    assert _take(queue, "tidy", 2) == 2
    queue.pass_time(TRIMMED_S)
    assert queue.machine.log_start_offset == 2


def test_retention_stops_trimming_the_log_once_storage_for_preserved_dead_letters_is_full(queue: Queue) -> None:
    queue.limit(1_000)
    queue.park([b"x" * 300] * 5)
    queue.pass_time(TRIMMED_S)
    assert list(queue.machine.queues.held.offsets) == [0, 1, 2]
    assert queue.machine.log_start_offset == 3, "what could not be put aside is in the log"
    assert queue.machine.queues.held.bytes <= 1_000


def test_dead_letter_too_large_to_copy_out_of_the_log_blocks_retention_until_it_is_acked(queue: Queue) -> None:
    queue.limit(1_000)
    queue.park([b"x" * 2_000, b"y"])
    queue.produce(queue.lead, b"z")
    queue.pass_time(TRIMMED_S)
    assert (list(queue.machine.queues.held.offsets), queue.machine.log_start_offset) == ([], 0)
    # It is done with by hand, and the other one takes its turn.
    _redrive_and_ack(queue, 0)
    queue.pass_time(TRIMMED_S)
    assert list(queue.machine.queues.held.offsets) == [1]
    assert queue.machine.log_start_offset > 1


def test_retention_stops_at_an_unreadable_dead_letter_until_it_is_readable_again(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The failure is logged, and the records after it are not held for a trim that cannot happen."""
    damaged = {2}
    queue.park([b"0", b"1", b"2", b"3"])
    assert not queue.machine.queues.held.offsets, "there was no time for it"
    queue.damage(damaged)
    warnings: list[dict[str, object]] = []
    log = SimpleNamespace(warning=lambda event, **fields: warnings.append({"event": event, **fields}))
    monkeypatch.setattr(maintenance, "_log", log)  # simulated nodes log nothing
    queue.pass_time(TRIMMED_S)
    assert list(queue.machine.queues.held.offsets) == [0, 1]
    assert queue.machine.log_start_offset == 2, "what could be held is trimmed, and no more"
    assert {(one["group"], one["offset"], one["reason"]) for one in warnings} == {(GROUP, 2, "DATA_LOSS")}
    damaged.clear()
    queue.pass_time(TRIMMED_S)
    assert set(queue.machine.queues.held.offsets) >= {0, 1, 2}
    assert queue.machine.log_start_offset > 2


def _redrive_and_ack(queue: Queue, offset: int) -> None:
    lead = queue.lead
    queues = queue.node_core(lead).queues
    assert queue.do(lead, redrive(queues, queue.known, 1, [offset])).redriven == 1
    received = queue.do(lead, receive(queues, queue.known, 1))
    claims = tokens_of(received)
    assert [claim.offset for claim in claims] == [offset]
    queue.do(lead, settle(queues, queue.known, claims))


def test_cancelling_a_scheduled_message_is_idempotent(queue: Queue) -> None:
    """A caller that retries after a lost response must not be told that the message was already delivered."""
    lead = queue.lead
    far_ms = 4_000_000_000_000
    queues = queue.node_core(lead).queues
    records = [types_pb2.Record(value=b"later", deliver_at_ms=far_ms), types_pb2.Record(value=b"now")]
    work = append(
        queue.host(lead), GROUP, check_batch(make_batch(records), max_batch_bytes=1 << 20), Acks.ALL, 2, 5_000
    )
    queue.do(lead, work)

    def cancel(offset: int) -> bool:
        return queue.do(lead, ask(queues, queue.known, lambda group: group.cancel(Offset(offset), 5_000)))

    assert [cancel(0), cancel(0), cancel(1)] == [True, True, False]
    received = queue.do(lead, receive(queues, queue.known))
    assert [delivery.offset for delivery in received.deliveries] == [1]
    claims = tokens_of(received)
    queue.do(lead, settle(queues, queue.known, claims))
    assert [cancel(0), cancel(1)] == [True, False]
