"""Tests the preloaded fault injection library in a separate process."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from raftmq.testing.chaos import shim
from raftmq.testing.chaos.shim import Shim
from tests.support.chaos.shim import library, process, run_with

pytestmark = pytest.mark.extended

__all__ = ["library"]  # fixtures


@pytest.fixture
def cells(library: Path, tmp_path: Path) -> Shim:
    return Shim(library, tmp_path / "cells")


def test_ld_preload_fault_injector_injects_no_fault_by_default(cells: Shim) -> None:
    output = run_with(cells, "import os, time; os.fsync(os.open('.', os.O_RDONLY)); print(time.time())")
    clock = subprocess.run(["date", "+%s"], capture_output=True, text=True, check=True).stdout
    assert abs(float(output) - float(clock)) < 600
    assert [cells[i] for i in (shim.FAILED, shim.SLOWED, shim.CHANGED)] == [0, 0, 0]


def test_ld_preload_fault_injector_fails_the_configured_number_of_fsyncs(cells: Shim) -> None:
    cells[shim.FAIL_SYNCS] = 2
    output = run_with(
        cells,
        "import os\nf = os.open('.', os.O_RDONLY)\nfor sync in (os.fsync, os.fdatasync, os.fsync):\n"
        " try:\n  sync(f)\n  print('ok')\n except OSError as e:\n  print(e.errno)",
    )
    assert output.split() == ["5", "5", "ok"]
    assert cells[shim.FAILED] == 2


def test_ld_preload_fault_injector_delays_fsync_and_fdatasync(cells: Shim) -> None:
    cells[shim.SLOW_SYNC_US] = 1000
    run_with(cells, "import os; f = os.open('.', os.O_RDONLY); os.fsync(f); os.fdatasync(f)")
    assert cells[shim.SLOWED] == 2


def test_ld_preload_fault_injector_can_delay_only_the_fsyncs_of_the_write_ahead_log(
    cells: Shim, tmp_path: Path
) -> None:
    """A node whose sync checkpoint is stalled writes nothing more, so a power cut would discard nothing."""
    cells[shim.SLOW_LOG_SYNC_US] = 1000
    code = "import os\nfor name in ('marker', '1.sst', '1.log'): os.fdatasync(os.open(name, os.O_WRONLY | os.O_CREAT))"
    run_with(cells, f"import os; os.chdir('{tmp_path}')\n{code}")
    assert cells[shim.SLOWED] == 1


def test_ld_preload_fault_injector_shifts_the_wall_clock_but_not_the_monotonic_clock(cells: Shim) -> None:
    code = "import time; print(time.time() > 4e9, time.monotonic() > 4e9 - 1e9)"
    cells[shim.CLOCK_NS] = 4_000_000_000 * 1_000_000_000
    assert run_with(cells, code) == "True False"
    assert cells[shim.CHANGED] > 0


def test_ld_preload_fault_injector_fails_reads_of_data_files_only(cells: Shim, tmp_path: Path) -> None:
    (tmp_path / "1.sst").write_text("data")
    (tmp_path / "CURRENT").write_text("other")
    cells[shim.FAIL_READS] = 2
    code = (
        f"import os\nd = '{tmp_path}'\nprint(open(d + '/CURRENT').read())\nf = os.open(d + '/1.sst', os.O_RDONLY)\n"
        "for read in (lambda: os.read(f, 9), lambda: os.pread(f, 9, 0), lambda: os.pread(f, 9, 0)):\n"
        " try:\n  print(read().decode())\n except OSError as e:\n  print(e.errno)"
    )
    assert run_with(cells, code).split() == ["other", "5", "5", "data"]
    assert cells[shim.READS_FAILED] == 2


def test_ld_preload_fault_injector_delays_reads_of_data_files(cells: Shim, tmp_path: Path) -> None:
    (tmp_path / "1.blob").write_text("data")
    cells[shim.SLOW_READ_US] = 1000
    assert run_with(cells, f"import os; print(os.pread(os.open('{tmp_path}/1.blob', 0), 9, 0).decode())") == "data"
    assert cells[shim.READS_SLOWED] == 1


def test_ld_preload_fault_injector_fails_data_file_writes_with_enospc(cells: Shim, tmp_path: Path) -> None:
    cells[shim.NO_SPACE] = 1
    code = (
        f"import os\nfor name in ('1.log', 'LOG'):\n f = os.open('{tmp_path}/' + name, os.O_WRONLY | os.O_CREAT)\n"
        " try:\n  print(os.write(f, b'x'))\n except OSError as e:\n  print(e.errno)"
    )
    assert run_with(cells, code).split() == ["28", "1"]
    assert cells[shim.REFUSED] == 1


@pytest.mark.parametrize(
    ("cell", "written"), [(shim.DIE_BEFORE_SYNC, "abcd"), (shim.DIE_AFTER_SYNC, "abcd"), (shim.DIE_IN_WRITE, "ab")]
)
def test_ld_preload_fault_injector_kills_the_process_at_the_configured_crash_point(
    cells: Shim, tmp_path: Path, cell: int, written: str
) -> None:
    cells[cell] = 1
    code = (
        f"import os; f = os.open('{tmp_path}/1.log', os.O_WRONLY | os.O_CREAT); os.write(f, b'abcd'); os.fdatasync(f); "
        "print('alive')"
    )
    done = process(cells, code)
    assert (done.returncode, done.stdout) == (-signal.SIGKILL, "")
    assert (tmp_path / "1.log").read_text() == written
    assert cells[shim.DIED] == 1


def test_ld_preload_fault_injector_kills_the_process_at_the_nth_fsync(cells: Shim, tmp_path: Path) -> None:
    cells[shim.DIE_BEFORE_SYNC] = 3
    code = f"import os; f = os.open('{tmp_path}', 0); os.fsync(f); os.fsync(f); print('alive', flush=True); os.fsync(f)"
    assert process(cells, code).stdout.strip() == "alive"
    assert cells[shim.DIE_BEFORE_SYNC] == 0


@pytest.mark.parametrize(("rate_ppm", "rate"), [(4_000_000, 5.0), (-800_000, 0.2)])
def test_ld_preload_fault_injector_changes_the_rate_of_the_monotonic_clock(
    cells: Shim, rate_ppm: int, rate: float
) -> None:
    """The raw clock, which the shim leaves alone, is read before and after each reading, so a pause cannot skew the
    result."""
    cells[shim.CLOCK_RATE_PPM] = rate_ppm
    code = (
        "import time\nraw = lambda: time.clock_gettime(time.CLOCK_MONOTONIC_RAW)\ntime.monotonic()\n"
        "r1 = raw(); a = time.monotonic(); r2 = raw()\nwhile raw() < r2 + 0.05: pass\n"
        "r3 = raw(); b = time.monotonic(); r4 = raw()\nprint(b - a, r3 - r2, r4 - r1)"
    )
    elapsed, least, most = map(float, run_with(cells, code).split())
    assert 0.98 * rate * least <= elapsed <= 1.02 * rate * most
    assert cells[shim.RATED] > 0


@pytest.mark.parametrize("wait", ["time.sleep(0.05)", "threading.Event().wait(0.05)"])
def test_timed_wait_does_not_end_early_after_the_clock_has_fallen_behind(cells: Shim, wait: str) -> None:
    """The kernel compares deadlines with the true clock. Threads that wait for Python's global lock would spin."""
    cells[shim.CLOCK_RATE_PPM] = -750_000
    code = (
        "import threading, time\nraw = lambda: time.clock_gettime(time.CLOCK_MONOTONIC_RAW)\nbegan = raw()\n"
        f"while raw() < began + 0.1: time.monotonic()\nbegan = raw(); {wait}; print(raw() - began)"
    )
    assert float(run_with(cells, code)) >= 0.045
