"""Consumer groups of Kafka's classic protocol, on the node that coordinates them.

Committed offsets are those of ``raftmq.v1.Groups``, and the coordinator is the same: the leader of the group's
partition of the internal topic of groups. A group has members of one protocol at a time.

Once the leader of a group has assigned its partitions, its members are written to the coordinators' log, and only then
learn what they may read. So the next coordinator knows them, and commits of members are checked where they are applied:
one of an older generation changes nothing, whoever coordinated it.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from contextlib import suppress
from types import SimpleNamespace

from raftmq.core.consumer_groups.commands import SetClassic
from raftmq.core.metadata.features import KAFKA
from raftmq.errors import RaftmqError
from raftmq.protocols.kafka.classic_group import ClassicGroup, ClassicMember, State, from_log, to_log
from raftmq.protocols.kafka.errors import ErrorCode, GroupError, coordinator_code
from raftmq.protocols.kafka.group_coordinators import GroupCoordinators, GroupName, admitted_reader
from raftmq.protocols.kafka.session import Answer, Session

_STRANGE = re.compile(r"[^a-zA-Z0-9._-]")
SESSION_MS = range(1_000, 3_600_001)


class GroupHandlers:
    def __init__(self, coordinators: GroupCoordinators) -> None:
        self._coordinators = coordinators
        self._groups: dict[GroupName, ClassicGroup] = {}
        self._timers: dict[GroupName, asyncio.TimerHandle] = {}
        self._clearing: set[asyncio.Task[None]] = set()

    def look(self) -> None:
        """Have members expire that an earlier coordinator knew, and of which none comes back; to be called now and
        then."""
        for group in self._coordinators.local.led_groups():
            name = GroupName(group.name)
            if group.classic is not None and name not in self._groups:
                with suppress(GroupError):
                    self.group(name)

    def close(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        for task in self._clearing:
            task.cancel()

    def state(self, name: GroupName) -> State | None:
        """Of the group, if this node knows members of it that speak the classic protocol."""
        group = self._groups.get(name)
        return None if group is None else group.state

    def group(self, name: GroupName, *, joins: bool = False) -> ClassicGroup:
        """`joins`: the group is to be remembered though it has no members yet. Raises GroupError where another node
        coordinates it."""
        assert isinstance(name, GroupName), "who asks is allowed to"
        try:
            term = self._coordinators.term(name)
        except GroupError:
            self.forget(name)
            raise
        found = self._groups.get(name)
        if found is not None and found.term == term:
            return found
        self.forget(name)
        known = self._coordinators.known(name)
        group = ClassicGroup() if known is None or known.classic is None else from_log(known.classic, _now())
        group.term = term
        if joins or group.members:
            self._groups[name] = group
        if group.members:
            self._watch(name)
        return group

    def forget(self, name: GroupName) -> None:
        """Another node coordinates the group now, or it is deleted: those who wait here are to look for it."""
        if (found := self._groups.pop(name, None)) is not None:
            found.end(GroupError(ErrorCode.NOT_COORDINATOR))
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()

    def _watch(self, name: GroupName) -> None:
        """Look at the group again when a member may have fallen silent, or its round of joining is over."""
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()
        group = self._groups.get(name)
        if group is None:
            return
        if (at := group.deadline()) is not None:
            self._timers[name] = asyncio.get_running_loop().call_at(at, self._advance, name)
        elif not group.members:
            task = asyncio.create_task(self._clear(name, group), name="clear-classic-group")
            self._clearing.add(task)
            task.add_done_callback(self._clearing.discard)

    def _advance(self, name: GroupName) -> None:
        self._groups[name].advance(_now())
        self._watch(name)

    def expect_committer(self, name: GroupName, request: SimpleNamespace, *, is_member: bool) -> None:
        """Raises GroupError where the sender of an OffsetCommit may not commit now."""
        group = self.group(name)
        if is_member:
            group.member(request.member_id, request.group_instance_id, request.generation_id).heard_at = _now()
            if group.state is State.SYNCING:
                raise GroupError(ErrorCode.REBALANCE_IN_PROGRESS)
        elif group.members:
            raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)

    async def _clear(self, name: GroupName, group: ClassicGroup) -> None:
        """Note that the group has no members any more. Where that fails, the next request for the group finds them, and
        they expire once more."""
        with suppress(RaftmqError, GroupError):
            await self._save(name, group)
        if self._groups.get(name) is group and not group.members and group.deadline() is None:
            del self._groups[name]

    async def _save(self, name: GroupName, group: ClassicGroup) -> None:
        """Write the members to the coordinators' log, unless they stand there. Raises RaftmqError."""
        if self._coordinators.image.cluster_version < KAFKA:
            return
        members, known = to_log(group), self._coordinators.known(name)
        if members != (None if known is None else known.classic):
            await self._coordinators.change(name, SetClassic(members))

    # -- membership --------------------------------------------------------------------------------------------------

    async def join_group(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        try:
            if request.session_timeout_ms not in SESSION_MS:
                raise GroupError(ErrorCode.INVALID_SESSION_TIMEOUT)
            name = admitted_reader(request.group_id, session)
        except (GroupError, RaftmqError) as error:
            return {"error_code": coordinator_code(error), "member_id": request.member_id}
        return await self._join(name, request, version, session)

    async def _join(self, name: GroupName, request: SimpleNamespace, version: int, session: Session) -> Answer:
        member_id = request.member_id
        try:
            group = self.group(name, joins=True)
            session_s = request.session_timeout_ms / 1000
            if not member_id:
                member_id = f"{_STRANGE.sub('_', session.client_id)[:100] or 'member'}-{secrets.token_hex(16)}"
                group.promise(member_id, _now(), session_s)
                if version >= 4 and request.group_instance_id is None:
                    raise GroupError(ErrorCode.MEMBER_ID_REQUIRED)
            rebalance_ms = request.rebalance_timeout_ms
            member = ClassicMember(
                member_id=member_id,
                instance_id=request.group_instance_id,
                client_id=session.client_id,
                client_host=session.host,
                session_s=session_s,
                rebalance_s=(request.session_timeout_ms if rebalance_ms < 0 else min(rebalance_ms, 3_600_000)) / 1000,
                protocols={protocol.name: protocol.metadata for protocol in request.protocols or ()},
                heard_at=_now(),
            )
            known = self._coordinators.known(name)
            if known is not None and known.members:  # they speak gRPC: members of both kinds would read everything
                raise GroupError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
            joining = group.join(member, request.protocol_type, _now())
            self._watch(name)
            joined = await joining
            self._watch(name)
            if group.state is State.STABLE:  # a member was restarted, and has the place of an earlier one
                await self._save(name, group)
        except (GroupError, RaftmqError) as error:
            self._watch(name)
            return {"error_code": coordinator_code(error), "member_id": member_id}
        return {
            "generation_id": joined.generation,
            "protocol_name": joined.protocol,
            "leader": joined.leader,
            "member_id": joined.member_id,
            "members": [
                {"member_id": other, "group_instance_id": instance, "metadata": metadata}
                for other, instance, metadata in joined.members
            ],
        }

    async def sync_group(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        shares = {share.member_id: share.assignment for share in request.assignments or ()}
        try:
            name = admitted_reader(request.group_id, session)
            group = self.group(name)
            syncing = group.sync(request.member_id, request.group_instance_id, request.generation_id, shares, _now())
            if group.state is State.STABLE and not syncing.done():
                await self._keep(name, group)
            self._watch(name)
            return {"assignment": await syncing}
        except (GroupError, RaftmqError) as error:
            code = coordinator_code(error)
            is_new = code is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS  # it knows nothing of this round
            return {"error_code": ErrorCode.REBALANCE_IN_PROGRESS if is_new else code}

    async def _keep(self, name: GroupName, group: ClassicGroup) -> None:
        """Tell the members what they may read, once it stands in the log."""
        generation = group.generation
        try:
            await self._save(name, group)
        except (RaftmqError, GroupError):
            if group.generation == generation and group.state is State.STABLE:
                group.begin(_now())
            return
        if group.generation == generation and group.state is State.STABLE:
            group.release()

    async def heartbeat(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        try:
            name = admitted_reader(request.group_id, session)
            group = self.group(name)
            group.heartbeat(request.member_id, request.group_instance_id, request.generation_id, _now())
        except (GroupError, RaftmqError) as error:
            code = coordinator_code(error)
            if code is not ErrorCode.COORDINATOR_LOAD_IN_PROGRESS:
                return {"error_code": code}
            # As Kafka answers: clients take any other answer for the end of their membership.
        return {}

    async def leave_group(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        leaving = request.members or ()
        if version < 3:
            leaving = [SimpleNamespace(member_id=request.member_id, group_instance_id=None)]
        members = []
        try:
            name = admitted_reader(request.group_id, session)
            group = self.group(name)
            for member in leaving:
                answer = {"member_id": member.member_id, "group_instance_id": member.group_instance_id}
                try:
                    group.leave(member.member_id, member.group_instance_id, _now())
                except GroupError as error:
                    answer["error_code"] = error.code
                members.append(answer)
            try:
                if not group.members:  # who hears that it has left may delete the group, or set its offsets
                    await self._save(name, group)
            finally:
                self._watch(name)
        except (GroupError, RaftmqError) as error:
            return {"error_code": coordinator_code(error)}
        return {"members": members} if version >= 3 else {"error_code": members[0].get("error_code", 0)}


def _now() -> float:
    return asyncio.get_running_loop().time()
