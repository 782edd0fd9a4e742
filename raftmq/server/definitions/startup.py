"""Applies the definitions file in the background when a node starts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

import structlog

from raftmq.common.auth.principals import NODE
from raftmq.errors import RaftmqError
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.wiring import NodeCore
from raftmq.protocols.client_context import ClientContext
from raftmq.server.definitions.apply import ResourceState, apply_resources
from raftmq.server.definitions.resource_loader import Resource

PAUSE_FIRST_S = 0.25
PAUSE_MAX_S = 60.0
PAUSE_QUIET_S = 8.0
"""Failures are logged once the pause has grown to this. Earlier ones are normal while a new cluster forms."""
CATCH_UP_MS = 5_000

_log = structlog.get_logger(__name__)


async def apply_at_start(node_core: NodeCore, counts: CallCounts, resources: Sequence[Resource]) -> None:
    """Create the missing resources with the node's permissions, and retry those that fail until all exist.

    The node first catches up with the controller. With older metadata it could miss a queue group, and replace the
    settings that an operator has given it.
    """
    context = ClientContext(node_core.dispatcher, counts, caller=NODE)
    context.has_quota = False
    controller = node_core.controller
    pause_s = PAUSE_FIRST_S
    while True:
        while not (controller.is_current() and await controller.catch_up(CATCH_UP_MS)):  # noqa: ASYNC110  no event
            await asyncio.sleep(PAUSE_FIRST_S)
        try:
            results = await apply_resources(
                partial(context.call, retry=True), resources, controller.image.cluster_version
            )
        except Exception as error:  # noqa: BLE001  this task is never awaited, so every error must reach the log
            failure = str(error) if isinstance(error, RaftmqError) else repr(error)
        else:
            for result in results:
                if result.state is ResourceState.CREATED:
                    _log.info("definition created", resource=result.resource.title)
                elif result.state is ResourceState.DIFFERENT:
                    _log.warning("definition differs", resource=result.resource.title, differences=result.detail)
            failed = [result for result in results if result.state is ResourceState.FAILED]
            if not failed:
                _log.info("definitions applied")
                return
            resources, failure = (
                [result.resource for result in failed],
                f"{failed[0].resource.title}: {failed[0].detail}",
            )
        if pause_s >= PAUSE_QUIET_S:
            _log.warning("definitions cannot be applied", remaining=len(resources), reason=failure)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
