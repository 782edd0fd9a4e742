"""Compares an old cluster with a new one, and lists the places in which the old one may hold more.

Every listed place has a limit that does not depend on the cluster's age. Never list a place that grows with history:
fix it.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from raftmq.node.scheduling.load_history import KEPT_S
from tests.year.census import Census

GROUPS = 8
"""The Raft groups of a cluster at rest: five permanent topics, two internal topics and the controller."""
QUEUES = 3
NODES = 3
TAIL_CACHE_BYTES = 20_000
CAP = 4


def lower_caps(patch: pytest.MonkeyPatch) -> None:
    """Lower the caps of the broker's caches, so that a run reaches them and shows that they hold."""
    for name in (
        "raftmq.core.partition.queues.leases.SETTLED_MAX",
        "raftmq.node.broker.produce.CHECKED_PRODUCERS_MAX",
        "raftmq.node.broker.queues.receive.TURNS_MAX",
        "raftmq.node.partition.leader.append.PERSISTED_NOTES",
        "raftmq.node.replica.liveness.pauses.PAUSES_KEPT",
        "raftmq.node.forwarding.REMOTE_FLOWS_MAX",
        "raftmq.protocols.amqp.connections.queue_set.PRUNE_FROM",
        "raftmq.protocols.kafka.groups.consumer_protocol.PATTERNS_MAX",
        "raftmq.protocols.log_limiter.KEYS_MAX",
    ):
        patch.setattr(name, CAP)
    patch.setattr("raftmq.node.coordinator.group_coordinator.GROUPS_KEPT_MAX", 1)  # the permanent group


CACHES = {
    # These drop entries when they reach a cap.
    "Pauses._pauses": 4 * CAP,  # each has three fields
    "EntryCache._entries": TAIL_CACHE_BYTES // 100,
    "FairQueue._users": 2 * (CAP + 2),  # those of the flows
    "Flow.lanes": 2 * (CAP + 6),  # of remote flows, and of the node's own
    "Leases._settled": QUEUES * 2 * CAP,
    "Leases._workers": QUEUES * (3 * CAP + 1),
    "LoadHistory._seconds": KEPT_S,
    "LogLimiter._logged_at": 3 * CAP,
    "ConsumerHeartbeatHandler._topic_pattern_cache": CAP,
    "ForwardedCalls._remote_flow": 3 * CAP + 2,
    "PendingAcks._persist_times": GROUPS * CAP,
    "ProduceMethod._checked_producer_ids": CAP,
    "QueueSet._queues": 4 * (CAP + 2),  # two connections and their channels
    "Queues._leased_queues": 2 * (CAP + 2),  # weak references to the queues in those sets
    "ReceiveMethod._round_robin_counters": CAP,
    "TimeIndexes._indexes": 1,  # for the one topic that is searched by time
    "_LoadBucket.used_s": KEPT_S * CAP,
    "_LoadBucket.waits_s": KEPT_S * CAP,
    # These hold only the last value that was used or computed.
    "Channel._last_declared_queue": 2,
    "ChannelPublisher._envelope": 2,
    "ChannelPublisher._last_publish_method": 2,
    "ClusterSnapshots._snapshot_task": 2,
    "ControlLoop._last_balanced_state": 2,
    "GroupPositions._responses_by_coordinator": 1,
    "MetadataGroup._settled": 2,
    "MetadataView._append_limits_cache": 3 * GROUPS,
    "MoveTaskRunner.run: due_move": 2,
    "MoveTaskRunner.run: key": 2,
    "MoveTaskRunner.run: name": 1,
    "MoveTaskRunner.run: old": 1,
}
"""The most entries per node in each cache. A cache may remember the names of deleted things."""

LIMITS = {
    # Counters for each method of a protocol.
    "CallCounts._counts": 120,
    "SqsContext.requests": 60,
    # One entry for each node, which appears on first use.
    "Queues._nodes": NODES,
    "LinkServer._duplexes": NODES,
    "QueueLinks._links": NODES,
    "NodeSessions._registration_seen_at": 3 * NODES,
    "NodeSessions._alive_since": 3 * NODES,
    # One entry for each Raft group or queue group that exists, which appears on first use.
    "ReadBarriers._reads_awaiting_apply": GROUPS,
    "ReadBarriers._offset_watches": 5 * GROUPS,
    "Coordinator._enlistments": 3,
    "Coordinator._next_empty_group_check": 1,
    "Deadlines._deadlines": 3 * GROUPS,
    "EntryCacheBudget._cache_sizes": 3 * GROUPS,
    "LocalQueues._drivers": GROUPS,
    "LogMaintenance._prepared_trims": GROUPS,
    "MemberHolds._released_below": GROUPS,
    "QueueDriver.settings_context": GROUPS,
    "ReplicaTimers._idle_groups_by_node": (NODES - 1) * (1 + GROUPS),  # by peer
    "Traffic.fetched": GROUPS,
    "Traffic.produced": GROUPS,
    "TransactionCoordinator._next_id_expiry_check": 1,
    "disk: SUMMARY rows": GROUPS,
    # One entry for each exchange that exists, for each connection.
    "AmqpSession.private_bindings": 2,
    # The ends of the logs, which are below the size at which they are truncated.
    "Catalog.logs": 4 * GROUPS,
    "Extents._extents": 4 * GROUPS,
    "LogTerms._firsts": 2 * GROUPS,
    "LogTerms._terms": 2 * GROUPS,
    "SegmentReader._opened": 2 * GROUPS,
    "disk: SEGMENT rows": 2 * GROUPS,
    "disk: log entries": 4 * GROUPS,
    "disk: segment files": 2 * GROUPS,
    # What the last few seconds left behind.
    "ControlLoop._transfer_cooldowns": GROUPS,
    "ElectionLimiter._running_elections": 3 * GROUPS,
    "InSyncSet._last_index_history": 15 * GROUPS,
    "LogMaintenance._changed": GROUPS,
    "ReplicaTimers._heap": 15 * GROUPS,
    "ReplicaTimers._deadline_by_group": GROUPS,
    # Values of a fixed size.
    "Handle._args": 32,
    "HeartbeatAcks.timed": 2 * NODES,
    "PolicyRollout._applied_by": 2,
    "SnapshotSender._transfers_in_flight": 2,
    "outdated metadata images": 3,
}
"""The most items per node in other places. Nested items count too, so a pair in a list is three items."""


def leaks(new: Sequence[Census], old: Sequence[Census]) -> list[str]:
    """Describe what the nodes of the `old` cluster hold beyond those of the `new` one.

    Places without a limit are compared by their sum over all nodes, because leaders move.
    """
    found = []
    for place in sorted({place for census in old for place in census.counts}):
        before = [census.counts[place] for census in new]
        after = [census.counts[place] for census in old]
        limit = CACHES.get(place, LIMITS.get(place))
        if sum(after) > sum(before) if limit is None else max(after) > limit:
            found.append(f"{place}: the nodes held {before} when new, and now hold {after}")
    names = {place: name for census in old for place, name in census.names.items()}
    return found + [f"{place}: still holds {name}" for place, name in sorted(names.items())]
