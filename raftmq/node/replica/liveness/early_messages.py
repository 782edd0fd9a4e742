"""Messages for replicas that this node is about to create.

All nodes learn of a new partition at about the same time, and the one that is to lead it asks for votes at once. Its
question often arrives a moment before the replica that is to answer. Dropped, it would be repeated with the next
heartbeat, and the partition would wait for that. So it is kept for a moment: to Raft that is a network that was slow.
"""

from __future__ import annotations

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.raft.messages import Message

GROUPS_MAX = 256
OF_GROUP_MAX = 4
"""A pre-vote, a vote and the first entry are all that a new leader sends without an answer."""


class EarlyMessages:
    """Those of the first term, of groups with a higher number than any that was created here."""

    def __init__(self) -> None:
        self._newest = CONTROLLER_GROUP
        self._kept: dict[GroupId, list[Message]] = {}
        self._old: list[GroupId] = []
        """Groups that were there at the last heartbeat."""

    def keep(self, group_id: GroupId, message: Message) -> None:
        """There is no replica for `message`."""
        if group_id <= self._newest or message.term > 1:
            return
        if group_id in self._kept or len(self._kept) < GROUPS_MAX:
            kept = self._kept.setdefault(group_id, [])
            if len(kept) < OF_GROUP_MAX:
                kept.append(message)

    def take(self, group_id: GroupId) -> list[Message]:
        """What has come for a replica that was just created, in order."""
        self._newest = max(self._newest, group_id)
        return self._kept.pop(group_id, [])

    def expire(self) -> None:
        """To be called at every heartbeat: nothing is kept for longer than two."""
        for group_id in self._old:
            self._kept.pop(group_id, None)
        self._old = list(self._kept)

    def clear(self) -> None:
        """A process has ended, whose words count no more."""
        self._kept.clear()
