"""The service Cluster of the fake cluster: nodes, operations, a recovery."""

from __future__ import annotations

from typing import Any

from raftmq.errors import Outcome, PreconditionFailed, UnknownOperation
from raftmq.v1 import cluster_pb2, cluster_pb2_grpc
from tests.client.fake_service import FakeService, served

PLAN = "c0ffee"


class FakeClusterService(FakeService, cluster_pb2_grpc.ClusterServicer):
    @served
    async def DescribeCluster(self, request: cluster_pb2.DescribeClusterRequest) -> cluster_pb2.DescribeClusterResponse:
        answer = cluster_pb2.DescribeClusterResponse(cluster_name="fake", controller_node_id=1)
        for node_id, port in self._cluster.ports.items():
            node = answer.nodes.add(boot_count=1, controller_voter=True)
            node.info.node_id, node.info.host, node.info.port = node_id, "127.0.0.1", port
            node.last_heard.FromMilliseconds(250)
        answer.version.CopyFrom(self._cluster.cluster_version)
        return answer

    @served
    async def ListReplicas(self, request: cluster_pb2.ListReplicasRequest) -> cluster_pb2.ListReplicasResponse:
        state = cluster_pb2.ReplicaState(topic="t", role="leader", term=self._node_id, lag={2: 7, 1: 0})
        return cluster_pb2.ListReplicasResponse(replicas=[state])

    @served
    async def TransferLeader(self, request: cluster_pb2.TransferLeaderRequest) -> cluster_pb2.TransferLeaderResponse:
        if request.to_node_id not in self._cluster.ports:
            raise PreconditionFailed(f"node {request.to_node_id} is not in sync", outcome=Outcome.NOT_APPLIED)
        self._cluster.move_leader(request.topic, request.partition, request.to_node_id)
        return cluster_pb2.TransferLeaderResponse()

    @served
    async def RaiseClusterVersion(
        self, request: cluster_pb2.RaiseClusterVersionRequest
    ) -> cluster_pb2.RaiseClusterVersionResponse:
        version = request.version
        if not request.validate_only:
            self._cluster.cluster_version = cluster_pb2.ClusterVersion(version=version, newest=version)
        header = self._cluster.header(self._node_id)
        return cluster_pb2.RaiseClusterVersionResponse(header=header, version=self._cluster.cluster_version)

    # Operations end when they are looked at for the second time, unless they were cancelled.

    @served
    async def AddNode(self, request: cluster_pb2.AddNodeRequest) -> cluster_pb2.AddNodeResponse:
        return cluster_pb2.AddNodeResponse(operation=self._begin(cluster_pb2.OPERATION_KIND_ADD_NODE, request))

    @served
    async def DrainNode(self, request: cluster_pb2.DrainNodeRequest) -> cluster_pb2.DrainNodeResponse:
        begun = self._begin(cluster_pb2.OPERATION_KIND_DRAIN_NODE, request, moves=2)
        return cluster_pb2.DrainNodeResponse(operation=begun)

    @served
    async def RemoveNode(self, request: cluster_pb2.RemoveNodeRequest) -> cluster_pb2.RemoveNodeResponse:
        return cluster_pb2.RemoveNodeResponse(operation=self._begin(cluster_pb2.OPERATION_KIND_REMOVE_NODE, request))

    @served
    async def RepairNode(self, request: cluster_pb2.RepairNodeRequest) -> cluster_pb2.RepairNodeResponse:
        begun = self._begin(cluster_pb2.OPERATION_KIND_REPAIR_NODE, request, moves=2)
        return cluster_pb2.RepairNodeResponse(operation=begun)

    @served
    async def MoveReplica(self, request: cluster_pb2.MoveReplicaRequest) -> cluster_pb2.MoveReplicaResponse:
        self._cluster.partition(request.topic, request.partition)
        begun = self._begin(cluster_pb2.OPERATION_KIND_MOVE_REPLICA, None, moves=1)
        begun.node_id, begun.to_node_id = request.from_node_id, request.to_node_id
        begun.topic, begun.partition = request.topic, request.partition
        return cluster_pb2.MoveReplicaResponse(operation=begun)

    @served
    async def Balance(self, request: cluster_pb2.BalanceRequest) -> cluster_pb2.BalanceResponse:
        """Node 2 gets a replica, once."""
        if any(
            known.kind == cluster_pb2.OPERATION_KIND_ADD_NODE and not known.node_id
            for known in self._cluster.operations
        ):
            done = cluster_pb2.Operation(
                kind=cluster_pb2.OPERATION_KIND_ADD_NODE,
                state=cluster_pb2.OPERATION_STATE_DONE,
                reason="all have theirs",
            )
            done.ended.FromMilliseconds(2_000)
            return cluster_pb2.BalanceResponse(operation=done)
        begun = cluster_pb2.Operation()
        begun.CopyFrom(self._begin(cluster_pb2.OPERATION_KIND_ADD_NODE, request, moves=1))
        if request.validate_only:
            begun.plan.duration.FromMilliseconds(600_000)
            begun.plan.moves.add(topic="t", partition=3, from_node_id=1, to_node_id=2, bytes=3_000_000)
            begun.plan.shares.add(node_id=1, replicas=2, replicas_after=1, leaders=1, leaders_after=1)
            begun.plan.shares.add(node_id=2, replicas=0, replicas_after=1, bytes_after=3_000_000)
        return cluster_pb2.BalanceResponse(operation=begun)

    @served
    async def GetOperation(self, request: cluster_pb2.GetOperationRequest) -> cluster_pb2.GetOperationResponse:
        found = self._find(request.operation_id)
        answer = cluster_pb2.GetOperationResponse(operation=found)
        if found.state == cluster_pb2.OPERATION_STATE_RUNNING:
            found.state, found.moves_left, found.reason = cluster_pb2.OPERATION_STATE_DONE, 0, ""
            found.ended.FromMilliseconds(2_000)
        return answer

    @served
    async def CancelOperation(self, request: cluster_pb2.CancelOperationRequest) -> cluster_pb2.CancelOperationResponse:
        found = self._find(request.operation_id)
        found.state = cluster_pb2.OPERATION_STATE_CANCELLED
        found.ended.FromMilliseconds(2_000)
        return cluster_pb2.CancelOperationResponse(operation=found)

    @served
    async def ListOperations(self, _request: cluster_pb2.ListOperationsRequest) -> cluster_pb2.ListOperationsResponse:
        return cluster_pb2.ListOperationsResponse(operations=self._cluster.operations)

    def _begin(self, kind: Any, request: Any, *, moves: int = 0) -> cluster_pb2.Operation:
        known = self._cluster.operations
        begun = cluster_pb2.Operation(
            kind=kind,
            state=cluster_pb2.OPERATION_STATE_RUNNING,
            node_id=getattr(request, "node_id", 0),
            moves=moves,
            moves_left=moves,
            reason="it catches up",
        )
        begun.started.FromMilliseconds(1_000)
        if request is None or not request.validate_only:
            begun.operation_id = len(known) + 1
            known.append(begun)
        return begun

    def _find(self, operation_id: int) -> cluster_pb2.Operation:
        known = self._cluster.operations
        if not 0 < operation_id <= len(known):
            raise UnknownOperation(f"there is no cluster operation {operation_id}", field="operation_id")
        return known[operation_id - 1]

    @served
    async def Recover(self, request: cluster_pb2.RecoverRequest) -> cluster_pb2.RecoverResponse:
        """Of three disks one is left: the plan is always the same."""
        if request.plan_id not in ("", PLAN):
            raise PreconditionFailed("another plan would be made now", field="plan_id")
        groups = [
            cluster_pb2.GroupRecovery(
                topic=topic, leader_node_id=1, lost_node_ids=[2, 3], high_watermark=90, log_end_offset=100
            )
            for topic in ("", "t")
        ]
        groups[1].newest_entry.FromSeconds(1_700_000_000)
        return cluster_pb2.RecoverResponse(
            plan_id=PLAN,
            given_up=[cluster_pb2.GivenUpDisk(node_id=2, replaced=True), cluster_pb2.GivenUpDisk(node_id=3)],
            groups=groups,
            done=bool(request.plan_id),
        )
