"""The catalogue of a node's metrics, with the name, type, labels and help text of each.

Names follow Prometheus conventions: base units (seconds, bytes), the unit last, and ``_total`` on counters only.
Counters start with the process. Only a partition's leader reports its metrics, so that each appears once per cluster.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from functools import partial

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.histogram import HistogramSnapshot


class Kind(Enum):
    """The Prometheus type of a metric."""

    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@frozen
class Metric:
    """Describes one metric."""

    name: str
    kind: Kind
    help: str
    labels: tuple[str, ...] = ()


def _define_metric(kind: Kind, name: str, help: str, *labels: str) -> Metric:
    return Metric(f"raftmq_{name}", kind, help, labels)


_counter, _gauge, _histogram = (partial(_define_metric, kind) for kind in Kind)

# -- the node
BUILD_INFO = _gauge("build_info", "Always 1. The label gives the version of raftmq.", "version")
NODE_INFO = _gauge(
    "node_info", "Always 1. The labels identify this node.", "cluster", "node_id", "cluster_id", "store_id"
)
NODE_READY = _gauge("node_ready", "1 if the node can serve clients. /readyz has the reason if it cannot.")
NODE_CUT_OFF = _gauge("node_cut_off", "1 while the node reaches no majority, and so sends its clients to other nodes.")
NODE_PEERS_ON_PROBATION = _gauge(
    "node_peers_on_probation", "Number of peers that keep falling behind this node. The cluster's status names them."
)
NODE_BOOT_COUNT = _gauge("node_boot_count", "Number of times this node has started with its current data directory.")
NODE_CERTIFICATE_EXPIRES = _gauge(
    "node_certificate_expires_seconds", "Expiry of the node's certificate, in Unix time. Absent without TLS."
)
NODE_CERTIFICATE_UNUSABLE = _gauge(
    "node_certificate_unusable", "1 if the node could not start with its current certificate files. Absent without TLS."
)
CLIENT_CERTIFICATE_EXPIRES = _gauge(
    "client_certificate_expires_seconds",
    "Expiry of the newest certificate that the node has seen of a user, in Unix time, for the 100 earliest dates.",
    "user",
)
NODE_DISK_SUSPECT = _gauge("node_disk_suspect", "1 if synced writes were missing from the disk at this start.")
NODE_LATENESS = _gauge(
    "node_lateness_seconds",
    "Estimated lag of this node's event loop. Other nodes extend their election timeouts for its leaders by this much.",
)
NODE_SATURATED = _gauge("node_saturated", "1 while clients' work waits too long for CPU time or memory on this node.")
SCHEDULER_WAIT = _histogram(
    "scheduler_wait_seconds",
    "Time that steps of work waited for their turn, by class: releasing (such as acknowledgements, heartbeats and "
    "administration) or new. Steps that ran at once are not counted.",
    "class",
)
NODE_TASKS = _gauge("node_tasks", "Unfinished asyncio tasks in this process. Growth under a steady load is a leak.")
LOG_LINES_DROPPED = _counter("log_lines_dropped_total", "Log lines lost because their reader did not keep up.")

# -- calls and records
CALLS = _counter(
    "calls_total",
    "Calls completed on this node, by error reason, or OK. Each failed request in a stream also counts.",
    "method",
    "reason",
)
PRODUCED_BATCHES = _counter("produced_batches_total", "Batches acknowledged by this node as leader.", "topic")
PRODUCED_RECORDS = _counter("produced_records_total", "Records acknowledged by this node as leader.", "topic")
PRODUCED_BYTES = _counter("produced_bytes_total", "Payload bytes acknowledged by this node as leader.", "topic")
GROUP_MEMBERS = _gauge("group_members", "Members of a consumer group. Reported by its coordinator.", "group")
GROUP_LAG_RECORDS = _gauge(
    "group_lag_records",
    "Records that a consumer group has not read yet. Reported by its coordinator.",
    "group",
    "topic",
    "partition",
)
GROUP_LAG = _gauge(
    "group_lag_seconds",
    "Age of the oldest record that a consumer group has not read yet, or 0 if there is none.",
    "group",
    "topic",
    "partition",
)
EXCHANGE_PUBLISHED = _counter("exchange_published_total", "Publish calls routed by this node.", "exchange")
EXCHANGE_UNROUTABLE = _counter(
    "exchange_unroutable_total", "Publish calls that the exchange could not route to any topic.", "exchange"
)
EXCHANGE_APPENDED = _counter(
    "exchange_appended_total", "Topics that accepted a Publish call's records, counted once per call.", "exchange"
)
EXCHANGE_REFUSED = _counter(
    "exchange_refused_total",
    "Topics that rejected some or all of a Publish call's records, counted once per call.",
    "exchange",
)
AMQP_CONNECTIONS = _gauge("amqp_connections", "Open AMQP connections.")
AMQP_CONNECTIONS_BLOCKED = _gauge(
    "amqp_connections_blocked", "AMQP connections that are not being read because of backpressure."
)
AMQP_CHANNELS = _gauge("amqp_channels", "Open AMQP channels.")
AMQP_CONSUMERS = _gauge("amqp_consumers", "Active AMQP consumers.")
AMQP_TEMPORARY_QUEUES = _gauge("amqp_temporary_queues", "Transient AMQP queues in this node's memory.")
AMQP_TEMPORARY_QUEUE_BYTES = _gauge("amqp_temporary_queue_bytes", "Memory used by messages in transient AMQP queues.")
AMQP_MESSAGES = _counter("amqp_messages_total", "AMQP messages handled by this node, by event.", "event")
SQS_CONNECTIONS = _gauge("sqs_connections", "Open SQS connections.")
SQS_POLLS = _gauge("sqs_polls", "SQS ReceiveMessage calls in flight.")
SQS_REQUESTS = _counter("sqs_requests_total", "SQS requests, by operation and outcome.", "operation", "outcome")
SQS_MESSAGES = _counter("sqs_messages_total", "SQS messages handled by this node, by event.", "event")
FETCHED_BATCHES = _counter("fetched_batches_total", "Batches sent to consumers.", "topic")
FETCHED_RECORDS = _counter("fetched_records_total", "Records sent to consumers, counted in whole batches.", "topic")
FETCHED_BYTES = _counter("fetched_bytes_total", "Payload bytes sent to consumers.", "topic")
PRODUCE_LATENCY = _histogram(
    "produce_latency_seconds",
    "Time to acknowledge a batch with acks QUORUM or ALL, by stage: queue (until appended to the log), sync (until on "
    "the leader's disk) and replication (until on enough followers). The resolution is one millisecond.",
    "stage",
)
PRODUCE_WAITING_BATCHES = _gauge("produce_waiting_batches", "Batches waiting for their acknowledgement.")
MIRROR_LAG = _gauge(
    "mirror_lag",
    "Offsets of a mirrored topic's source that are not copied yet, in partitions led by this node, as of the mirror's "
    "last report.",
    "topic",
)
MIRROR_REPORT_AGE = _gauge(
    "mirror_report_age_seconds",
    "Time since the mirror last reported on a topic, for the oldest partition led by this node. It grows while the "
    "mirror is stopped or cannot reach its source.",
    "topic",
)
MIRROR_DIFFERENCES = _gauge(
    "mirror_differences",
    "Differences between mirrored topics and their source, according to the mirror's last reports to this node. The "
    "kind 'topics' counts topics that are quarantined, skipped, or deleted in the source.",
    "kind",
)
QUEUE_RECORDS = _gauge(
    "queue_records",
    "Records of a work queue (queue group) in partitions led by this node, by state: unseen (not read from the log "
    "yet), ready, waiting (behind another with the same key), leased (in flight), delayed, parked (dead-lettered) "
    "or done. Each record is in exactly one state, so the states add up to raftmq_queue_offsets.",
    "topic",
    "group",
    "state",
)
QUEUE_OLDEST_AGE = _gauge(
    "queue_oldest_age_seconds",
    "Age of a work queue's oldest message that is ready, waiting or in flight, in partitions led by this node. Idle "
    "queues are omitted.",
    "topic",
    "group",
)
QUEUE_STUCK = _gauge(
    "queue_stuck",
    "1 for a queue that is stuck in a partition led by this node, or in its memory, by cause: hung_consumer, "
    "failing_message, blocked_key, no_consumer or too_few_consumers. Other queues are omitted.",
    "topic",
    "group",
    "cause",
)
QUEUE_OFFSETS = _gauge(
    "queue_offsets",
    "Number of offsets from a work queue's start offset to the end of the log, in partitions led by this node. "
    "Excludes the transaction markers and aborted records that the queue has skipped.",
    "topic",
    "group",
)
QUEUE_VIOLATIONS = _gauge(
    "queue_violations",
    "Replicas on this node, leaders or followers, in which a work queue's message counts by state do not add up to "
    "its total. Anything but 0 indicates a bug or faulty memory; see the log.",
    "topic",
    "group",
)
QUEUE_SETTLED = _counter(
    "queue_outcomes_total",
    "Message outcomes in partitions led by this node: acked, released, retried, lease_expired, parked "
    "(dead-lettered), redriven, dropped, expired, cancelled, skipped, routed, overflowed, purged, and "
    "breaker_opened for circuit breakers. After a leader change, counting starts at the first scrape.",
    "topic",
    "group",
    "outcome",
)
QUEUE_BREAKERS = _gauge(
    "queue_breakers",
    "Partitions led by this node in which a circuit breaker pauses a work queue (queue group), by state: open (no "
    "deliveries) or trying (half-open: one message at a time until one succeeds).",
    "topic",
    "group",
    "state",
)
QUEUE_HELD = _gauge(
    "queue_held_bytes",
    "Size of unfinished queue messages that are kept after retention deleted them from the log, in partitions led "
    "by this node.",
)
PRODUCE_MEMORY = _gauge("produce_memory_bytes", "Size of the batches waiting for their acknowledgement.")
PRODUCE_MEMORY_LIMIT = _gauge(
    "produce_memory_limit_bytes", "Size of waiting batches above which produce calls fail with OVERLOADED."
)
REFUSED_RECORDS = _counter(
    "depth_refused_records_total", "Records rejected with QUEUE_FULL, counted once per attempt.", "topic", "policy"
)
DROPPED_RECORDS = _counter(
    "depth_dropped_records_total",
    "Records dropped with OVERFLOW_DROPPED, or removed by the drop_oldest policy.",
    "topic",
    "policy",
)
MEMORY_USED = _gauge("memory_calls_bytes", "Memory used by requests, waiting batches and responses in flight.")
MEMORY_ALLOWED = _gauge(
    "memory_calls_allowed_bytes",
    "Share of raftmq_memory_capacity_bytes that calls in flight may use. Near it, reads shrink or wait, and calls "
    "are rejected.",
)
MEMORY_CAPACITY = _gauge(
    "memory_capacity_bytes",
    "Memory that this process tries to stay within: limits.memory_bytes, or else its share of the cgroup's limit or of "
    "the machine's memory.",
)
MEMORY_BY_PURPOSE = _gauge(
    "memory_bytes",
    "Memory by purpose: requests, publishes (AMQP and SQS), copies (of messages that fan out), blocked (AMQP messages "
    "that wait for a queue), transactions (AMQP), reads (for queues), responses, "
    "sessions (of Kafka consumers), "
    "waiting_entries (for a disk or a quorum), tail_cache, queue_cache, tier_cache or state.",
    "purpose",
)
MEMORY_STATE = _gauge(
    "memory_state_bytes", "Estimated memory used by the message ids, producers and queue state of all replicas."
)
MEMORY_REFUSED = _counter("memory_refused_total", "Calls rejected with MEMORY_PRESSURE.")
QUOTA_REFUSED = _counter("quota_refused_total", "Requests rejected with QUOTA_EXCEEDED.", "quota")
QUOTA_DELAYED = _counter("quota_delayed_total", "Stream messages delayed by a quota.", "quota")

# -- the disk
STORAGE_QUEUE = _histogram("storage_queue_seconds", "How long a write batch waited for the storage thread.")
STORAGE_WRITE = _histogram("storage_write_seconds", "How long RocksDB took to apply one or more write batches.")
STORAGE_SYNC = _histogram("storage_sync_seconds", "Duration of one sync (fsync) of the write-ahead log.")
STORAGE_ROUNDS = _counter(
    "storage_rounds_total", "Write batches completed. Batches per sync show the effect of group commit."
)
STORAGE_STALLS = _counter("storage_stalls_total", "Writes that RocksDB stalled because it was behind.")
STORAGE_QUEUED_ROUNDS = _gauge("storage_queued_rounds", "Write batches waiting for the storage thread.")
STORAGE_BUSY = _gauge("storage_busy_seconds", "Elapsed time of the write or sync in progress, or 0 if there is none.")
STORAGE_SIZE = _gauge("storage_size_bytes", "Size of all files in the data directory.")
STORAGE_MOVED = _counter("storage_moved_bytes_total", "Size of the log entries that were moved to segment files.")
STORAGE_LOG_IN_DATABASE = _gauge(
    "storage_database_log_bytes", "Size of RocksDB's files with log entries. It shrinks as they move to segment files."
)
STORAGE_GARBAGE = _gauge("storage_garbage_bytes", "Size of the deleted records that remain in RocksDB's blob files.")
STORAGE_VERIFIED = _counter("storage_verified_bytes_total", "Size of the stored records verified in the background.")
STORAGE_VERIFY_PASSES = _counter("storage_verify_passes_total", "Completed background verifications of the whole disk.")
STORAGE_DAMAGED = _gauge("storage_damaged_replicas", "Replicas with damage that has not been repaired yet.")
STORAGE_LOST = _gauge("storage_lost_records", "Records that every replica has lost, and that have not been given up.")
STORAGE_REPAIRED = _counter("storage_repaired_files_total", "Repairs of segment files and of database files.")
STORAGE_REPAIR_FETCHED = _counter("storage_repair_fetched_bytes_total", "Bytes fetched to repair segment files.")
STORAGE_FREE = _gauge("storage_free_bytes", "Free space of the file system of the data directory.")
STORAGE_CAPACITY = _gauge("storage_capacity_bytes", "Size of the file system of the data directory.")
STORAGE_FLOOR = _gauge("storage_free_floor_bytes", "Free space below which the node accepts no records.")
STORAGE_LEVEL = _gauge(
    "storage_level", "Disk space level: 0 enough, 1 low (no produce), 2 full (no replication either)."
)
TAIL_CACHE = _gauge("tail_cache_bytes", "Size of the newest log entries cached in memory.")

# -- tiered storage
TIER_LOCAL = _gauge("tier_local_bytes", "Size on disk of a tiered topic's partitions that this node leads.", "topic")
TIER_REMOTE = _gauge("tier_remote_bytes", "Size in the object store of the partitions that this node leads.", "topic")
TIER_UPLOADED = _counter("tier_uploaded_bytes_total", "Size of the segments that this node has uploaded.")
TIER_READ = _counter("tier_read_bytes_total", "Size of what this node has read from the object store.")
TIER_DELETED = _counter("tier_deleted_objects_total", "Objects that this node has deleted from the object store.")
TIER_CACHE = _gauge("tier_cache_bytes", "Memory of the blocks that were read from the object store.")
TIER_FAILURES = _counter("tier_failures_total", "Failed uploads and sweeps.", "operation")
TIER_READ_FAILURES = _counter(
    "tier_read_failures_total", "Failed reads of objects, which were unavailable, missing or damaged.", "cause"
)
TIER_LOST = _gauge(
    "tier_lost_records",
    "Records in missing or damaged objects, for the partitions that this node leads.",
    "topic",
    "partition",
    "offsets",
)
TIER_CONFLICT = _gauge("tier_conflict", "1 if nothing is deleted because another cluster may use the same objects.")

# -- replicas of this node
REPLICAS = _gauge("replicas", "Replicas on this node, by their Raft role.", "role")
REPLICAS_SUSPECT = _gauge(
    "replicas_suspect", "Replicas that may have lost data, and do not vote until they have caught up."
)
REPLICAS_HALTED = _gauge("replicas_halted", "Replicas that have stopped because of damage; see the log.")
REPLICAS_APPLY_LAG = _gauge("replicas_apply_lag_entries", "Committed entries not yet applied, over all replicas.")
CAMPAIGNS = _counter("campaigns_total", "Raft elections started by replicas on this node.")
ELECTIONS_WON = _counter("elections_won_total", "Elections that a replica of this node won.")
LEADERSHIPS_ENDED = _counter("leaderships_ended_total", "Leaderships that this node transferred or lost.")
REPLICA_HALTS = _counter("replica_halts_total", "Replicas halted because of damage.")
TERMS_REFUSED = _counter(
    "terms_refused_total", "Raft messages dropped because their term is implausibly high, which indicates forgery."
)
REPLICAS_DAMAGED = _gauge("replicas_damaged", "Damaged replicas that are being rebuilt from other nodes.")
REPLICA_RESTARTS = _counter("replicas_started_over_total", "Replicas found damaged and rebuilt from other nodes.")
CLOCK_JUMPS = _counter("clock_jumps_total", "Batches for which the wall clock was too far off to be trusted.")

SNAPSHOTS_SENT = _counter(
    "snapshots_sent_total", "Snapshots sent to other nodes, by step: begun, done or failed.", "step"
)
SNAPSHOTS_SENT_BYTES = _counter("snapshots_sent_bytes_total", "Size of the log entries and state sent in snapshots.")
SNAPSHOTS_SENDING = _histogram("snapshots_sending_seconds", "Time taken to send a complete snapshot.")
SNAPSHOTS_INSTALLED = _counter(
    "snapshots_installed_total",
    "Snapshots installed on this node, by step: begun, done or failed. The next attempt resumes a failed one.",
    "step",
)
SNAPSHOTS_RECEIVED_BYTES = _counter(
    "snapshots_received_bytes_total", "Size of the log entries and state received in snapshots."
)
SNAPSHOTS_INSTALLING = _histogram("snapshots_installing_seconds", "Time taken to fetch and write a snapshot.")

# -- partitions that this node leads
PARTITIONS_UNDER_REPLICATED = _gauge(
    "partitions_under_replicated", "Partitions led by this node with a replica that is not in sync."
)
PARTITIONS_REFUSING = _gauge(
    "partitions_below_min_in_sync",
    "Partitions led by this node that reject records because too few replicas are in sync.",
)
PARTITION_REPLICAS = _gauge("partition_replicas", "Voting replicas of the partition.", "topic", "partition")
PARTITION_IN_SYNC = _gauge(
    "partition_in_sync_replicas", "Voting replicas in sync (ISR), including the leader.", "topic", "partition"
)
PARTITION_COMMIT_LAG = _gauge(
    "partition_commit_lag_entries", "Entries in the leader's log that are not committed yet.", "topic", "partition"
)
PARTITION_LAG = _gauge(
    "partition_lag_entries", "Entries by which a follower lags behind its leader.", "topic", "partition", "follower"
)
PARTITION_LOG_START = _gauge("partition_log_start_offset", "First offset that can be read.", "topic", "partition")
PARTITION_COMPACTED = _gauge(
    "partition_compacted_offset",
    "Offset before which log compaction has left only the latest record per key.",
    "topic",
    "partition",
)
PARTITION_COMPACTED_BYTES = _gauge(
    "partition_compacted_bytes", "Size of the compacted records on the leader's disk.", "topic", "partition"
)
PARTITION_DEPTH = _gauge(
    "partition_depth_records", "Unconsumed records in a partition that has a backlog limit.", "topic", "partition"
)
PARTITION_HIGH_WATERMARK = _gauge(
    "partition_high_watermark_offset", "First offset that is not visible to consumers yet.", "topic", "partition"
)

# -- transactions that this node coordinates
TRANSACTIONS_OPEN = _gauge("transactions_open", "Open transactions that this node coordinates.")
TRANSACTION_OLDEST = _gauge(
    "transactions_oldest_open_seconds",
    "Age of the oldest open transaction that this node coordinates. Consumers of its partitions wait for it.",
)

# -- the cluster, as this node sees it
CONTROLLER_KNOWN = _gauge("controller_known", "1 if this node knows the controller leader.")
CONTROLLER_LEADER = _gauge("controller_leader", "1 if this node is the controller leader.")
METADATA_INDEX = _gauge("metadata_log_index", "Log index of the latest metadata change applied on this node.")
CLUSTER_NODES = _gauge(
    "cluster_nodes",
    "Registered nodes, by state: live, or fenced if the controller gets no heartbeats from them.",
    "state",
)
CLUSTER_VERSION = _gauge(
    "cluster_version", "Cluster version in use, which determines the formats that nodes may write."
)
CLUSTER_VERSION_NEWEST = _gauge(
    "cluster_version_newest",
    "Highest cluster version that any node supports. It exceeds the version in use until an upgrade is complete.",
)
CLUSTER_PARTITIONS = _gauge("cluster_partitions", "Partitions of all topics.")
CLUSTER_LEADERLESS = _gauge("cluster_partitions_leaderless", "Partitions for which this node knows no leader.")
NODE_SILENCE = _gauge("node_silence_seconds", "Time that this node has run since the peer's last message.", "peer")

# -- links to and from other nodes
LINK_UP = _gauge("link_up", "1 if the stream to the peer is established.", "peer", "channel")
LINK_RELAYED = _gauge(
    "link_relayed", "1 if other nodes relay the stream, because the direct link is broken.", "peer", "channel"
)
RELAYED_CONNECTIONS = _gauge("relayed_connections", "Connections that this node relays between other nodes.")
LINK_FRAMES = _counter("link_frames_total", "Frames queued for the peer.", "peer", "channel")
LINK_MESSAGES = _counter(
    "link_messages_total", "Messages sent to the peer, each with one or more frames.", "peer", "channel"
)
LINK_BYTES = _counter("link_bytes_total", "Bytes sent to the peer.", "peer", "channel")
LINK_DROPPED = _counter(
    "link_dropped_frames_total",
    "Frames dropped because the stream to the peer was down or its send queue was full.",
    "peer",
    "channel",
)
LINK_CONNECTS = _counter(
    "link_connects_total", "Number of times the stream to the peer was established.", "peer", "channel"
)
LINK_OVERFLOWS = _counter(
    "link_overflows_total",
    "Number of times the stream to the peer was reset because its send queue was full.",
    "peer",
    "channel",
)
LINK_QUEUED_PIECES = _gauge("link_queued_pieces", "Parts of frames waiting to be sent to the peer.", "peer", "channel")
LINK_QUEUED_BYTES = _gauge("link_queued_bytes", "Bytes waiting to be sent to the peer.", "peer", "channel")
INBOUND_STREAMS = _counter("inbound_streams_total", "Streams accepted from other nodes.")
INBOUND_REFUSED = _counter(
    "inbound_refused_streams_total", "Streams rejected because of a wrong cluster, node, boot count or protocol."
)
INBOUND_MESSAGES = _counter("inbound_messages_total", "Messages from other nodes.")
INBOUND_BYTES = _counter("inbound_bytes_total", "Bytes from other nodes.")
INBOUND_FAULTS = _counter("inbound_faults_total", "Parts of messages from other nodes that were dropped as malformed.")
INBOUND_STALE = _counter(
    "inbound_stale_messages_total", "Messages dropped because their sender has since opened a newer stream."
)

CATALOGUE: tuple[Metric, ...] = tuple(value for value in list(globals().values()) if isinstance(value, Metric))
"""All metrics, in the order above. A node also has Prometheus's own ``process_*`` and ``python_gc_*``."""

Series = tuple[tuple[object, ...], float | HistogramSnapshot]
"""The label values and the value of one time series."""


class Readings:
    """Values of metrics at one moment. They are filled in on the event loop, and may be rendered on any thread."""

    def __init__(self) -> None:
        self._series: defaultdict[str, list[Series]] = defaultdict(list)

    def put(self, metric: Metric, value: float | HistogramSnapshot, *labels: object) -> None:
        """Record a value, with `labels` in the order of ``metric.labels``. For a histogram, the value is a
        `HistogramSnapshot` with the bucket counts.
        """
        assert isinstance(value, HistogramSnapshot) == (metric.kind is Kind.HISTOGRAM), metric.name
        assert len(labels) == len(metric.labels), metric.name
        self._series[metric.name].append((labels, value))

    def put_all(self, metric: Metric, series: Iterable[Series]) -> None:
        """Record many values of one metric. This is much faster than calling ``put`` for each."""
        self._series[metric.name].extend(series)

    def __iter__(self) -> Iterator[tuple[Metric, Sequence[Series]]]:
        """Yield each metric that has a value with its series, in the order of ``CATALOGUE``."""
        return ((metric, series) for metric in CATALOGUE if (series := self._series.get(metric.name)))
