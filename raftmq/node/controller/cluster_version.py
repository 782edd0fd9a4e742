"""Decides when the cluster version rises.

Once the version has risen, no node can be downgraded to a release that does not support it.
So after an upgrade the version is held for ``timeouts.downgrade_window_ms`` after the last node
was upgraded. It then rises automatically, or earlier at an operator's request. None of this is in the log, because
nodes of the previous release would have to read it. Instead, each node sends its window with its heartbeats and
measures the time itself, whether it leads the controller or not. A restart resets a node's timer.
"""

from __future__ import annotations

import structlog

from raftmq.common.ids import Tick
from raftmq.core.metadata import feature_gates
from raftmq.core.metadata.events import Event
from raftmq.core.metadata.feature_gates import UpgradeHold
from raftmq.core.metadata.image import MetadataImage
from raftmq.node.controller.metadata_access import MetadataAccess
from raftmq.node.replica.liveness.heartbeats import NodeHeartbeats

_log = structlog.get_logger(__name__)


class Upgrade:
    """Raises the cluster version once all nodes support a newer one and the downgrade window has passed."""

    def __init__(self, controller: MetadataAccess, heartbeats: NodeHeartbeats) -> None:
        self._controller = controller
        self._heartbeats = heartbeats
        self._now = Tick(0)
        self._supported_version = 0
        """The version that all nodes support, if it is newer than the cluster version. They have done so since
        `_supported_since`."""
        self._supported_since = Tick(0)

    def track_versions(self, now: Tick) -> None:
        """Track how long all nodes have supported a newer cluster version, which is raised only after a waiting period
        that allows a downgrade. Call this regularly on every node, not only on the leader.
        """
        self._now = now
        if self._controller.image.cluster_version >= feature_gates.CLUSTER_VERSION and not self._supported_version:
            return
        rising = feature_gates.common_version(self._controller.image, self._controller.members())
        if rising != self._supported_version:
            self._supported_version = rising
            self._supported_since = now
            if (hold := self.hold_reason()) is not None:
                _log.info("the cluster version is held back", version=hold.version, rises_in_ms=hold.rises_in_ms)

    def minimum_obstacle(self) -> str:
        return feature_gates.minimum_version_obstacle(self._controller.image, self._controller.members())

    def hold_reason(self) -> UpgradeHold | None:
        """Return why the cluster version is being held back although all nodes support a newer one, or None if this
        node knows no reason.
        """
        image = self._controller.image
        beats = self._heartbeats
        windows = {node: beats.peer(node).downgrade_window_ms for node in image.nodes}
        windows[self._controller.node_id] = beats.downgrade_window_ms
        return feature_gates.upgrade_hold(image, self._controller.members(), windows, self._now - self._supported_since)

    async def raise_when_due(self, timeout_ms: int) -> None:
        """Raise the cluster version once the downgrade window has passed.

        This works only on the controller leader, and raises the errors of ``decide``.
        """
        image = self._controller.image
        is_newest = image.cluster_version >= feature_gates.CLUSTER_VERSION
        version = 0 if is_newest else feature_gates.common_version(image, self._controller.members())
        if version and self.hold_reason() is None:
            await self.finish(version, timeout_ms)

    async def finish(self, version: int, timeout_ms: int, *, validate_only: bool = False) -> None:
        """Raise the cluster version to `version` now, even if automatic upgrades are on hold.

        Does nothing if it is already in use.

        Raises the errors of ``Controller.decide``, including ClusterTooOld if a node does not support `version`.
        """

        def version_events(image: MetadataImage) -> list[Event]:
            return feature_gates.raise_version(version, image, self._controller.members())

        if validate_only:
            self._controller.preview(version_events)
        elif await self._controller.decide(version_events, timeout_ms):
            _log.info("the cluster version has risen: nodes that understand less are refused", version=version)
