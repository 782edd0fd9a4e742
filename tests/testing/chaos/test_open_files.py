"""Tests which open files count as a possible leak."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE

from raftmq.testing.chaos import cluster_monitor


def test_file_descriptor_leak_monitor_ignores_open_rocksdb_data_files_unless_they_are_deleted(tmp_path: Path) -> None:
    paths = [tmp_path / name for name in ("000001.sst", "000002.blob", "000003.log")]
    with ExitStack() as stack:
        descriptors = [stack.enter_context(path.open("w")).fileno() for path in paths]
        process = stack.enter_context(
            subprocess.Popen(["cat"], stdin=PIPE, stdout=PIPE, stderr=PIPE, pass_fds=descriptors, bufsize=0)
        )
        process.stdin.write(b"x")
        assert process.stdout.read(1) == b"x"  # It has started, and closed what it opened for that.
        standard_streams = 3
        assert cluster_monitor._read_process_resources(process.pid)["files"] == standard_streams + 1
        paths[0].unlink()
        kinds = cluster_monitor._read_process_resources(process.pid)["kinds"]
        assert (kinds["pipe"], kinds[".log"], kinds["deleted"]) == (standard_streams, 1, 1)
        assert cluster_monitor._read_process_resources(process.pid)["files"] == standard_streams + 2
