"""Builds and controls the LD_PRELOAD library that injects disk and clock faults into nodes.

`cc` compiles it into the run's folder, and the experiment controls it through memory-mapped cells. ``shim.c`` describes
what it does and what the cells mean.
"""

from __future__ import annotations

import shutil
import subprocess
from importlib import resources
from pathlib import Path

from raftmq.testing.chaos.node_faults import SharedCounters
from raftmq.testing.chaos.shim.power_loss import SyncTable

FAIL_SYNCS, SLOW_SYNC_US, CLOCK_NS, FAIL_READS, SLOW_READ_US, DIE_BEFORE_SYNC, DIE_AFTER_SYNC, DIE_IN_WRITE = range(8)
CLOCK_RATE_PPM = 8
NO_SPACE = 9
SLOW_LOG_SYNC_US = 10
FAILED, SLOWED, CHANGED, READS_FAILED, READS_SLOWED, DIED, RATED, REFUSED, NOT_KEPT = range(16, 25)


def why_cannot_build() -> str | None:
    """Return why this machine cannot build the library, or None if it can."""
    return None if shutil.which("cc") else "no C compiler: 'cc' is not on PATH"


def build(directory: Path) -> Path:
    """Compile the library. Raises RuntimeError with the compiler's output if that fails."""
    source = directory / "shim.c"
    library = directory / "shim.so"
    source.write_text(resources.files(__name__).joinpath("shim.c").read_text(encoding="utf-8"))
    command = ["cc", "-O2", "-Wall", "-Wextra", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode:
        raise RuntimeError(f"the fault injection library cannot be compiled: {done.stderr.strip()}")
    return library


class Shim(SharedCounters):
    """The shared memory that controls one node's LD_PRELOAD library, and that survives restarts of the node.

    ``synced`` is the optional table of synced data.
    """

    def __init__(self, library: Path, path: Path, *, keeps_synced: bool = False) -> None:
        super().__init__(path, create=True)
        self._library = library
        self.synced = SyncTable(path.with_suffix(".synced")) if keeps_synced else None

    @property
    def environment(self) -> tuple[str, ...]:
        """The shell lines that preload the library."""
        lines = [f'export LD_PRELOAD="{self._library}"', f'export RAFTMQ_CHAOS_SHIM="{self.path}"']
        if self.synced is not None:
            lines.append(f'export RAFTMQ_CHAOS_SYNCED="{self.synced.path}"')
        return tuple(lines)
