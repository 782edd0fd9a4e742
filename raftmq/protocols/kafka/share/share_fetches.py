"""ShareFetch and ShareAcknowledge, which a share consumer sends to the leaders of its partitions.

All calls into the queue groups are authorized as the client's. A request is charged to its quotas once, however many
calls it takes. It waits for them after it has acknowledged and before it acquires, so that no lock expires meanwhile.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from copy import copy
from typing import TYPE_CHECKING, Any
from uuid import UUID

from raftmq.common import rpc_methods
from raftmq.common.ids import Term
from raftmq.core.metadata import queue_groups
from raftmq.core.metadata.share_groups import share_group
from raftmq.errors import QuotaExceeded, RaftmqError
from raftmq.node.client_context import BYTES_MAX, NodeAccess, share_member_worker_name
from raftmq.protocols.kafka.groups.group_coordinators import authorize_membership
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.share import share_configs
from raftmq.protocols.kafka.share.share_acknowledgements import (
    AcknowledgementBatch,
    AcknowledgeType,
    acknowledge,
    offsets_by_type,
)
from raftmq.protocols.kafka.share.share_acquisition import (
    Acquisition,
    SharePartitionSource,
    encode,
    first_at_delivery_limit,
)
from raftmq.protocols.kafka.share.share_members import check_member_id
from raftmq.protocols.kafka.share.share_sessions import (
    CLOSE,
    OPEN,
    PARTITIONS_MAX,
    AcquiredRecords,
    SharePartition,
    ShareSession,
    ShareSessions,
)
from raftmq.protocols.kafka.share.share_store import check_name
from raftmq.protocols.kafka.wire.errors import (
    ErrorCode,
    GroupError,
    share_group_error_fields,
    share_partition_error_fields,
)
from raftmq.v1 import queue_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types

    _Request = request_types.ShareFetch | request_types.ShareAcknowledge


WAIT_MS_MAX = 30_000
IDLE_MS = 100
"""How long a fetch waits if it can ask no partition, so that the client does not spin."""
ACQUIRE_MODES = (0, 1)
"""``batch_optimized`` and ``record_limit``. Both obey the limit on records exactly."""

_Acknowledgements = dict[SharePartition, Sequence[AcknowledgementBatch]]
_Results = defaultdict[SharePartition, dict[str, Any]]
"""The fields of each partition in a response."""


class ShareFetchHandlers:
    def __init__(self, node: NodeAccess, sessions: ShareSessions) -> None:
        self._node = node
        self._sessions = sessions

    async def acknowledge(
        self, request: request_types.ShareAcknowledge, _version: int, session: KafkaSession
    ) -> Response:
        try:
            if request.share_session_epoch == OPEN:
                raise GroupError(ErrorCode.INVALID_SHARE_SESSION_EPOCH, "only ShareFetch can open a share session")
            share = self._open_or_resume_session(request, session)
        except (GroupError, RaftmqError) as error:
            return share_group_error_fields(error)
        results: _Results = defaultdict(dict)
        await self._start_acknowledgements(share, request, _without_quotas(session), results, "")
        if session.is_subject_to_quota:
            with suppress(QuotaExceeded):  # the acknowledgements have taken effect
                await session.charge_request(rpc_methods.ACK, 0)
        return await self._respond(share, request, results)

    async def fetch(self, request: request_types.ShareFetch, _version: int, session: KafkaSession) -> Response:
        try:
            _validate_share_fetch(request)
            share = self._open_or_resume_session(request, session)
            self._update_session_partitions(share, request)
        except (GroupError, RaftmqError) as error:
            return share_group_error_fields(error)
        results: _Results = defaultdict(dict)
        calls = _without_quotas(session)
        is_metered = session.is_subject_to_quota
        acknowledging = self._start_acknowledgements(share, request, calls, results, "acknowledge_")
        if request.max_wait_ms <= 0 or not _has_only_accept_acks(
            request
        ):  # otherwise they share a log entry with the lease
            await acknowledging
        max_bytes = min(max(request.max_bytes, 1), BYTES_MAX)
        if is_metered:
            max_bytes = int(min(max_bytes, await session.read_allowance(rpc_methods.RECEIVE)))
        if request.share_session_epoch != CLOSE and request.max_records > 0 and max_bytes:
            size = await self._acquire_records(share, request, calls, results, max_bytes)
            if is_metered:
                session.charge_response(rpc_methods.RECEIVE, size)
        await acknowledging
        return await self._respond(share, request, results)

    # -- sessions ----------------------------------------------------------------------------------------------------

    def _open_or_resume_session(self, request: _Request, session: KafkaSession) -> ShareSession:
        check_name(request.group_id or "")
        check_member_id(request.member_id)
        group = authorize_membership(request.group_id or "", session)
        member_id = request.member_id or ""
        if request.share_session_epoch != OPEN:
            return self._sessions.resume(group, member_id, request.share_session_epoch, session)
        if _acks_by_partition(request):
            raise GroupError(ErrorCode.INVALID_REQUEST, "the first request of a share session cannot acknowledge")
        return self._sessions.open(group, member_id, session)

    def _update_session_partitions(self, share: ShareSession, request: request_types.ShareFetch) -> None:
        for topic in request.topics or ():
            for partition in topic.partitions or ():
                share.partitions[SharePartition(topic.topic_id.int, partition.partition_index)] = None
        for forgotten in request.forgotten_topics_data or ():
            for number in forgotten.partitions or ():
                share.partitions.pop(SharePartition(forgotten.topic_id.int, number), None)
        if len(share.partitions) > PARTITIONS_MAX:
            self._sessions.close(share)
            raise GroupError(ErrorCode.INVALID_REQUEST, f"a share session can have at most {PARTITIONS_MAX} partitions")

    async def _respond(self, share: ShareSession, request: _Request, results: _Results) -> Response:
        if request.share_session_epoch == CLOSE and (releases := self._sessions.close(share)):
            await asyncio.wait(releases)
        self._sessions.charge_memory(share)
        topics: dict[int, list[Response]] = {}
        for key, fields in results.items():
            topics.setdefault(key.topic_id, []).append({"partition_index": key.number, **fields})
        image = self._node.cluster.image
        group_records = [queue_groups.find(image, topic_id, share.group) for topic_id in topics]
        configured = share_configs.config_or_default(share_group(image, share.group), share_configs.LOCK_DURATION)
        return {
            "acquisition_lock_timeout_ms": min(
                (group.settings.lease_ms for group in group_records if group), default=int(configured)
            ),
            "responses": [{"topic_id": UUID(int=at), "partitions": partitions} for at, partitions in topics.items()],
        }

    def _resolve_partition(
        self, share: ShareSession, key: SharePartition, session: KafkaSession
    ) -> SharePartitionSource:
        """Look up a partition of a request. Raise GroupError unless the client can consume it on this node."""
        image = self._node.cluster.image
        topic = image.topic_by_id(key.topic_id)
        if topic is None:
            raise GroupError(ErrorCode.UNKNOWN_TOPIC_ID)
        if session.node.has_access_checks:
            request = queue_pb2.ReceiveRequest(topic=topic.name, group=share.group)
            if not session.may(rpc_methods.RECEIVE, request):
                raise GroupError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)
        if not 0 <= key.number < len(topic.partitions):
            raise GroupError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
        raft_group = topic.partitions[key.number].group
        if self._node.leadership.led_term(raft_group) is None:
            raise GroupError(ErrorCode.NOT_LEADER_OR_FOLLOWER)
        if (queue_group := queue_groups.find(image, topic.topic_id, share.group)) is None:
            raise GroupError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "no member of the group has subscribed to the topic")
        return SharePartitionSource(key, topic, raft_group, queue_group)

    # -- acknowledging -----------------------------------------------------------------------------------------------

    def _start_acknowledgements(
        self, share: ShareSession, request: _Request, session: KafkaSession, results: _Results, prefix: str
    ) -> Awaitable[object]:
        """Start to apply the acknowledgements of a request. `prefix` precedes the names of their fields in `results`.

        Their tokens leave the session at once, because the same request may acquire a released record again.
        """

        def fail(key: SharePartition, error: GroupError | RaftmqError) -> None:
            results[key].update({prefix + name: value for name, value in share_partition_error_fields(error).items()})

        async def apply(source: SharePartitionSource, term: Term, kind: int, tokens: dict[int, bytes]) -> None:
            is_kept = kind == AcknowledgeType.RENEW
            try:
                await acknowledge(session, source.topic.name, source.queue_group, term, kind, tokens.values())
            except GroupError as error:
                fail(source.key, error)
            except RaftmqError as error:
                fail(source.key, error)
                is_kept = True  # for a retry
            if is_kept:
                self._track_acquired(share, source, term, tokens, source.queue_group.settings.lease_ms)

        calls = []
        for key, batches in _acks_by_partition(request).items():
            results.setdefault(key, {})
            try:
                source = self._resolve_partition(share, key, session)
                acquired = share.acquired.get(key) or _empty_acquired_records(source, Term(0))
                by_type = offsets_by_type(batches, acquired.tokens, may_renew=request.is_renew_ack)
                for kind, offsets in by_type.items():
                    calls.append(apply(source, acquired.term, kind, acquired.take(offsets)))
            except GroupError as error:
                fail(key, error)
        return asyncio.gather(*calls)

    # -- acquiring ---------------------------------------------------------------------------------------------------

    async def _acquire_records(
        self,
        share: ShareSession,
        request: request_types.ShareFetch,
        session: KafkaSession,
        results: _Results,
        size: int,
    ) -> int:
        """Lease up to `size` bytes of records and add them to `results`. Return their size in bytes."""
        sources = []
        for key in share.partitions:
            try:
                sources.append(self._resolve_partition(share, key, session))
            except GroupError as error:
                results[key].update(share_partition_error_fields(error))
        share.turn += 1
        first = share.turn % max(1, len(sources))
        room = self._sessions.acquirable_count(share, 1 if share.expects_last_attempt else request.max_records)
        wait_ms = min(max(request.max_wait_ms, 0), WAIT_MS_MAX)
        acquisition = Acquisition(session, self._node.queues, share_member_worker_name(share.member_id))
        try:
            if room > 0:
                await acquisition.run(sources[first:] + sources[:first], room, size, wait_ms)
        except BaseException:
            for source, response in acquisition.received:
                self._release_messages(share, source, response.messages)
            raise
        for key, failure in acquisition.errors.items():
            results[key].update(share_partition_error_fields(failure))
        if room <= 0 or len(acquisition.errors) == len(sources):
            await asyncio.sleep(min(wait_ms, IDLE_MS) / 1000)
        return self._deliver(share, acquisition, room, size, results)

    def _deliver(self, share: ShareSession, acquisition: Acquisition, room: int, size: int, results: _Results) -> int:
        """Add leased records to the session and to `results`, and release the surplus. Return the size in bytes.

        A record is delivered alone on its last attempt. If it crashes its consumer, it then takes no others with it.
        """
        leased = [(source, response, response.messages[:]) for source, response in acquisition.received]
        alone = next(filter(None, (first_at_delivery_limit(source, messages) for source, _, messages in leased)), None)
        share.expects_last_attempt = alone is not None
        sent = 0
        for source, response, messages in leased:
            if alone is None:
                count = room if sent < size else 0
                kept = messages[:count]
                surplus = messages[count:]
            else:
                kept = [message for message in messages if message is alone]
                surplus = [message for message in messages if message is not alone]
            self._release_messages(share, source, surplus)
            if kept:
                by_offset = {message.offset: message for message in kept}
                tokens = {offset: message.token for offset, message in by_offset.items()}
                term = Term(response.header.leader_epoch)  # this node may have been elected again during the wait
                self._track_acquired(share, source, term, tokens, response.lease.ToMilliseconds())
                fields = encode(source, by_offset, term)
                results[source.key].update(fields)
                room = room - len(kept)
                sent = sent + sum(map(len, fields["records"]))
        return sent

    def _track_acquired(
        self, share: ShareSession, source: SharePartitionSource, term: Term, tokens: dict[int, bytes], lease_ms: int
    ) -> None:
        self._sessions.add_acquired(share, source.key, _empty_acquired_records(source, term), tokens, lease_ms)

    def _release_messages(
        self, share: ShareSession, source: SharePartitionSource, messages: Sequence[queue_pb2.QueueMessage]
    ) -> None:
        if messages:
            tokens = [message.token for message in messages]
            self._sessions.release(share, source.topic.name, source.queue_group, tokens, undelivered=True)


def _empty_acquired_records(source: SharePartitionSource, term: Term) -> AcquiredRecords:
    return AcquiredRecords(source.topic.name, source.raft_group, source.queue_group, term)


def _validate_share_fetch(request: request_types.ShareFetch) -> None:
    if request.share_acquire_mode not in ACQUIRE_MODES:
        raise GroupError(ErrorCode.INVALID_REQUEST, f"share acquire mode {request.share_acquire_mode} is not supported")
    if request.is_renew_ack and any((request.max_wait_ms, request.min_bytes, request.max_bytes, request.max_records)):
        raise GroupError(ErrorCode.INVALID_REQUEST, "a request that renews locks must not fetch: its limits must be 0")


def _acks_by_partition(request: _Request) -> _Acknowledgements:
    return {
        SharePartition(topic.topic_id.int, partition.partition_index): partition.acknowledgement_batches
        for topic in request.topics or ()
        for partition in topic.partitions or ()
        if partition.acknowledgement_batches
    }


def _has_only_accept_acks(request: _Request) -> bool:
    batches = (batch for batches in _acks_by_partition(request).values() for batch in batches)
    return all(set(batch.acknowledge_types or ()) == {AcknowledgeType.ACCEPT} for batch in batches)


def _without_quotas(session: KafkaSession) -> KafkaSession:
    """Return the client's context without its quotas, which the caller applies itself."""
    if not session.is_subject_to_quota:
        return session
    unmetered = copy(session)
    unmetered.has_quota = False
    return unmetered
