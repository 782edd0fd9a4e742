"""These tests reuse the cluster that the tests of ``tests/integration`` share."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.ecosystem.programs import Programs
from tests.integration.conftest import cluster

__all__ = ["cluster"]


@pytest.fixture
def programs(tmp_path: Path) -> Iterator[Programs]:
    """Starts programs, and ends them with the test."""
    programs = Programs(tmp_path)
    yield programs
    programs.end()
