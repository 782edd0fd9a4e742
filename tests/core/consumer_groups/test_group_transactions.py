"""Offsets that are committed in a transaction take effect only when the transaction commits."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from raftmq.common.ids import ProducerId
from raftmq.core.consumer_groups import group
from raftmq.core.consumer_groups.commands import (
    Changes,
    Commit,
    DeleteGroup,
    DeleteOffsets,
    EndTransaction,
    ExpireGroup,
    ExpireMember,
    Leave,
    MarkEmpty,
    SetOffsets,
    TopicsChanged,
    required_entry_version,
)
from raftmq.core.consumer_groups.pending_offsets import EXPIRY_MS
from raftmq.core.consumer_groups.retention_offsets import ConsumerProgress, progress_by_partition
from raftmq.core.consumer_groups.types import Position, TopicMetadata
from raftmq.core.records.state_machine import StateKind
from raftmq.errors import (
    FencedProducer,
    GroupNotEmpty,
    NotReady,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownMember,
)
from tests import states
from tests.core.consumer_groups.build import GROUP, ORDERS, Log, joining, key


def commit(producer: int, epoch: int, *offsets: tuple[int, int], member: str = "", generation: int = 0) -> Commit:
    """Build a commit of (partition, offset) pairs. `producer` 0 means outside a transaction."""
    wanted = tuple((key(partition), Position(offset)) for partition, offset in offsets)
    return Commit(member, generation, wanted, producer_id=ProducerId(producer), producer_epoch=epoch)


def end(producer: int, epoch: int, *, commit: bool = True, is_new_epoch: bool = True) -> EndTransaction:
    """Build the end of a transaction. `epoch` is the producer's epoch afterwards."""
    return EndTransaction(ProducerId(producer), epoch, commit, is_new_epoch)


def committed(log: Log, name: str = GROUP) -> dict[int, int]:
    found = log.machine.groups.get(name)
    return {} if found is None else {at.partition: one.position.offset for at, one in found.offsets.items()}


def restarted(log: Log) -> Log:
    """Another replica, which begins with the rows of this one."""
    again = Log(states.restarted(log.machine))
    again.tick = log.tick
    return again


def test_transactional_offsets_apply_on_commit_and_are_dropped_on_abort() -> None:
    log = Log()
    log.do(commit(0, 0, (0, 5)))
    log.do(commit(1, 3, (0, 9), (1, 4)))
    assert committed(log) == {0: 5}
    log.do(end(1, 4))
    assert committed(log) == {0: 9, 1: 4}
    log.do(commit(1, 4, (0, 12)))
    log.do(end(1, 5, commit=False))
    assert committed(log) == {0: 9, 1: 4}
    assert not log.group.pending


def test_offset_commit_after_the_transaction_ended_is_fenced() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    log.do(end(1, 4))
    assert isinstance(log.refused(commit(1, 3, (0, 10))), FencedProducer)
    log.do(end(2, 8, commit=False), group="new")
    assert isinstance(log.refused(commit(2, 7, (0, 10)), group="new"), FencedProducer)
    with pytest.raises(FencedProducer):
        log.machine.validate_change("new", commit(2, 7, (0, 10)))
    assert "new" not in log.machine.groups


def test_repeated_end_transaction_does_not_affect_the_next_transaction() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    log.do(end(1, 4))
    log.do(commit(1, 4, (0, 12)))
    before = log.machine.all_rows()[1:]
    log.do(end(1, 4))
    assert log.machine.all_rows()[1:] == before, "it is not about the transaction that is open now"
    log.do(end(1, 4, commit=False, is_new_epoch=False))
    assert committed(log) == {0: 9}, "this one is: its producer stays in its epoch"


def test_transactional_offset_commit_raises_not_ready_until_the_previous_transaction_ends() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    assert isinstance(log.refused(commit(1, 5, (0, 11))), NotReady)
    log.do(end(1, 5))
    log.do(commit(1, 5, (0, 11)))


def test_transactional_offsets_need_membership_when_sent_but_apply_after_the_member_expires() -> None:
    log = Log()
    log.do(joining("a"))
    assert isinstance(log.refused(commit(1, 3, (0, 9), member="b", generation=1)), UnknownMember)
    assert isinstance(log.refused(commit(1, 3, (0, 9))), GroupNotEmpty)
    (outsider,) = log.do(commit(1, 3, (9, 1), member="a", generation=1))
    assert isinstance(outsider, StaleMember)
    assert not log.group.pending
    log.do(commit(1, 3, (0, 9), member="a", generation=1))
    log.do(ExpireMember("a", "silent"))
    log.do(joining("b"))
    log.do(end(1, 4))
    assert committed(log) == {0: 9}


