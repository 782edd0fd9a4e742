"""What must hold, one property a file. ``R``: consensus, ``L``: the log as clients see it, ``C``: the controller,
``Q``: deliveries of queues, ``O``: consumer groups and their offsets, ``T``: transactions, ``K``:
compacted topics."""

from __future__ import annotations

from raftmq.sim.invariants import clients, compaction, consensus, groups, log, metadata, queues, transactions
from raftmq.sim.invariants.base import Final, Invariant, Sight, Violated
from raftmq.sim.node import SimNode
from raftmq.sim.oracle import Oracle
from raftmq.sim.retaining import Histories


def all_invariants(nodes: dict[int, SimNode], oracle: Oracle, histories: Histories) -> list[Invariant]:
    """Fresh ones, for one run."""
    return [
        consensus.ElectionSafety(), consensus.LeaderAppendOnly(), consensus.LogMatching(),
        consensus.LeaderCompleteness(), consensus.StateMachineSafety(), consensus.Commit(nodes),
        consensus.OneVote(), consensus.TermsNeverFall(), consensus.DurableFirst(), consensus.OwnTerm(),
        consensus.Configurations(), log.ReceiptedEntry(histories), log.ProducerSequences(),
        log.CommittedEpochs(), log.BatchesWhole(), log.LogStart(histories), log.Receipts(nodes),
        log.WithinDepth(), clients.ServedMetadata(oracle), metadata.Topics(histories), metadata.ToldLeaders(),
        metadata.DeletedStays(), metadata.Incarnations(), groups.OnlyGrowing(), groups.OneOwner(),
        metadata.EqualImages(histories),
        groups.EqualGroups(), clients.ClientHistory(), queues.ExclusiveToken(), queues.NoRedelivery(),
        queues.NoVanish(), queues.Attempts(), queues.LeasesApart(), queues.OnePlace(), queues.KeyOrder(),
        queues.EffectivelyOnce(), queues.DeadLetters(), queues.Limits(), queues.OneActiveWorker(),
        queues.OwnLeases(),
        transactions.StableEnd(), transactions.Decisions(histories), transactions.EqualCoordinators(),
        transactions.OneFate(histories), compaction.NewestOfEachKey(histories),
    ]  # fmt: skip


__all__ = ["Final", "Invariant", "Sight", "Violated", "all_invariants"]
