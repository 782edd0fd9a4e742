"""Tests that a simulated power loss discards unsynced writes, and nothing else."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from raftmq.node.storage.sync_checkpoint import read_sync_checkpoint
from raftmq.testing.chaos import shim
from raftmq.testing.chaos.shim import Shim
from raftmq.testing.chaos.shim.power_loss import SyncTable
from tests.support.chaos.shim import library, process, run_with

pytestmark = pytest.mark.extended

__all__ = ["library"]
RDWR = "os.O_RDWR | os.O_CREAT"


@pytest.fixture
def cells(library: Path, tmp_path: Path) -> Shim:
    return Shim(library, tmp_path / "1.cells", keeps_synced=True)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    (tmp_path / "data/db").mkdir(parents=True)
    return tmp_path / "data"


@pytest.fixture
def table(cells: Shim) -> SyncTable:
    assert cells.synced is not None
    return cells.synced


def opened(path: Path, flags: str = RDWR) -> str:
    return f"import os\nf = os.open('{path}', {flags})\n"


def test_power_loss_discards_bytes_appended_after_the_last_sync(cells: Shim, table: SyncTable, data: Path) -> None:
    log = data / "db/000004.log"
    run_with(cells, opened(log) + "os.write(f, b'kept'); os.fdatasync(f); os.write(f, b'lost'); os.write(f, b'too')")
    assert log.read_text() == "keptlosttoo"
    assert table.unsynced_bytes(data) == {log: 7}
    assert table.roll_back_unsynced(data) == {log: 7}
    assert log.read_text() == "kept"
    assert table.roll_back_unsynced(data) == {}


@pytest.mark.parametrize("sync", ["fsync", "fdatasync"])
def test_power_loss_keeps_synced_bytes(cells: Shim, table: SyncTable, data: Path, sync: str) -> None:
    run_with(cells, opened(data / "db/1.sst") + f"os.write(f, b'all of it'); os.{sync}(f)")
    assert table.roll_back_unsynced(data) == {}
    assert (data / "db/1.sst").read_text() == "all of it"


def test_power_loss_discards_writes_whose_sync_failed_or_never_ran(cells: Shim, table: SyncTable, data: Path) -> None:
    cells[shim.FAIL_SYNCS] = 1
    cells[shim.DIE_BEFORE_SYNC] = 1
    code = "os.write(f, b'lost')\ntry: os.fsync(f)\nexcept OSError: os.write(f, b'!'); os.fsync(f)"
    assert process(cells, opened(data / "db/1.log") + code).returncode == -signal.SIGKILL
    assert table.roll_back_unsynced(data) == {data / "db/1.log": 5}


def test_power_loss_reverts_unsynced_overwrites(cells: Shim, table: SyncTable, data: Path) -> None:
    code = (
        "os.pwrite(f, b'abcdefgh', 0); os.fsync(f); os.pwrite(f, b'XY', 2); os.pwrite(f, b'ZZ', 3); os.lseek(f, 6, 0); "
        "os.write(f, b'GHIJ')"
    )
    run_with(cells, opened(data / "marker") + code)
    assert (data / "marker").read_text() == "abXZZfGHIJ"
    assert table.roll_back_unsynced(data) == {data / "marker": 2 + 2 + 2 + 2}
    assert (data / "marker").read_text() == "abcdefgh"
    assert cells[shim.NOT_KEPT] == 0


def test_power_loss_keeps_synced_overwrites(cells: Shim, table: SyncTable, data: Path) -> None:
    run_with(
        cells, opened(data / "marker") + "os.pwrite(f, b'abcd', 0); os.fsync(f); os.pwrite(f, b'XY', 0); os.fsync(f)"
    )
    assert table.roll_back_unsynced(data) == {}
    assert (data / "marker").read_text() == "XYcd"


def test_power_loss_simulator_counts_unsynced_overwrites_whose_old_bytes_it_could_not_save(
    cells: Shim, data: Path
) -> None:
    run_with(
        cells,
        opened(data / "a", "os.O_WRONLY | os.O_CREAT") + "os.pwrite(f, b'abcd', 0); os.fsync(f); os.pwrite(f, b'X', 0)",
    )
    assert cells[shim.NOT_KEPT] == 1


def test_simulated_power_loss_discards_unsynced_bytes_of_a_file_renamed_by_an_earlier_process(
    cells: Shim, table: SyncTable, data: Path
) -> None:
    run_with(cells, opened(data / "new") + f"os.write(f, b'kept'); os.fsync(f); os.rename('{data}/new', '{data}/now')")
    run_with(cells, opened(data / "now", "os.O_RDWR | os.O_APPEND") + "os.writev(f, [b'lo', b'st'])")
    assert table.roll_back_unsynced(data) == {data / "now": 4}
    assert (data / "now").read_text() == "kept"


def test_simulated_power_loss_leaves_a_file_empty_if_it_was_truncated_and_rewritten_without_a_sync(
    cells: Shim, table: SyncTable, data: Path
) -> None:
    code = (
        "os.write(f, b'synced and long'); os.fsync(f); os.pwrite(f, b'S', 0); os.ftruncate(f, 0); "
        "os.lseek(f, 0, 0); os.write(f, b'new')"
    )
    run_with(cells, opened(data / "db/1.log") + code)
    assert table.roll_back_unsynced(data) == {data / "db/1.log": 3}
    assert (data / "db/1.log").read_text() == ""


def test_power_loss_keeps_the_contents_of_a_preexisting_file(cells: Shim, table: SyncTable, data: Path) -> None:
    (data / "old").write_text("old")
    run_with(cells, opened(data / "old", "os.O_WRONLY | os.O_APPEND") + "os.write(f, b'lost')")
    table.roll_back_unsynced(data)
    assert (data / "old").read_text() == "old"


def test_power_loss_tracks_files_written_by_concurrent_threads(cells: Shim, table: SyncTable, data: Path) -> None:
    code = f"""
import os, threading
def work(name):
    f = os.open('{data}/' + name, {RDWR})
    for i in range(300):
        os.write(f, b'x')
        if i % 3 == 1: os.fsync(f)
threads = [threading.Thread(target=work, args=(name,)) for name in 'abcd']
[one.start() for one in threads]
[one.join() for one in threads]
"""
    run_with(cells, code)
    assert table.roll_back_unsynced(data) == {data / name: 1 for name in "abcd"}


def test_simulated_power_loss_reverts_an_unsynced_update_of_the_wal_sync_checkpoint_file(
    cells: Shim, table: SyncTable, data: Path
) -> None:
    code = (
        f"import sys; sys.path.insert(0, '{Path(__file__).parents[3]}')\n"
        "from pathlib import Path\n"
        "from raftmq.node.storage.sync_checkpoint import SyncCheckpointFile, SyncCheckpointRecord\n"
        f"m = SyncCheckpointFile(Path('{data}/marker'), 7, SyncCheckpointRecord(1, 0, 0, 0))\n"
        "m.write_record(SyncCheckpointRecord(1, 5, 2, 1)); m.settle()\n"
        "m.write_record(SyncCheckpointRecord(1, 9, 2, 1))"
    )
    run_with(cells, code)
    assert read_sync_checkpoint(data / "marker")[1].sequence == 9
    assert sum(table.roll_back_unsynced(data).values()) > 0
    assert read_sync_checkpoint(data / "marker")[1].sequence == 5
