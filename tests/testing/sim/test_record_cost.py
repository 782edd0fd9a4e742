"""Bounds the Python work for one replicated record, which decides the latency of a single message.

The count covers the producer, the leader and two followers, with the frame codec. It leaves out what the simulator
replaces: gRPC, HTTP/2, the driver and RocksDB. Run the test with ``-s`` to see the trace of the record.
"""

from __future__ import annotations

import sys
from contextlib import closing
from typing import Any

import pytest

from raftmq.node.replica.replication import Replication
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.simulation import run_seed
from raftmq.testing.sim.world.cluster import SimCluster
from tests.support.steps import TracedCall, describe, total_steps, tracing

pytestmark = pytest.mark.extended

STEPS_MAX = 23_000
"""This is about 5 % above the present count. Lower it when the path gets shorter."""
RECORDS = 9


def trace_records() -> list[list[TracedCall]]:
    """Send records one at a time to three replicas with acks ALL, and return the calls that each one caused."""
    with closing(SimCluster(Plan(1, 3, 3, heartbeat_ms=1_000, election_ms=10_000, through_codec=True))) as cluster:
        cluster.start()
        cluster.expect(60_000_000, lambda: bool(cluster.serving_leaders(0)), "no controller was elected")
        process, client = cluster.client()
        cluster.finish(process, client.__aenter__())
        cluster.expect(60_000_000, lambda: len(cluster.node_cores[0].controller.image.nodes) == 3, "a node is missing")
        cluster.finish(process, client.admin.create_topic("orders", partitions=1, replication_factor=3))
        producer = cluster.finish(process, client.producer("orders").__aenter__())
        traces = []
        for _ in range(3):
            cluster.finish(process, producer.send(b"x" * 100))
        for _ in range(RECORDS):
            with tracing() as calls:
                receipt = cluster.finish(process, producer.send(b"x" * 100))
            assert len(receipt.batch.replicas) == 3
            traces.append(calls)
        return traces


def test_one_record_stays_within_its_budget_of_bytecode_steps(monkeypatch) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)  # other tests' import turns tracing on
    # The median record is one that no heartbeat and no periodic write has fallen on.
    calls = sorted(trace_records(), key=total_steps)[RECORDS // 2]
    steps = total_steps(calls)
    print(describe(calls))
    print(f"{steps} steps in {len({call.module for call in calls})} modules")
    assert sum(call.function == "ReplicaManager.round" for call in calls) == 3, "each node makes one round"
    assert steps <= STEPS_MAX
    assert steps > STEPS_MAX * 0.8, "the tracer misses calls, or the bound should be lowered"


@pytest.mark.parametrize("seed", [1, 2])
def test_raft_replication_fast_path_gives_the_same_simulation_trace_as_the_general_path(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_to_all = Replication._send_to_all
    taken = set[bool]()

    def observed(*arguments: Any) -> bool:
        taken.add(was_taken := send_to_all(*arguments))
        return was_taken

    monkeypatch.setattr(Replication, "_send_to_all", observed)
    with_short_cut = run_seed(seed)
    monkeypatch.setattr(Replication, "_send_to_all", lambda *_: False)
    assert taken == {True, False}
    assert with_short_cut.passed, with_short_cut.describe_failure()
    assert run_seed(seed).digest == with_short_cut.digest
