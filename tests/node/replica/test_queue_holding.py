"""Records that a queue needs of a log that is trimmed: kept beside it, up to a limit; on simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from raftmq.common.ids import Offset
from raftmq.core.metadata.queue_groups import SetQueueGroup
from raftmq.core.partition.queues import state_machine
from raftmq.core.records.batch import check_batch, make_batch
from raftmq.node.replica.leader.append import Acks
from raftmq.node.replica.queues import maintenance
from raftmq.node.replica.queues.peek import RedriveCount
from raftmq.settings import QueueSettings
from raftmq.v1 import types_pb2
from tests.node.controller.nodes import formed
from tests.node.replica.appends import append
from tests.node.replica.queue_calls import ask, receive, redrive, settle, tokens_of
from tests.support.replica.queue_holding import GROUP, TRIMMED_S, Queue


@pytest.fixture
def queue() -> Iterator[Queue]:
    with formed(Queue()) as cluster:
        cluster.form()
        yield cluster


def test_what_goes_round_in_a_loop_is_not_in_the_way_of_a_redrive(queue: Queue) -> None:
    """It was chosen first by every repeat of the call, and nothing behind it was ever redriven."""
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


def test_a_scheduled_record_outlives_the_log_though_no_worker_ever_asked(queue: Queue) -> None:
    """Only what the group knew was held, and it comes to know records when somebody asks for some."""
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


def test_what_is_due_together_happens_at_once_though_not_in_one_entry(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every replica does all of an entry in one step: a million leases that ran out together took them seconds."""
    monkeypatch.setattr(state_machine, "DUE_MAX", 2)
    records = [types_pb2.Record(value=b"v", expires_at_ms=1)] * 3 + [types_pb2.Record(value=b"v")] * 20
    lead, queues = queue.lead, queue.node_core(queue.lead).queues
    queue.do(
        lead,
        append(queue.host(lead), GROUP, check_batch(make_batch(records), max_batch_bytes=1 << 20), Acks.ALL, 2, 5_000),
    )
    for _ in range(20):
        received = queue.do(lead, receive(queues, queue.known, 1, 3_000))
        assert len(received.deliveries) == 1
    group, applied = next(iter(queue.machine.queues.groups.values())), queue.machine.applied_index
    queue.pass_time(3 + maintenance.INTERVAL_S + 0.5)
    assert (group.leases.outstanding, group.ready) == (0, 20)
    assert queue.machine.applied_index - applied >= 10


def test_what_becomes_due_all_the_time_takes_an_entry_now_and_then() -> None:
    """Not one after the other, for as long as there is always something new by the time that one is committed."""
    with formed(Queue()) as queue:
        queue.form(retention_bytes=1 << 30)
        lead, now = queue.lead, queue.produce(queue.lead, b"now").wall_ms
        records = [types_pb2.Record(value=b"v", deliver_at_ms=now + 2 * number) for number in range(1, 2_000)]
        batch = check_batch(make_batch(records), max_batch_bytes=1 << 20)
        queue.do(lead, append(queue.host(lead), GROUP, batch, Acks.ALL, 2, 5_000))
        queues = queue.node_core(lead).queues
        queue.do(lead, receive(queues, queue.known))
        group, applied = next(iter(queue.machine.queues.groups.values())), queue.machine.applied_index
        delayed = len(group.delayed)
        queue.pass_time(2)
        assert len(group.delayed) < delayed - 400
        assert queue.machine.applied_index - applied <= 2 / maintenance.INTERVAL_S + 1


def test_the_log_is_trimmed_though_there_is_always_something_new_to_hold(queue: Queue) -> None:
    """Each look found a record to put aside, and waited for the next one."""
    for _ in range(4):
        queue.park([b"bad"])
        queue.pass_time(TRIMMED_S / 4)
    assert queue.machine.log_start_offset > 0


