"""Decides which waiting work runs next: it chooses a user, then that user's class of work, and then a connection.

Users and connections are chosen by start-time fair queuing (Goyal, Vin and Cheng, 1996). Each member has a *tag*, the
virtual time up to which it has been served, and the lowest tag goes first. A step advances its member's tag by the time
that it took, so a member gains nothing from having many steps, long ones or urgent ones. The module is pure.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from math import inf
from weakref import WeakValueDictionary

from raftmq.node.scheduling.load_history import WorkClass

NEW_SHARE = 1 / 8
"""The part of a user's time that its new work gets in any case, so that its urgent work cannot starve it."""
CREDIT_S = 0.02
"""How much of its share a member can save up while it is idle. A request takes many short steps, and with this credit
none of them waits for the busy members to have a turn each."""
ALL_CREDIT_S = 10 * CREDIT_S
"""The waiting members share this much credit, so that a wave of them cannot hold up those that have none. Those that
arrived early in a wave keep their larger part for one step."""


class _Member:
    __slots__ = ("has_credit", "is_listed", "joined_at", "tag")

    def __init__(self) -> None:
        self.tag = -inf
        self.joined_at = 0.0
        """The virtual time of its first step. While its tag is lower, it spends the credit that it joined with."""
        self.has_credit = False
        """Whether its tag was below the virtual time when it was last listed."""
        self.is_listed = False
        """Whether the member is in its level's heap, or is being served."""


class _VirtualTimeHeap[MemberT: _Member]:
    """The members that have waiting steps, by tag, and then in order of arrival."""

    __slots__ = ("_count", "_virtual_time", "_with_credit", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[float, int, MemberT]] = []
        self._virtual_time = 0.0
        self._count = self._with_credit = 0

    def add(self, member: MemberT) -> None:
        if member.tag == -inf:
            member.joined_at = self._virtual_time
        member.tag = max(member.tag, self._virtual_time - min(CREDIT_S, ALL_CREDIT_S / (self._with_credit + 1)))
        member.has_credit = member.tag < self._virtual_time
        self._with_credit += member.has_credit
        member.is_listed = True
        self._count += 1
        heappush(self.heap, (member.tag, self._count, member))

    def charge_step(self, member: MemberT, cost_s: float, *, has_more: bool) -> None:
        """Charge a step to a member that was taken from the heap.

        Virtual time follows the tags of the busy members. If it ran ahead of them, they would have as much credit as an
        idle one. Only two kinds of step advance it by each member's share: one on a new member's credit, so that a
        stream of new members cannot starve the old ones, and one that nobody waits behind, which costs no credit. A
        long step counts only in part, which leaves its member ahead.
        """
        if member.tag < member.joined_at or not (has_more or self.heap):
            self._virtual_time += min(cost_s, CREDIT_S) / (len(self.heap) + 1)
        self._virtual_time = max(self._virtual_time, member.tag)
        self._with_credit -= member.has_credit
        member.tag += cost_s
        member.is_listed = False
        if has_more:
            self.add(member)


class Lane[StepT](_Member):
    """The waiting steps of one connection and class, in order of arrival."""

    __slots__ = ("steps", "user", "work_class")

    def __init__(self, work_class: WorkClass = WorkClass.NEW) -> None:
        super().__init__()
        self.work_class = work_class
        self.steps: deque[StepT] = deque()
        self.user: _User[StepT] | None = None


class _User[StepT](_Member):
    __slots__ = ("__weakref__", "lanes", "owed_s")

    def __init__(self) -> None:
        super().__init__()
        self.lanes: tuple[_VirtualTimeHeap[Lane[StepT]], _VirtualTimeHeap[Lane[StepT]]] = (
            _VirtualTimeHeap(),
            _VirtualTimeHeap(),
        )
        """Its connections with waiting steps, by class."""
        self.owed_s = 0.0
        """How much less than `NEW_SHARE` its new work has had while both classes were waiting."""


class FairQueue[StepT]:
    """The waiting steps of all connections. Each ``take`` must be followed by ``charge_step``."""

    def __init__(self) -> None:
        self.size = 0
        self._waiting_users: _VirtualTimeHeap[_User[StepT]] = _VirtualTimeHeap()
        self._users: WeakValueDictionary[str, _User[StepT]] = WeakValueDictionary()
        """A user is remembered for as long as one of its lanes exists."""

    def add(self, user_name: str, lane: Lane[StepT], step: StepT) -> None:
        """Queue a step. A lane whose user has changed, as after a login, moves once it has been empty."""
        self.size += 1
        lane.steps.append(step)
        if lane.is_listed:
            return
        if (user := self._users.get(user_name)) is None:
            user = self._users[user_name] = _User()
        if user is not lane.user:
            lane.user = user
            lane.tag = -inf
        user.lanes[lane.work_class].add(lane)
        if not user.is_listed:
            self._waiting_users.add(user)

    def take(self) -> tuple[Lane[StepT], StepT]:
        self.size -= 1
        user = heappop(self._waiting_users.heap)[2]
        urgent, new = user.lanes
        is_new_next = new.heap and (user.owed_s > 0 or not urgent.heap)
        lane = heappop(new.heap if is_new_next else urgent.heap)[2]
        return lane, lane.steps.popleft()

    def charge_step(self, lane: Lane[StepT], cost_s: float) -> None:
        user = lane.user
        assert user is not None
        user.lanes[lane.work_class].charge_step(lane, cost_s, has_more=bool(lane.steps))
        urgent, new = user.lanes
        if lane.work_class is WorkClass.NEW:
            user.owed_s = user.owed_s - (1 - NEW_SHARE) * cost_s if urgent.heap else 0.0
        elif new.heap:
            user.owed_s += NEW_SHARE * cost_s
        self._waiting_users.charge_step(user, cost_s, has_more=bool(urgent.heap or new.heap))
