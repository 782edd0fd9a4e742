"""How the transaction requests of Kafka producers and admin tools map to raftmq calls."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from raftmq.common import rpc_methods
from raftmq.common.rpc import AnyMethod
from raftmq.core.metadata.topics import TRANSACTIONS_TOPIC
from raftmq.errors import (
    FencedProducer,
    InvalidArgument,
    NotLeader,
    NotReady,
    PermissionDenied,
    PreconditionFailed,
    RaftmqError,
    TransactionAborted,
    UnknownTransaction,
)
from raftmq.node.broker.metadata_view import MetadataView
from raftmq.node.client_context import NodeAccess
from raftmq.protocols.kafka.admin.transaction_admin import OPEN, TransactionAdminHandlers
from raftmq.protocols.kafka.produce.transactions import TransactionHandlers
from raftmq.protocols.kafka.wire.api_keys import ApiKey
from raftmq.protocols.kafka.wire.errors import ErrorCode
from raftmq.protocols.kafka.wire.message_schemas import APIS
from raftmq.v1 import broker_pb2, transactions_pb2
from tests.node.broker.fakes import FakeCluster, FakeHost, FakeQueues, image_of, topic_record


class FakeSession:
    """Responds to each method with the given message, error, or function of the request.

    `forbidden` lists the topics that the client may not write to.
    """

    def __init__(self, *forbidden: str, **answers: Any) -> None:
        self._forbidden = forbidden
        self._answers = answers
        self.calls: list[Any] = []

    async def call(self, method: AnyMethod, request: Any, within_ms: int = 0) -> Any:
        self.calls.append(type(request).FromString(request.SerializeToString()))
        answer = self._answers[method.path.rpartition("/")[2]]
        answer = answer(request) if callable(answer) else answer
        if isinstance(answer, RaftmqError):
            raise answer
        return answer

    def with_audit(self, _method: AnyMethod, _request: Any, operation: Any) -> Any:
        return operation

    def authorize(self, method: AnyMethod, request: Any) -> None:
        if method is rpc_methods.PRODUCE and request.topic in self._forbidden:
            raise PermissionDenied("no")


def producer_request(key: ApiKey, **fields: Any) -> SimpleNamespace:
    """Build a producer's request, with the transactional id, producer id and epoch filled in."""
    known = {field.name: field.missing for field in APIS[key].fields[0]}
    named = {"transactional_id": "till", "producer_id": 7, "producer_epoch": 3}
    return SimpleNamespace(**{**known, **{name: value for name, value in named.items() if name in known}, **fields})


HANDLERS: dict[ApiKey, tuple[str, Callable[..., Any]]] = {
    ApiKey.INIT_PRODUCER_ID: ("BeginTransaction", TransactionHandlers().init_producer_id),
    ApiKey.ADD_OFFSETS_TO_TXN: ("Enlist", TransactionHandlers().add_offsets_to_txn),
    ApiKey.END_TXN: ("EndTransaction", TransactionHandlers().end_txn),
}


@pytest.mark.parametrize("key", HANDLERS, ids=lambda key: key.name)
@pytest.mark.parametrize(
    ("error", "older", "newer"),
    [
        (FencedProducer("over"), ErrorCode.INVALID_PRODUCER_EPOCH, ErrorCode.PRODUCER_FENCED),
        (TransactionAborted("late"), ErrorCode.INVALID_PRODUCER_EPOCH, ErrorCode.PRODUCER_FENCED),
        (NotReady("soon"), ErrorCode.CONCURRENT_TRANSACTIONS, None),
        (NotLeader("elsewhere"), ErrorCode.COORDINATOR_NOT_AVAILABLE, None),
        (UnknownTransaction("forgotten"), ErrorCode.INVALID_PRODUCER_ID_MAPPING, None),
        (PreconditionFailed("committed"), ErrorCode.INVALID_TXN_STATE, None),
        (PermissionDenied("another's"), ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, None),
    ],
)
async def test_transaction_errors_map_to_kafka_codes_by_api_version(
    key: ApiKey, error: RaftmqError, older: ErrorCode, newer: ErrorCode | None
) -> None:
    method, handler = HANDLERS[key]
    session: Any = FakeSession(**{method: error})
    for version, code in ((1, older), (4, newer or older)):
        assert (await handler(producer_request(key), version, session))["error_code"] is code


@pytest.mark.parametrize(("timeout_ms", "granted_ms"), [(60_000, 60_000), (1, 1_000), (0, 0)])
async def test_tiny_transaction_timeout_is_raised_to_the_minimum(timeout_ms: int, granted_ms: int) -> None:
    """Tools that end a producer's transaction ask for one millisecond."""
    begun = transactions_pb2.BeginTransactionResponse(producer_id=7, producer_epoch=4)
    session: Any = FakeSession(BeginTransaction=begun)
    request = producer_request(
        ApiKey.INIT_PRODUCER_ID, transaction_timeout_ms=timeout_ms, producer_id=-1, producer_epoch=-1
    )
    assert await HANDLERS[ApiKey.INIT_PRODUCER_ID][1](request, 4, session) == {"producer_id": 7, "producer_epoch": 4}
    (begin,) = session.calls
    assert (begin.id, begin.timeout.ToMilliseconds(), begin.producer_id) == ("till", granted_ms, 0)


async def test_excessive_timeout_returns_invalid_transaction_timeout() -> None:
    session: Any = FakeSession(BeginTransaction=InvalidArgument("too long", field="timeout"))
    answer = await HANDLERS[ApiKey.INIT_PRODUCER_ID][1](producer_request(ApiKey.INIT_PRODUCER_ID), 4, session)
    assert answer["error_code"] is ErrorCode.INVALID_TRANSACTION_TIMEOUT


