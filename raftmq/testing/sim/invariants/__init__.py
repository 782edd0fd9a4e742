"""The invariants of the simulation, with one module per area.

Their ids start with ``R`` for consensus, ``L`` for the log as clients see it, ``C`` for the controller, ``Q`` for queue
deliveries, ``O`` for consumer groups and their offsets, ``T`` for transactions and ``K`` for compacted topics. The
class docstrings state what must hold.
"""

from __future__ import annotations

from raftmq.testing.sim.invariants import clients, compaction, consensus, groups, log, metadata, queues, transactions
from raftmq.testing.sim.invariants.base import Final, Invariant, ReplicaObservation, Violated
from raftmq.testing.sim.models.client_history import Oracle
from raftmq.testing.sim.scenarios.retention_scenario import Histories
from raftmq.testing.sim.world.node import SimNode


def all_invariants(nodes: dict[int, SimNode], oracle: Oracle, histories: Histories) -> list[Invariant]:
    """Create new instances of all invariants for one run."""
    return [
        consensus.ElectionSafety(),
        consensus.LeaderAppendOnly(),
        consensus.LogMatching(),
        consensus.LeaderCompleteness(),
        consensus.StateMachineSafety(),
        consensus.Commit(nodes),
        consensus.OneVote(),
        consensus.TermsNeverFall(),
        consensus.DurableFirst(),
        consensus.OwnTerm(),
        consensus.Configurations(),
        log.ReceiptedEntry(histories),
        log.ProducerSequences(),
        log.CommittedEpochs(),
        log.BatchesWhole(),
        log.LogStart(histories),
        log.Receipts(nodes),
        log.WithinDepth(),
        clients.ServedMetadata(oracle),
        metadata.Topics(histories),
        metadata.ToldLeaders(),
        metadata.DeletedStays(),
        metadata.Incarnations(),
        groups.OnlyGrowing(),
        groups.OneOwner(),
        metadata.EqualImages(histories),
        groups.EqualGroups(),
        clients.ClientHistory(),
        queues.ExclusiveToken(),
        queues.NoRedelivery(),
        queues.NoVanish(),
        queues.Attempts(),
        queues.LeasesApart(),
        queues.OnePlace(),
        queues.KeyOrder(),
        queues.EffectivelyOnce(),
        queues.DeadLetters(),
        queues.Limits(),
        queues.OneActiveWorker(),
        queues.OwnLeases(),
        transactions.StableEnd(),
        transactions.Decisions(histories),
        transactions.EqualCoordinators(),
        transactions.OneFate(histories),
        compaction.NewestOfEachKey(histories),
    ]


__all__ = ["Final", "Invariant", "ReplicaObservation", "Violated", "all_invariants"]
