"""The coordinator side of Kafka's classic consumer group protocol.

The committed offsets and the coordinator are those of ``raftmq.v1.Groups``: the leader of the group's partition of the
internal groups topic. A group has members of only one protocol at a time.

After the group's leader has assigned the partitions, the membership is written to the coordinator's log, and only then
do members receive their assignments. The next coordinator therefore knows them. Offset commits are checked when they
are applied, so a commit from an older generation has no effect, whichever coordinator accepted it.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from contextlib import suppress
from types import SimpleNamespace
from typing import TYPE_CHECKING

from raftmq.core.consumer_groups.classic_assignments import CONSUMER_PROTOCOL
from raftmq.core.consumer_groups.commands import Leave, SetClassicMembers
from raftmq.core.consumer_groups.types import Member
from raftmq.core.metadata.share_groups import share_group
from raftmq.errors import RaftmqError, UnknownMember
from raftmq.node.background_tasks import BackgroundTasks, log_task_failure
from raftmq.protocols.kafka.groups.classic_group import (
    ClassicGroup,
    ClassicMember,
    State,
    restore_group,
    serialize_membership,
)
from raftmq.protocols.kafka.groups.group_coordinators import (
    AuthorizedGroupName,
    GroupCoordinators,
    authorize_membership,
)
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError, coordinator_error_code

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


_STRANGE = re.compile(r"[^a-zA-Z0-9._-]")
SESSION_MS = range(1_000, 3_600_001)
SWITCH_PAUSE_S = 0.5
"""The delay of the response to a member that must wait for those of the other protocol. Java's KIP-848 consumer retries
almost at once, and logs each attempt."""

RECHECK_S = 0.05
"""How often a timeout is checked again while it is extended."""


class ClassicGroupHandlers:
    """Handles JoinGroup, SyncGroup, Heartbeat and LeaveGroup."""

    def __init__(self, coordinators: GroupCoordinators) -> None:
        self._coordinators = coordinators
        self._groups: dict[AuthorizedGroupName, ClassicGroup] = {}
        self._timers: dict[AuthorizedGroupName, asyncio.TimerHandle] = {}
        self._mark_empty_tasks = BackgroundTasks("clear-classic-group", log_task_failure)
        self._stopped_static_members: dict[tuple[AuthorizedGroupName, str], float] = {}
        """The static KIP-848 members that have stopped, by group and member id, and when their sessions end."""

    def load_groups(self) -> None:
        """Load the consumer groups that this node has taken over as coordinator, so that their members expire even if
        none reconnects.

        Call this periodically.
        """
        self._stopped_static_members = {
            key: until for key, until in self._stopped_static_members.items() if until > _loop_time()
        }
        for group in self._coordinators.local.led_groups():
            name = AuthorizedGroupName(group.name)
            if group.classic is not None and name not in self._groups:
                with suppress(GroupError):
                    self.group(name)

    def close(self) -> None:
        for timer in self._timers.values():
            timer.cancel()
        self._mark_empty_tasks.cancel()

    def find_loaded_group(self, name: AuthorizedGroupName) -> ClassicGroup | None:
        """Return the state of a classic consumer group, or None if this node is not its coordinator."""
        try:
            return self.group(name)
        except GroupError:
            return None

    def group(self, name: AuthorizedGroupName, *, joins: bool = False) -> ClassicGroup:
        """Return the state of a classic consumer group. Raise GroupError if this node is not its coordinator.

        With `joins`, keep it even if it is empty.
        """
        assert isinstance(name, AuthorizedGroupName), "who asks is allowed to"
        try:
            term = self._coordinators.term(name)
        except GroupError:
            self.forget(name)
            raise
        cached_group = self._groups.get(name)
        if cached_group is not None and cached_group.term == term:
            return cached_group
        self.forget(name)
        logged_group = self._coordinators.find_group(name)
        group = (
            ClassicGroup()
            if logged_group is None or logged_group.classic is None
            else restore_group(logged_group.classic, _loop_time())
        )
        group.term = term
        if joins or group.members:
            self._groups[name] = group
        if group.members:
            self._schedule_timeout_check(name)
        return group

    def forget(self, name: AuthorizedGroupName) -> None:
        """Unload a consumer group that was deleted or has moved to another coordinator. Its pending requests fail with
        NOT_COORDINATOR.
        """
        if (group := self._groups.pop(name, None)) is not None:
            group.end(GroupError(ErrorCode.NOT_COORDINATOR))
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()

    def _schedule_timeout_check(self, name: AuthorizedGroupName, not_before: float = 0.0) -> None:
        """Set a timer for the next session or rebalance timeout of the consumer group."""
        if (timer := self._timers.pop(name, None)) is not None:
            timer.cancel()
        group = self._groups.get(name)
        if group is None:
            return
        if (at := group.deadline()) is not None:
            self._timers[name] = asyncio.get_running_loop().call_at(max(at, not_before), self._process_timeouts, name)
        elif not group.members:
            self._mark_empty_tasks.spawn(self._persist_empty_group(name, group))

    def _process_timeouts(self, name: AuthorizedGroupName) -> None:
        self._groups[name].advance(_loop_time(), self._coordinators.extension_s)
        self._schedule_timeout_check(name, _loop_time() + RECHECK_S)

    def check_committer(
        self,
        name: AuthorizedGroupName,
        request: request_types.OffsetCommit | request_types.TxnOffsetCommit,
        *,
        is_member: bool,
    ) -> None:
        """Raise GroupError if the sender of an OffsetCommit may not commit now."""
        group = self.group(name)
        if is_member:
            group.member(
                request.member_id, request.group_instance_id, request.generation_id
            ).last_seen_at = _loop_time()
            if group.state is State.SYNCING:
                raise GroupError(ErrorCode.REBALANCE_IN_PROGRESS)
        elif group.members:
            raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)

    async def _persist_empty_group(self, name: AuthorizedGroupName, group: ClassicGroup) -> None:
        """Record in the coordinator's log that the consumer group is empty.

        If that fails, the next request reloads the members, and they expire again.
        """
        with suppress(RaftmqError, GroupError):
            await self._save(name, group)
        if self._groups.get(name) is group and not group.members and group.deadline() is None:
            del self._groups[name]

    async def _save(self, name: AuthorizedGroupName, group: ClassicGroup) -> None:
        """Write a consumer group's membership to the coordinator's log if it has changed. This can raise
        RaftmqError.
        """
        members = serialize_membership(group)
        logged_group = self._coordinators.find_group(name)
        if members != (None if logged_group is None else logged_group.classic):
            await self._coordinators.change(name, SetClassicMembers(members))

    # -- switching between the protocols -----------------------------------------------------------------------------

    async def supersede_static_member(self, name: AuthorizedGroupName, instance_id: str) -> None:
        """Remove the static member whose successor uses the KIP-848 protocol, if there is one. It has not left when it
        stopped, and its partitions would be idle until its session expires. This can raise GroupError and RaftmqError.
        """
        group = self.group(name)
        if group.protocol_type == CONSUMER_PROTOCOL and group.supersede_static_member(instance_id, _loop_time()):
            try:
                if not group.members:
                    await self._save(name, group)
            finally:
                self._schedule_timeout_check(name)

    def note_static_member_stopped(self, name: AuthorizedGroupName, member: Member) -> None:
        """Note that a static KIP-848 member has stopped, so that a classic successor does not wait for it."""
        self._stopped_static_members[name, member.member_id] = _loop_time() + member.session_timeout_ms / 1000

    async def _remove_static_predecessor(self, name: AuthorizedGroupName, instance_id: str) -> None:
        logged_group = self._coordinators.find_group(name)
        for member in [] if logged_group is None else list(logged_group.members.values()):
            if member.instance_id == instance_id and (name, member.member_id) in self._stopped_static_members:
                with suppress(UnknownMember):
                    await self._coordinators.change(name, Leave(member.member_id))

    # -- membership --------------------------------------------------------------------------------------------------

    async def join_group(self, request: request_types.JoinGroup, version: int, session: KafkaSession) -> Response:
        try:
            if request.session_timeout_ms not in SESSION_MS:
                raise GroupError(ErrorCode.INVALID_SESSION_TIMEOUT)
            name = authorize_membership(request.group_id, session)
            if share_group(self._coordinators.image, name).exists and self._coordinators.find_group(name) is None:
                raise GroupError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        except (GroupError, RaftmqError) as error:
            return {"error_code": coordinator_error_code(error), "member_id": request.member_id}
        return await self._join(name, request, version, session)

    async def _join(
        self, name: AuthorizedGroupName, request: request_types.JoinGroup, version: int, session: KafkaSession
    ) -> Response:
        member_id = request.member_id
        try:
            await self._require_no_other_protocol(name, request)
            group = self.group(name, joins=True)
            session_s = request.session_timeout_ms / 1000
            if not member_id:
                member_id = f"{_STRANGE.sub('_', session.client_id)[:100] or 'member'}-{secrets.token_hex(16)}"
                group.reserve_member_id(member_id, _loop_time(), session_s)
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
                last_seen_at=_loop_time(),
                user=session.quota_principal,
            )
            joining = group.join(member, request.protocol_type, _loop_time())
            self._schedule_timeout_check(name)
            joined = await joining
            self._schedule_timeout_check(name)
            if group.state is State.STABLE:  # a restarted member has replaced its previous instance
                await self._save(name, group)
        except (GroupError, RaftmqError) as error:
            self._schedule_timeout_check(name)
            return {"error_code": coordinator_error_code(error), "member_id": member_id}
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

    async def _require_no_other_protocol(self, name: AuthorizedGroupName, request: request_types.JoinGroup) -> None:
        """Raise GroupError while the group has KIP-848 or gRPC members, as both kinds would read every partition.

        A new consumer gets an error that it retries, so a rolling deployment can switch the group's protocol. A former
        member must first learn that it has lost its partitions.
        """
        if request.group_instance_id and request.protocol_type == CONSUMER_PROTOCOL:
            await self._remove_static_predecessor(name, request.group_instance_id)
        logged_group = self._coordinators.find_group(name)
        if logged_group is None or not logged_group.members:
            return
        self.forget(name)  # the other members may have overtaken a first rebalance, which can no longer be stored
        if request.protocol_type != CONSUMER_PROTOCOL:
            raise GroupError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        if request.member_id:
            raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)
        await asyncio.sleep(SWITCH_PAUSE_S)
        raise GroupError(ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)

    async def sync_group(self, request: request_types.SyncGroup, _version: int, session: KafkaSession) -> Response:
        shares = {share.member_id: share.assignment for share in request.assignments or ()}
        try:
            name = authorize_membership(request.group_id, session)
            group = self.group(name)
            syncing = group.sync(
                request.member_id, request.group_instance_id, request.generation_id, shares, _loop_time()
            )
            if group.state is State.STABLE and not syncing.done():
                await self._store_assignment(name, group)
            self._schedule_timeout_check(name)
            return {"assignment": await syncing}
        except (GroupError, RaftmqError) as error:
            code = coordinator_error_code(error)
            is_new = code is ErrorCode.COORDINATOR_LOAD_IN_PROGRESS  # a new coordinator does not know this rebalance
            return {"error_code": ErrorCode.REBALANCE_IN_PROGRESS if is_new else code}

    async def _store_assignment(self, name: AuthorizedGroupName, group: ClassicGroup) -> None:
        """Write the group's partition assignment to the coordinator's log, and then send it to the waiting members."""
        generation = group.generation
        try:
            await self._save(name, group)
        except RaftmqError, GroupError:
            if group.generation == generation and group.state is State.STABLE:
                group.begin(_loop_time())
            return
        if group.generation == generation and group.state is State.STABLE:
            group.release()

    async def heartbeat(self, request: request_types.Heartbeat, version: int, session: KafkaSession) -> Response:
        try:
            name = authorize_membership(request.group_id, session)
            if version == 0:
                # This is kafka-go's version. After an error it looks for the coordinator once, often at this node. If
                # there is none, it gives up its member id, and the group waits for that session to expire. Other
                # clients keep looking, and kafkajs must be sent away before this node closes its port.
                await self._coordinators.wait_for_election(name)
            group = self.group(name)
            group.heartbeat(request.member_id, request.group_instance_id, request.generation_id, _loop_time())
            if session.activity is not None:
                session.activity.note_heartbeat(name)
        except (GroupError, RaftmqError) as error:
            code = coordinator_error_code(error)
            if code is not ErrorCode.COORDINATOR_LOAD_IN_PROGRESS:
                return {"error_code": code}
            # Kafka also succeeds here, because clients treat any error as the end of their membership.
        return {}

    async def leave_group(self, request: request_types.LeaveGroup, version: int, session: KafkaSession) -> Response:
        leaving = request.members or ()
        if version < 3:
            leaving = [SimpleNamespace(member_id=request.member_id, group_instance_id=None)]
        members = []
        try:
            name = authorize_membership(request.group_id, session)
            group = self.group(name)
            for member in leaving:
                response: dict[str, object] = {
                    "member_id": member.member_id,
                    "group_instance_id": member.group_instance_id,
                }
                try:
                    group.leave(member.member_id, member.group_instance_id, _loop_time())
                except GroupError as error:
                    response["error_code"] = error.code
                members.append(response)
            try:
                if not group.members:  # the client may delete the group or reset its offsets next
                    await self._save(name, group)
            finally:
                self._schedule_timeout_check(name)
        except (GroupError, RaftmqError) as error:
            return {"error_code": coordinator_error_code(error)}
        return {"members": members} if version >= 3 else {"error_code": members[0].get("error_code", 0)}


def _loop_time() -> float:
    return asyncio.get_running_loop().time()
