"""The fixture for a Raft group on three nodes."""

from __future__ import annotations

import pytest

from tests.support.replica.world import World


@pytest.fixture
def world() -> World:
    return World().create_group()
