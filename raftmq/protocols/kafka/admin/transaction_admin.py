"""Kafka admin requests that inspect producers and transactions, and abort hanging transactions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import structlog

from raftmq.common import rpc_methods
from raftmq.common.ids import ProducerId
from raftmq.common.name_patterns import TopicPattern
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC
from raftmq.core.records.kafka_batch import SEQUENCES
from raftmq.errors import InvalidArgument, RaftmqError, UnknownTransaction
from raftmq.node.client_context import NodeAccess, TransactionEnd
from raftmq.node.scheduling.scheduler import iterate_with_pauses
from raftmq.protocols.kafka.admin.topics import topic_error_code
from raftmq.protocols.kafka.each_partition import map_partitions
from raftmq.protocols.kafka.session import KafkaSession, Response
from raftmq.protocols.kafka.wire.errors import ErrorCode, code_of, transaction_error_code
from raftmq.v1 import broker_pb2, transactions_pb2

if TYPE_CHECKING:
    from raftmq.protocols.kafka.wire import request_types


_log = structlog.get_logger(__name__)

STATES = {
    "Empty": transactions_pb2.TRANSACTION_STATE_EMPTY,
    "Ongoing": transactions_pb2.TRANSACTION_STATE_OPEN,
    "PrepareCommit": transactions_pb2.TRANSACTION_STATE_COMMITTING,
    "PrepareAbort": transactions_pb2.TRANSACTION_STATE_ABORTING,
    "CompleteCommit": transactions_pb2.TRANSACTION_STATE_COMMITTED,
    "CompleteAbort": transactions_pb2.TRANSACTION_STATE_ABORTED,
}
"""The transaction states, by Kafka's names."""
_NAMES = {state: name for name, state in STATES.items()}
OPEN = transactions_pb2.TRANSACTION_STATE_OPEN
ENDING = (transactions_pb2.TRANSACTION_STATE_COMMITTING, transactions_pb2.TRANSACTION_STATE_ABORTING)
PAGE = 10_000
"""The number of producers fetched per call."""
END_WITHIN_MS = 5_000


class TransactionAdminHandlers:
    """Handles DescribeProducers, ListTransactions, DescribeTransactions and WriteTxnMarkers."""

    def __init__(self, node: NodeAccess) -> None:
        self._node = node

    # -- inspecting --------------------------------------------------------------------------------------------------

    async def describe_producers(
        self, request: request_types.DescribeProducers, _version: int, session: KafkaSession
    ) -> Response:
        async def describe(topic: str, index: int) -> Response:
            try:
                producers = [producer async for producer in _list_producer_states(session, topic, index)]
            except RaftmqError as error:
                return {"partition_index": index, "error_code": topic_error_code(error), "error_message": error.message}
            return {"partition_index": index, "active_producers": producers}

        return {"topics": await map_partitions(request.topics, "partition_indexes", describe)}

    async def list_transactions(
        self, request: request_types.ListTransactions, _version: int, session: KafkaSession
    ) -> Response:
        """List the transactions that this node coordinates. Tools query every node."""
        unknown = [name for name in request.state_filters or () if name not in STATES]
        wanted = [STATES[name] for name in request.state_filters or () if name in STATES]
        listings: list[transactions_pb2.TransactionListing] = []
        try:
            session.authorize(rpc_methods.LIST_TRANSACTIONS, transactions_pb2.ListTransactionsRequest())
            for number in self._coordinated_partitions() if wanted or not unknown else ():
                query = transactions_pb2.ListTransactionsRequest(coordinator=number, states=wanted)
                listings += (await session.call(rpc_methods.LIST_TRANSACTIONS, query)).transactions
            listings = await _filter_transactions(listings, request)
        except InvalidArgument:
            return {"error_code": ErrorCode.INVALID_REGULAR_EXPRESSION}
        except RaftmqError as error:
            code = transaction_error_code(error)
            # Tools retry this code.
            is_passing = code in (ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.CONCURRENT_TRANSACTIONS)
            return {"error_code": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS if is_passing else code}
        return {
            "unknown_state_filters": unknown,
            "transaction_states": [
                {
                    "transactional_id": listing.id,
                    "producer_id": listing.producer_id,
                    "transaction_state": _NAMES[listing.state],
                }
                for listing in listings
            ],
        }

    def _coordinated_partitions(self) -> Iterator[int]:
        """Yield the partitions of the internal transactions topic that this node leads."""
        topic = self._node.cluster.image.topics.get(TRANSACTIONS_TOPIC)
        for partition in () if topic is None else topic.partitions:
            if self._node.leadership.leads(partition.group):
                yield partition.partition

    async def describe_transactions(
        self, request: request_types.DescribeTransactions, _version: int, session: KafkaSession
    ) -> Response:
        states: list[Response] = []
        async for name in iterate_with_pauses(request.transactional_ids):
            query = transactions_pb2.DescribeTransactionRequest(id=name)
            try:
                state = _describe_transaction(await session.call(rpc_methods.DESCRIBE_TRANSACTION, query))
            except UnknownTransaction:
                state = {"error_code": ErrorCode.TRANSACTIONAL_ID_NOT_FOUND}
            except RaftmqError as error:
                state = {"error_code": transaction_error_code(error)}
            states.append({"transactional_id": name, **state})
        return {"transaction_states": states}

    # -- aborting ----------------------------------------------------------------------------------------------------

    async def write_txn_markers(
        self, request: request_types.WriteTxnMarkers, _version: int, session: KafkaSession
    ) -> Response:
        """Abort transactions that an operator has found hanging in a partition."""
        return {
            "markers": [
                {"producer_id": marker.producer_id, "topics": await self._abort_hanging_transaction(marker, session)}
                async for marker in iterate_with_pauses(request.markers)
            ]
        }

    async def _abort_hanging_transaction(
        self, marker: request_types.WriteTxnMarkersMarker, session: KafkaSession
    ) -> list[Response]:
        code = await _abort_through_coordinator(marker, session)

        async def end(topic: str, index: int) -> Response:
            ended = await self._abort_in_partition(marker, topic, index, session) if code is None else code
            return {"partition_index": index, "error_code": ended}

        return await map_partitions(marker.topics, "partition_indexes", end)

    async def _abort_in_partition(
        self, marker: request_types.WriteTxnMarkersMarker, topic: str, index: int, session: KafkaSession
    ) -> ErrorCode:
        """Abort a transaction directly in a partition, without going through its coordinator.

        This is for a transaction that its coordinator has forgotten after data loss, and would never end.
        """
        try:
            async for producer in _list_producer_states(session, topic, index, marker.producer_id):
                if "current_txn_start_offset" not in producer:
                    continue
                if producer["producer_epoch"] != marker.producer_epoch:
                    return ErrorCode.INVALID_PRODUCER_EPOCH
                group = self._node.partition(self._node.topic(topic), index).group
                end = TransactionEnd(
                    ProducerId(marker.producer_id), marker.producer_epoch, False, max(marker.coordinator_epoch, 0)
                )
                _log.warning("hanging transaction aborted", topic=topic, partition=index, producer=end.producer_id)
                abort = self._node.partitions.end_transaction(group, end, END_WITHIN_MS)
                await session.with_audit(
                    rpc_methods.ABORT_TRANSACTION, transactions_pb2.AbortTransactionRequest(), abort
                )
        except RaftmqError as error:
            return topic_error_code(error)
        return ErrorCode.NONE


