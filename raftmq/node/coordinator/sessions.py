"""Tracks the sessions of consumer group members in the coordinator's memory. The module is pure: callers pass the time.

A newly elected coordinator has not heard from any member yet. It gives each one a full session plus `GRACE_MS`, because
the previous coordinator may have kept responding a little longer than it should have.

A member whose session has ended is *expiring* until its expiry is committed. From then on other members may get its
partitions, so until then its heartbeats get no response that would renew its session. For the same reason, a member
that does not revoke a partition in time is not expired at once. It gets no responses until the session that began with
the last response has ended.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from raftmq.common.ids import LogIndex, Term, Tick
from raftmq.core.consumer_groups.state_machine import GroupsMachine
from raftmq.node.scheduling.scheduler import Extension

GRACE_MS = 5_000
"""The extra session time that a new coordinator gives each member. It is longer than a partitioned leader takes to step
down."""
_NEVER = 1 << 62


@dataclass(slots=True)
class _Session:
    heard: Tick
    deadline: Tick
    user: str = ""
    revoking_since: Tick | None = None
    """The time since which the member has had partitions to revoke."""

    def is_overdue(self, since: Tick, deadline: int, now: Tick, extension: Extension) -> bool:
        """Return whether a timeout that began at `since` has ended, even with its extension."""
        return deadline <= now and deadline + 1000 * extension((now - since) / 1000, self.user) <= now


class Sessions:
    """The member sessions of all consumer groups in one Raft group, for one term."""

    def __init__(self, term: Term, machine: GroupsMachine, now: Tick, grace_ms: int = GRACE_MS) -> None:
        self.term = term
        self._machine = machine
        self._by_member: dict[tuple[str, str], _Session] = {}
        self._expiring: dict[tuple[str, str], str] = {}
        """The members that are expiring, each with the reason."""
        self._no_expiry_before: tuple[LogIndex, Tick] | None = None
        """No session ends before this tick while the applied index stays at this value. Heartbeats can only extend
        sessions."""
        for name, member_id, timeout_ms in self._members():
            self._by_member[name, member_id] = _Session(now, Tick(now + timeout_ms + grace_ms))

    def note_heartbeat(self, name: str, member_id: str, timeout_ms: int, now: Tick, user: str = "") -> None:
        session = self._by_member.get((name, member_id))
        if session is None:
            self._by_member[name, member_id] = _Session(now, Tick(now + timeout_ms), user)
        else:
            session.heard = now
            session.deadline = Tick(max(session.deadline, now + timeout_ms))
            session.user = user

    def is_expiring(self, name: str, member_id: str) -> bool:
        """Return whether the member's session has timed out, but its removal from the group is not known to be
        committed yet.
        """
        return (name, member_id) in self._expiring

    def finish_expiry(self, name: str, member_id: str) -> None:
        """Forget a member whose expiry was committed, or was rejected because a member with this id has since
        joined."""
        self._expiring.pop((name, member_id), None)
        self._by_member.pop((name, member_id), None)
        self._no_expiry_before = None

    def silence_ms(self, name: str, member_id: str, now: Tick) -> int:
        """Return the milliseconds since the member's last heartbeat, or since this coordinator took over."""
        session = self._by_member.get((name, member_id))
        return 0 if session is None else now - session.heard

    def expired_members(self, now: Tick, extension: Extension = lambda *_: 0.0) -> list[tuple[str, str, str]]:
        """Return (consumer group, member id, reason) for each member to expire. A member is listed until
        ``finish_expiry`` is called.
        """
        applied = self._machine.applied_index
        if (
            self._no_expiry_before is not None
            and self._no_expiry_before[0] == applied
            and now < self._no_expiry_before[1]
        ):
            return []
        lapsed_members: list[tuple[str, str, str]] = []
        expiring = self._expiring
        ends = list[int]()
        present = set()
        for name, member_id, timeout_ms in self._members():
            key = (name, member_id)
            present.add(key)
            session = self._by_member.setdefault(key, _Session(now, Tick(now + timeout_ms)))
            group = self._machine.groups[name]
            if not group.partitions_to_revoke(member_id):
                session.revoking_since = None
            elif session.revoking_since is None:
                session.revoking_since = now
            wait_timeout_ms = group.members[member_id].rebalance_timeout_ms
            ends.append(session.deadline)
            if session.revoking_since is not None:
                ends.append(session.revoking_since + wait_timeout_ms)
                if session.is_overdue(session.revoking_since, ends[-1], now, extension):
                    expiring.setdefault(key, f"did not release its partitions within {wait_timeout_ms} ms")
            if session.is_overdue(session.heard, session.deadline, now, extension):
                expiring.setdefault(key, f"sent no heartbeat for {now - session.heard} ms")
                lapsed_members.append((name, member_id, expiring[key]))
        for gone in self._by_member.keys() - present:
            del self._by_member[gone]
        self._expiring = {key: why for key, why in expiring.items() if key in present}
        self._no_expiry_before = applied, Tick(min(ends, default=_NEVER))
        return lapsed_members

    def _members(self) -> Iterable[tuple[str, str, int]]:
        for name, group in self._machine.groups.items():
            for member_id, member in group.members.items():
                yield name, member_id, member.session_timeout_ms
