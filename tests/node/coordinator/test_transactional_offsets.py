"""Consumer offsets commit atomically with the records of a transaction, on three simulated nodes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftmq.core.metadata.topics import GROUPS_TOPIC
from raftmq.core.records.batch import partition_for_key
from raftmq.errors import FencedProducer, NotReady, PreconditionFailed
from raftmq.v1 import transactions_pb2
from tests.node.controller.nodes import formed
from tests.support.coordinator.transacted_offsets import GROUP, Groups
from tests.support.coordinator.transactions import SETTLES_S

pytestmark = pytest.mark.extended


@pytest.fixture
def cluster() -> Iterator[Groups]:
    with formed(Groups()) as cluster:
        cluster.begin()
        yield cluster


def test_transactional_offsets_commit_atomically_with_the_records(cluster: Groups) -> None:
    cluster.commit(1)
    transaction = cluster.take_over()
    cluster.produce("one", transaction)
    cluster.commit(5, transaction)
    assert cluster.committed(despite=True) == [1]
    with pytest.raises(NotReady):
        cluster.committed()
    following = cluster.end(transaction, commit=True)
    assert (cluster.committed(), cluster.read()) == ([5], ["one"]), "whoever asks waits for the end"
    with pytest.raises(FencedProducer):
        cluster.commit(6, transaction)
    cluster.commit(9, following)
    cluster.end(following, commit=False)
    assert cluster.committed() == [5]


def test_pending_transactional_offsets_survive_a_coordinator_change(cluster: Groups) -> None:
    cluster.commit(1)
    transaction = cluster.take_over()
    cluster.commit(5, transaction)
    partitions = cluster.image(cluster.leader()).topics[GROUPS_TOPIC].partitions
    at = partitions[partition_for_key(GROUP.encode(), len(partitions))].group
    lead = cluster.leader(at)
    cluster.node_core(lead).replicas.transfer(at, None)
    cluster.pass_time(SETTLES_S)
    assert cluster.leader(at) != lead
    assert cluster.committed(despite=True) == [1]
    cluster.end(transaction, commit=True)
    assert cluster.committed() == [5]


def test_offset_commit_for_an_ended_transaction_is_rejected_even_if_the_epoch_was_not_bumped(
    cluster: Groups,
) -> None:
    """Kafka clients keep the epoch in their older protocol."""
    transaction = cluster.take_over()
    enlist = transactions_pb2.EnlistRequest(transaction=transaction, groups=[GROUP])
    cluster.call("Transactions.Enlist", enlist, transactions_pb2.EnlistResponse)
    transaction.enlisted = True
    cluster.commit(5, transaction)
    assert cluster.end(transaction, commit=True, keep=True).producer_epoch == transaction.producer_epoch
    assert cluster.committed() == [5]
    with pytest.raises((NotReady, PreconditionFailed)):
        cluster.commit(7, transaction)
    assert cluster.committed() == [5]


def test_transaction_that_added_a_consumer_group_but_committed_no_offsets_can_be_aborted(cluster: Groups) -> None:
    """No group coordinator exists yet. Waiting for one would block the abort and every later producer with that id."""
    transaction = cluster.take_over()
    enlist = transactions_pb2.EnlistRequest(transaction=transaction, groups=[GROUP])
    cluster.call("Transactions.Enlist", enlist, transactions_pb2.EnlistResponse)
    assert cluster.take_over().producer_epoch > transaction.producer_epoch