async def _abort_through_coordinator(
    marker: request_types.WriteTxnMarkersMarker, session: KafkaSession
) -> ErrorCode | None:
    """Abort the transaction that a WriteTxnMarkers entry names, by asking its coordinator, and return the error code.
    Return None if no coordinator has that transaction open.
    """
    try:
        session.authorize(rpc_methods.ABORT_TRANSACTION, transactions_pb2.AbortTransactionRequest())
        if marker.transaction_result:
            raise InvalidArgument("WriteTxnMarkers can only abort a transaction; only its coordinator can commit it")
        query = transactions_pb2.ListTransactionsRequest(states=[OPEN, *ENDING])
        for listing in (await session.call(rpc_methods.LIST_TRANSACTIONS, query)).transactions:
            if listing.producer_id != marker.producer_id:
                continue
            if listing.state in ENDING:
                return ErrorCode.CONCURRENT_TRANSACTIONS  # it is decided, and the marker is on its way
            if listing.producer_epoch == marker.producer_epoch:
                abort = transactions_pb2.AbortTransactionRequest(id=listing.id)
                await session.call(rpc_methods.ABORT_TRANSACTION, abort)
                return ErrorCode.NONE
    except RaftmqError as error:
        return code_of(error)
    return None


async def _list_producer_states(
    session: KafkaSession, topic: str, index: int, only: int = 0
) -> AsyncIterator[dict[str, Any]]:
    """Yield the producer states of a partition, or only that of one producer. This can raise RaftmqError."""
    query = broker_pb2.DescribeProducersRequest(topic=topic, partitions=[index], producer_id=only, page_size=PAGE)
    while True:
        response = await session.call(rpc_methods.DESCRIBE_PRODUCERS, query)
        for producer in response.partitions[0].producers if response.partitions else ():
            yield _producer(producer)
        if not response.HasField("next"):
            return
        query.after.CopyFrom(response.next)


def _producer(info: broker_pb2.ProducerInfo) -> dict[str, Any]:
    fields: dict[str, Any] = {"producer_id": info.producer_id, "producer_epoch": info.producer_epoch}
    if info.HasField("last_appended"):
        fields["last_sequence"] = info.last_sequence % SEQUENCES
        fields["last_timestamp"] = info.last_appended.ToMilliseconds()
    if info.HasField("transaction_first_offset"):
        fields["current_txn_start_offset"] = info.transaction_first_offset
    return fields


def _describe_transaction(response: transactions_pb2.DescribeTransactionResponse) -> dict[str, Any]:
    listing = response.transaction
    topics: dict[str, list[int]] = {}
    for partition in response.partitions:
        topics.setdefault(partition.topic, []).append(partition.partition)
    state = {
        "transaction_state": _NAMES[listing.state],
        "transaction_timeout_ms": response.timeout.ToMilliseconds(),
        "producer_id": listing.producer_id,
        "producer_epoch": listing.producer_epoch,
        "topics": [{"topic": name, "partitions": numbers} for name, numbers in topics.items()],
    }
    return state | (
        {"transaction_start_time_ms": response.started_at.ToMilliseconds()} if listing.state == OPEN else {}
    )


async def _filter_transactions(
    listings: Sequence[transactions_pb2.TransactionListing], request: request_types.ListTransactions
) -> list[transactions_pb2.TransactionListing]:
    """Filter transactions by the producer ids, duration and id pattern of a ListTransactions request.

    Raise InvalidArgument if the pattern is invalid.
    """
    pattern = None
    if request.transactional_id_pattern:
        try:
            pattern = TopicPattern(
                request.transactional_id_pattern, frozenset("".join(listing.id for listing in listings))
            )
        except ValueError as error:
            raise InvalidArgument(str(error), field="pattern") from None
    producers = set(request.producer_id_filters or ())
    return [
        listing
        async for listing in iterate_with_pauses(listings)
        if (not producers or listing.producer_id in producers)
        and (request.duration_filter < 0 or listing.open_for.ToMilliseconds() > request.duration_filter)
        and (pattern is None or pattern.matches(listing.id))
    ]
