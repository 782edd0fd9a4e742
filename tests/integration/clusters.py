"""Clusters of real processes on free ports."""

from __future__ import annotations

import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

import raftmq
from raftmq.cli.local_cluster import LocalCluster, SupervisorError
from raftmq.client.net.coordinator import CoordinatorClient
from raftmq.common import rpc_methods
from raftmq.config import ClusterConfig
from raftmq.config.models import NodeEntry
from raftmq.errors import RaftmqError, UnknownGroup
from raftmq.testing import cluster_launcher
from raftmq.testing.cluster_launcher import free_ports
from raftmq.v1 import groups_pb2
from tests.integration.links import Links

EMPTIED_SECONDS = 10


def configuration(directory: Path, links: Links | None = None, count: int = 3) -> ClusterConfig:
    """Configure `count` nodes. With `links`, each dials the others through them."""
    overrides = None if links is None else links.overrides
    return cluster_launcher.configuration("integration", directory, count, peer_overrides=overrides)


async def end(running: LocalCluster) -> None:
    """Kill all nodes and print their logs, which pytest shows if the test failed."""
    for node in running.nodes:
        await running.kill(node)
    show_logs(running)


def alone(directory: Path) -> ClusterConfig:
    """A cluster of one node."""
    client, peer, http = free_ports(3)
    node = NodeEntry(id=1, client_port=client, peer_port=peer, http_port=http, data=directory / "n1")
    return ClusterConfig(cluster="alone", nodes=(node,))


def show_logs(running: LocalCluster) -> None:
    for node in running.nodes:
        print(f"--- node {node}", running.log_tail(node, 40), sep="\n")


class Spare:
    """Keeps a healthy cluster for the next test. Starting one takes longer than most tests, and restarted nodes work as
    well as new ones."""

    def __init__(self, folders: pytest.TempPathFactory) -> None:
        self._folders = folders
        self._cluster: LocalCluster | None = None

    @asynccontextmanager
    async def lent(self, *, new: bool = False) -> AsyncIterator[LocalCluster]:
        """Yield a running cluster of three nodes without topics, groups, exchanges or quotas. Unless `new` is set,
        earlier tests may have used it."""
        if new:
            await self.end()
        running = self._cluster
        self._cluster = None
        if running is None:
            running = LocalCluster(configuration(self._folders.mktemp("cluster")))
        is_kept = False
        try:
            if not running.running:
                await running.start_all()
                await running.wait_ready()
            yield running
            is_kept = await _reset(running)
        finally:
            if is_kept:
                self._cluster = running
                show_logs(running)
            else:
                await end(running)

    async def end(self) -> None:
        """Kill the kept cluster, if there is one."""
        if self._cluster is not None:
            await end(self._cluster)
            self._cluster = None


async def _reset(running: LocalCluster) -> bool:
    """Restart stopped nodes and delete everything that clients created. Return False if that does not
    succeed promptly."""
    gc.collect()  # A librdkafka client runs until it is collected, and would create its topics again in the next test.
    try:
        await running.start_all()
        await running.wait_ready(timeout=EMPTIED_SECONDS)
        async with raftmq.connect(running.bootstrap) as client:
            for topic in await client.admin.list_topics():
                await client.admin.delete_topic(topic.name)
            for group in await client.groups.list():
                with suppress(UnknownGroup):  # one without members goes with the topics that it has offsets in
                    await _remove_members(client, group.group)
                    await client.groups.delete(group.group)
            for exchange in await client.exchanges.list():
                await client.exchanges.delete(exchange.name, force=True)
            for vhost in (await client.admin.list_virtual_hosts())[1:]:
                await client.admin.delete_virtual_host(vhost.name, force=True)
            for policy in await client.policies.list("/"):
                await client.policies.delete(policy.name, operator=policy.operator)
            for quota in await client.admin.list_quotas():
                await client.admin.delete_quota(quota.client_id)
    except (RaftmqError, SupervisorError) as error:
        print(f"not handed on: {error}")
        return False
    return True


async def _remove_members(client: raftmq.Client, group: str) -> None:
    """Remove a group's members, because static members do not leave when they close."""
    described = await client.groups.describe(group)
    calls = CoordinatorClient(client._router, group)
    for member in described.members:
        leave = groups_pb2.HeartbeatRequest(
            group=group, member_id=member.member_id, member_epoch=described.epoch, leave=True
        )
        await calls.call(rpc_methods.HEARTBEAT, leave, timeout_ms=1_000 * EMPTIED_SECONDS)
