"""OffsetCommit and OffsetFetch, for members of either protocol and for consumers outside of groups.

TxnOffsetCommit is for producers, which commit what a consumer has read together with what they made of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace

from raftmq.core.metadata.features import KAFKA
from raftmq.core.records.kafka import EPOCH_MAX
from raftmq.errors import GroupNotEmpty, PreconditionFailed, RaftmqError, StaleMember, UnknownGroup
from raftmq.node.broker.groups import METADATA_BYTES_MAX
from raftmq.node.net.fairness import in_turn
from raftmq.protocols.kafka.errors import ErrorCode, GroupError, coordinator_code
from raftmq.protocols.kafka.group_coordinators import GroupCoordinators, GroupName, admitted
from raftmq.protocols.kafka.groups import GroupHandlers
from raftmq.protocols.kafka.session import Answer, Session
from raftmq.protocols.kafka.transactions import COMMIT_ENLISTS_FROM, transaction_of
from raftmq.v1 import groups_pb2

GROUPS_FROM = 8
"""From this version on, OffsetFetch asks for several groups at once."""

GOES_BACK = PreconditionFailed.reason
"""Why an offset is not committed that is below the one that is."""
_ELSEWHERE = (ErrorCode.NOT_COORDINATOR, ErrorCode.COORDINATOR_LOAD_IN_PROGRESS)


class OffsetHandlers:
    def __init__(self, coordinators: GroupCoordinators, classic: GroupHandlers) -> None:
        self._coordinators = coordinators
        self._classic = classic

    async def offset_commit(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Also while members join anew: they commit before they give partitions up."""
        return await self._commit_all(groups_pb2.CommitOffsetsRequest(group=request.group_id), request, session)

    async def txn_offset_commit(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        """The offsets count once the transaction is committed. It may go back: its consumer has read anew what an
        aborted one had read."""
        enlisted = version < COMMIT_ENLISTS_FROM
        transaction = transaction_of(request.transactional_id, request, enlisted=enlisted)
        commit = groups_pb2.CommitOffsetsRequest(group=request.group_id, transaction=transaction, rewind=True)
        return await self._commit_all(commit, request, session)

    async def _commit_all(
        self, commit: groups_pb2.CommitOffsetsRequest, request: SimpleNamespace, session: Session
    ) -> Answer:
        too_large: dict[tuple[str, int], ErrorCode] = {}
        for topic in request.topics or ():
            for partition in topic.partitions or ():
                if len((partition.committed_metadata or "").encode()) > METADATA_BYTES_MAX:
                    too_large[topic.name, partition.partition_index] = ErrorCode.OFFSET_METADATA_TOO_LARGE
                    continue
                commit.offsets.add(
                    topic=topic.name,
                    partition=partition.partition_index,
                    offset=max(partition.committed_offset, 0),
                    metadata=partition.committed_metadata or "",
                    leader_epoch=max(partition.committed_leader_epoch, 0),
                )
        codes: dict[tuple[str, int], ErrorCode] = {}
        stale = ErrorCode.ILLEGAL_GENERATION
        failure = ErrorCode.NONE
        try:
            stale = self._expect_committer(admitted("Groups.CommitOffsets", commit, session), commit, request)
            if commit.offsets:
                codes = await self._commit(commit, session, stale)
        except StaleMember:
            failure = stale
        except GroupNotEmpty:
            failure = ErrorCode.UNKNOWN_MEMBER_ID  # who was a member joins again; no client knows another code here
        except (GroupError, RaftmqError) as error:
            failure = coordinator_code(error)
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

    async def _commit(
        self, commit: groups_pb2.CommitOffsetsRequest, session: Session, stale: ErrorCode
    ) -> dict[tuple[str, int], ErrorCode]:
        """What was refused. Where a tool goes back, without being a member, it resets the group. Raises RaftmqError."""
        try:
            refused = (await session.call("Groups.CommitOffsets", commit)).refused
            backwards = {(each.topic, each.partition) for each in refused if each.error.reason == GOES_BACK}
        except PreconditionFailed as error:
            if commit.member_id or error.reason != GOES_BACK:
                raise
            refused, backwards = (), {(offset.topic, offset.partition) for offset in commit.offsets}
        resets: dict[tuple[str, int, str], list[int]] = {}
        for offset in commit.offsets if not commit.member_id else ():
            if (offset.topic, offset.partition) in backwards:
                resets.setdefault((offset.topic, offset.offset, offset.metadata), []).append(offset.partition)
        for (topic, position, metadata), partitions in resets.items():
            of_topic = groups_pb2.TopicPartitions(topic=topic, partitions=partitions)
            reset = groups_pb2.ResetOffsetsRequest(
                group=commit.group, topic=of_topic, offset=position, metadata=metadata
            )
            await session.call("Groups.ResetOffsets", reset)
        return {
            (each.topic, each.partition): _refused_code(each.error.reason, stale)
            for each in refused
            if commit.member_id or (each.topic, each.partition) not in backwards
        }

    def _expect_committer(
        self, name: GroupName, commit: groups_pb2.CommitOffsetsRequest, request: SimpleNamespace
    ) -> ErrorCode:
        """Name the member that commits, if it is one. Returns the code for a member that is behind. Raises GroupError
        where the sender may not commit.

        The members and their generation stand in the coordinators' log, which checks them. So a commit that arrives
        while the group has another coordinator, or none, goes on to it: clients would tell the program of an error.
        """
        is_member, is_classic = request.generation_id >= 0 or bool(request.member_id), True
        in_transaction = commit.HasField("transaction")
        is_logged = self._coordinators.image.cluster_version >= KAFKA
        try:
            known = self._coordinators.known(name)
            is_classic = not (known and known.members)
            if in_transaction and not is_member and known is not None and known.classic is not None:
                # Before version 3, producers do not say for whom they commit: who has the transaction may do it.
                commit.member_id, commit.member_epoch = min(known.classic.member_ids), known.classic.generation
            elif is_classic:
                self._classic.expect_committer(name, request, is_member=is_member)
            elif not is_member:
                raise GroupError(ErrorCode.UNKNOWN_MEMBER_ID)
        except GroupError as error:
            if not (is_logged and is_member and error.code in _ELSEWHERE):
                raise
        if is_member and (is_logged or not is_classic):
            commit.member_id, commit.member_epoch = request.member_id, max(request.generation_id, 0)
            commit.rewind = True
        return ErrorCode.ILLEGAL_GENERATION if is_classic or in_transaction else ErrorCode.STALE_MEMBER_EPOCH

    async def offset_fetch(self, request: SimpleNamespace, version: int, session: Session) -> Answer:
        is_stable = request.require_stable
        if version < GROUPS_FROM:
            return await self._committed(request.group_id, request.topics, session, is_stable=is_stable)
        return {
            "groups": [
                {
                    "group_id": group.group_id,
                    **await self._committed(group.group_id, group.topics, session, is_stable=is_stable),
                }
                async for group in in_turn(request.groups)
            ]
        }

    async def _committed(
        self, name: str, topics: Sequence[SimpleNamespace] | None, session: Session, *, is_stable: bool
    ) -> Answer:
        """`topics` None: everything that the group has committed. `is_stable`: nothing that an open transaction is
        about to replace."""
        found: dict[tuple[str, int], groups_pb2.CommittedOffset] = {}
        failure = ErrorCode.NONE
        wanted = {topic.name: topic.partition_indexes or [] for topic in topics or ()}
        codes: dict[tuple[str, int], ErrorCode] = {}
        try:
            # Of these the answer has nothing. A consumer that took that for no offset would read from somewhere else.
            for topic, numbers in wanted.items():
                if not session.sees(topic):
                    codes |= {(topic, number): ErrorCode.TOPIC_AUTHORIZATION_FAILED for number in numbers}
            ask = groups_pb2.FetchOffsetsRequest(group=name, despite_transactions=True)
            answer = await session.call("Groups.FetchOffsets", ask)
            found = {(offset.topic, offset.partition): offset for offset in answer.offsets}
            for doubtful in answer.in_doubt if is_stable else ():
                codes |= {(doubtful.topic, number): ErrorCode.UNSTABLE_OFFSET_COMMIT for number in doubtful.partitions}
        except UnknownGroup:
            pass  # it has yet to commit
        except RaftmqError as error:
            failure = coordinator_code(error)
            if failure is ErrorCode.COORDINATOR_NOT_AVAILABLE:
                # This one is tried again by all clients, without telling the program.
                failure = ErrorCode.COORDINATOR_LOAD_IN_PROGRESS
        if topics is None:
            for topic, number in found.keys() | codes.keys():
                wanted.setdefault(topic, []).append(number)
        return {
            "error_code": failure,
            "topics": [
                {
                    "name": topic,
                    # In versions before 2, an error of the whole request stands at each partition.
                    "partitions": [
                        _partition(number, found.get((topic, number)), failure or codes.get((topic, number), failure))
                        for number in numbers
                    ],
                }
                for topic, numbers in wanted.items()
            ],
        }


def _refused_code(reason: str, stale: ErrorCode) -> ErrorCode:
    """Of an offset that could not be committed: its topic or partition is not there, or the member has lost it."""
    if reason == StaleMember.reason:
        return stale
    return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if reason.startswith("UNKNOWN_") else ErrorCode.INVALID_REQUEST


def _partition(partition: int, offset: groups_pb2.CommittedOffset | None, code: ErrorCode) -> Answer:
    if offset is None or code:
        return {"partition_index": partition, "metadata": "", "error_code": code}
    return {
        "partition_index": partition,
        "committed_offset": offset.offset,
        "committed_leader_epoch": min(offset.leader_epoch, EPOCH_MAX) or -1,
        "metadata": offset.metadata,
    }
