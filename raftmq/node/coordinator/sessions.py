"""Sessions of group members, on the node that coordinates them: when each member was heard last. Nothing is written.

A coordinator that was elected a moment ago has heard no member. It gives each a whole session and `GRACE_MS` more: the
coordinator before it may have answered a member a moment longer than it should have.

A member whose session is over is *expiring* until its expiry is committed. From that moment others may have its
partitions, so until then its heartbeats get no answer that would let it go on for another session. For the same reason
a member that does not give up a partition in time is not expired at once: it gets no answers until its session, which
the last answer began, is over. Pure: time comes in.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from raftmq.common.ids import LogIndex, Term, Tick
from raftmq.core.consumer_groups.machine import GroupsMachine

GRACE_MS = 5_000
"""Longer than a leader that was cut off goes on believing in itself."""
_NEVER = 1 << 62


@dataclass(slots=True)
class _Session:
    heard: Tick
    deadline: Tick
    revoking_since: Tick | None = None
    """It has something to give up since then."""


class Sessions:
    """Of the members of one Raft group's consumer groups, in one term."""

    def __init__(self, term: Term, machine: GroupsMachine, now: Tick, grace_ms: int = GRACE_MS) -> None:
        self.term = term
        self._machine = machine
        self._of: dict[tuple[str, str], _Session] = {}
        self._expiring: dict[tuple[str, str], str] = {}
        """And why."""
        self._calm: tuple[LogIndex, Tick] | None = None
        """While the machine has applied just so much, no member lapses before then. Heartbeats only put that off."""
        for name, member_id, timeout_ms in self._members():
            self._of[name, member_id] = _Session(now, Tick(now + timeout_ms + grace_ms))

    def heard(self, name: str, member_id: str, timeout_ms: int, now: Tick) -> None:
        session = self._of.get((name, member_id))
        if session is None:
            self._of[name, member_id] = _Session(now, Tick(now + timeout_ms))
        else:
            session.heard, session.deadline = now, Tick(max(session.deadline, now + timeout_ms))

    def is_expiring(self, name: str, member_id: str) -> bool:
        """The session of the member is over; its expiry is not decided yet, as far as is known here."""
        return (name, member_id) in self._expiring

    def decided(self, name: str, member_id: str) -> None:
        """The member's expiry is committed or refused: a member of that id has joined since."""
        self._expiring.pop((name, member_id), None)
        self._of.pop((name, member_id), None)
        self._calm = None

    def silence(self, name: str, member_id: str, now: Tick) -> int:
        """Milliseconds since the member was heard, or since this coordinator began."""
        session = self._of.get((name, member_id))
        return 0 if session is None else now - session.heard

    def lapsed(self, now: Tick) -> list[tuple[str, str, str]]:
        """(group, member, why) of the members that are to be expired; the same again until ``decided``."""
        applied = self._machine.applied_index
        if self._calm is not None and self._calm[0] == applied and now < self._calm[1]:
            return []
        found: list[tuple[str, str, str]] = []
        expiring, ends = self._expiring, list[int]()
        present = set()
        for name, member_id, timeout_ms in self._members():
            key = (name, member_id)
            present.add(key)
            session = self._of.setdefault(key, _Session(now, Tick(now + timeout_ms)))
            group = self._machine.groups[name]
            if not group.revoking(member_id):
                session.revoking_since = None
            elif session.revoking_since is None:
                session.revoking_since = now
            wait_timeout_ms = group.members[member_id].rebalance_timeout_ms
            ends.append(session.deadline)
            if session.revoking_since is not None:
                ends.append(session.revoking_since + wait_timeout_ms)
                if ends[-1] <= now:
                    expiring.setdefault(key, f"did not give up partitions for {wait_timeout_ms} ms")
            if session.deadline <= now:
                expiring.setdefault(key, f"not heard for {now - session.heard} ms")
                found.append((name, member_id, expiring[key]))
        for gone in self._of.keys() - present:
            del self._of[gone]
        self._expiring = {key: why for key, why in expiring.items() if key in present}
        self._calm = applied, Tick(min(ends, default=_NEVER))
        return found

    def _members(self) -> Iterable[tuple[str, str, int]]:
        for name, group in self._machine.groups.items():
            for member_id, member in group.members.items():
                yield name, member_id, member.session_timeout_ms
