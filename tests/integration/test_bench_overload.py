"""Runs a small part of ``raftmq bench overload``: each scenario once or twice, and each protocol at least twice.

``make overload`` runs one cell at a time. Each takes all cores, and a leader that other tests keep off the CPU for an
election timeout is rightly replaced.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CELLS = [
    ("kafka", "catch-up"),
    ("amqp", "catch-up"),
    ("amqp", "burst"),
    ("sqs", "tenfold"),
    ("kafka", "large"),
    ("amqp", "publishers"),
    ("grpc", "exchange"),
    ("grpc", "stalled"),
    ("sqs", "stalled"),
    ("grpc", "reconnect"),
    ("amqp", "dead-node"),
    ("kafka", "hung-disk"),
]


@pytest.mark.parametrize(("protocol", "scenario"), CELLS)
def test_a_cluster_under_overload_keeps_its_leaders_connections_records_and_memory_limit(
    tmp_path: Path, protocol: str, scenario: str
) -> None:
    options = ["--small", "--json", "--protocol", protocol, "--scenario", scenario, "--directory", str(tmp_path)]
    ended = subprocess.run(
        [sys.executable, "-m", "raftmq", "bench", "overload", *options], capture_output=True, text=True, check=False
    )
    assert ended.stdout, ended.stderr
    (cell,) = json.loads(ended.stdout)["cells"]
    if cell["skipped"]:
        pytest.skip(cell["skipped"])
    assert cell["errors"] == []
    assert (cell["elections"], cell["connections_closed"], cell["records_lost"]) == (0, 0, 0), cell
    assert cell["memory_ratio"] <= 1.1, cell
    # The other goals are times, which a busy machine may miss.
    assert ended.returncode == (1 if cell["misses"] else 0)
