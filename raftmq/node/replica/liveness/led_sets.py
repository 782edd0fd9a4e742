"""How a led set (see ``liveness``) gets to another node at a cost that grows with what has changed, not with the set.

Each change makes a new version. Whoever has acknowledged a version is sent the groups that have changed since, each as
it is now. That is right for the holder of *any* version from that one on: a group that is not named has been the same
in all of them. So it does no harm that heartbeats and acknowledgements are lost, late or repeated. A receiver that
holds an earlier version, or a later one than the heartbeat's, takes nothing, and its acknowledgement says what it
holds. Where the changes since then are not known any more, it gets the whole set.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftmq.common.ids import GroupId, Term
from raftmq.node.interfaces import LedSet

_LEFT = Term(0)
"""Nobody leads in this term."""
_REMEMBERED = 64
"""Changes, beyond as many as the set has groups."""


class LedGroups:
    """The groups that this node leads and one other node holds."""

    def __init__(self, version: int = 1) -> None:
        self.version = version
        self.terms: dict[GroupId, Term] = {}
        self.added_in: dict[GroupId, int] = {}
        """The version from which on each group has its term."""
        self._since = version
        self._changed_in: dict[GroupId, int] = {}
        """All groups that have changed after version `_since`, with their last change."""

    def put(self, group: GroupId, term: Term) -> None:
        self.terms[group] = term
        self._change(group)
        self.added_in[group] = self.version

    def remove(self, group: GroupId) -> None:
        del self.terms[group], self.added_in[group]
        self._change(group)

    def for_holder_of(self, version: int) -> LedSet:
        """What brings a node from `version` to the present one. 0: from nothing."""
        if version < self._since:
            return LedSet(self.version, dict(sorted(self.terms.items())))
        changes = {group: self.terms.get(group, _LEFT) for group in sorted(self._changed_in)}
        return LedSet(self.version, changes, self._since)

    def acknowledged(self, version: int) -> None:
        """Forget what has changed up to `version`."""
        if version > self._since:
            self._since = version
            self._changed_in = {group: last for group, last in self._changed_in.items() if last > version}

    def _change(self, group: GroupId) -> None:
        self.version += 1
        self._changed_in[group] = self.version
        if len(self._changed_in) > len(self.terms) + _REMEMBERED:  # the node is away, while topics come and go
            self._since, self._changed_in = self.version, {}


def differences(
    led: LedSet, held: Mapping[GroupId, Term], held_version: int
) -> tuple[list[tuple[GroupId, Term]], list[GroupId]] | None:
    """The leaderships that `led` has and `held` has not, and the groups of those that `held` has and `led` has not.
    None: `led` has changes that do not apply to what is held."""
    if led.since and not led.since <= held_version <= led.version:
        return None
    new = [(group, term) for group, term in sorted(led.terms.items()) if term not in (_LEFT, held.get(group))]
    concerned = led.terms.keys() & held.keys() if led.since else held.keys()
    return new, sorted(group for group in concerned if led.terms.get(group) != held[group])