async def test_add_partitions_to_txn_is_all_or_nothing() -> None:
    topics = [SimpleNamespace(name="a", partitions=[0, 1]), SimpleNamespace(name="b", partitions=[2])]
    request = producer_request(ApiKey.ADD_PARTITIONS_TO_TXN, topics=topics)
    for forbidden, codes in (
        ((), [ErrorCode.NONE] * 3),
        (("b",), [ErrorCode.OPERATION_NOT_ATTEMPTED] * 2 + [ErrorCode.TOPIC_AUTHORIZATION_FAILED]),
    ):
        session: Any = FakeSession(*forbidden, Enlist=transactions_pb2.EnlistResponse())
        answer = await TransactionHandlers().add_partitions_to_txn(request, 0, session)
        assert [part["error_code"] for topic in answer["topics"] for part in topic["partitions"]] == codes
        assert [[(part.topic, part.partition) for part in call.partitions] for call in session.calls] == (
            [] if forbidden else [[("a", 0), ("a", 1), ("b", 2)]]
        )


# -- tools -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def tools() -> TransactionAdminHandlers:
    """Return the handlers of node 1, which coordinates half of all transactions and leads the partition of "orders"."""
    image = image_of(topic_record("orders", [1]), topic_record(TRANSACTIONS_TOPIC, [5, 6, 7, 8], topic_id=2))
    host: Any = FakeHost(1, {1: 1, 5: 1, 6: 2, 7: 1, 8: 2})
    cluster: Any = FakeCluster(1, image)
    queues: Any = FakeQueues()
    return TransactionAdminHandlers(NodeAccess(MetadataView(host.replicas, host, cluster, queues), MagicMock(), None))


def listing(number: int, producer: int = 7, epoch: int = 3, state: int = OPEN) -> Any:
    found = transactions_pb2.TransactionListing(
        id=f"till/{number}", producer_id=producer, producer_epoch=epoch, state=state
    )
    found.open_for.FromMilliseconds(1_000 * number)
    return found


@pytest.mark.parametrize(
    ("filters", "found"),
    [
        ({}, ["till/0", "till/2"]),
        ({"state_filters": ["Ongoing", "Lost"]}, ["till/0", "till/2"]),
        ({"state_filters": ["Lost"]}, []),
        ({"producer_id_filters": [2]}, ["till/2"]),
        ({"duration_filter": 1_500}, ["till/2"]),
        ({"transactional_id_pattern": r".*\W[0-1]"}, ["till/0"]),
    ],
)
async def test_each_node_lists_the_transactions_that_it_coordinates(
    tools: TransactionAdminHandlers, filters: dict[str, Any], found: list[str]
) -> None:
    def list_one(request: transactions_pb2.ListTransactionsRequest) -> Any:
        transactions = [listing(request.coordinator, request.coordinator)]
        return transactions_pb2.ListTransactionsResponse(transactions=transactions)

    session: Any = FakeSession(ListTransactions=list_one)
    answer = await tools.list_transactions(producer_request(ApiKey.LIST_TRANSACTIONS, **filters), 2, session)
    assert [one["transactional_id"] for one in answer["transaction_states"]] == found
    assert answer["unknown_state_filters"] == [name for name in filters.get("state_filters", ()) if name == "Lost"]


def markers(*, commit: bool = False) -> SimpleNamespace:
    topic = SimpleNamespace(name="orders", partition_indexes=[0])
    marker = SimpleNamespace(
        producer_id=7, producer_epoch=3, transaction_result=commit, topics=[topic], coordinator_epoch=-1
    )
    return SimpleNamespace(markers=[marker])


@pytest.mark.parametrize(
    ("known", "commit", "code", "ends"),
    [
        (listing(1), False, ErrorCode.NONE, "by its coordinator"),
        (listing(1, state=transactions_pb2.TRANSACTION_STATE_COMMITTING), False, ErrorCode.CONCURRENT_TRANSACTIONS, ""),
        (listing(1, epoch=5), False, ErrorCode.NONE, "in the partition"),
        (listing(1, producer=8), False, ErrorCode.NONE, "in the partition"),
        (listing(1), True, ErrorCode.INVALID_REQUEST, ""),
    ],
)
async def test_write_txn_markers_aborts_via_the_coordinator_if_known_else_at_the_partition(
    tools: TransactionAdminHandlers, known: Any, commit: bool, code: ErrorCode, ends: str
) -> None:
    producer = broker_pb2.ProducerInfo(producer_id=7, producer_epoch=3, transaction_first_offset=0)
    partition = broker_pb2.PartitionProducers(producers=[producer])
    session: Any = FakeSession(
        ListTransactions=transactions_pb2.ListTransactionsResponse(transactions=[known]),
        AbortTransaction=transactions_pb2.AbortTransactionResponse(),
        DescribeProducers=broker_pb2.DescribeProducersResponse(partitions=[partition]),
    )
    ended: list[Any] = []

    async def end_transaction(group: int, end: Any, timeout_ms: int) -> None:
        ended.append((group, end.producer_id, end.epoch, end.commit))

    local_partitions: Any = tools._node.partitions
    local_partitions.end_transaction = end_transaction
    (marker,) = (await tools.write_txn_markers(markers(commit=commit), 1, session))["markers"]
    assert marker["topics"][0]["partitions"] == [{"partition_index": 0, "error_code": code}]
    aborted = [call.id for call in session.calls if isinstance(call, transactions_pb2.AbortTransactionRequest)]
    assert aborted == (["till/1"] if ends == "by its coordinator" else [])
    assert ended == ([(1, 7, 3, False)] if ends == "in the partition" else [])
