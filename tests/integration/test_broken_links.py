"""Real nodes bypass a broken link, and diagnose partitions."""

from __future__ import annotations

import asyncio
from functools import partial

import aiohttp
import pytest
from grpc import aio

import raftmq
from raftmq.errors import PreconditionFailed
from raftmq.health.assessment import ClusterSnapshot, Level, health
from raftmq.v1 import monitoring_pb2, monitoring_pb2_grpc
from tests.cli.conftest import raftmq_command
from tests.integration.workload import Workload, until

__all__ = ["raftmq_command"]
pytestmark = pytest.mark.integration


async def test_replicas_stay_in_sync_across_a_cut_link_which_the_status_and_a_metric_name(linked):
    cluster, links = linked
    async with Workload(cluster) as load, aiohttp.ClientSession() as http:

        async def reports(level, phrase):
            survey = await load.client.cluster.survey()
            status = health(ClusterSnapshot(survey.cluster, survey.replicas, {}, survey))
            return status.level is level and phrase in status.reasons[0] and "out of sync" not in str(status)

        await load.more()
        links.cut(1, 2)
        await until(partial(reports, Level.DEGRADED, "nodes 1 and 2 cannot reach each other"))
        await until(partial(reports, Level.DEGRADED, "relayed by node 3"))
        await load.more()
        await load.stop()
        async with http.get(f"http://127.0.0.1:{cluster.config.node(1).entry.http_port}/metrics") as response:
            lines = (await response.text()).splitlines()
        relayed = [line for line in lines if line.startswith("raftmq_link_relayed") and float(line.split()[-1])]
        assert ['peer="2"' in line for line in relayed] == [True, True]
        links.heal()
        await until(partial(reports, Level.HEALTHY, "3 nodes"))
        await load.check_log()


async def test_explain_and_recover_do_not_take_the_view_of_a_cut_off_node_for_the_truth(linked):
    cluster, links = linked
    address = str(cluster.config.node(1).client_address)
    async with raftmq.connect(address) as client, aio.insecure_channel(address) as channel:
        links.isolate(1)
        ask_node_1 = partial(monitoring_pb2_grpc.MonitoringStub(channel).Explain, monitoring_pb2.ExplainRequest())

        async def doubts_its_view():
            response = await ask_node_1()
            return response.is_cut_off and "view of node 1" in response.evidence[0]

        await until(doubts_its_view)
        explanations = await asyncio.gather(*(client.monitoring.explain_node(2) for _ in cluster.nodes))
        assert not any("view of node 1" in repr(explanation) for explanation in explanations)

        async def refuses_a_recovery():
            """Node 1 plans one as soon as it has not heard the others for a while."""
            try:
                assert not (await client.cluster.recover()).given_up
            except PreconditionFailed as error:
                return "answer this client (2, 3)" in error.message
            return False

        await until(refuses_a_recovery)


async def test_explain_does_not_call_an_isolated_node_down(linked, raftmq_command):
    cluster, links = linked
    async with raftmq.connect(cluster.bootstrap) as client:
        await client.admin.create_topic("orders", partitions=1, replication_factor=3)
    links.isolate(1)
    address = str(cluster.config.node(2).client_address)

    async def names_the_network(*subject):
        ended = await raftmq_command("explain", *subject, "--bootstrap", address, "--json")
        return ended.code == 1 and "cannot reach" in ended.out and "down" not in ended.out

    for subject in (["node", "1"], ["cluster"], ["partition", "orders", "0"]):
        await until(partial(names_the_network, *subject))