def test_transactional_offset_commit_cannot_lower_an_offset_unless_the_rewind_flag_is_set() -> None:
    log = Log()
    log.do(commit(0, 0, (0, 5)))
    for offset, is_fine in ((4, False), (8, True), (7, False), (8, True)):
        (error,) = log.do(commit(1, 3, (0, offset)))
        assert (error is None) is is_fine
        assert is_fine or isinstance(error, PreconditionFailed)
    log.do(replace(commit(1, 3, (0, 2)), rewind=True))
    log.do(end(1, 4))
    assert committed(log) == {0: 2}


def test_transaction_commit_does_not_lower_a_newer_committed_offset() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 10), (1, 10)))
    log.do(commit(2, 3, (0, 15), (1, 7)))
    log.do(commit(0, 0, (0, 12), (1, 7)))
    log.do(end(1, 4))
    assert committed(log) == {0: 12, 1: 10}
    log.do(end(2, 4))
    assert committed(log) == {0: 15, 1: 10}


def test_group_cannot_be_deleted_or_expired_during_an_open_transaction() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    log.do(MarkEmpty())
    since = log.group.resting_since
    for change in (DeleteGroup(), ExpireGroup(since, log.tick)):
        assert isinstance(log.refused(change), NotReady)
        with pytest.raises(NotReady):
            log.machine.validate_change(GROUP, change)
    log.do(end(1, 4, commit=False))
    assert GROUP not in log.machine.groups, "nothing is left of it"


@pytest.mark.parametrize("change", [SetOffsets(((key(0), Position(3)),)), DeleteOffsets((key(0),))])
def test_offset_reset_or_deletion_overrides_pending_transactional_offsets(change: SetOffsets | DeleteOffsets) -> None:
    log = Log()
    log.do(commit(0, 0, (0, 5), (1, 5)))
    log.do(commit(1, 3, (0, 9), (1, 9)))
    log.do(change)
    wanted = {0: 3, 1: 9} if isinstance(change, SetOffsets) else {1: 9}
    log.do(end(1, 4))
    assert committed(log) == wanted


def test_deleting_a_topic_drops_its_pending_transactional_offsets() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    log.do(TopicsChanged((), (ORDERS.topic_id,)))
    assert GROUP not in log.machine.groups
    log.do(end(1, 4))
    assert GROUP not in log.machine.groups


def test_pending_transactional_offset_becomes_the_committed_offset_of_a_newly_added_partition() -> None:
    log = Log()
    log.do(joining("a"))
    grown = TopicMetadata(ORDERS.name, ORDERS.topic_id, 5)
    log.do(commit(1, 3, (3, 9), member="a", generation=1))
    log.do(TopicsChanged((grown,), ()))
    assert committed(log) == {4: 0}
    log.do(commit(1, 3, (4, 2), member="a", generation=2))
    log.do(end(1, 4))
    assert committed(log) == {3: 9, 4: 2}


def test_uncommitted_transactional_offset_holds_back_retention_if_it_is_the_groups_lowest_offset() -> None:
    log = Log()
    groups = log.machine.groups.values
    log.do(commit(1, 3, (0, 9)))
    assert progress_by_partition(groups(), {ORDERS.topic_id}) == {key(0): ConsumerProgress(9, False, GROUP)}
    log.do(commit(2, 3, (0, 4)))
    log.do(commit(0, 0, (0, 3)))
    assert progress_by_partition(groups(), {ORDERS.topic_id}) == {key(0): ConsumerProgress(3, False, GROUP)}
    log.do(replace(commit(2, 3, (0, 1)), rewind=True))
    assert progress_by_partition(groups(), {ORDERS.topic_id}) == {key(0): ConsumerProgress(1, False, GROUP)}


def test_group_offset_limit_includes_pending_transactional_offsets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group, "OFFSETS_MAX", 2)
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    log.do(commit(0, 0, (0, 3), (1, 3)))
    for producer in (0, 1):
        assert isinstance(log.do(commit(producer, 3, (2, 1)))[0], PreconditionFailed)
        assert log.do(commit(producer, 3, (1, 4))) == [None]


