"""What Kafka's tools ask about producers and transactions, and how operators end one that hangs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import structlog

from raftmq.common.ids import ProducerId
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC
from raftmq.core.records.kafka import SEQUENCES
from raftmq.errors import InvalidArgument, RaftmqError, UnknownTransaction
from raftmq.node.broker.view import MetadataView
from raftmq.node.net.fairness import in_turn
from raftmq.node.replica.leader.transactions import TransactionEnd
from raftmq.protocols.kafka.errors import ErrorCode, code_of, transaction_code
from raftmq.protocols.kafka.records import each_partition
from raftmq.protocols.kafka.session import Answer, Session
from raftmq.protocols.kafka.topic_patterns import TopicPattern
from raftmq.protocols.kafka.topics import topic_code
from raftmq.v1 import broker_pb2, transactions_pb2

_log = structlog.get_logger(__name__)

STATES = {
    "Empty": transactions_pb2.TRANSACTION_STATE_EMPTY,
    "Ongoing": transactions_pb2.TRANSACTION_STATE_OPEN,
    "PrepareCommit": transactions_pb2.TRANSACTION_STATE_COMMITTING,
    "PrepareAbort": transactions_pb2.TRANSACTION_STATE_ABORTING,
    "CompleteCommit": transactions_pb2.TRANSACTION_STATE_COMMITTED,
    "CompleteAbort": transactions_pb2.TRANSACTION_STATE_ABORTED,
}
"""By Kafka's names."""
_NAMES = {state: name for name, state in STATES.items()}
OPEN = transactions_pb2.TRANSACTION_STATE_OPEN
ENDING = (transactions_pb2.TRANSACTION_STATE_COMMITTING, transactions_pb2.TRANSACTION_STATE_ABORTING)
PAGE = 10_000
"""Producers that are asked for at once."""
END_WITHIN_MS = 5_000


