"""``raftmq cluster recover`` prints a plan, and carries it out only when it is given that plan's id."""

from __future__ import annotations

import pytest

from raftmq.common import rpc_methods
from raftmq.v1.cluster_pb2 import RecoverResponse
from tests.cli.conftest import Command
from tests.support.client.cluster import Cluster, Fault

pytestmark = pytest.mark.extended

OK = 0
REFUSED = 4
GROUP = {"leader_node_id": 1, "lost_node_ids": [2, 3], "high_watermark": 90, "log_end_offset": 100}
PLAN = {
    "plan_id": "c0ffee",
    "given_up": [{"node_id": 2, "replaced": True}, {"node_id": 3}],
    "groups": [GROUP, {**GROUP, "topic": "t", "newest_entry": {"seconds": 1_700_000_000}}],
}
"""The plan for a cluster that has one of its three disks left."""


async def test_cluster_recover_prints_a_plan_and_runs_it_with_confirm(
    client_command: Command, cluster: Cluster
) -> None:
    cluster.script("Recover", *(Fault(answer=RecoverResponse(**PLAN, done=done)) for done in (False, True)))
    planned = await client_command("cluster", "recover")
    assert planned.code == OK
    assert (
        "A majority of the replicas is lost for the metadata and 1 partition. Nothing has been changed" in planned.out
    )
    assert "records before offset 90" in planned.out
    assert "10 records" in planned.out
    assert "2023-11-14 22:13:20 UTC" in planned.out
    assert "Make sure that nodes 2, 3 never start again" in planned.out
    assert "To proceed, run 'raftmq cluster recover --confirm c0ffee'\n" in planned.out
    done = await client_command("cluster", "recover", "--confirm", "c0ffee")
    assert done.code == OK
    assert "node 2: 'raftmq cluster repair-node 2' brings its replicas back" in done.out
    assert "node 3: start it with an empty data directory, then 'raftmq cluster repair-node 3'" in done.out
    assert [request.plan_id for request in cluster.requests(rpc_methods.RECOVER)] == ["", "c0ffee"]


async def test_cluster_recover_rejects_a_wrong_plan_id(client_command: Command, cluster: Cluster) -> None:
    refused = await client_command("cluster", "recover", "--confirm", "beef")
    ((request, error),) = cluster.results(rpc_methods.RECOVER)
    assert (refused.code, request.plan_id, error.message in refused.err) == (REFUSED, "beef", True)
    cluster.script("Recover", Fault(answer=RecoverResponse(**PLAN)))
    result = await client_command("cluster", "recover", "--json")
    assert [group["lost"] for group in result.document["groups"]] == [[2, 3], [2, 3]]
