"""Offsets of consumer groups in transactions, on three simulated nodes: with the records, or not at all."""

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


@pytest.fixture
def cluster() -> Iterator[Groups]:
    with formed(Groups()) as cluster:
        cluster.begin()
        yield cluster


def test_they_count_together_with_the_records(cluster: Groups) -> None:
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


def test_the_next_coordinator_of_the_group_knows_what_is_open(cluster: Groups) -> None:
    cluster.commit(1)
    transaction = cluster.take_over()
    cluster.commit(5, transaction)
    partitions = cluster.image(cluster.leader()).topics[GROUPS_TOPIC].partitions
    at = partitions[partition_for_key(GROUP.encode(), len(partitions))].group
    lead = cluster.leader(at)
    cluster.node_core(lead).local_partitions.transfer(at, None)
    cluster.pass_time(SETTLES_S)
    assert cluster.leader(at) != lead
    assert cluster.committed(despite=True) == [1]
    cluster.end(transaction, commit=True)
    assert cluster.committed() == [5]


def test_who_keeps_the_epoch_commits_nothing_behind_the_end(cluster: Groups) -> None:
    """As Kafka's clients do by their older protocol."""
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


def test_a_transaction_ends_that_has_named_the_first_group_and_committed_nothing(cluster: Groups) -> None:
    """Its end waited for coordinators of groups that nobody made, and so did every later user of the id."""
    transaction = cluster.take_over()
    enlist = transactions_pb2.EnlistRequest(transaction=transaction, groups=[GROUP])
    cluster.call("Transactions.Enlist", enlist, transactions_pb2.EnlistResponse)
    assert cluster.take_over().producer_epoch > transaction.producer_epoch
