"""Collects all metrics from the counters of a node's parts. A scrape costs microseconds per replica."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from raftmq.common.ids import CONTROLLER_GROUP, CONTROLLER_TOPIC, GroupId
from raftmq.core.metadata.image import MetadataImage
from raftmq.core.raft.types import Role
from raftmq.node.broker.cluster_service import SILENCE_MAX_MS
from raftmq.node.broker.group_admin import SERIES_MAX
from raftmq.node.monitoring.rate_sampler import sum_traffic_by_topic
from raftmq.node.monitoring.saturation import is_saturated
from raftmq.node.partition.leader.depth_limits import Overflows
from raftmq.node.partition.leader.partition_leader import PartitionLeader
from raftmq.node.replica.io_driver import Driver
from raftmq.node.replica.leadership import Leadership
from raftmq.node.replica.replica import Replica
from raftmq.node.transport.server import InboundStats
from raftmq.node.transport.transport import GrpcTransport
from raftmq.node.wiring import NodeCore
from raftmq.server.observe import metrics, mirror_metrics, queue_metrics, tiering_metrics
from raftmq.server.observe.health import ready
from raftmq.server.observe.metrics import Readings
from raftmq.server.observe.monotonic_counters import MonotonicCounters
from raftmq.server.observe.node_components import NodeParts
from raftmq.version import __version__

if TYPE_CHECKING:
    from raftmq.protocols.amqp.server import AmqpFrontEnd
    from raftmq.protocols.sqs.server import SqsFrontEnd


def collect(observed: NodeParts) -> Readings:
    """Return the readings of all metrics at this moment. Must run on the event loop."""
    readings = Readings()
    _collect_node(readings, observed)
    for (method, reason), calls in observed.counts.snapshot().items():
        readings.put(metrics.CALLS, calls, method, reason)
    if observed.driver is not None:
        _collect_driver(readings, observed.driver, observed.current_disk_operation_s)
    if observed.space is not None:
        readings.put(metrics.STORAGE_FLOOR, observed.space.min_free_bytes)
        readings.put(metrics.STORAGE_LEVEL, observed.space.level)
    if observed.checkpointer is not None:
        readings.put(metrics.STORAGE_MOVED, observed.checkpointer.segment_bytes)
        readings.put(metrics.STORAGE_LOG_IN_DATABASE, observed.checkpointer.log_file_bytes)
        readings.put(metrics.STORAGE_GARBAGE, observed.checkpointer.garbage_bytes)
    if observed.node_core is not None:
        scrubber = observed.node_core.scrubber
        readings.put(metrics.STORAGE_VERIFIED, scrubber.verified_bytes)
        readings.put(metrics.STORAGE_VERIFY_PASSES, scrubber.passes)
        damage = observed.node_core.replicas.damage
        repair = observed.node_core.repairer.files
        readings.put(metrics.STORAGE_DAMAGED, len(damage.replicas()))
        readings.put(metrics.STORAGE_LOST, sum(len(file.offsets) for file in damage.files if file.is_lost))
        from_parity = 0 if observed.parity is None else observed.parity.repairs
        readings.put(metrics.STORAGE_REPAIRED, repair.repaired_files + from_parity)
        readings.put(metrics.STORAGE_REPAIR_FETCHED, repair.fetched_bytes)
        _collect_record_traffic(readings, observed.node_core, observed.config.cluster.limits.produce_memory_bytes)
        _collect_load(readings, observed.node_core)
        _collect_replicas(readings, observed.node_core, observed.counters)
        queue_metrics.collect(readings, observed.node_core, observed.counters.outcomes)
        mirror_metrics.collect(readings, observed.node_core)
        tiering_metrics.collect(readings, observed.node_core)
        _collect_snapshots(readings, observed.node_core)
        _collect_cluster(readings, observed.node_core)
        _collect_consumer_groups(readings, observed.node_core)
        open_ms = observed.node_core.transactions.open_ms()
        readings.put(metrics.TRANSACTIONS_OPEN, len(open_ms))
        readings.put(metrics.TRANSACTION_OLDEST, max(open_ms, default=0) / 1000)
    if observed.amqp is not None:
        _collect_amqp(readings, observed.amqp)
    if observed.sqs is not None:
        _collect_sqs(readings, observed.sqs)
    if observed.transport is not None:
        _collect_peer_links(readings, observed.transport)
    if observed.peers is not None:
        _collect_inbound_streams(readings, observed.peers.stats)
        relay = observed.peers.relay
        readings.put(metrics.RELAYED_CONNECTIONS, 0 if relay is None else len(relay.tunnels))
    return readings


def _collect_node(readings: Readings, observed: NodeParts) -> None:
    readings.put(metrics.BUILD_INFO, 1, __version__)
    state = observed.state()
    readings.put(metrics.NODE_READY, ready(state).is_healthy)
    readings.put(metrics.NODE_CUT_OFF, bool(state.rejection))
    if observed.node_core is not None:
        readings.put(metrics.NODE_PEERS_ON_PROBATION, len(observed.node_core.replicas.probation.nodes))
    readings.put(metrics.LOG_LINES_DROPPED, observed.lines_dropped())
    if expires_s := observed.security.expires_s():
        readings.put(metrics.NODE_CERTIFICATE_EXPIRES, expires_s)
        watch = observed.security.certificate_watch
        readings.put(metrics.NODE_CERTIFICATE_UNUSABLE, bool(watch.problems()))
        for user, until_s in watch.clients().items():
            readings.put(metrics.CLIENT_CERTIFICATE_EXPIRES, until_s, user)
    identity = observed.identity
    formation = observed.formation
    if identity is not None:
        readings.put(
            metrics.NODE_INFO,
            1,
            observed.config.cluster.cluster,
            observed.config.node_id,
            "" if formation is None else formation.cluster_id,
            f"{identity.store_id:x}",
        )
        readings.put(metrics.NODE_BOOT_COUNT, identity.boot_count)
        readings.put(metrics.NODE_DISK_SUSPECT, identity.suspect)


def _collect_amqp(readings: Readings, amqp: AmqpFrontEnd) -> None:
    channels = [channel for connection in amqp.connections for channel in connection.channels.values()]
    readings.put(metrics.AMQP_CONNECTIONS, len(amqp.connections))
    readings.put(metrics.AMQP_CONNECTIONS_BLOCKED, sum(not connection.is_reading for connection in amqp.connections))
    readings.put(metrics.AMQP_CHANNELS, len(channels))
    readings.put(metrics.AMQP_CONSUMERS, sum(len(channel.subscriber.consumers) for channel in channels))
    readings.put(metrics.AMQP_TEMPORARY_QUEUES, len(amqp.node.queues.in_memory))
    readings.put(metrics.AMQP_TEMPORARY_QUEUE_BYTES, amqp.node.context.bytes_in_memory)
    for event, messages in amqp.node.context.messages.items():
        readings.put(metrics.AMQP_MESSAGES, messages, event)


def _collect_sqs(readings: Readings, sqs: SqsFrontEnd) -> None:
    readings.put(metrics.SQS_CONNECTIONS, len(sqs.connections))
    readings.put(metrics.SQS_POLLS, len(sqs.context.polls))
    for (operation, outcome), requests in sqs.context.requests.items():
        readings.put(metrics.SQS_REQUESTS, requests, operation, outcome)
    for event, messages in sqs.context.messages.items():
        readings.put(metrics.SQS_MESSAGES, messages, event)


def _collect_driver(readings: Readings, driver: Driver, busy_s: float) -> None:
    stats = driver.stats
    readings.put(metrics.STORAGE_QUEUE, stats.queue.snapshot())
    readings.put(metrics.STORAGE_WRITE, stats.write.snapshot())
    readings.put(metrics.STORAGE_SYNC, stats.sync.snapshot())
    readings.put(metrics.STORAGE_ROUNDS, stats.rounds)
    readings.put(metrics.STORAGE_STALLS, stats.stalls)
    readings.put(metrics.STORAGE_QUEUED_ROUNDS, driver.queued_rounds)
    readings.put(metrics.STORAGE_BUSY, busy_s)


def _collect_load(readings: Readings, node_core: NodeCore) -> None:
    budget = node_core.local_partitions.budget
    readings.put(metrics.NODE_SATURATED, is_saturated(node_core.scheduler, budget))
    for work_class, waits in node_core.scheduler.history.waits.items():
        readings.put(metrics.SCHEDULER_WAIT, waits.snapshot(), work_class.name.lower())
    readings.put(metrics.MEMORY_USED, budget.used_bytes)
    readings.put(metrics.MEMORY_STATE, budget.state_bytes)
    readings.put(metrics.MEMORY_REFUSED, budget.refused)
    readings.put(metrics.MEMORY_ALLOWED, budget.allowed_bytes)
    readings.put(metrics.MEMORY_CAPACITY, budget.capacity)
    sizes = {purpose.value: size for purpose, size in budget.by_purpose.items()} | {
        "waiting_entries": budget.others(),
        **{name: cache.total for name, cache in node_core.caches.items()},
        "state": budget.state_bytes,
    }
    for purpose, size in sizes.items():
        readings.put(metrics.MEMORY_BY_PURPOSE, size, purpose)


# -- records ---------------------------------------------------------------------------------------------------------


def _collect_record_traffic(readings: Readings, node_core: NodeCore, memory_limit: int) -> None:
    traffic = node_core.local_partitions.traffic
    image = node_core.controller.image
    produced = (metrics.PRODUCED_BATCHES, metrics.PRODUCED_RECORDS, metrics.PRODUCED_BYTES)
    fetched = (metrics.FETCHED_BATCHES, metrics.FETCHED_RECORDS, metrics.FETCHED_BYTES)
    for flows, names in ((traffic.produced, produced), (traffic.fetched, fetched)):
        for topic, flow in sorted(
            sum_traffic_by_topic(flows, image).items()
        ):  # a topic of a thousand partitions is one series
            for metric, value in zip(names, (flow.batches, flow.records, flow.bytes), strict=True):
                readings.put(metric, value, topic)
    for exchange, counts in node_core.routed.snapshot().items():
        readings.put(metrics.EXCHANGE_PUBLISHED, counts.published, exchange)
        readings.put(metrics.EXCHANGE_UNROUTABLE, counts.unroutable, exchange)
        readings.put(metrics.EXCHANGE_APPENDED, counts.appended, exchange)
        readings.put(metrics.EXCHANGE_REFUSED, counts.refused, exchange)
    for stage, distribution in traffic.stages.items():
        readings.put(metrics.PRODUCE_LATENCY, distribution.snapshot(), stage)
    _collect_overflows(readings, node_core.local_partitions.backpressure.overflows, image)
    for quota, count in sorted(node_core.dispatcher.quotas.refused.items()):
        readings.put(metrics.QUOTA_REFUSED, count, quota)
    for quota, count in sorted(node_core.dispatcher.quotas.delayed.items()):
        readings.put(metrics.QUOTA_DELAYED, count, quota)
    readings.put(metrics.PRODUCE_MEMORY, node_core.local_partitions.held_bytes)
    readings.put(metrics.PRODUCE_MEMORY_LIMIT, memory_limit)


def _collect_overflows(readings: Readings, overflows: Overflows, image: MetadataImage) -> None:
    for counted, metric in ((overflows.refused, metrics.REFUSED_RECORDS), (overflows.dropped, metrics.DROPPED_RECORDS)):
        sums: Counter[tuple[str, str]] = Counter()
        for (group, overflow), records in counted.items():
            if group in image.groups:
                sums[image.groups[group][0], overflow.name.lower()] += records
        for (topic, policy), records in sorted(sums.items()):
            readings.put(metric, records, topic, policy)


# -- replicas and partitions -----------------------------------------------------------------------------------------


def _collect_replicas(readings: Readings, node_core: NodeCore, counters: MonotonicCounters) -> None:
    groups = node_core.replicas.groups.values()
    roles = Counter(group.node.role for group in groups)
    for role in Role:
        readings.put(metrics.REPLICAS, roles[role], role.value)
    readings.put(metrics.REPLICAS_SUSPECT, sum(replica.row.suspect for replica in groups))
    readings.put(metrics.REPLICAS_HALTED, sum(group.status.is_halted for group in groups))
    lag = sum(replica.node.commit_index - replica.machine.applied_index for replica in groups)
    readings.put(metrics.REPLICAS_APPLY_LAG, lag)
    readings.put(metrics.NODE_LATENESS, node_core.replicas.heartbeats.loop_delay / 1000)
    readings.put(metrics.TAIL_CACHE, sum(group.tail.bytes for group in groups))
    terms_refused = counters.terms_refused.read({group.id: group.node.refused_term_count for group in groups})
    readings.put(metrics.TERMS_REFUSED, terms_refused)
    readings.put(metrics.CLOCK_JUMPS, counters.clock_jumps.read({group.id: group.clock_jumps for group in groups}))
    seen = node_core.events.elections
    readings.put(metrics.CAMPAIGNS, seen.campaigns)
    readings.put(metrics.ELECTIONS_WON, seen.won)
    readings.put(metrics.LEADERSHIPS_ENDED, seen.leaderships_ended)
    readings.put(metrics.REPLICA_HALTS, seen.halts)
    readings.put(metrics.REPLICA_RESTARTS, seen.started_over)
    readings.put(metrics.REPLICAS_DAMAGED, sum(replica.row.damaged is not None for replica in groups))
    _collect_leader_metrics(readings, node_core)


def _collect_snapshots(readings: Readings, node_core: NodeCore) -> None:
    sent = node_core.snapshots.stats
    received = node_core.received.stats
    for stats, steps, size, seconds in (
        (sent, metrics.SNAPSHOTS_SENT, metrics.SNAPSHOTS_SENT_BYTES, metrics.SNAPSHOTS_SENDING),
        (received, metrics.SNAPSHOTS_INSTALLED, metrics.SNAPSHOTS_RECEIVED_BYTES, metrics.SNAPSHOTS_INSTALLING),
    ):
        for step, count in (("begun", stats.begun), ("done", stats.done), ("failed", stats.failed)):
            readings.put(steps, count, step)
        readings.put(size, stats.bytes)
        readings.put(seconds, stats.seconds.snapshot())


def _collect_leader_metrics(readings: Readings, node_core: NodeCore) -> None:
    image = node_core.controller.image
    under_replicated = refusing = waiting = 0
    for replica in node_core.replicas.groups.values():
        leadership = node_core.replicas.leadership(replica.id)
        if (
            leadership is None
            or not leadership.is_current
            or (described := _partition_labels(replica.id, image)) is None
        ):
            continue
        topic, partition, min_in_sync = described
        in_sync = len(leadership.announced or ())
        under_replicated += in_sync < len(replica.voters())
        refusing += in_sync < min_in_sync
        if isinstance(leadership, PartitionLeader):
            waiting += len(leadership.pending_acks)
        _collect_partition(readings, replica, leadership, topic, partition)
        if replica.id in image.groups and image.topics[topic].settings.depth:
            read = node_core.maintenance.consumed_positions.lowest_unconsumed(replica.id) or 0
            low = max(read, replica.machine.uncompacted_from)
            readings.put(metrics.PARTITION_DEPTH, max(0, replica.end_offset - low), topic, partition)
    readings.put(metrics.PARTITIONS_UNDER_REPLICATED, under_replicated)
    readings.put(metrics.PARTITIONS_REFUSING, refusing)
    readings.put(metrics.PRODUCE_WAITING_BATCHES, waiting)


def _partition_labels(group: GroupId, image: MetadataImage) -> tuple[str, int, int] | None:
    """Return (topic, partition, min_in_sync_replicas) of a Raft group, or None if it was deleted. The minimum is 0 for
    the controller's Raft group, which stores no records.
    """
    if group == CONTROLLER_GROUP:
        return CONTROLLER_TOPIC, 0, 0
    topic_and_partition = image.partition(group)
    return (
        None
        if topic_and_partition is None
        else (
            topic_and_partition[0].name,
            topic_and_partition[1].partition,
            topic_and_partition[0].settings.min_in_sync_replicas,
        )
    )


def _collect_partition(
    readings: Readings, replica: Replica, leadership: Leadership, topic: str, partition: int
) -> None:
    node = replica.node
    machine = replica.machine
    readings.put(metrics.PARTITION_REPLICAS, len(replica.voters()), topic, partition)
    readings.put(metrics.PARTITION_IN_SYNC, len(leadership.announced or ()), topic, partition)
    readings.put(metrics.PARTITION_COMMIT_LAG, node.last_index - node.commit_index, topic, partition)
    for member in sorted(node.membership.all - {replica.me}):
        lag = max(0, node.last_index - node.match_index(member))
        readings.put(metrics.PARTITION_LAG, lag, topic, partition, member.node)
    if replica.id != CONTROLLER_GROUP:
        readings.put(metrics.PARTITION_LOG_START, machine.log_start_offset, topic, partition)
        readings.put(metrics.PARTITION_HIGH_WATERMARK, machine.next_offset, topic, partition)
    if (base := replica.compaction_state.segment) is not None:
        readings.put(metrics.PARTITION_COMPACTED, base.before, topic, partition)
        readings.put(metrics.PARTITION_COMPACTED_BYTES, base.size, topic, partition)


# -- the cluster -----------------------------------------------------------------------------------------------------


def _collect_cluster(readings: Readings, node_core: NodeCore) -> None:
    image = node_core.controller.image
    leader = node_core.controller.controller()
    readings.put(metrics.CONTROLLER_KNOWN, leader is not None)
    readings.put(metrics.CONTROLLER_LEADER, node_core.replicas.leads(CONTROLLER_GROUP))
    readings.put(metrics.METADATA_INDEX, image.version)
    fenced = sum(node.fenced for node in image.nodes.values())
    readings.put(metrics.CLUSTER_NODES, len(image.nodes) - fenced, "live")
    readings.put(metrics.CLUSTER_NODES, fenced, "fenced")
    standing = node_core.controller.version_status()
    readings.put(metrics.CLUSTER_VERSION, standing.version)
    readings.put(metrics.CLUSTER_VERSION_NEWEST, standing.newest)
    readings.put(metrics.CLUSTER_PARTITIONS, len(image.groups))
    leaderless = sum(node_core.replicas.leader_of(group) is None for group in image.groups)
    readings.put(metrics.CLUSTER_LEADERLESS, leaderless)
    for node in sorted(image.nodes):
        silence_ms = node_core.replicas.silence_ms(node)
        if node != node_core.me.node and silence_ms < SILENCE_MAX_MS:
            readings.put(metrics.NODE_SILENCE, silence_ms / 1000, node)


def _collect_consumer_groups(readings: Readings, node_core: NodeCore) -> None:
    for group in node_core.coordinator.led_groups()[:SERIES_MAX]:
        readings.put(metrics.GROUP_MEMBERS, len(group.members), group.name)
    for name, topic, partition, lag in node_core.lag.known:
        readings.put(metrics.GROUP_LAG_RECORDS, lag.records, name, topic, partition)
        readings.put(metrics.GROUP_LAG, lag.age_ms / 1000, name, topic, partition)


def _collect_peer_links(readings: Readings, transport: GrpcTransport) -> None:
    for link in transport.stats:
        labels = (link.node, link.channel.name.lower())
        readings.put(metrics.LINK_UP, link.is_up, *labels)
        readings.put(metrics.LINK_RELAYED, link.is_relayed, *labels)
        readings.put(metrics.LINK_FRAMES, link.frames, *labels)
        readings.put(metrics.LINK_MESSAGES, link.messages, *labels)
        readings.put(metrics.LINK_BYTES, link.bytes, *labels)
        readings.put(metrics.LINK_DROPPED, link.dropped_frames, *labels)
        readings.put(metrics.LINK_CONNECTS, link.connects, *labels)
        readings.put(metrics.LINK_OVERFLOWS, link.overflows, *labels)
        readings.put(metrics.LINK_QUEUED_PIECES, link.queued_pieces, *labels)
        readings.put(metrics.LINK_QUEUED_BYTES, link.queued_bytes, *labels)


def _collect_inbound_streams(readings: Readings, inbound: InboundStats) -> None:
    readings.put(metrics.INBOUND_STREAMS, inbound.streams)
    readings.put(metrics.INBOUND_REFUSED, inbound.refused_streams)
    readings.put(metrics.INBOUND_MESSAGES, inbound.messages)
    readings.put(metrics.INBOUND_BYTES, inbound.bytes)
    readings.put(metrics.INBOUND_FAULTS, inbound.faults)
    readings.put(metrics.INBOUND_STALE, inbound.stale_messages)
