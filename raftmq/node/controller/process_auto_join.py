"""Adds the additional processes of a host to the cluster, so that the operator need not run ``add-node`` for each.

A process registers by itself if the controller leader's configuration file lists it. That is not so while the number of
processes is being raised host by host, or if the host was added later. Its main process then asks for it to be added.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import structlog

from raftmq.common import rpc_methods
from raftmq.common.ids import NodeId
from raftmq.config import NodeConfig
from raftmq.core.metadata import feature_gates
from raftmq.errors import RaftmqError
from raftmq.node.controller.controller import Controller
from raftmq.node.controller.reassignment_driver import Operations
from raftmq.node.io_interfaces import Forward
from raftmq.v1 import cluster_pb2

_log = structlog.get_logger(__name__)

INTERVAL_S = 2.0
CALL_TIMEOUT_MS = 5_000


class ProcessAdmission:
    """Adds a host's additional broker processes to the cluster, by starting an add-node operation for each one that is
    not a member yet. This runs in the host's main process.

    A process that was removed stays out until its data directory is deleted, because its disk cannot be added again.
    """

    def __init__(
        self, processes: Sequence[NodeConfig], controller: Controller, operations: Operations, forward: Forward
    ) -> None:
        self._processes = processes
        self._controller = controller
        self._operations = operations
        self._forward = forward
        self._last_logged_errors: dict[NodeId, str] = {}
        """The last error that was logged for each process."""

    async def run(self) -> None:
        while self._processes:
            await asyncio.sleep(INTERVAL_S)
            for process in self._processes:
                try:
                    await self._admit(process)
                except RaftmqError as error:
                    if self._last_logged_errors.get(process.node_id) != error.message:
                        self._last_logged_errors[process.node_id] = error.message
                        _log.warning("a process cannot join the cluster", process=process.node_id, reason=error.message)

    async def _admit(self, process: NodeConfig) -> None:
        controller = self._controller
        node = process.node_id
        address = process.peer_address
        image = controller.image
        leader = controller.controller()
        if leader is None or not controller.is_current() or controller.node_id not in image.nodes:
            return
        if node in image.nodes or node in image.addresses() or image.cluster_version < feature_gates.MIN_VERSION:
            return
        if leader[0] == controller.node_id:
            await self._operations.add_node(node, address.host, address.port, CALL_TIMEOUT_MS)
        else:
            request = cluster_pb2.AddNodeRequest(node_id=node, peer_host=address.host, peer_port=address.port)
            await self._forward(leader[0], rpc_methods.ADD_NODE.path, request.SerializeToString(), CALL_TIMEOUT_MS)
