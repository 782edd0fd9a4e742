"""Applies the definitions file in the background when a node starts."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

import structlog

from raftmq.common.auth.principals import NODE
from raftmq.core.metadata.feature_gates import APPLIED_DEFINITIONS, MIN_VERSION
from raftmq.definitions.apply import ResourceState, Result, apply_resources
from raftmq.definitions.resources import Resource, identity_digest
from raftmq.errors import RaftmqError
from raftmq.node.client_context import ClientContext
from raftmq.node.controller.applied_definitions import remember_definitions
from raftmq.node.controller.controller import Controller
from raftmq.node.net.interceptor import CallCounts
from raftmq.node.wiring import NodeCore

PAUSE_FIRST_S = 0.25
PAUSE_MAX_S = 60.0
PAUSE_QUIET_S = 8.0
"""Failures are logged once the pause has grown to this. Earlier ones are normal while a new cluster forms."""
CATCH_UP_MS = 5_000

_log = structlog.get_logger(__name__)


async def apply_at_start(node_core: NodeCore, counts: CallCounts, resources: Sequence[Resource]) -> None:
    """Create the resources that the cluster has never had, with the node's permissions, and retry those that fail.

    The node first catches up with the controller. With older metadata it could miss a queue group, and replace the
    settings that an operator has given it.
    """
    context = ClientContext(node_core.access, counts, caller=NODE)
    context.has_quota = False
    controller = node_core.controller
    unrecorded: list[str] = []
    pause_s = PAUSE_FIRST_S

    def is_formed() -> bool:
        """A new cluster has no version yet, which decides what can be stored."""
        return controller.is_current() and controller.image.cluster_version >= MIN_VERSION

    while True:
        while not (is_formed() and await controller.catch_up(CATCH_UP_MS)):  # noqa: ASYNC110  no event
            await asyncio.sleep(PAUSE_FIRST_S)
        try:
            results = await apply_resources(
                partial(context.call, retry=True),
                resources,
                applied=controller.image.applied_definitions,
                cluster_version=controller.image.cluster_version,
            )
            _log_results(results)
            unrecorded += [
                identity_digest(part) for result in results if result.exists for part in result.resource.parts
            ]
            failed = [result for result in results if result.state is ResourceState.FAILED]
            resources = [result.resource for result in failed]
            if controller.image.cluster_version >= APPLIED_DEFINITIONS:
                await remember_definitions(controller, unrecorded, CATCH_UP_MS)
                unrecorded.clear()
        except Exception as error:  # noqa: BLE001  this task is never awaited, so every error must reach the log
            failure = str(error) if isinstance(error, RaftmqError) else repr(error)
        else:
            if not failed:
                break
            failure = f"{failed[0].resource.title}: {failed[0].detail}"
        if pause_s >= PAUSE_QUIET_S:
            _log.warning("definitions cannot be applied", remaining=len(resources), reason=failure)
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, PAUSE_MAX_S)
    _log.info("definitions applied")
    await _remember_after_upgrade(controller, unrecorded)


def _log_results(results: Sequence[Result]) -> None:
    for result in results:
        if result.state is ResourceState.CREATED:
            _log.info("definition created", resource=result.resource.title)
        elif result.state is ResourceState.DELETED:
            _log.info("definition stays deleted", resource=result.resource.title)
        elif result.state is ResourceState.DIFFERENT:
            _log.warning("definition differs", resource=result.resource.title, differences=result.detail)


async def _remember_after_upgrade(controller: Controller, digests: Sequence[str]) -> None:
    """Record resources once the cluster version allows that, including those that are deleted in the meantime."""
    while digests:
        while controller.image.cluster_version < APPLIED_DEFINITIONS:
            await controller.change()
        try:
            await remember_definitions(controller, digests, CATCH_UP_MS)
            return
        except RaftmqError:
            await asyncio.sleep(PAUSE_FIRST_S)
