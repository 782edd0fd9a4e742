"""Applies changed policies to the queues and exchanges that exist.

The controller leader works in small batches, so that other changes and Raft's heartbeats are not held up. It stores no
progress: a batch compares each record with the current policies, and a new leader checks everything once. So a rollout
completes after any failure, and after a restore from a backup that was taken during one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

import structlog

from raftmq.common.ids import NodeId, Term
from raftmq.common.virtual_hosts import prefix_of
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.exchanges import ExchangeRecord
from raftmq.core.metadata.image import MetadataImage, TopicRecord
from raftmq.core.metadata.immutable_maps import changed_keys
from raftmq.core.metadata.policies import RankedPolicies, compile_pattern
from raftmq.core.metadata.policy_reconciliation import policy_update_events
from raftmq.errors import RaftmqError
from raftmq.node.controller.controller import Controller
from raftmq.node.scheduling.scheduler import pause

_log = structlog.get_logger(__name__)

BATCH_MAX = 100
MATCHES_MAX = 2_000
"""The maximum number of patterns to try in one batch. Each takes at most about 10 microseconds."""
WITHIN_MS = 5_000
PAUSE_S = 0.5


def names_per_batch(policies: RankedPolicies) -> int:
    """Return how many names can be matched against the policies without holding up the event loop."""
    return max(1, min(BATCH_MAX, MATCHES_MAX // max(map(len, policies.values()), default=1)))


class PolicyRollout:
    """Compiles the policies' name patterns on every node, and applies their settings to the matching queues and
    exchanges while this node leads the controller.
    """

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._compiled: RankedPolicies = {}
        self._applied: RankedPolicies = {}
        """The policies that all queues and exchanges have, if the controller leader is still `_applied_by`."""
        self._applied_by: tuple[NodeId, Term] | None = None
        self._progress_event = asyncio.Event()

    async def run(self) -> None:
        """Watch the metadata for policy changes and apply them, until cancelled."""
        while True:
            policies = self._controller.image.ranked_policies
            if policies is not self._compiled:
                await self._compile(policies)
            elif self._is_due():
                try:
                    await self._apply(policies)
                except RaftmqError as error:
                    _log.info("policies are not fully applied yet", reason=error.reason, detail=error.message)
                    await asyncio.sleep(PAUSE_S)
            else:
                self._progress_event.set()
                self._progress_event = asyncio.Event()
                await self._controller.change()

    async def wait(self, timeout_ms: int) -> None:
        """Wait until all queues and exchanges have the current policies, but at most for `timeout_ms`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while self._is_due():
                    await self._progress_event.wait()

    def _is_due(self) -> bool:
        leader = self._controller.controller()
        if leader is None or leader[0] != self._controller.node_id:
            return False
        return leader != self._applied_by or self._controller.image.ranked_policies is not self._applied

    async def _compile(self, policies: RankedPolicies) -> None:
        """Precompile the name patterns of changed policies, yielding to the event loop after each, so that a later
        queue declaration need not compile them all at once.
        """
        for prefix in changed_keys(self._compiled, policies):
            for policy in policies.get(prefix, ()):
                compile_pattern(policy.pattern)
                await pause()
        self._compiled = policies

    async def _apply(self, policies: RankedPolicies) -> None:
        leader = self._controller.controller()
        image = self._controller.image
        changed = set(changed_keys(self._applied, policies) if leader == self._applied_by else policies)
        self._applied_by = None  # After a failure, some records have policies that may be changed back.

        def batches(records: Mapping[str, TopicRecord | ExchangeRecord]) -> Iterator[list[str]]:
            # A policy that was set and deleted since the last rollout is not in `changed`, but a new queue may have it.
            names = sorted(
                name
                for name, record in records.items()
                if (prefix_of(name) in changed if prefix_of(name) in policies else record.policy is not None)
            )
            size = names_per_batch(policies)
            return (names[start : start + size] for start in range(0, len(names), size))

        for names in batches(image.topics):
            await self._commit_if_changed(partial(policy_update_events, topics=names))
        for names in batches(image.exchanges):
            await self._commit_if_changed(partial(policy_update_events, exchanges=names))
        if self._controller.image.ranked_policies is policies:
            self._applied = policies
            self._applied_by = leader

    async def _commit_if_changed(self, decide: Callable[[MetadataImage], Sequence[Event]]) -> None:
        if decide(self._controller.image):
            await self._controller.decide(decide, WITHIN_MS)
        await pause()
