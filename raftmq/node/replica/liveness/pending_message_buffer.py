"""Buffers Raft messages for replicas that this node is about to create.

All nodes learn of a new partition at about the same time, and its preferred leader requests votes at once. The request
often arrives just before the receiving replica exists. If it were dropped, the partition would have to wait for the
retry at the next heartbeat. So it is kept briefly, which to Raft looks like a slow network.
"""

from __future__ import annotations

from raftmq.common.ids import CONTROLLER_GROUP, GroupId
from raftmq.core.raft.messages import Message

GROUPS_MAX = 256
OF_GROUP_MAX = 4
"""Maximum number of buffered messages per group. Without a response, a new leader sends only a pre-vote request, a vote
request and its first entry."""


class EarlyMessages:
    """Buffers Raft messages that arrive before this node has created its replica of a new Raft group. Only messages of
    the first term are kept, for group ids above any created here.
    """

    def __init__(self) -> None:
        self._newest_created_group = CONTROLLER_GROUP
        self._by_group: dict[GroupId, list[Message]] = {}
        self._groups_due_to_expire: list[GroupId] = []
        """Groups that already had buffered messages at the last heartbeat."""

    def keep(self, group_id: GroupId, message: Message) -> None:
        """Buffer a Raft message for which this node has no replica, if it may be for a Raft group that is about to be
        created."""
        if group_id <= self._newest_created_group or message.term > 1:
            return
        if group_id in self._by_group or len(self._by_group) < GROUPS_MAX:
            kept = self._by_group.setdefault(group_id, [])
            if len(kept) < OF_GROUP_MAX:
                kept.append(message)

    def take(self, group_id: GroupId) -> list[Message]:
        """Remove and return the messages for a replica that was just created, in order."""
        self._newest_created_group = max(self._newest_created_group, group_id)
        return self._by_group.pop(group_id, [])

    def expire(self) -> None:
        """Drop old messages. Call this at every heartbeat, so that nothing is kept for more than two intervals."""
        for group_id in self._groups_due_to_expire:
            self._by_group.pop(group_id, None)
        self._groups_due_to_expire = list(self._by_group)

    def clear(self) -> None:
        """Drop all messages, because a peer process has ended and its messages no longer count."""
        self._by_group.clear()