def test_group_coordinator_expires_an_idle_producer_unless_it_has_pending_transactional_offsets() -> None:
    log = Log()
    log.do(commit(1, 3, (0, 9)))
    log.do(end(2, 4))
    log.machine.take_changed_rows()
    log.tick += EXPIRY_MS
    log.do(joining("a"), group="other")
    forgotten = [row for row in log.machine.take_changed_rows() if row[0] is StateKind.PENDING_OFFSETS]
    assert [value for *_, value in forgotten] == [None]
    log.do(end(1, 4))
    assert committed(log) == {0: 9}
    log.tick += EXPIRY_MS
    log.do(Leave("a"), group="other")
    assert not [row for row in log.machine.all_rows() if row[0] is StateKind.PENDING_OFFSETS]


def test_consumer_group_raft_commands_use_a_newer_format_version_only_if_transactional() -> None:
    assert required_entry_version(Changes((("g", commit(0, 0, (0, 1))),))) == 1
    assert required_entry_version(Changes((("g", commit(0, 0, (0, 1))), ("h", commit(1, 0, (0, 1)))))) == 6
    assert required_entry_version(Changes((("g", end(1, 1)),))) == 6


class Model:
    """A model in which a partition's offset is the highest one committed since it was last reset."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.log = Log()
        self.stored: dict[tuple[StateKind, bytes], bytes] = {}
        self.counting: dict[int, int] = {}
        self.epochs = {1: 0, 2: 0, 3: 0}
        self.open: dict[int, dict[int, int]] = {1: {}, 2: {}, 3: {}}
        self.sent: list[Commit | EndTransaction] = []
        """All of them may arrive once more."""

    def step(self) -> None:
        producer = self.rng.randint(0, 3)
        partition = self.rng.randrange(4)
        offset = self.rng.randrange(100)
        match self.rng.choice(("commit", "commit", "commit", "end", "again", "set", "restart", "store")):
            case "commit":
                sent = commit(producer, self.epochs.get(producer, 0), (partition, offset))
                self.sent.append(sent)
                (error,) = self.log.do(sent)
                known = max(self.open.get(producer, {}).get(partition, 0), self.counting.get(partition, 0))
                assert (error is None) is (offset >= known)
                if error is None:
                    (self.open[producer] if producer else self.counting)[partition] = offset
            case "end" if producer:
                self.epochs[producer] += 1
                is_committed = self.rng.random() < 0.6
                self.sent.append(end(producer, self.epochs[producer], commit=is_committed))
                self.log.do(self.sent[-1])
                for at, position in self.open[producer].items() if is_committed else ():
                    self.counting[at] = max(self.counting.get(at, 0), position)
                self.open[producer] = {}
            case "again" if self.sent:
                self._arrive_again(self.rng.choice(self.sent))
            case "set":
                if GROUP in self.log.machine.groups:
                    self.log.do(SetOffsets(((key(partition), Position(offset)),)))
                    self.counting[partition] = offset
                    for offsets in self.open.values():
                        offsets.pop(partition, None)
            case "restart":
                self.log = restarted(self.log)
                self.stored = {row[:2]: row[2] for row in self.log.machine.all_rows()}
            case "store" if self.sent:
                self._store()

    def _arrive_again(self, change: Commit | EndTransaction) -> None:
        """Apply a late duplicate. A commit of an ended transaction is fenced, and any other has the same effect as the
        first time."""
        (result,) = self.log.apply(change)
        if isinstance(change, EndTransaction):
            return
        if change.producer_id and change.producer_epoch < self.epochs[change.producer_id]:
            assert isinstance(result, FencedProducer)
        elif not isinstance(result, RaftmqError) and result == [None]:
            ((at, position),) = change.offsets
            (self.open[change.producer_id] if change.producer_id else self.counting)[at.partition] = position.offset

    def _store(self) -> None:
        for kind, at, value in self.log.machine.take_changed_rows():
            if value is None:
                self.stored.pop((kind, at), None)
            else:
                self.stored[kind, at] = value
        assert [(*at, value) for at, value in sorted(self.stored.items())] == self.log.machine.all_rows()

    def check(self) -> None:
        assert committed(self.log) == self.counting
        found = self.log.machine.groups.get(GROUP)
        doubtful = set() if found is None else {at.partition for at in found.pending}
        beyond = {
            at for offsets in self.open.values() for at, offset in offsets.items() if offset > self.counting.get(at, -1)
        }
        assert beyond <= doubtful <= {at for offsets in self.open.values() for at in offsets}


@pytest.mark.parametrize("seed", range(150))
def test_transactional_offset_commits_match_a_reference_model_despite_delayed_duplicate_requests(seed: int) -> None:
    model = Model(Random(seed))
    for _ in range(60):
        model.step()
        model.check()
