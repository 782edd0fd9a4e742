from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.integration.kubernetes.control_plane import ControlPlane, control_plane, why_unavailable
from tests.integration.kubernetes.operators import define_kinds
from tests.integration.kubernetes.release import Release


@pytest.fixture(scope="package")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    if reason := why_unavailable():
        pytest.skip(reason)
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        define_kinds(running)
        yield running


@pytest.fixture(scope="package")
def release(plane: ControlPlane) -> Release:
    """Three nodes in three zones, with the topic "orders". Tests share them, and leave three nodes behind."""
    release = Release(plane, "raftmq")
    release.install("zones.enabled=true", "metrics.podMonitor.enabled=true")
    release.write_orders()
    return release
