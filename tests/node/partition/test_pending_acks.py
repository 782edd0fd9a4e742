"""Each pending acknowledgement completes exactly once, with the outcome that is known."""

from raftmq.common.ids import LogIndex, Offset, Term, Tick
from raftmq.errors import DeadlineExceeded, LeadershipLost, Outcome, RaftmqError
from raftmq.node.partition.leader.append import Ack, Acks, PendingAck, PendingAcks


def wait_for(acks: Acks, index: int, answers: list[Ack | RaftmqError], deadline: int = 100) -> PendingAck:
    return PendingAck(LogIndex(index), Term(3), Offset(index * 10), 1, acks, Tick(deadline), answers.append, Tick(0))


def test_waiting_produces_are_released_in_log_order_separately_for_each_acks_level() -> None:
    waits = PendingAcks()
    answers = list[Ack | RaftmqError]()
    for index in (7, 5, 6):
        waits.add(wait_for(Acks.QUORUM, index, answers))
    waits.add(wait_for(Acks.ALL, 5, answers))
    assert [wait.index for wait in waits.pop_up_to(Acks.QUORUM, LogIndex(6))] == [5, 6]
    assert len(waits) == 2
    assert waits.pop_up_to(Acks.ALL, LogIndex(4)) == []


def test_produce_timeout_reports_applied_if_its_entry_committed_and_unknown_otherwise() -> None:
    waits = PendingAcks()
    answers = list[Ack | RaftmqError]()
    waits.add(wait_for(Acks.ALL, 5, answers))
    waits.add(wait_for(Acks.ALL, 6, answers))
    waits.expire(Tick(99), LogIndex(5))
    assert answers == []
    waits.expire(Tick(100), LogIndex(5))
    committed, unknown = answers
    assert isinstance(committed, DeadlineExceeded)
    assert committed.outcome is Outcome.APPLIED
    assert committed.metadata == {"base_offset": "50"}
    assert isinstance(unknown, DeadlineExceeded)
    assert unknown.outcome is Outcome.UNKNOWN


def test_lost_leadership_fails_each_pending_produce_once_with_an_unknown_outcome() -> None:
    waits = PendingAcks()
    answers = list[Ack | RaftmqError]()
    for acks in (Acks.LEADER, Acks.QUORUM, Acks.ALL):
        waits.add(wait_for(acks, 5, answers))
    waits.lose_leadership("node 2 leads now", LogIndex(4))
    assert [type(answer) for answer in answers] == [LeadershipLost] * 3
    assert all(isinstance(a, RaftmqError) and a.outcome is Outcome.UNKNOWN for a in answers)
    waits.expire(Tick(1_000), LogIndex(9))
    assert len(answers) == 3
    assert len(waits) == 0


def test_next_produce_timeout_ignores_produces_that_already_completed() -> None:
    waits = PendingAcks()
    answers = list[Ack | RaftmqError]()
    first = wait_for(Acks.QUORUM, 5, answers, deadline=10)
    waits.add(first)
    waits.add(wait_for(Acks.QUORUM, 6, answers, deadline=20))
    assert waits.deadline() == 10
    first.end(LeadershipLost("gone"))
    assert waits.deadline() == 20


def test_completed_produces_do_not_accumulate_in_the_timeout_queue() -> None:
    waits = PendingAcks()
    answers = list[Ack | RaftmqError]()
    for index in range(1, 2_000):
        waits.add(wait_for(Acks.QUORUM, index, answers, deadline=1_000_000))
        for wait in waits.pop_up_to(Acks.QUORUM, LogIndex(index)):
            wait.end(LeadershipLost("done"))
    assert len(waits._deadlines) <= 65


def test_leader_records_when_each_entry_of_a_pending_produce_was_persisted() -> None:
    waits = PendingAcks()
    waits.on_persisted(LogIndex(3), Tick(10))
    waits.on_persisted(LogIndex(3), Tick(11))
    waits.on_persisted(LogIndex(7), Tick(12))
    assert [waits.persisted_at(LogIndex(index), Tick(99)) for index in (1, 3, 4, 7, 8)] == [10, 10, 12, 12, 99]
