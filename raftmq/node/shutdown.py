"""What a node does for its cluster before it stops."""

from __future__ import annotations

import asyncio

import structlog

from raftmq.common.ids import (
    GroupId,
)
from raftmq.errors import RaftmqError
from raftmq.node.controller.disk_rollback_detection import DiskEpochs
from raftmq.node.replica.local_replicas import LocalReplicas

_log = structlog.get_logger(__name__)


async def transfer_all_leaderships(replicas: LocalReplicas, epochs: DiskEpochs, timeout_ms: int) -> None:
    """Transfer every leadership on this node to an in-sync replica, wait for the transfers, and accept no new
    leadership."""
    if epochs.is_lost:
        return  # this node drops all frames, so it would not learn that another replica leads
    replicas.heartbeats.is_leaving = True
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_ms / 1000
    stuck: set[GroupId] = set()
    while loop.time() < deadline:
        led = [group for group in replicas.led_groups() if group not in stuck]
        if not led:
            return
        for group in led:
            try:
                replicas.transfer(group, None)
            except RaftmqError as error:
                _log.info("leadership stays until the end", group=group, reason=error.message)
                stuck.add(group)
        await asyncio.sleep(0.05)
