"""Sends the set of Raft groups that this node leads to a peer as deltas, so that the cost grows with the changes and
not with the set.

Each change creates a new version. A peer that has acknowledged a version is sent the current state of every group that
has changed since. That delta is correct for the holder of *any* version from that one on, because a group that is not
listed is the same in all of them. So lost, late or repeated heartbeats and acknowledgements do no harm. A receiver that
holds an earlier version, or a later one than the heartbeat's, ignores the delta and acknowledges the version that it
holds. If the changes since that version are no longer known, it gets the whole set.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftmq.common.ids import GroupId, Term
from raftmq.node.io_interfaces import LedGroupList

_LEFT = Term(0)
"""Marks a group that has left the set. No leader ever has term 0."""
_REMEMBERED = 64
"""Number of changes that are remembered beyond the size of the set."""


class LedGroups:
    """The versioned set of Raft groups that this node leads and of which one peer has replicas."""

    def __init__(self, version: int = 1) -> None:
        self.version = version
        self.terms: dict[GroupId, Term] = {}
        self.added_in: dict[GroupId, int] = {}
        """The version in which each group was added with its current term."""
        self._oldest_delta_version = version
        self._change_version_by_group: dict[GroupId, int] = {}
        """All groups that have changed after version `_oldest_delta_version`, with their last change."""

    def put(self, group: GroupId, term: Term) -> None:
        self.terms[group] = term
        self._record_change(group)
        self.added_in[group] = self.version

    def remove(self, group: GroupId) -> None:
        del self.terms[group], self.added_in[group]
        self._record_change(group)

    def changes_since(self, version: int) -> LedGroupList:
        """Return the changes to the set of Raft groups that this node leads, for a peer that has `version` of the set.
        A peer with version 0 gets the whole set."""
        if version < self._oldest_delta_version:
            return LedGroupList(self.version, dict(sorted(self.terms.items())))
        changes = {group: self.terms.get(group, _LEFT) for group in sorted(self._change_version_by_group)}
        return LedGroupList(self.version, changes, self._oldest_delta_version)

    def note_acknowledged(self, version: int) -> None:
        """Forget the changes up to `version`, which the peer has acknowledged."""
        if version > self._oldest_delta_version:
            self._oldest_delta_version = version
            self._change_version_by_group = {
                group: last for group, last in self._change_version_by_group.items() if last > version
            }

    def _record_change(self, group: GroupId) -> None:
        self.version += 1
        self._change_version_by_group[group] = self.version
        if len(self._change_version_by_group) > len(self.terms) + _REMEMBERED:  # the peer is down while topics change
            self._oldest_delta_version = self.version
            self._change_version_by_group = {}


def gained_and_lost_leaderships(
    led: LedGroupList, held: Mapping[GroupId, Term], held_version: int
) -> tuple[list[tuple[GroupId, Term]], list[GroupId]] | None:
    """Return the leaderships that a peer has gained, as (group, term) pairs, and the Raft groups whose leadership it
    has lost.

    `led` is the peer's update, and `held` is the previously known set of groups that it leads. Return None if the
    update is a delta that does not apply to `held_version`.
    """
    if led.since and not led.since <= held_version <= led.version:
        return None
    new = [(group, term) for group, term in sorted(led.terms.items()) if term not in (_LEFT, held.get(group))]
    concerned = led.terms.keys() & held.keys() if led.since else held.keys()
    return new, sorted(group for group in concerned if led.terms.get(group) != held[group])
