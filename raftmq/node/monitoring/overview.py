"""Cluster health merged from all nodes' views: the API equivalent of ``raftmq cluster status``."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import is_internal_topic_name
from raftmq.common.auth.principals import NODE
from raftmq.common.ids import NodeId
from raftmq.errors import RaftmqError
from raftmq.health import protobuf_conversion
from raftmq.health.assessment import ClusterSnapshot, Level, health, warnings
from raftmq.health.merge_reports import Survey
from raftmq.health.tls_migration import progress
from raftmq.health.types import ClusterDescription, ClusterNodeDescription
from raftmq.node.broker.cluster_service import OtherNodes
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.broker.dispatch.dispatcher import CallDispatcher
from raftmq.v1 import cluster_pb2, monitoring_pb2

ASK_WITHIN_MS = 2_000
"""Timeout per node, so that a node that is down does not delay every caller."""
SHARE = 0.02
"""Maximum fraction of a core spent on building snapshots, however often they are requested."""
KEPT_S = 2.0

LEVELS = {level: monitoring_pb2.HealthLevel.Value(f"HEALTH_LEVEL_{level.name}") for level in Level}


class ClusterSnapshots:
    """A cache of cluster snapshots. The more CPU time a snapshot took, the longer it is kept.

    With `without_topics`, snapshots cover only the nodes, which is cheap however many topics there are.
    """

    def __init__(self, nodes: OtherNodes, dispatcher: CallDispatcher, *, without_topics: bool = False) -> None:
        self._without_topics = without_topics
        self._nodes = nodes
        self._dispatcher = dispatcher
        self._snapshot_task: asyncio.Task[ClusterSnapshot] | None = None
        self._fresh_until = 0.0

    @property
    def refresh_after_s(self) -> float:
        """Seconds until the cached snapshot expires."""
        return max(0.0, self._fresh_until - asyncio.get_running_loop().time())

    def expire(self) -> None:
        """Discard the cached cluster snapshot, so that the next request builds a new one even if that is expensive."""
        self._fresh_until = 0.0

    async def get(self) -> ClusterSnapshot:
        """Return a recent snapshot. Concurrent callers share it."""
        loop = asyncio.get_running_loop()
        if self._snapshot_task is None or (self._snapshot_task.done() and loop.time() >= self._fresh_until):
            self._fresh_until = loop.time() + KEPT_S
            self._snapshot_task = asyncio.create_task(self._take_snapshot(), name="cluster-snapshot")
        return await asyncio.shield(self._snapshot_task)

    async def _take_snapshot(self) -> ClusterSnapshot:
        loop = asyncio.get_running_loop()
        nodes = self._nodes.with_me()
        answers = await asyncio.gather(*map(self._fetch_cluster_description, nodes))
        silent = [node for node, answer in zip(nodes, answers, strict=True) if isinstance(answer, str)]
        accepted = await asyncio.gather(*[self._nodes.accepts(node) for node in silent])
        hanging = frozenset(node for node, is_there in zip(silent, accepted, strict=True) if is_there)
        # Run off the event loop: with a thousand topics this takes as long as handling hundreds of records.
        snapshot, cpu_s = await asyncio.to_thread(_merge_into_snapshot, dict(zip(nodes, answers, strict=True)), hanging)
        self._fresh_until = loop.time() + max(KEPT_S, cpu_s / SHARE)
        return snapshot

    async def _fetch_cluster_description(self, node: NodeId) -> cluster_pb2.DescribeClusterResponse | str:
        """Return a node's DescribeCluster response, or the reason why there is none."""
        request = cluster_pb2.DescribeClusterRequest(node_id=node, without_topics=self._without_topics)
        context = CallContext.for_new_call(ASK_WITHIN_MS, NODE, wait_for_leader=False)
        try:
            return await self._dispatcher.call(rpc_methods.DESCRIBE_CLUSTER, request, context)
        except RaftmqError as error:
            return error.message


def _merge_into_snapshot(
    answers: dict[NodeId, cluster_pb2.DescribeClusterResponse | str], hanging: frozenset[int]
) -> tuple[ClusterSnapshot, float]:
    """Merge the nodes' responses into a cluster snapshot, and return it with the CPU time that this took, in seconds.

    Elapsed time would overstate the cost on a busy machine.
    """
    began = time.thread_time()
    views: dict[int, ClusterDescription] = {
        node: protobuf_conversion.cluster(answer) for node, answer in answers.items() if not isinstance(answer, str)
    }
    removed = {node for view in views.values() for node in view.removed}
    silent: dict[int, str] = {
        node: why for node, why in answers.items() if isinstance(why, str) and node not in removed
    }
    survey = Survey(views, silent, dict.fromkeys(views, ()) | dict.fromkeys(silent), hanging)
    unready = {node: view.view.unready for node, view in views.items() if view.view is not None}
    return ClusterSnapshot(survey.cluster, survey.replicas, unready, survey), time.thread_time() - began


def build_overview(
    snapshot: ClusterSnapshot, usages: Sequence[monitoring_pb2.NodeUsage]
) -> monitoring_pb2.GetOverviewResponse:
    """Build the cluster overview response from a snapshot, leaving out the header, history and consumer lag."""
    state = health(snapshot)
    cluster = snapshot.cluster
    topics = [topic for topic in cluster.topics if not is_internal_topic_name(topic.name)]
    return monitoring_pb2.GetOverviewResponse(
        cluster_name=cluster.name,
        level=LEVELS[state.level],
        reasons=state.reasons,
        notices=notices(snapshot),
        nodes=node_overviews(snapshot, usages),
        topics=len(topics),
        partitions=sum(len(topic.partitions) for topic in topics),
    )


def notices(snapshot: ClusterSnapshot) -> list[str]:
    return [*warnings(snapshot), *filter(None, [str(progress(snapshot.node_views) or "")])]


def node_overviews(
    snapshot: ClusterSnapshot, usages: Sequence[monitoring_pb2.NodeUsage] = ()
) -> list[monitoring_pb2.NodeOverview]:
    """Describe the cluster's nodes, ordered by host, followed by the nodes that are not members yet."""
    by_node = {usage.node_id: usage for usage in usages}
    nodes = [process for host in snapshot.hosts.values() for process in host]
    outside = sorted({*snapshot.silent, *snapshot.node_views} - {node.info.node_id for node in nodes})
    return [_node_overview(snapshot, node, by_node.get(node.info.node_id)) for node in nodes] + [
        monitoring_pb2.NodeOverview(node_id=number, state=snapshot.node_state(number)) for number in outside
    ]


def _node_overview(
    snapshot: ClusterSnapshot, node: ClusterNodeDescription, usage: monitoring_pb2.NodeUsage | None
) -> monitoring_pb2.NodeOverview:
    number = node.info.node_id
    view = snapshot.node_views.get(node.info.node_id)
    return monitoring_pb2.NodeOverview(
        node_id=number,
        address=f"{node.info.host}:{node.info.port}",
        rack=node.info.rack,
        state=snapshot.node_state(number),
        is_controller=number == snapshot.cluster.controller,
        led_partitions=node.led_partitions,
        replicas=node.replicas,
        version="" if view is None else view.software_version,
        usage=usage,
    )
