from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.backup.bucket import Bucket


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    """A simulated bucket. Retries do not pause, and downloads are not synced."""
    monkeypatch.setattr("raftmq.node.backup.bucket.objects.FIRST_PAUSE_S", 0)
    monkeypatch.setattr("os.fsync", lambda _: None)
    return Bucket(tmp_path)
