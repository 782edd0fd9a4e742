"""Deletes the share groups that have been unused for ``timeouts.offsets_retention_ms``. Without that setting, only
groups that have no position in any topic expire.

A group is unused while it has no members, no worker finishes its records, and it has no dead letters. Its coordinator
adds up that time in the metadata, so the sum survives restarts, and the time for which a cluster is down is left out.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

import structlog

from raftmq.common import rpc_methods
from raftmq.common.ids import Term
from raftmq.core.consumer_groups.state_machine import UNUSED_GROUP_MS
from raftmq.errors import RaftmqError
from raftmq.node.client_context import ClientContext
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols import privileged_calls
from raftmq.protocols.kafka.groups.group_coordinators import AuthorizedGroupName
from raftmq.protocols.kafka.share.share_members import ShareMemberHandlers
from raftmq.protocols.kafka.share.share_store import ShareGroupStore
from raftmq.protocols.kafka.wire.errors import GroupError
from raftmq.v1 import queue_pb2

_log = structlog.get_logger(__name__)

STEPS = 24
STEP_MS_MIN = 1_000
STEP_MS_MAX = 3_600_000


class ShareGroupExpiry:
    """Expires the share groups that this node coordinates. A `retention_ms` of 0 keeps them all."""

    def __init__(
        self, members: ShareMemberHandlers, store: ShareGroupStore, node: ClientContext, retention_ms: int | None
    ) -> None:
        self._members = members
        self._store = store
        self._privileged_context = node.with_node_permissions(privileged_calls.SHARE_GROUP_EXPIRY)
        self._keeps_positions = retention_ms is None
        self._retention_ms = UNUSED_GROUP_MS if retention_ms is None else retention_ms
        self._check_interval_ms = min(max(self._retention_ms // STEPS, STEP_MS_MIN), STEP_MS_MAX)

    async def run(self) -> None:
        empty: dict[str, tuple[Term, int]] = {}
        while self._retention_ms:
            await asyncio.sleep(self._check_interval_ms / 1000)
            before = empty
            empty = {}
            image = self._store.image
            async for name in iterate_with_pauses(sorted(image.share_groups)):
                with suppress(GroupError, RaftmqError):  # it has members or another coordinator, or is unavailable
                    group = self._members.membership(AuthorizedGroupName(name))
                    async with group.lock:
                        group.expect_empty()
                        empty[name] = group.term, group.epoch
                        if before.get(name) == empty[name]:
                            await self._advance_idle_time(name)

    async def _advance_idle_time(self, name: str) -> None:
        """Account for one step in which the group had no members. The caller holds its lock, so that none can join."""
        if self._keeps_positions and self._store.queue_groups(name):
            return
        group = self._store.get(name)
        deliveries = 0
        is_needed = False
        for topic, queue_group in self._store.queue_groups(name).items():
            if queue_group.settings.is_share:
                request = queue_pb2.DescribeGroupRequest(topic=topic, group=name)
                partitions = (await self._privileged_context.call(rpc_methods.DESCRIBE_GROUP, request)).partitions
                deliveries += sum(counts.acked + counts.retried + counts.dropped for counts in partitions)
                is_needed |= queue_group.settings.paused or any(counts.leased or counts.parked for counts in partitions)
        idle_ms = 0 if is_needed or deliveries != group.deliveries else group.idle_ms + self._check_interval_ms
        if idle_ms < self._retention_ms:
            if (aged := replace(group, idle_ms=idle_ms, deliveries=deliveries)) != group:
                await self._store.try_replace(group, aged)
        elif await self._store.try_replace(group, group.as_deleted()):
            _log.info("deleted a share group that was not used", queue=name, unused_ms=idle_ms)
