"""Measures the CPU time of a small test with the fixture ``raftmq_cluster``, including that of the nodes.

Run it with ``pytest -s tools/measure/pytest_fixture.py``.
"""

from __future__ import annotations

from itertools import pairwise
from statistics import median

import psutil
import pytest

import raftmq

TESTS = 20

_cpu_seconds_at_start: list[float] = []


@pytest.fixture(autouse=True)
def _note_cpu_time() -> None:
    own = psutil.Process()
    _cpu_seconds_at_start.append(sum(sum(one.cpu_times()[:4]) for one in [own, *own.children(recursive=True)]))


@pytest.mark.usefixtures("raftmq_cluster")
@pytest.mark.parametrize("number", range(TESTS))
def test_one_message(number: int) -> None:
    with raftmq.blocking.connect() as client:
        client.sync.admin.create_topic("orders", partitions=3)
        client.send_once("orders", [raftmq.NewRecord("order", id=str(number))])
        client.serve(client.queue("orders", "packing").handled_by(repr), until="empty")


def test_report() -> None:
    first, *later = (after - before for before, after in pairwise(_cpu_seconds_at_start))
    print(f"\nfirst test: {first:.1f} s; later ones: median {median(later):.2f} s, at most {max(later):.2f} s")