def _take(queue: Queue, name: str, most: int) -> int:
    """How many messages a group is given; they are acknowledged."""
    lead, queues = queue.lead, queue.node_core(queue.lead).queues
    group = next(group for group in queue.image(lead).queue_groups.values() if group.name == name)
    received = queue.do(lead, receive(queues, group, most))
    claims = tokens_of(received)
    queue.do(lead, settle(queues, group, claims))
    return len(claims)


def test_a_group_that_removes_what_is_done_takes_nothing_from_another() -> None:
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


def test_limits_of_the_topic_hold_for_what_only_other_groups_have_left(queue: Queue) -> None:
    """Else a group that nobody uses any more would keep everything, because another one removes what is done."""
    lead = queue.lead
    tidy = SetQueueGroup("orders", "tidy", QueueSettings(retention="delete_on_ack"))
    queue.do(lead, queue.at(lead).queue_groups.set(tidy, 10_000))
    queue.until(lambda: len(queue.machine.queues.groups) == 2)
    for _ in range(4):
        queue.produce(lead, b"v")
    assert _take(queue, "tidy", 2) == 2
    queue.pass_time(TRIMMED_S)
    assert queue.machine.log_start_offset == 2


def test_beyond_the_limit_the_log_stays_instead(queue: Queue) -> None:
    queue.limit(1_000)
    queue.park([b"x" * 300] * 5)
    queue.pass_time(TRIMMED_S)
    assert list(queue.machine.queues.held.offsets) == [0, 1, 2]
    assert queue.machine.log_start_offset == 3, "what could not be put aside is in the log"
    assert queue.machine.queues.held.bytes <= 1_000


def test_one_that_never_fits_does_not_keep_smaller_ones_out_for_good(queue: Queue) -> None:
    queue.limit(1_000)
    queue.park([b"x" * 2_000, b"y"])
    queue.produce(queue.lead, b"z")
    queue.pass_time(TRIMMED_S)
    assert (list(queue.machine.queues.held.offsets), queue.machine.log_start_offset) == ([], 0)
    # It is done with by hand, and the other one takes its turn.
    _done_with(queue, 0)
    queue.pass_time(TRIMMED_S)
    assert list(queue.machine.queues.held.offsets) == [1]
    assert queue.machine.log_start_offset > 1


def test_what_cannot_be_read_stays_in_the_log_and_is_held_when_it_can(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It once was passed over and all behind it held, for a trim that came to nothing, and nobody was told."""
    damaged = {2}
    queue.park([b"0", b"1", b"2", b"3"])
    assert not queue.machine.queues.held.offsets, "there was no time for it"
    queue.damage(damaged)
    told: list[dict[str, object]] = []
    log = SimpleNamespace(warning=lambda event, **fields: told.append({"event": event, **fields}))
    monkeypatch.setattr(maintenance, "_log", log)  # simulated nodes log nothing
    queue.pass_time(TRIMMED_S)
    assert list(queue.machine.queues.held.offsets) == [0, 1]
    assert queue.machine.log_start_offset == 2, "what could be held is trimmed, and no more"
    assert {(one["group"], one["offset"], one["reason"]) for one in told} == {(GROUP, 2, "DATA_LOSS")}
    damaged.clear()
    queue.pass_time(TRIMMED_S)
    assert set(queue.machine.queues.held.offsets) >= {0, 1, 2}
    assert queue.machine.log_start_offset > 2


def _done_with(queue: Queue, offset: int) -> None:
    lead = queue.lead
    queues = queue.node_core(lead).queues
    assert queue.do(lead, redrive(queues, queue.known, 1, [offset])).redriven == 1
    received = queue.do(lead, receive(queues, queue.known, 1))
    claims = tokens_of(received)
    assert [claim.offset for claim in claims] == [offset]
    queue.do(lead, settle(queues, queue.known, claims))


def test_a_cancelled_record_stays_cancelled_whoever_asks_again(queue: Queue) -> None:
    """Whose answer was lost was once told that it was too late, as if the record had been delivered."""
    lead, far_ms = queue.lead, 4_000_000_000_000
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
