"""The chaos fault that drains a node, against real processes."""

from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from raftmq.cli.local_cluster import LocalCluster
from raftmq.errors import AlreadyExists, DeadlineExceeded
from raftmq.testing.chaos.fault_schema import DrainNode
from raftmq.testing.chaos.faults import cluster as cluster_faults
from tests.integration.clusters import configuration, end
from tests.integration.workload import Workload

pytestmark = pytest.mark.integration


async def test_undoing_a_chaos_drain_fault_that_timed_out_leaves_the_node_a_cluster_member(tmp_path):
    nodes = LocalCluster(configuration(tmp_path, count=4))
    try:
        await nodes.start_all()
        await nodes.wait_ready()
        async with Workload(nodes) as load:
            cluster = load.client.cluster
            await load.client.admin.create_topic(cluster_faults.TOPIC, partitions=4)
            for ends_before_healing in (False, True):
                run_context = SimpleNamespace(admin=load.client, rng=Random(0))
                fault = cluster_faults.DrainNodeFault(DrainNode(fault="drain-node", at=0), run_context)
                timing_out = patch.object(
                    fault, "_wait_for_operation", side_effect=DeadlineExceeded("it is still running")
                )
                with timing_out as wait, pytest.raises(DeadlineExceeded):
                    await fault.inject()
                if ends_before_healing:
                    await fault._wait_for_operation(*wait.call_args.args)
                await fault.heal()
                assert not fault.proof.fired
                with pytest.raises(AlreadyExists):
                    await cluster.add_node(*fault.targets)
    finally:
        await end(nodes)
