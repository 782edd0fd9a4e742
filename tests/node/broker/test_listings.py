"""A listing shows every acknowledged change, also on a node whose metadata lags."""

from __future__ import annotations

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.v1 import admin_pb2
from tests.support.protocols.simulated import front_end_cluster

pytestmark = pytest.mark.extended


def test_follower_lists_a_quota_that_the_controller_has_just_acknowledged():
    def call(node, method, request):
        async def work():
            return await node.core.dispatcher.call(method, request, CallContext.for_new_call(5_000, NODE))

        return cluster.sim.finish(node, work())

    with front_end_cluster() as cluster:
        nodes = cluster.sim.processes
        leader = cluster.sim.nodes[nodes[0].core.controller.controller()[0]].process
        for number in range(1, 21):
            quota = admin_pb2.Quota(client_id=f"client-{number}", requests_per_s=1)
            call(leader, rpc_methods.SET_QUOTA, admin_pb2.SetQuotaRequest(quota=quota))
            assert len(call(nodes[number % 3], rpc_methods.LIST_QUOTAS, admin_pb2.ListQuotasRequest()).quotas) == number
