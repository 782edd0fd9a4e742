"""When readers are blocked, the report names the hanging transaction and explains how to end it."""

from __future__ import annotations

from typing import Any, cast

import pytest

from raftmq.common.rpc import AnyMethod
from raftmq.errors import NoLeader, PermissionDenied, RaftmqError
from raftmq.health.assessment import Level
from raftmq.node.broker.dispatch.deadlines import CallContext
from raftmq.node.monitoring.hanging_transactions import BlockedPosition, HangingTransaction, find_blocking_transaction
from raftmq.v1 import broker_pb2, transactions_pb2

OPEN = transactions_pb2.TRANSACTION_STATE_OPEN
COMMITTING = transactions_pb2.TRANSACTION_STATE_COMMITTING
HERE = BlockedPosition("orders", 2, 40)


class Nodes:
    """Producer 8 has an open transaction at offset 40 of a partition that ends at 90. Each page lists one producer."""

    def __init__(self, *known: transactions_pb2.TransactionListing, ends: bool = False) -> None:
        self.known = known
        self.refuses: dict[str, RaftmqError] = {}
        self._ends = ends
        self._looks = 0

    async def call(self, method: AnyMethod, request: Any, _context: CallContext) -> Any:
        name = method.path.rpartition("/")[2]
        if name in self.refuses:
            raise self.refuses[name]
        match request:
            case broker_pb2.ListOffsetsRequest():
                bounds = broker_pb2.PartitionOffsets(high_watermark=90, last_stable_offset=90)
                if request.partitions == [2]:
                    bounds.last_stable_offset = 40
                return broker_pb2.ListOffsetsResponse(partitions=[bounds])
            case broker_pb2.DescribeProducersRequest():
                answer = broker_pb2.DescribeProducersResponse()
                if not request.HasField("after"):
                    answer.partitions.add(partition=2).producers.add(producer_id=7)
                    answer.next.producer_id = 7
                    return answer
                self._looks += 1
                if not (self._ends and self._looks > 1):
                    answer.partitions.add(partition=2).producers.add(producer_id=8, transaction_first_offset=40)
                return answer
            case transactions_pb2.ListTransactionsRequest():
                return transactions_pb2.ListTransactionsResponse(transactions=self.known)
        raise AssertionError(method)


def listing(state: Any, open_s: int = 0) -> transactions_pb2.TransactionListing:
    found = transactions_pb2.TransactionListing(id="bill ing", producer_id=8, state=state)
    if open_s:
        found.open_for.FromSeconds(open_s)
    return found


async def find(nodes: Nodes, *positions: BlockedPosition) -> HangingTransaction | None:
    return await find_blocking_transaction(
        nodes, cast(CallContext, None), positions or [BlockedPosition("orders", 1, 0), HERE]
    )


async def test_blocked_consumer_diagnosis_names_the_open_transaction() -> None:
    found = await find(Nodes(listing(OPEN, open_s=50)))
    assert found == HangingTransaction(HERE, "bill ing", 50_000)
    explained = found.explain(["3 members"])
    assert explained.level is Level.DEGRADED
    assert explained.cause == (
        "consumers of orders/2 are blocked at offset 40: transaction bill ing has been open for 50 s"
    )  # fmt: skip
    assert [command for _, command in explained.steps] == [
        "raftmq transaction describe 'bill ing'",
        "raftmq transaction abort 'bill ing'",
    ]


@pytest.mark.parametrize(
    "nodes",
    [Nodes(listing(OPEN, open_s=5)), Nodes(listing(COMMITTING)), Nodes(ends=True)],
    ids=["short", "told", "over"],
)
async def test_short_or_ending_transaction_is_not_reported_as_hanging(nodes: Nodes) -> None:
    assert await find(nodes) is None


async def test_lag_diagnosis_does_not_blame_an_open_transaction_that_the_consumer_has_not_reached() -> None:
    assert await find(Nodes(listing(OPEN, open_s=50)), BlockedPosition("orders", 2, 39)) is None
    assert await find(Nodes(listing(OPEN, open_s=50)), BlockedPosition("orders", 2)) is not None


async def test_diagnosis_of_an_orphaned_transaction_suggests_the_kafka_transactions_abort_command() -> None:
    found = await find(Nodes())
    assert found is not None
    (step,) = found.explain([]).steps
    assert step[1] == "kafka-transactions.sh abort --topic orders --partition 2 --start-offset 40"


@pytest.mark.parametrize("method", ["ListOffsets", "DescribeProducers", "ListTransactions"])
@pytest.mark.parametrize("error", [NoLeader("away"), PermissionDenied("not yours to see")])
async def test_no_hanging_transaction_is_reported_if_a_lookup_fails(method: str, error: RaftmqError) -> None:
    nodes = Nodes(listing(OPEN, open_s=50))
    nodes.refuses[method] = error
    assert await find(nodes) is None
