"""Keeps a node whose configuration lacks ``permissions`` from opening a cluster that enforces ACLs.

A node with the section reports that to the controller. A node without it serves no client while its metadata says that
ACLs are required. It stops once the controller has confirmed this, so that other nodes take over its partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from google.protobuf.empty_pb2 import Empty

from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.config.default_paths import ConfigError
from raftmq.core.metadata.acl_enforcement import NodeBoot, report_enforcement
from raftmq.core.metadata.feature_gates import REQUIRED_ACLS
from raftmq.errors import RaftmqError
from raftmq.internal.v1 import storage_pb2
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.peer_rpc_registry import PeerMethod

REPORT_ACL_ENFORCEMENT = PeerMethod("raftmq.controller/ReportAclEnforcement", storage_pb2.NodeBoot, Empty)
CALL_MS = 3_000
RETRY_S = 0.3


class AclEnforcement:
    """`set_locked` is called with whether the node must reject all clients."""

    def __init__(
        self, controller: MetadataAccess, me: NodeBoot, set_locked: Callable[[bool], None], *, has_permissions: bool
    ) -> None:
        self._controller = controller
        self._me = me
        self._set_locked = set_locked
        self._has_permissions = has_permissions
        self.peer_methods = REPORT_ACL_ENFORCEMENT.handled_by(self._handle_report)
        set_locked(self.is_locked)

    @property
    def is_locked(self) -> bool:
        """Whether the cluster requires ACLs, and this node cannot enforce them."""
        return not self._has_permissions and self._controller.image.acl_enforcement.is_required

    async def run(self) -> None:
        """Raises ConfigError if the node must stop."""
        while True:
            self._set_locked(self.is_locked)
            if self.is_locked:
                await self._stop_if_confirmed()
            elif self._is_report_due():
                await self._report()
            else:
                await self._controller.change()

    async def _stop_if_confirmed(self) -> None:
        """The local metadata may be older than the command that has ended the requirement."""
        if not await self._controller.catch_up(CALL_MS):
            await asyncio.sleep(RETRY_S)
        elif self.is_locked:
            raise ConfigError(
                "the configuration",
                [
                    "permissions: this section is required, because the cluster enforces ACLs. To turn them off, start "
                    "the nodes with it, run 'raftmq acl disable', and then restart them without it"
                ],
            )

    def _is_report_due(self) -> bool:
        image = self._controller.image
        if not self._has_permissions or image.cluster_version < REQUIRED_ACLS:
            return False
        return bool(report_enforcement(image.acl_enforcement, image.nodes, self._me))

    async def _report(self) -> None:
        with suppress(RaftmqError):  # it is due until the metadata shows it
            request = storage_pb2.NodeBoot(**to_fields(self._me))
            await self._controller.ask_leader(REPORT_ACL_ENFORCEMENT, request, CALL_MS)
        await asyncio.sleep(RETRY_S)

    async def _handle_report(self, request: storage_pb2.NodeBoot, timeout_ms: int) -> Empty:
        reporter = from_message(NodeBoot, request)
        await self._controller.decide(
            lambda image: report_enforcement(image.acl_enforcement, image.nodes, reporter), timeout_ms
        )
        return Empty()
