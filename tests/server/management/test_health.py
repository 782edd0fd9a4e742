"""The quorum health check, on simulated hosts of two processes."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from raftmq.common import rpc_methods
from raftmq.common.auth.principals import NODE
from raftmq.node.client_context import ClientContext
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.wiring import NodeCore
from raftmq.server.management import health
from raftmq.server.management.cluster_view import ApiError
from raftmq.testing.sim.scenarios.scenario_generator import Plan
from raftmq.testing.sim.world.cluster import SimCluster
from raftmq.v1 import admin_pb2

pytestmark = pytest.mark.extended


def test_quorum_critical_check_fails_if_stopping_the_host_loses_metadata_or_queue_quorum() -> None:
    sim = SimCluster(Plan(0, 3, 3, heartbeat_ms=200, election_ms=2_000, processes=2))

    def core_of(node: int) -> NodeCore:
        return next(core for core in sim.node_cores if core.controller.node_id == node)

    def failure(node: int) -> str:
        core = core_of(node)
        parts = SimpleNamespace(config=SimpleNamespace(node_id=node))
        check = health.check_quorum_critical(SimpleNamespace(parts=parts, core=core, image=core.controller.image))
        try:
            sim.finish(sim.nodes[node].process, check, 1)
        except ApiError as error:
            return str(error.body["reason"])
        return ""

    async def create_topic() -> None:
        request = admin_pb2.CreateTopicRequest(name="jobs", partitions=1, assignments=[{"node_ids": [1001, 1002, 3]}])
        await ClientContext(core_of(1).access, CallCounts(), caller=NODE).call(rpc_methods.CREATE_TOPIC, request)
        await asyncio.sleep(1)  # virtual time

    try:
        sim.start()
        process = sim.client_process("clients")
        sim.finish(process, asyncio.sleep(15), 60)
        assert [failure(node) for node in (1, 1001, 2)] == ["", "", ""]
        for node in (3, 1003):
            sim.nodes[node].kill()
        sim.finish(process, asyncio.sleep(30), 60)
        assert all("metadata" in failure(node) for node in (1, 1001, 2))
        sim.finish(sim.nodes[1].process, create_topic(), 60)
        assert all("queue" in failure(node) for node in (1, 1001, 2))
    finally:
        sim.close()
