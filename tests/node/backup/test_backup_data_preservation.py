"""Expiry, a partial restore and a salvage keep the records that they could have dropped."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftmq.cli.commands.backups.backup_bucket import show_points
from raftmq.cli.exit_codes import CommandError
from raftmq.core.records.log_entry import LogEntry
from raftmq.errors import NotReady
from raftmq.internal.v1.restore_point_pb2 import RestorePoint, StoredGroup
from raftmq.node.backup.backup_reader import open_backup
from raftmq.node.backup.bucket.chain import Chain, RestorePointContents
from raftmq.node.backup.bucket.encoding import Key
from raftmq.node.backup.bucket.expiry import ChainExpiry
from raftmq.node.backup.file_format import LostRecords
from raftmq.node.backup.job import BackupJob
from raftmq.node.backup.log_copier import LogCopier
from raftmq.node.backup.partition_task import StateRead
from raftmq.node.backup.transaction_outcomes import resolve
from tests.node.backup.cluster import running
from tests.node.backup.transacting import JOBS, LEDGER, TransactingCluster, batch_of, key_of
from tests.support.backup.backup import produce
from tests.support.backup.bucket import MINUTE_MS, Bucket

KEY = Key(bytes(32))
OTHER_KEY = Key(bytes(31) + b"\1")


def gap(first: int, last: int) -> LostRecords:
    return LostRecords(1, "t", 0, first, last, 0, 0)


@pytest.mark.parametrize("has_gap", [False, True])
async def test_backup_expiry_keeps_a_damaged_old_backup_if_the_newer_one_lacks_records(
    bucket: Bucket, monkeypatch, has_gap: bool
) -> None:
    backup = bucket.process(running(), keep_ms=1, full_every_ms=1)
    old = await bucket.take(backup)
    new = await bucket.take(backup)
    bucket.store.objects[old.key] = b"damaged"
    monkeypatch.setattr(ChainExpiry, "_verify_restore_point", AsyncMock(return_value=(gap(1, 2),) * has_gap))
    for _ in range(2):
        bucket.now_ms += MINUTE_MS
        await backup.expire()
    assert await bucket.points() == [old] * has_gap + [new]
    assert [old.chain in problem for problem in bucket.problems] == [True] * has_gap


@pytest.mark.parametrize(
    ("first", "last", "holds"),
    [(1, 9, False), (1, 10, True), (20, 39, False), (20, 40, True), (19, 39, True), (50, 60, True), (51, 60, False)],
)
def test_backup_can_repair_a_lost_log_range_only_if_it_holds_at_least_one_of_its_entries(
    first: int, last: int, holds: bool
) -> None:
    chain = Chain(Mock(), groups={1: StoredGroup(first_index=10, last_index=50)}, lost={1: (gap(20, 29), gap(30, 39))})
    assert RestorePointContents(chain, RestorePoint(), {}).holds(gap(first, last)) == holds


@pytest.mark.parametrize("source", ["directory", "bucket"])
async def test_restore_of_one_topic_commits_a_transaction_whose_commit_marker_is_only_in_another_topic(
    bucket: Bucket, monkeypatch, source: str
) -> None:
    monkeypatch.setattr("raftmq.node.backup.job._has_all_coordinators", lambda _: False)
    cluster = TransactingCluster()
    row = cluster.take_over("a")
    for group in (LEDGER[0], JOBS):
        cluster.enlist("a", row, group)
        cluster.write(row, group, "booking")
    cluster.now_ms = bucket.now_ms + 2 * MINUTE_MS  # A decision after the start of the backup needs a marker.
    cluster.mark(cluster.decide("a", row), JOBS)
    if source == "bucket":
        directory = await bucket.download(await bucket.take(bucket.process(cluster)), topics=["ledger"])
    else:
        await BackupJob(cluster, directory := bucket.scratch, lambda: 1).run("old", "0" * 32)
    assert list(resolve(open_backup(directory, ["ledger"])).commits) == [(key_of(LEDGER[0]), row.producer_id)]


@pytest.mark.parametrize(("salvaged_to", "gaps"), [(5, []), (3, [(4, 8)])])
async def test_backup_of_a_damaged_log_copies_all_readable_entries_and_lists_the_rest_as_lost(
    salvaged_to: int, gaps: list[tuple[int, int]]
) -> None:
    """The object has the entries 3 to 8, and its block with 3 and 4 is damaged."""
    log = TransactingCluster().logs[LEDGER[0]]
    for _ in range(9):
        log.append(batch_of(""))

    async def read(_group: int, first: int, _last: int) -> tuple[LogEntry, ...]:
        if first in (3, 4):
            loss = {"lost_last_index": "8", "lost_first_offset": "1", "lost_next_offset": "7"}
            raise NotReady("damaged", metadata=loss)
        return (log.entries[first - 1],)

    async def salvage(_group: int, first: int) -> tuple[LogEntry, ...]:
        return tuple(log.entries[first - 1 : salvaged_to])

    state = StateRead(Mock(add=AsyncMock()), log.state()[0], None)
    copied = await LogCopier(read, Mock(salvage=salvage), {}).copy(Mock(), state)
    assert [(one.first_index, one.last_index) for one in copied.lost] == gaps
    stored = [entry.index for call in state.file.add.await_args_list for entry in call.args[0].entries]
    assert stored == [index for index in range(1, 11) if not any(first <= index <= last for first, last in gaps)]


async def test_backup_chains_with_another_encryption_key_are_reported_and_never_expired(bucket: Bucket) -> None:
    production = bucket.process(running(), key=KEY)
    points = [await bucket.take(production) for _ in range(2)]
    bucket.store.objects[points[-1].key] = b"damaged"  # The earlier manifest still shows the key.
    staging = bucket.process(running(), key=OTHER_KEY, keep_ms=1, full_every_ms=1)
    for _ in range(3):
        last = await bucket.take(staging)
        bucket.now_ms += MINUTE_MS
        await staging.expire()
    assert await bucket.points() == [*points, last]
    assert sum(f"{points[0].chain} " in problem for problem in bucket.problems) == 1


async def test_running_backup_reports_a_chain_with_another_encryption_key_once(bucket: Bucket) -> None:
    production = bucket.process(running(), key=KEY)
    await bucket.take(production)
    staging = bucket.process(running(), key=OTHER_KEY)
    for _ in range(2):
        other = await bucket.take(staging)
        assert not (await bucket.take(production)).is_full
    assert sum(other.chain in problem for problem in bucket.problems) == 1


async def test_backup_resumes_its_own_chain_despite_a_newer_one_with_another_encryption_key(bucket: Bucket) -> None:
    production = running()
    staging = running()
    produce(production, b"paid")
    produce(staging, b"test")
    await bucket.take(bucket.process(production, key=KEY))
    await bucket.take(bucket.process(staging, key=KEY))
    own = await bucket.take(bucket.process(staging, key=OTHER_KEY))
    other = await bucket.take(bucket.process(production, key=KEY))
    resumed = await bucket.take(bucket.process(staging, key=OTHER_KEY))
    assert own.history != other.history
    assert resumed.chain == own.chain


async def test_restore_point_json_list_of_an_empty_location_is_empty(tmp_path: Path, capsys) -> None:
    with pytest.raises(CommandError):
        await show_points(str(tmp_path), None, as_json=True)
    assert capsys.readouterr().out.strip() == "[]"
