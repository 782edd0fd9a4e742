"""OffsetCommit and OffsetFetch, for members of both group protocols and for standalone consumers.

TxnOffsetCommit lets a producer commit the consumed offsets in the same transaction as its output.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from raftmq.common import rpc_methods
from raftmq.common.auth.acl_rules import Resource
from raftmq.core.consumer_groups.commands import DeleteOffsets
from raftmq.core.consumer_groups.group import ConsumerGroup
from raftmq.core.consumer_groups.types import TopicPartition
from raftmq.core.records.kafka_batch import EPOCH_MAX
from raftmq.errors import (
    GroupNotEmpty,
    LeadershipLost,
    NoLeader,
    PreconditionFailed,
    RaftmqError,
    StaleMember,
    UnknownGroup,
)
from raftmq.node.client_context import METADATA_BYTES_MAX
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.groups.classic_coordinator import ClassicGroupHandlers
from raftmq.protocols.kafka.groups.group_coordinators import (
    AuthorizedGroupName,
    GroupCoordinators,
    authorize_group_call,
)
from raftmq.protocols.kafka.produce.transactions import COMMIT_ENLISTS_FROM, build_transaction_identity
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, GroupError, coordinator_error_code
from raftmq.v1 import groups_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


GROUPS_FROM = 8
"""The first version of OffsetFetch that can name several groups."""

GOES_BACK = PreconditionFailed.reason
"""The reason with which a commit below the committed offset is rejected."""
_ELSEWHERE = (ErrorCode.NOT_COORDINATOR, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)


class OffsetHandlers:
    """Handles OffsetCommit, TxnOffsetCommit and OffsetFetch."""

    def __init__(self, coordinators: GroupCoordinators, classic: ClassicGroupHandlers) -> None:
        self._coordinators = coordinators
        self._classic_groups = classic

    async def offset_commit(
        self, request: request_types.OffsetCommit, _version: int, session: KafkaSession
    ) -> Response:
        """Commit offsets. This also works during a rebalance, because members commit before they give up partitions."""
        return await self._commit_all(groups_pb2.CommitOffsetsRequest(group=request.group_id), request, session)

    async def txn_offset_commit(
        self, request: request_types.TxnOffsetCommit, version: int, session: KafkaSession
    ) -> Response:
        """Add offsets to a transaction. They may move backwards, because a consumer rereads records after an abort."""
        enlisted = version < COMMIT_ENLISTS_FROM
        transaction = build_transaction_identity(request.transactional_id, request, enlisted=enlisted)
        commit = groups_pb2.CommitOffsetsRequest(group=request.group_id, transaction=transaction, rewind=True)
        return await self._commit_all(commit, request, session)

    async def _commit_all(
        self,
        commit: groups_pb2.CommitOffsetsRequest,
        request: request_types.OffsetCommit | request_types.TxnOffsetCommit,
        session: KafkaSession,
    ) -> Response:
        too_large: dict[tuple[str, int], ErrorCode] = {}
        to_clear: dict[str, list[int]] = {}
        for topic in request.topics or ():
            for partition in topic.partitions or ():
                if len((partition.committed_metadata or "").encode()) > METADATA_BYTES_MAX:
                    too_large[topic.name, partition.partition_index] = ErrorCode.OFFSET_METADATA_TOO_LARGE
                elif partition.committed_offset < 0:
                    to_clear.setdefault(topic.name, []).append(partition.partition_index)
                else:
                    commit.offsets.add(
                        topic=topic.name,
                        partition=partition.partition_index,
                        offset=partition.committed_offset,
                        metadata=partition.committed_metadata or "",
                        leader_epoch=max(partition.committed_leader_epoch, 0),
                    )
        codes: dict[tuple[str, int], ErrorCode] = {}
        stale = ErrorCode.ILLEGAL_GENERATION
        failure = ErrorCode.NONE
        try:
            name = authorize_group_call(rpc_methods.COMMIT_OFFSETS, commit, session)
            stale = self._check_committer(name, commit, request)
            if to_clear and not commit.HasField("transaction"):
                codes |= await self._delete_offsets(name, commit, to_clear, session)
            if commit.offsets:
                codes |= await self._commit(commit, session, stale)
        except StaleMember:
            failure = stale
        except GroupNotEmpty:
            failure = ErrorCode.UNKNOWN_MEMBER_ID  # a former member then rejoins; clients know no other code here
        except NoLeader, LeadershipLost:
            failure = ErrorCode.NOT_COORDINATOR  # after any other code, kafkajs keeps committing to this node
        except (GroupError, RaftmqError) as error:
            failure = coordinator_error_code(error)
        codes |= too_large
        return {
            "topics": [
                {
                    "name": topic.name,
                    "partitions": [
                        {
                            "partition_index": partition.partition_index,
                            "error_code": codes.get((topic.name, partition.partition_index), failure),
                        }
                        for partition in topic.partitions or ()
                    ],
                }
                for topic in request.topics or ()
            ]
        }

    async def _delete_offsets(
        self,
        name: AuthorizedGroupName,
        commit: groups_pb2.CommitOffsetsRequest,
        partitions: Mapping[str, Sequence[int]],
        session: KafkaSession,
    ) -> dict[tuple[str, int], ErrorCode]:
        """Delete the offsets of `partitions`, and return the error code of each.

        Clients commit a negative offset to say "no offset", so that the group starts at ``auto.offset.reset``. The
        deletion names the generation in which the committer was checked, and fails in any other. This can raise
        GroupError and RaftmqError.
        """
        named = [groups_pb2.OffsetToCommit(topic=topic) for topic in partitions]
        session.authorize(rpc_methods.COMMIT_OFFSETS, groups_pb2.CommitOffsetsRequest(group=name, offsets=named))
        for topic in () if commit.member_id else partitions:  # for a non-member, this is an administrative change
            of_topic = groups_pb2.TopicPartitions(topic=topic)
            session.authorize(rpc_methods.DELETE_OFFSETS, groups_pb2.DeleteOffsetsRequest(group=name, topic=of_topic))
        keys: list[TopicPartition] = []
        codes: dict[tuple[str, int], ErrorCode] = {}
        for topic, numbers in partitions.items():
            topic_record = self._coordinators.image.topics.get(topic)
            for number in numbers:
                if topic_record is not None and 0 <= number < len(topic_record.partitions):
                    keys.append(TopicPartition(topic_record.topic_id, number))
                    codes[topic, number] = ErrorCode.NONE
                else:
                    codes[topic, number] = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        group = self._coordinators.find_group(name)
        generation = 0
        if group is not None and commit.member_id:
            group.check_owns_partitions(commit.member_id, commit.member_epoch, keys)
            generation = group.generation
        with suppress(UnknownGroup):  # it has no offsets
            await self._coordinators.change(name, DeleteOffsets(tuple(keys), generation))
        return codes

    async def _commit(
        self, commit: groups_pb2.CommitOffsetsRequest, session: KafkaSession, stale: ErrorCode
    ) -> dict[tuple[str, int], ErrorCode]:
        """Commit a consumer group's offsets, and return the error code of each (topic, partition) whose offset was
        rejected.

        Without `rewind`, a non-member moves an offset backwards by resetting the group, which also overrides the
        offsets of open transactions. This can raise GroupError and RaftmqError.
        """
        refused: Sequence[groups_pb2.RefusedOffset]
        is_forwarded = bool(commit.member_id) and not commit.rewind
        try:
            refused = (await session.call(rpc_methods.COMMIT_OFFSETS, commit)).refused
            backwards = {
                (rejection.topic, rejection.partition) for rejection in refused if rejection.error.reason == GOES_BACK
            }
        except PreconditionFailed as error:
            if (commit.member_id and not is_forwarded) or error.reason != GOES_BACK:
                raise
            refused, backwards = (), {(offset.topic, offset.partition) for offset in commit.offsets}
        if backwards and is_forwarded:
            raise GroupError(ErrorCode.NOT_COORDINATOR)  # a client that really rewinds tries again at the coordinator
        resets: dict[tuple[str, int, str], list[int]] = {}
        for offset in commit.offsets if not commit.member_id else ():
            if (offset.topic, offset.partition) in backwards:
                resets.setdefault((offset.topic, offset.offset, offset.metadata), []).append(offset.partition)
        for (topic, position, metadata), partitions in resets.items():
            of_topic = groups_pb2.TopicPartitions(topic=topic, partitions=partitions)
            reset = groups_pb2.ResetOffsetsRequest(
                group=commit.group, topic=of_topic, offset=position, metadata=metadata
            )
            await session.call(rpc_methods.RESET_OFFSETS, reset)
        return {
            (rejection.topic, rejection.partition): _commit_rejection_code(rejection.error.reason, stale)
            for rejection in refused
            if commit.member_id or (rejection.topic, rejection.partition) not in backwards
        }

    def _check_committer(
        self,
        name: AuthorizedGroupName,
        commit: groups_pb2.CommitOffsetsRequest,
        request: request_types.OffsetCommit | request_types.TxnOffsetCommit,
    ) -> ErrorCode:
        """Validate the sender of an offset commit, and copy its member id and generation into `commit`. Return the
        error code to report if the member turns out to be stale.

        Raise GroupError if the sender may not commit. The coordinator's log holds the members and their generation, and
        checks them. A commit that arrives while the group has another coordinator, or none, is therefore forwarded:
        clients would pass an error on to the application. But it cannot move an offset backwards, because the client
        may have given it up, and sent newer ones to the new coordinator.
        """
        is_member = request.generation_id >= 0 or bool(request.member_id)
        is_classic = True
        is_here = True
        in_transaction = commit.HasField("transaction")
        try:
            logged_group = self._coordinators.find_group(name)
            is_classic = not (logged_group and logged_group.members)
            commit.rewind |= logged_group is None or not self._has_pending_txn_offset(
                logged_group, commit
            )  # otherwise see ``_commit``
            if in_transaction and not is_member and logged_group is not None and logged_group.classic is not None:
                # Before version 3, producers do not name the member, so owning the transaction is enough.
                commit.member_id, commit.member_epoch = (
                    min(logged_group.classic.member_ids),
                    logged_group.classic.generation,
                )
            elif is_classic:
                self._classic_groups.check_committer(name, request, is_member=is_member)
            elif not is_member:
                raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)
        except GroupError as error:
            if not (is_member and error.code in _ELSEWHERE):
                raise
            is_here = False
        if is_member:
            commit.member_id, commit.member_epoch = request.member_id, max(request.generation_id, 0)
            commit.rewind |= is_here
        return ErrorCode.ILLEGAL_GENERATION if is_classic or in_transaction else ErrorCode.STALE_MEMBER_EPOCH

    def _has_pending_txn_offset(self, group: ConsumerGroup, commit: groups_pb2.CommitOffsetsRequest) -> bool:
        """Return whether an open transaction has a pending offset in one of the partitions of `commit`."""
        names = self._coordinators.image.topic_names
        pending = {(names.get(key.topic_id), key.partition) for key in group.pending}
        return bool(pending) and any((offset.topic, offset.partition) in pending for offset in commit.offsets)

    async def offset_fetch(self, request: request_types.OffsetFetch, version: int, session: KafkaSession) -> Response:
        is_stable = request.require_stable
        if version < GROUPS_FROM:
            return await self._committed_offsets(request.group_id, request.topics, session, is_stable=is_stable)
        return {
            "groups": [
                {
                    "group_id": group.group_id,
                    **await self._committed_offsets(group.group_id, group.topics, session, is_stable=is_stable),
                }
                async for group in iterate_with_pauses(request.groups)
            ]
        }

    async def _committed_offsets(
        self,
        name: str,
        topics: Sequence[request_types.OffsetFetchTopic | request_types.OffsetFetchGroupTopic] | None,
        session: KafkaSession,
        *,
        is_stable: bool,
    ) -> Response:
        """Return the committed offsets for `topics`, or all of them if that is None.

        With `is_stable`, an offset that an open transaction is about to replace gets an error.
        """
        committed: dict[tuple[str, int], groups_pb2.CommittedOffset] = {}
        failure = ErrorCode.NONE
        wanted = {topic.name: list(topic.partition_indexes or ()) for topic in topics or ()}
        codes: dict[tuple[str, int], ErrorCode] = {}
        try:
            # The broker omits hidden topics. A consumer would take that for "no offset", and reset its position.
            for topic, numbers in wanted.items():
                if not session.may_see(Resource.TOPIC, topic):
                    codes |= {(topic, number): ErrorCode.TOPIC_AUTHORIZATION_FAILED for number in numbers}
            query = groups_pb2.FetchOffsetsRequest(group=name, despite_transactions=True)
            response = await session.call(rpc_methods.FETCH_OFFSETS, query)
            committed = {(offset.topic, offset.partition): offset for offset in response.offsets}
            for doubtful in response.in_doubt if is_stable else ():
                codes |= {(doubtful.topic, number): ErrorCode.UNSTABLE_OFFSET_COMMIT for number in doubtful.partitions}
        except UnknownGroup:
            pass  # it has yet to commit
        except RaftmqError as error:
            failure = coordinator_error_code(error)
            if failure is ErrorCode.COORDINATOR_NOT_AVAILABLE:
                # All clients retry this code silently.
                failure = ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        if topics is None:
            for topic, number in committed.keys() | codes.keys():
                wanted.setdefault(topic, []).append(number)
        return {
            "error_code": failure,
            "topics": [
                {
                    "name": topic,
                    # Before version 2, a request-level error is reported for each partition.
                    "partitions": [
                        _partition_offset_response(
                            number, committed.get((topic, number)), failure or codes.get((topic, number), failure)
                        )
                        for number in numbers
                    ],
                }
                for topic, numbers in wanted.items()
            ],
        }


def _commit_rejection_code(reason: str, stale: ErrorCode) -> ErrorCode:
    """Return the Kafka error code for a rejected offset commit, whose topic or partition is missing or no longer
    belongs to the member.
    """
    if reason == StaleMember.reason:
        return stale
    return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if reason.startswith("UNKNOWN_") else ErrorCode.INVALID_REQUEST


def _partition_offset_response(partition: int, offset: groups_pb2.CommittedOffset | None, code: ErrorCode) -> Response:
    if offset is None or code:
        return {"partition_index": partition, "metadata": "", "error_code": code}
    return {
        "partition_index": partition,
        "committed_offset": offset.offset,
        "committed_leader_epoch": min(offset.leader_epoch, EPOCH_MAX) or -1,
        "metadata": offset.metadata,
    }