class TransactionToolHandlers:
    """`view`: what this node knows of topics."""

    def __init__(self, view: MetadataView) -> None:
        self._view = view

    # -- looking -----------------------------------------------------------------------------------------------------

    async def describe_producers(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        async def describe(topic: str, index: int) -> Answer:
            try:
                found = [producer async for producer in _producers(session, topic, index)]
            except RaftmqError as error:
                return {"partition_index": index, "error_code": topic_code(error), "error_message": error.message}
            return {"partition_index": index, "active_producers": found}

        return {"topics": await each_partition(request.topics, "partition_indexes", describe)}

    async def list_transactions(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Those that this node coordinates: tools ask every node."""
        unknown = [name for name in request.state_filters or () if name not in STATES]
        wanted = [STATES[name] for name in request.state_filters or () if name in STATES]
        found: list[transactions_pb2.TransactionListing] = []
        try:
            session.expect_allowed("Transactions.ListTransactions", transactions_pb2.ListTransactionsRequest())
            for number in self._coordinated() if wanted or not unknown else ():
                ask = transactions_pb2.ListTransactionsRequest(coordinator=number, states=wanted)
                found += (await session.call("Transactions.ListTransactions", ask)).transactions
            found = await _chosen(found, request)
        except InvalidArgument:
            return {"error_code": ErrorCode.INVALID_REGULAR_EXPRESSION}
        except RaftmqError as error:
            code = transaction_code(error)
            # This one is tried again by tools.
            is_passing = code in (ErrorCode.COORDINATOR_NOT_AVAILABLE, ErrorCode.CONCURRENT_TRANSACTIONS)
            return {"error_code": ErrorCode.COORDINATOR_LOAD_IN_PROGRESS if is_passing else code}
        return {
            "unknown_state_filters": unknown,
            "transaction_states": [
                {"transactional_id": one.id, "producer_id": one.producer_id, "transaction_state": _NAMES[one.state]}
                for one in found
            ],
        }

    def _coordinated(self) -> Iterator[int]:
        """The partitions of the internal topic that this node leads."""
        topic = self._view.controller.image.topics.get(TRANSACTIONS_TOPIC)
        for partition in () if topic is None else topic.partitions:
            if self._view.local_partitions.leads(partition.group):
                yield partition.partition

    async def describe_transactions(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        states: list[Answer] = []
        async for name in in_turn(request.transactional_ids):
            ask = transactions_pb2.DescribeTransactionRequest(id=name)
            try:
                state = _described(await session.call("Transactions.DescribeTransaction", ask))
            except UnknownTransaction:
                state = {"error_code": ErrorCode.TRANSACTIONAL_ID_NOT_FOUND}
            except RaftmqError as error:
                state = {"error_code": transaction_code(error)}
            states.append({"transactional_id": name, **state})
        return {"transaction_states": states}

    # -- ending ------------------------------------------------------------------------------------------------------

    async def write_txn_markers(self, request: SimpleNamespace, _version: int, session: Session) -> Answer:
        """Abort what operators have found to hang in a partition."""
        return {
            "markers": [
                {"producer_id": marker.producer_id, "topics": await self._abort(marker, session)}
                async for marker in in_turn(request.markers)
            ]
        }

    async def _abort(self, marker: SimpleNamespace, session: Session) -> list[Answer]:
        code = await _abort_known(marker, session)

        async def end(topic: str, index: int) -> Answer:
            ended = await self._end_here(marker, topic, index, session) if code is None else code
            return {"partition_index": index, "error_code": ended}

        return await each_partition(marker.topics, "partition_indexes", end)

    async def _end_here(self, marker: SimpleNamespace, topic: str, index: int, session: Session) -> ErrorCode:
        """As after a loss of data: no coordinator knows of the transaction any more, and none would ever end it."""
        try:
            async for producer in _producers(session, topic, index, marker.producer_id):
                if "current_txn_start_offset" not in producer:
                    continue
                if producer["producer_epoch"] != marker.producer_epoch:
                    return ErrorCode.INVALID_PRODUCER_EPOCH
                group = self._view.partition(self._view.topic(topic), index).group
                end = TransactionEnd(
                    ProducerId(marker.producer_id), marker.producer_epoch, False, max(marker.coordinator_epoch, 0)
                )
                _log.warning("hanging transaction aborted", topic=topic, partition=index, producer=end.producer_id)
                await self._view.local_partitions.end_transaction(group, end, END_WITHIN_MS)
        except RaftmqError as error:
            return topic_code(error)
        return ErrorCode.NONE


async def _abort_known(marker: SimpleNamespace, session: Session) -> ErrorCode | None:
    """Have a transaction aborted by its coordinator, which tells all of its partitions. None: nothing is open there."""
    try:
        session.expect_allowed("Transactions.AbortTransaction", transactions_pb2.AbortTransactionRequest())
        if marker.transaction_result:
            raise InvalidArgument("only coordinators commit transactions")
        ask = transactions_pb2.ListTransactionsRequest(states=[OPEN, *ENDING])
        for known in (await session.call("Transactions.ListTransactions", ask)).transactions:
            if known.producer_id != marker.producer_id:
                continue
            if known.state in ENDING:
                return ErrorCode.CONCURRENT_TRANSACTIONS  # it was decided, and the partition is about to hear of it
            if known.producer_epoch == marker.producer_epoch:
                abort = transactions_pb2.AbortTransactionRequest(id=known.id)
                await session.call("Transactions.AbortTransaction", abort)
                return ErrorCode.NONE
    except RaftmqError as error:
        return code_of(error)
    return None


async def _producers(session: Session, topic: str, index: int, only: int = 0) -> AsyncIterator[dict[str, Any]]:
    """What a partition remembers of its producers, or of one of them. Raises RaftmqError."""
    ask = broker_pb2.DescribeProducersRequest(topic=topic, partitions=[index], producer_id=only, page_size=PAGE)
    while True:
        answer = await session.call("Broker.DescribeProducers", ask)
        for producer in answer.partitions[0].producers if answer.partitions else ():
            yield _producer(producer)
        if not answer.HasField("next"):
            return
        ask.after.CopyFrom(answer.next)


def _producer(known: broker_pb2.ProducerInfo) -> dict[str, Any]:
    found: dict[str, Any] = {"producer_id": known.producer_id, "producer_epoch": known.producer_epoch}
    if known.HasField("last_appended"):
        found["last_sequence"] = known.last_sequence % SEQUENCES
        found["last_timestamp"] = known.last_appended.ToMilliseconds()
    if known.HasField("transaction_first_offset"):
        found["current_txn_start_offset"] = known.transaction_first_offset
    return found


def _described(found: transactions_pb2.DescribeTransactionResponse) -> dict[str, Any]:
    known = found.transaction
    topics: dict[str, list[int]] = {}
    for partition in found.partitions:
        topics.setdefault(partition.topic, []).append(partition.partition)
    state = {
        "transaction_state": _NAMES[known.state],
        "transaction_timeout_ms": found.timeout.ToMilliseconds(),
        "producer_id": known.producer_id,
        "producer_epoch": known.producer_epoch,
        "topics": [{"topic": name, "partitions": numbers} for name, numbers in topics.items()],
    }
    return state | ({"transaction_start_time_ms": found.started_at.ToMilliseconds()} if known.state == OPEN else {})


async def _chosen(
    found: Sequence[transactions_pb2.TransactionListing], request: SimpleNamespace
) -> list[transactions_pb2.TransactionListing]:
    """Those that a tool asks for. Raises InvalidArgument where its pattern is none."""
    pattern = None
    if request.transactional_id_pattern:
        try:
            pattern = TopicPattern(request.transactional_id_pattern, frozenset("".join(one.id for one in found)))
        except ValueError as error:
            raise InvalidArgument(str(error), field="pattern") from None
    producers = set(request.producer_id_filters or ())
    return [
        one
        async for one in in_turn(found)
        if (not producers or one.producer_id in producers)
        and (request.duration_filter < 0 or one.open_for.ToMilliseconds() > request.duration_filter)
        and (pattern is None or pattern.matches(one.id))
    ]
