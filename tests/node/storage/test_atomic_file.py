"""A file gets its name only when it is complete and durable."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftmq.node.storage.atomic_file import atomic_file


def test_atomic_file_syncs_its_content_before_the_rename_and_the_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "saved"
    synced = []
    monkeypatch.setattr("os.fsync", lambda descriptor: synced.append((os.fstat(descriptor), path.exists())))
    with atomic_file(path) as file:
        file.write(b"whole")
    assert [(status.st_ino, exists) for status, exists in synced] == [
        (path.stat().st_ino, False),
        (tmp_path.stat().st_ino, True),
    ]
    assert (synced[0][0].st_size, path.stat().st_mode & 0o777) == (5, 0o600)


def test_interrupted_atomic_file_is_not_renamed_into_place(tmp_path: Path) -> None:
    with pytest.raises(InterruptedError), atomic_file(tmp_path / "saved"):
        raise InterruptedError
    assert not (tmp_path / "saved").exists()
