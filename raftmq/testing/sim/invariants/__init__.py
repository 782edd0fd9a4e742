"""The invariants of the simulation, with one module per area.

Their ids start with ``R`` for consensus, ``L`` for the log as clients see it, ``C`` for the controller, ``Q`` for queue
deliveries, ``O`` for consumer groups and their offsets, ``T`` for transactions and ``K`` for compacted topics. The
class docstrings state what must hold.
"""

from __future__ import annotations

from raftmq.testing.sim.invariants import clients, compaction, consensus, groups, log, metadata, queues, transactions
from raftmq.testing.sim.invariants.base import FinalState, Invariant, ReplicaObservation, Violated
from raftmq.testing.sim.models.client_history import OperationRecorder
from raftmq.testing.sim.scenarios.retention_scenario import CommittedLogs
from raftmq.testing.sim.world.node import SimNode


def all_invariants(nodes: dict[int, SimNode], oracle: OperationRecorder, histories: CommittedLogs) -> list[Invariant]:
    """Create new instances of all invariants for one run."""
    return [
        consensus.ElectionSafety(),
        consensus.LeaderAppendOnly(),
        consensus.LogMatching(),
        consensus.LeaderCompleteness(),
        consensus.StateMachineSafety(),
        consensus.Commit(nodes),
        consensus.OneVotePerTerm(),
        consensus.TermsNeverFall(),
        consensus.DurableBeforeReply(),
        consensus.CommitOnlyOwnTerm(),
        consensus.OverlappingQuorums(),
        log.ReceiptMatchesEntry(histories),
        log.ProducerSequences(),
        log.MonotonicCommittedTerms(),
        log.BatchesWhole(),
        log.LogStartObeysRetention(histories),
        log.ReceiptReplicasDurable(nodes),
        log.BacklogWithinLimit(),
        clients.ServedMetadataRecorder(oracle),
        metadata.Topics(histories),
        metadata.ReportedLeadersAgree(),
        metadata.DeletedTopicsStayDeleted(),
        metadata.UniqueProcessIdentity(),
        groups.MonotonicCommittedOffsets(),
        groups.OwnersAreMembers(),
        metadata.MetadataMatchesReplay(histories),
        groups.GroupCoordinatorsAgree(),
        clients.ClientPropertiesHold(),
        queues.ExclusiveToken(),
        queues.NoRedeliveryAfterAck(),
        queues.NoMessageLoss(),
        queues.AttemptCountsMatchLog(),
        queues.NoOverlappingLeases(),
        queues.OneStatePerMessage(),
        queues.KeyOrder(),
        queues.EffectivelyOnce(),
        queues.DeadLettersReachTopic(),
        queues.Limits(),
        queues.OneActiveWorker(),
        queues.LeaseDeadlinesHonored(),
        transactions.LastStableOffsetCorrect(),
        transactions.MarkersMatchDecisions(histories),
        transactions.TransactionCoordinatorsAgree(),
        transactions.AtomicAcksAndOffsets(histories),
        compaction.NewestOfEachKey(histories),
    ]


__all__ = ["FinalState", "Invariant", "ReplicaObservation", "Violated", "all_invariants"]
