"""Reads and changes the membership of Raft groups, by calling each group's leader on whichever node it runs."""

from __future__ import annotations

import asyncio
from functools import partial

from raftmq.common.ids import GroupId, LogIndex, NodeId, ReplicaId
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.core.raft.membership import majority
from raftmq.core.raft.types import Membership
from raftmq.core.records.raft_membership_codec import membership_from_proto, membership_to_proto
from raftmq.errors import NoLeader, NotLeader, NotReady
from raftmq.internal.v1 import peer_pb2
from raftmq.node.io_interfaces import Clock, Forward
from raftmq.node.peer_rpc_registry import Payload, PeerMethod, PeerMethods
from raftmq.node.replica import membership
from raftmq.node.replica.local_replicas import LocalReplicas
from raftmq.node.replica.membership import Configuration

INSPECT_GROUP = PeerMethod(
    "raftmq.controller/InspectGroup", peer_pb2.InspectGroupRequest, peer_pb2.InspectGroupResponse
)
CHANGE_GROUP = PeerMethod("raftmq.controller/ChangeGroup", peer_pb2.ChangeGroupRequest, peer_pb2.ChangeGroupResponse)

ANSWER_POLL_S = 0.005


class RaftGroupAdmin:
    """Sends membership requests to the leaders of Raft groups, and handles those for the groups that this node leads.
    Methods raise RaftmqError.
    """

    def __init__(self, replicas: LocalReplicas, forward: Forward, clock: Clock) -> None:
        self._replicas = replicas
        self._forward = forward
        self._clock = clock
        self.peer_methods = PeerMethods.merge(
            INSPECT_GROUP.handled_by(self._handle_inspect), CHANGE_GROUP.handled_by(self._handle_change)
        )

    async def configuration(self, group_id: GroupId, timeout_ms: int) -> Configuration:
        """Return the membership of a Raft group. The read is linearizable: it is no older than the start of
        the call.
        """
        request = peer_pb2.InspectGroupRequest(group=group_id)
        return _from_proto(await self._ask(group_id, INSPECT_GROUP, request, timeout_ms))

    async def change(self, group_id: GroupId, expected: LogIndex, target: Membership, timeout_ms: int) -> None:
        """Propose the membership `target`, provided that the Raft group's current configuration is still log entry
        `expected`.
        """
        request = peer_pb2.ChangeGroupRequest(
            group=group_id, expected_index=expected, target=membership_to_proto(target)
        )
        await self._ask(group_id, CHANGE_GROUP, request, timeout_ms)

    async def _handle_inspect(
        self, request: peer_pb2.InspectGroupRequest, timeout_ms: int
    ) -> peer_pb2.InspectGroupResponse:
        group_id = GroupId(request.group)
        await self._replicas.barrier(group_id, timeout_ms)
        configuration = membership.configuration(self._replicas, group_id, self._clock.tick())
        return _to_proto(configuration)

    async def _handle_change(
        self, change: peer_pb2.ChangeGroupRequest, timeout_ms: int
    ) -> peer_pb2.ChangeGroupResponse:
        target = membership_from_proto(change.target)
        expected = LogIndex(change.expected_index)
        await self._expect_answers(GroupId(change.group), target.voters, timeout_ms)
        membership.propose_membership(self._replicas, GroupId(change.group), expected, target, self._clock.tick())
        return peer_pb2.ChangeGroupResponse()

    async def _expect_answers(self, group_id: GroupId, voters: frozenset[ReplicaId], timeout_ms: int) -> None:
        """Wait until enough of the future `voters` have answered a heartbeat that this leader sends now: all if they
        are fewer than the present ones, and otherwise a majority. Raises NotReady or NotLeader.

        A configuration takes effect when it is appended, and only its own quorum can revoke it. So a change that needs
        a host which has just vanished would stop the group, and in an idle log that host still looks caught up.
        """
        replicas = self._replicas
        replica = replicas.group(group_id)
        if replica is None or not replica.is_leader:
            raise NotLeader("this node is not the leader of the Raft group")
        present = replica.node.membership.voters
        if voters == present:
            return
        needed = len(voters) if len(voters) < len(present) else majority(len(voters))
        term = replica.node.term
        round_number = replica.node.next_round()
        deadline = self._clock.tick() + timeout_ms // 2  # The caller should get the reason, and not a timeout.
        await self._replicas.barrier(group_id, timeout_ms)
        while replicas.group(group_id) is replica and replica.is_leader and replica.node.term == term:
            silent = sorted(voter.node for voter in voters if not replica.node.has_answered(voter, round_number))
            if len(voters) - len(silent) >= needed:
                return
            if self._clock.tick() >= deadline:
                raise NotReady(
                    f"node {membership.format_nodes(silent)} does not answer the leader, node {replica.me.node}"
                )
            await asyncio.sleep(ANSWER_POLL_S)
        raise NotLeader("this node is no longer the leader of the Raft group")

    async def _ask[RequestT: Payload, ResponseT: Payload](
        self, group_id: GroupId, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: int
    ) -> ResponseT:
        leader = self._leader(group_id)
        if leader is None:
            raise NoLeader(f"no leader of Raft group {group_id} is known")
        if leader == self._replicas.me.node:
            return await method.call(self.peer_methods.call, request, timeout_ms)
        return await method.call(partial(self._forward, leader), request, timeout_ms)

    def _leader(self, group_id: GroupId) -> NodeId | None:
        """Return a Raft group's leader as known to the local replica, or else from the last leader announcement.

        The fallback is needed because a replica that was removed from the group gets no more messages.
        """
        leader = self._replicas.leader_of(group_id)
        if leader is not None:
            return leader[0]
        notice = self._replicas.leaders.get(group_id)
        return None if notice is None or notice.leader == self._replicas.me.node else notice.leader


def _to_proto(configuration: Configuration) -> peer_pb2.InspectGroupResponse:
    return peer_pb2.InspectGroupResponse(
        membership=membership_to_proto(configuration.membership),
        membership_index=configuration.index,
        is_settled=configuration.is_settled,
        caught_up=to_fields(configuration.caught_up),
        last_index=configuration.last_index,
        members=to_fields(tuple(configuration.match_index)),
        match_indexes=configuration.match_index.values(),
    )


def _from_proto(message: peer_pb2.InspectGroupResponse) -> Configuration:
    members = [from_message(ReplicaId, member) for member in message.members]
    return Configuration(
        membership_from_proto(message.membership),
        LogIndex(message.membership_index),
        message.is_settled,
        tuple(from_message(ReplicaId, member) for member in message.caught_up),
        dict(zip(members, map(LogIndex, message.match_indexes), strict=True)),
        LogIndex(message.last_index),
    )
