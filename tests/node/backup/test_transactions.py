"""A backup restores every transaction whole or not at all, and every one that was acknowledged before it began."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import typer

from raftmq.cli.backup_location import LocalBackup
from raftmq.cli.commands.backups.backup import verify
from raftmq.common.ids import GroupId
from raftmq.core.metadata.queue_groups import QueueGroupSet
from raftmq.core.partition.queues.commands import MarkDeadLettersRouted, Settle, SettleKind
from raftmq.core.transactions.transaction import Transaction
from raftmq.node.backup.backup_reader import check, open_backup
from raftmq.node.backup.file_format import CUT_FORMAT, MANIFEST, Manifest, group_file_path
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.transaction_outcomes import resolve
from raftmq.settings import QueueSettings
from tests.node.backup.cluster import created
from tests.node.backup.transacting import (
    COORDINATORS,
    JOBS,
    LEDGER,
    OFFSETS,
    QUEUE,
    SECRET,
    Log,
    RestoredCluster,
    TransactingCluster,
    batch_of,
    key_of,
)

pytestmark = pytest.mark.extended

SEEDS = 6


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.fsync", lambda _: None)


async def back_up(cluster: TransactingCluster, directory: Path) -> Manifest:
    return await BackupJob(cluster, directory, lambda: cluster.now_ms).run("old", "0" * 32)


@pytest.mark.quick
@pytest.mark.parametrize("keeps_epoch", [False, True], ids=["new epochs", "numbered ends"])
@pytest.mark.parametrize("disturbance", ["none", "truncated logs", "new producer ids"])
async def test_transactions_running_during_a_backup_are_restored_atomically(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, keeps_epoch: bool, disturbance: str
) -> None:
    if disturbance == "new producer ids":
        monkeypatch.setattr("raftmq.core.transactions.transaction.EPOCH_MAX", 3)
    tails = 0
    for seed in range(SEEDS):
        cluster = TransactingCluster(seed, steps_max=(3, 10, 25)[seed % 3])
        cluster.clients = [cluster.client(name, keeps_epoch=keeps_epoch) for name in "abc"]
        cluster.clients += [cluster.truncator()] * (disturbance == "truncated logs")
        cluster.run(60)
        acknowledged = set(cluster.committed)
        tails += len((await back_up(cluster, tmp_path / str(seed))).tails)

        found = RestoredCluster(tmp_path / str(seed), cluster).effects
        whole = {name for name in cluster.committed if cluster.effects[name] <= found}
        assert found == {effect for name in whole for effect in cluster.effects[name]}, f"seed {seed}"
        assert acknowledged <= whole, f"seed {seed}"
    assert tails


class Interrupted(TransactingCluster):
    """Runs `action` once, just before the state of `group` is read."""

    group = 0
    action: Callable[[], object] | None = None

    def read_state(self, group_id: int, min_index: int, node_id: int) -> AsyncIterator[bytes]:
        if group_id == self.group and self.action is not None:
            action = self.action
            self.action = None
            action()
        return super().read_state(group_id, min_index, node_id)


def write_everywhere(cluster: TransactingCluster, name: str, row: Transaction, effect: str = "booking") -> None:
    for group in LEDGER:
        cluster.enlist(name, row, group)
        cluster.write(row, group, f"{effect} {group}")


def commit(cluster: TransactingCluster, name: str, row: Transaction, *groups: int) -> Transaction:
    """Commit the transaction, and write its marker to each partition in `groups`."""
    row = cluster.decide(name, row)
    for group in groups:
        cluster.mark(row, group)
    return cluster.finish(name, row)


BOOKINGS = {f"booking {group}" for group in LEDGER}


@pytest.mark.quick
async def test_restore_commits_a_decided_transaction_that_has_no_markers_yet(tmp_path: Path) -> None:
    cluster = TransactingCluster()
    row = cluster.take_over("a")
    write_everywhere(cluster, "a", row)
    cluster.enlist("a", row, OFFSETS, "readers")
    cluster.commit_offset(row, "readers", LEDGER[0], 99)
    cluster.decide("a", row)
    await back_up(cluster, tmp_path)
    new = RestoredCluster(tmp_path, cluster)
    assert new.effects == {*BOOKINGS, "offset of readers"}
    assert new.offsets == {"readers": {key_of(LEDGER[0]): 1}}, "no offset is beyond the end of its partition"
    assert f'"format": {CUT_FORMAT}' in (tmp_path / MANIFEST).read_text()


@pytest.mark.quick
async def test_backup_with_a_consume_transform_produce_transaction_also_has_the_one_that_wrote_its_input(
    tmp_path: Path,
) -> None:
    cluster = Interrupted()
    first = cluster.take_over("b")
    second = cluster.take_over("a")

    def chain() -> None:
        cluster.enlist("b", first, LEDGER[0])
        cluster.write(first, LEDGER[0], "input")
        commit(cluster, "b", first, LEDGER[0])
        cluster.enlist("a", second, LEDGER[1])
        cluster.write(second, LEDGER[1], "output")
        cluster.enlist("a", second, OFFSETS, "readers")
        cluster.commit_offset(second, "readers", LEDGER[0], 1)
        cluster.decide("a", second)

    cluster.group, cluster.action = COORDINATORS[1], chain  # The coordinator of "b" has been read by then.
    await back_up(cluster, tmp_path)
    assert RestoredCluster(tmp_path, cluster).effects == {"input", "output", "offset of readers"}


async def test_backup_includes_a_message_that_is_moved_to_a_dead_letter_topic_mid_backup(tmp_path: Path) -> None:
    cluster = Interrupted()
    cluster.metadata.add(QueueGroupSet(QUEUE, 2, "work", QueueSettings(dead_letter_topic="ledger")))
    row = cluster.take_over("a")

    def park_and_commit() -> None:
        lease, offset = cluster.lease()
        cluster.logs[JOBS].queue(Settle(QUEUE, lease, SECRET, SettleKind.PARK, [offset]))
        cluster.logs[LEDGER[0]].append(batch_of("copy"))
        cluster.logs[JOBS].queue(MarkDeadLettersRouted(QUEUE, [offset], remove=True))
        cluster.enlist("a", row, JOBS)
        cluster.write(row, JOBS, "next job")
        cluster.decide("a", row)

    cluster.group = COORDINATORS[0]
    cluster.action = park_and_commit
    await back_up(cluster, tmp_path)
    assert RestoredCluster(tmp_path, cluster).effects == {"job 0", "copy", "next job"}


async def test_backup_includes_a_topic_created_and_written_by_a_concurrent_transaction(tmp_path: Path) -> None:
    cluster = Interrupted()
    row = cluster.take_over("a")

    def create_and_commit() -> None:
        cluster.metadata.add(created(5, "new", 8, replicas=[1]))
        cluster.logs[8] = Log(cluster.logs[JOBS].kind, lambda: cluster.now_ms)
        write_everywhere(cluster, "a", row)
        cluster.write(row, 8, "elsewhere")
        commit(cluster, "a", row, *LEDGER, 8)

    cluster.group = COORDINATORS[0]
    cluster.action = create_and_commit
    await back_up(cluster, tmp_path)
    assert RestoredCluster(tmp_path, cluster).effects == {*BOOKINGS, "elsewhere"}


@pytest.mark.parametrize("is_finished", [False, True])
async def test_restore_fences_a_transactional_producer_that_uses_one_epoch_for_all_its_transactions(
    tmp_path: Path, is_finished: bool
) -> None:
    cluster = TransactingCluster()
    old = cluster.take_over("a")
    write_everywhere(cluster, "a", old)
    row = cluster.decide("a", old, keep_epoch=True)
    if is_finished:
        for group in LEDGER:
            cluster.mark(row, group)
        cluster.finish("a", row)
    await back_up(cluster, tmp_path)
    new = RestoredCluster(tmp_path, cluster)
    assert new.effects == BOOKINGS
    assert not new.transactions["a"].is_of(old.producer_id, old.epoch)


async def test_backup_verification_detects_a_truncated_log_tail_file(tmp_path: Path) -> None:
    cluster = TransactingCluster()
    cluster.clients = [cluster.client("a", keeps_epoch=False)]
    tail, *_ = (await back_up(cluster, tmp_path)).tails
    assert check(tmp_path).is_sound
    path = group_file_path(tmp_path, GroupId(tail.group), is_tail=True)
    path.write_bytes(path.read_bytes()[:-1])
    assert check(tmp_path).is_damaged


# -- backups without a consistent cut: those of disks, and of older releases -------------------------------------------


@pytest.fixture
def without_cut(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BackupJob, "_uses_transactions", False)


@contextmanager
def lagging(cluster: TransactingCluster, group: int) -> Iterator[None]:
    """Let one replica miss the entries of this context, as on a disk whose node has lost touch with that leader."""
    old = cluster.logs[group]
    count = len(cluster.logs[group].entries)
    yield
    new = cluster.logs[group] = Log(old.kind, lambda: 1)
    new.entries = old.entries[:count]
    for entry in new.entries[1:]:
        new.machine.apply(entry)


@pytest.mark.usefixtures("without_cut")
@pytest.mark.parametrize("keeps_epoch", [False, True], ids=["new epochs", "numbered ends"])
async def test_offline_backup_of_an_in_sync_disk_has_all_committed_transactions(
    tmp_path: Path, keeps_epoch: bool
) -> None:
    for seed in range(SEEDS):
        cluster = TransactingCluster(seed, steps_max=0)
        cluster.clients = [*(cluster.client(name, keeps_epoch=keeps_epoch) for name in "abc"), cluster.truncator()]
        cluster.run(150)
        await back_up(cluster, tmp_path / str(seed))
        committed = {effect for name in cluster.committed for effect in cluster.effects[name]}
        assert RestoredCluster(tmp_path / str(seed), cluster).effects == committed, f"seed {seed}"
        assert not resolve(open_backup(tmp_path / str(seed))).partial


@pytest.mark.usefixtures("without_cut")
async def test_restore_keeps_a_committed_transaction_though_the_producers_next_one_was_aborted(tmp_path: Path) -> None:
    cluster = TransactingCluster()
    row = cluster.take_over("a")
    write_everywhere(cluster, "a", row)
    with lagging(cluster, LEDGER[0]):
        row = commit(cluster, "a", row, *LEDGER)
    cluster.enlist("a", row, LEDGER[1])
    cluster.write(row, LEDGER[1], "aborted")
    cluster.decide("a", row, commit=False)
    await back_up(cluster, tmp_path)
    assert RestoredCluster(tmp_path, cluster).effects == BOOKINGS
    outcomes = resolve(open_backup(tmp_path))
    assert (outcomes.partial, outcomes.unverified) == ((), ("a",))


@pytest.mark.usefixtures("without_cut")
async def test_restore_commits_a_transaction_with_a_commit_marker_that_its_coordinator_lacks(tmp_path: Path) -> None:
    cluster = TransactingCluster()
    row = cluster.take_over("a")
    write_everywhere(cluster, "a", row)
    with lagging(cluster, COORDINATORS[1]):
        cluster.mark(cluster.decide("a", row), LEDGER[0])
    await back_up(cluster, tmp_path)
    new = RestoredCluster(tmp_path, cluster)
    assert new.effects == BOOKINGS
    assert "a" not in new.transactions, "the id starts afresh, so that no partition fences its next user"


@pytest.mark.usefixtures("without_cut")
@pytest.mark.parametrize("is_marked", [False, True])
async def test_restore_aborts_a_transaction_with_missing_records_or_reports_it_as_partial(
    tmp_path: Path, is_marked: bool
) -> None:
    cluster = TransactingCluster()
    row = cluster.take_over("a")
    with lagging(cluster, LEDGER[0]):
        write_everywhere(cluster, "a", row)
    row = cluster.decide("a", row)
    if is_marked:
        cluster.mark(row, LEDGER[1])
    await back_up(cluster, tmp_path)
    assert RestoredCluster(tmp_path, cluster).effects == (BOOKINGS - {"booking 1"} if is_marked else set())
    assert resolve(open_backup(tmp_path)).partial == (("a",) if is_marked else ())


@pytest.mark.usefixtures("without_cut")
async def test_backup_verify_fails_for_a_partial_transaction(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = TransactingCluster()
    row = cluster.take_over("a")
    with lagging(cluster, LEDGER[0]):
        write_everywhere(cluster, "a", row)
        commit(cluster, "a", row, *LEDGER)
    await back_up(cluster, tmp_path)
    with pytest.raises(typer.Exit):
        verify(LocalBackup(tmp_path, str(tmp_path)), as_json=True)
    report = json.loads(capsys.readouterr().out)
    assert (report["verdict"], report["partial_transactions"]) == ("incomplete", ["a"])


@pytest.mark.usefixtures("without_cut")
async def test_restore_drops_a_transaction_committed_after_the_backup_read_its_partitions(tmp_path: Path) -> None:
    cluster = Interrupted()
    row = cluster.take_over("a")
    write_everywhere(cluster, "a", row)

    def write_more_and_commit() -> None:
        cluster.now_ms += 1
        write_everywhere(cluster, "a", row, "second booking")
        cluster.decide("a", row)

    cluster.group = COORDINATORS[0]
    cluster.action = write_more_and_commit
    await back_up(cluster, tmp_path)
    new = RestoredCluster(tmp_path, cluster)
    assert (new.effects, new.transactions) == (set(), {})
