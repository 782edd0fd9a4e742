"""The settings of topics and of work queues (queue groups). Each setting is declared by one field.

``raftmq.common.settings_schema`` derives from the fields: checks, defaults, the conversion to API messages and log
events, ``NAME=VALUE`` on the command line, and the tables in the docs. The modules that apply a setting describe its
effect.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache
from typing import Literal, TypedDict

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.settings_schema import AGE_MAX_MS, Schema, SettingKind, setting

COUNT, BYTES, MILLISECONDS, BOOL, CHOICE, TEXT = SettingKind
LEASE_MS_MIN = 100
LEASE_MS_MAX = 12 * 3_600_000
DELAY_MS_MAX = 30 * 86_400_000
_KEYS_MAX = 1_000_000
_SAMPLE_MAX = 1_000_000
_BATCH_BYTES_MIN, _BATCH_BYTES_MAX = 1024, 17 * 1024 * 1024
"""The largest batch holds a message of 16 MiB, which RabbitMQ accepts by default, with its headers."""

CleanupPolicy = Literal["delete", "compact", "compact_delete"]
OverflowPolicy = Literal["reject", "block", "drop_oldest", "sample", "drop_lowest_priority"]
_OVERFLOWS = ("reject", "block", "drop_oldest", "sample", "drop_lowest_priority")


class Overflow(IntEnum):
    """The policy for new records when a partition reaches its backlog (depth) limit. The API uses the same numbers."""

    REJECT = 1
    BLOCK = 2
    DROP_OLDEST = 3
    SAMPLE = 4
    DROP_LOWEST_PRIORITY = 5


@frozen
class DepthLimit:
    """A per-partition backlog limit: on a topic's unread records, or on a work queue's unacknowledged messages. 0 means
    no limit.
    """

    max_records: int = 0
    max_bytes: int = 0
    max_age_ms: int = 0
    overflow: Overflow = Overflow.REJECT
    sample_one_in: int = 10

    def __bool__(self) -> bool:
        """Whether there is a limit."""
        return bool(self.max_records or self.max_bytes or self.max_age_ms)

    @property
    def holds_back(self) -> bool:
        """Whether reaching the backlog limit rejects or blocks producers, instead of dropping records. False without a
        limit.
        """
        return bool(self) and self.overflow in (Overflow.REJECT, Overflow.BLOCK)


NO_LIMIT = DepthLimit()


class _WithDepth:
    """Combines the five settings of a backlog limit into a `DepthLimit`."""

    max_depth_records: int
    max_depth_bytes: int
    max_depth_age_ms: int
    overflow: OverflowPolicy
    sample_one_in: int

    @property
    def depth(self) -> DepthLimit:
        return _depth_limit(
            self.max_depth_records, self.max_depth_bytes, self.max_depth_age_ms, self.overflow, self.sample_one_in
        )


@lru_cache(1_000)
def _depth_limit(records: int, size: int, age_ms: int, overflow: OverflowPolicy, sample_one_in: int) -> DepthLimit:
    return DepthLimit(records, size, age_ms, Overflow[overflow.upper()], sample_one_in)


@dataclass(frozen=True)
class TopicSettings(_WithDepth):
    """The settings of a topic."""

    min_in_sync_replicas: int = setting(
        0, COUNT, zero_is_default=True,
        help="Minimum number of in-sync replicas for a write. It can range from a majority of the replicas to all of "
        "them. 0 uses the cluster's default, or a majority if the topic sets its own replication factor.",
    )  # fmt: skip
    max_batch_bytes: int = setting(
        0, BYTES, low=_BATCH_BYTES_MIN, high=_BATCH_BYTES_MAX, zero_is_default=True,
        help="Maximum size of a batch. 0 uses the cluster's default.",
    )  # fmt: skip
    retention_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS, help="Records older than this may be deleted. 0 keeps them forever."
    )
    retention_bytes: int = setting(
        0, BYTES, help="Size to retain per partition; older records may be deleted. 0 means no limit."
    )
    message_id_window_ms: int = setting(
        0, MILLISECONDS, low=1_000, high=7 * 86_400_000, zero_is_default=True,
        help="How long message ids and processed keys are kept for deduplication. 0 uses the cluster's default, 10 "
        "minutes.",
    )  # fmt: skip
    message_id_window_count: int = setting(
        0, COUNT, low=1, high=1_000_000, zero_is_default=True,
        help="How many generated message ids, which libraries use for their own retries, a partition keeps. Other ids "
        "are not limited in number. 0 uses the default, 10,000.",
    )  # fmt: skip
    max_depth_records: int = setting(
        0, COUNT, api="depth.max_records", log="depth.max_records",
        help="Maximum backlog of the slowest consumer group or queue in each partition, in records. 0 means no limit.",
    )  # fmt: skip
    max_depth_bytes: int = setting(
        0, BYTES, api="depth.max_bytes", log="depth.max_bytes",
        help="Maximum backlog of the slowest consumer group or queue in each partition, in compressed bytes. 0 means "
        "no limit.",
    )  # fmt: skip
    max_depth_age_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS, api="depth.max_age", log="depth.max_age_ms",
        help="Maximum age of the oldest record in the backlog of the slowest consumer group or queue. 0 means no "
        "limit.",
    )  # fmt: skip
    overflow: OverflowPolicy = setting(
        "reject", CHOICE, choices=_OVERFLOWS, api="depth.overflow", log="depth.overflow",
        help="What happens when a backlog limit is reached: producers are rejected or wait, or records are dropped.",
    )  # fmt: skip
    sample_one_in: int = setting(
        10, COUNT, low=2, high=_SAMPLE_MAX, zero_is_default=True,
        api="depth.sample_one_in", log="depth.sample_one_in",
        help="With `overflow=sample`, only one in this many batches is accepted while a backlog limit is reached.",
    )  # fmt: skip
    kafka_settings: str = setting(
        "", TEXT, high=4_096,
        help="Stores the [Kafka topic configs](kafka.md#settings-of-topics) that have no raftmq equivalent.",
    )  # fmt: skip
    cleanup_policy: CleanupPolicy = setting(
        "delete", CHOICE, choices=("delete", "compact", "compact_delete"),
        help="`delete`: remove old records by `retention_ms` and `retention_bytes`. `compact`: keep the latest "
        "record per key forever. `compact_delete`: compact, and also apply retention.",
    )  # fmt: skip
    delete_retention_ms: int = setting(
        86_400_000, MILLISECONDS, high=AGE_MAX_MS,
        help="With `compact`: the minimum time that a tombstone stays readable. Compaction never removes "
        "tombstones from a topic whose partition count has been increased.",
    )  # fmt: skip
    min_compaction_lag_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS,
        help="With `compact`: the minimum time before a record can be compacted away.",
    )  # fmt: skip
    max_compaction_lag_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS,
        help="With `compact`: the maximum time before a superseded record is removed. 0 means no limit.",
    )  # fmt: skip
    min_dirty_percent: int = setting(
        50, COUNT, high=100,
        help="With `compact`: the percentage of a partition that must be uncompacted to start a compaction.",
    )  # fmt: skip
    amqp_settings: str = setting(
        "", TEXT, high=8_192,
        help="Stores the AMQP queue arguments that have no raftmq equivalent.",
    )  # fmt: skip
    unused_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS,
        help="Delete the topic and its records once it has had no consumers for this long. 0 never deletes it.",
    )  # fmt: skip
    sqs_settings: str = setting(
        "", TEXT, high=65_536,
        help="Stores the [SQS queue attributes](sqs.md) that have no raftmq equivalent.",
    )  # fmt: skip
    tiered: bool = setting(
        False, BOOL,
        help="Move old records to the cluster's object store. Excludes compaction.",
    )  # fmt: skip
    local_retention_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS,
        help="With `tiered`: records older than this leave the disks. 0 means one day, or no limit if "
        "`local_retention_bytes` is set.",
    )  # fmt: skip
    local_retention_bytes: int = setting(
        0, BYTES, help="With `tiered`: size to keep on the disks per partition. 0 means no limit."
    )
    keeps_unfinished: bool = setting(
        False, BOOL, since=17,
        help="Whether `retention_ms` spares the messages that a queue has not finished. A topic that is created with "
        "the cluster's default retention has it.",
    )  # fmt: skip

    @property
    def compacts(self) -> bool:
        """Whether log compaction is enabled, which removes records that a newer record with the same key has
        replaced.
        """
        return self.cleanup_policy != "delete"

    @property
    def deletes(self) -> bool:
        """Whether records are removed by age and size. Otherwise the latest value per key is kept forever."""
        return self.cleanup_policy != "compact"


class MoreTopicSettings(TypedDict, total=False):
    """The fields of `TopicSettings` that ``create_topic`` and ``alter_topic`` take through ``**settings`` instead of
    named parameters, for type checkers. New settings go here.
    """

    tiered: bool
    local_retention_ms: int
    local_retention_bytes: int
    keeps_unfinished: bool


@dataclass(frozen=True)
class QueueSettings(_WithDepth):
    """The settings of a work queue (queue group)."""

    start: Literal["earliest", "latest"] = setting(
        "earliest", CHOICE, choices=("earliest", "latest"),
        help="Where a new queue group starts reading. With `latest`, it gets the records that arrive after it was "
        "created.",
    )  # fmt: skip
    ordered_by_key: bool = setting(
        False, BOOL, choices=("none", "key"), alterable=False, api="ordering", log="ordering",
        help="Deliver a message only when all earlier messages with its key are acknowledged or dead-lettered. Cannot "
        "be altered.",
    )  # fmt: skip
    lease_ms: int = setting(
        30_000, MILLISECONDS, low=LEASE_MS_MIN, high=LEASE_MS_MAX,
        help="The visibility timeout: how long a consumer has to acknowledge a message before it is redelivered, "
        "unless it extends the lease.",
    )  # fmt: skip
    attempts_max: int = setting(
        25, COUNT, high=10_000,
        help="Number of failed attempts after which a message is dead-lettered or dropped. With the default backoff, "
        "25 attempts take about two and a half hours. 0 means no limit.",
    )  # fmt: skip
    backoff_first_ms: int = setting(
        1_000, MILLISECONDS, low=1, high=DELAY_MS_MAX, api="backoff.first",
        help="Delay before the retry that follows the first reported failure. An expired lease is retried without "
        "delay.",
    )  # fmt: skip
    backoff_factor_percent: int = setting(
        200, COUNT, low=100, high=10_000, api="backoff.factor_percent",
        help="Multiplier, in percent, applied to the retry delay after each further failure. 200 doubles it.",
    )  # fmt: skip
    backoff_max_ms: int = setting(
        600_000, MILLISECONDS, low=1, high=DELAY_MS_MAX, api="backoff.max",
        help="Maximum retry delay. It must be at least `backoff_first_ms`.",
    )  # fmt: skip
    backoff_jitter_percent: int = setting(
        20, COUNT, high=100, api="backoff.jitter_percent", help="Percentage of the retry delay that is random."
    )
    at_end: Literal["park", "drop"] = setting(
        "park", CHOICE, choices=("park", "drop"),
        help="What happens after the last attempt: `park` keeps the message as a dead letter, and `drop` removes it.",
    )  # fmt: skip
    drain_per_s: int = setting(
        0, COUNT, high=10_000_000,
        help="Maximum number of messages delivered per second, divided evenly among the partitions. 0 means no limit.",
    )  # fmt: skip
    fair_by: str = setting(
        "", TEXT, alterable=False,
        help="Enables fair queuing: deliveries are shared evenly among the distinct message keys (`key`) or values of "
        "a header (`header:NAME`), such as tenant ids. Cannot be altered.",
    )  # fmt: skip
    retention: Literal["log", "delete_on_ack", "all_groups"] = setting(
        "log", CHOICE, choices=("log", "delete_on_ack", "all_groups"),
        help="When messages are deleted from the topic. `log`: by the topic's retention. `delete_on_ack`: once all "
        "queue groups have finished them, and the consumer groups with members have read them. `all_groups`: once the "
        "consumer groups without members have read them too.",
    )  # fmt: skip
    processed_keys_max: int = setting(
        10_000, COUNT, low=1, high=_KEYS_MAX,
        help="Number of processed keys that each partition remembers beyond the topic's `message_id_window_ms`. Within "
        "that time, it remembers all.",
    )  # fmt: skip
    breaker_failures: int = setting(
        0, COUNT, high=_KEYS_MAX,
        help="Number of consecutive failures that open a partition's circuit breaker. It pauses, then delivers one "
        "message at a time until one is acknowledged. Explicitly dead-lettering a message is not a failure. 0 "
        "disables the breaker.",
    )  # fmt: skip
    breaker_pause_ms: int = setting(
        30_000, MILLISECONDS, low=1, high=DELAY_MS_MAX,
        help="How long an open circuit breaker pauses deliveries.",
    )  # fmt: skip
    paused: bool = setting(
        False, BOOL, help="Stop all deliveries. Python consumers wait until the queue group is resumed."
    )
    expiry_is_failure: bool = setting(
        True, BOOL, api="expiry_is_no_failure", negated=True,
        help="Whether an expired lease counts as a failed attempt.",
    )  # fmt: skip
    redrives_max: int = setting(
        10, COUNT, low=1, high=255, help="Maximum number of times that one message can be redriven."
    )
    dead_letter_topic: str = setting(
        "", TEXT,
        help="The topic to which dead letters are copied. A copy that would be too large gets fewer dead-letter "
        "headers.",
    )  # fmt: skip
    dead_letter_remove: bool = setting(
        False, BOOL,
        help="Remove dead letters, including earlier ones, from this queue group once they have been copied to the "
        "dead-letter destination.",
    )  # fmt: skip
    max_depth_records: int = setting(
        0, COUNT, api="depth.max_records", log="depth.max_records",
        help="Maximum backlog in each partition, in messages. Delayed messages and dead letters do not count. 0 means "
        "no limit.",
    )  # fmt: skip
    max_depth_bytes: int = setting(
        0, BYTES, api="depth.max_bytes", log="depth.max_bytes",
        help="Maximum backlog in each partition, in bytes. 0 means no limit.",
    )  # fmt: skip
    max_depth_age_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS, api="depth.max_age", log="depth.max_age_ms",
        help="Maximum age of the oldest message in the backlog. 0 means no limit.",
    )  # fmt: skip
    overflow: OverflowPolicy = setting(
        "reject", CHOICE, choices=_OVERFLOWS, api="depth.overflow", log="depth.overflow",
        help="What happens when a backlog limit is reached: producers are rejected or wait, or this queue group's "
        "messages are dropped.",
    )  # fmt: skip
    sample_one_in: int = setting(
        10, COUNT, low=2, high=_SAMPLE_MAX, zero_is_default=True,
        api="depth.sample_one_in", log="depth.sample_one_in",
        help="With `overflow=sample`, only one in this many messages is kept while a backlog limit is reached.",
    )  # fmt: skip
    depth_counts_leased: bool = setting(True, BOOL, help="Whether messages in flight count towards the backlog limits.")
    at_overflow: Literal["drop", "park"] = setting(
        "drop", CHOICE, choices=("drop", "park"),
        help="What happens to messages that a backlog limit removes: `park` keeps them as dead letters.",
    )  # fmt: skip
    message_ttl_ms: int = setting(
        0, MILLISECONDS, high=AGE_MAX_MS,
        help="Messages expire this long after they were appended or, if they are delayed, became due. A message's own "
        "`expires_at` applies if it is earlier. 0 means no limit.",
    )  # fmt: skip
    at_expiry: Literal["drop", "park"] = setting(
        "drop", CHOICE, choices=("drop", "park"),
        help="What happens to an expired message: `park` makes it a dead letter as soon as it expires.",
    )  # fmt: skip
    deliveries_max: int = setting(
        0, COUNT, high=_KEYS_MAX,
        help="Number of deliveries, whether failed or released, after which a message is dead-lettered or dropped. 0 "
        "means no limit.",
    )  # fmt: skip
    dead_letter_exchange: str = setting(
        "", TEXT, high=255,
        help="The exchange to which dead letters are published, instead of a topic. It need not exist yet.",
    )  # fmt: skip
    dead_letter_routing_key: str = setting(
        "", TEXT, high=255,
        help="The routing key for the dead-letter exchange. By default, each message's header `raftmq-routing-key` is "
        "used.",
    )  # fmt: skip
    priority_turns: int = setting(
        0, COUNT, high=_KEYS_MAX,
        help="One in this many deliveries takes the oldest ready message regardless of priority. 0 means strict "
        "priority.",
    )  # fmt: skip
    single_active_worker: bool = setting(
        False,
        BOOL,
        help="Deliver messages to only one consumer, while the others stand by. The topic must have one partition.",
    )
    late_acks: bool = setting(
        False, BOOL,
        help="Accept an acknowledgement after its lease has ended, unless the message is leased to another consumer "
        "by then.",
    )  # fmt: skip
    delay_ms: int = setting(
        0,
        MILLISECONDS,
        high=DELAY_MS_MAX,
        help="A message without its own delivery time is due this long after it was appended.",
    )
    depth_values_only: bool = setting(
        False,
        BOOL,
        help="Whether `max_depth_bytes` counts only the uncompressed values of messages, instead of their size in the "
        "log.",
    )
    early_key_retries: bool = setting(
        False,
        BOOL,
        help="Whether a key's oldest unacknowledged message can be redelivered while later messages with that key are "
        "still in flight.",
    )
    dead_letter_on_receive: bool = setting(
        False,
        BOOL,
        help="Whether `deliveries_max` is enforced when a message would be delivered again, instead of when it "
        "is returned to the queue.",
    )
    alert_after_ms: int = setting(
        60_000,
        MILLISECONDS,
        high=AGE_MAX_MS,
        help="The longest time that messages may wait, or stay in flight, before the queue is reported as stuck. 0 "
        "turns that alert off.",
    )
    kind: Literal["queue", "share"] = setting(
        "queue", CHOICE, choices=("queue", "share"),
        help="A `queue` makes its topic keep what it has yet to process. A `share` group only reads, as a consumer "
        "group does: compaction and deletion do not wait for it, and policies do not apply to it.",
    )  # fmt: skip

    @property
    def is_share(self) -> bool:
        return self.kind == "share"

    @property
    def max_value_bytes(self) -> int:
        """The limit on the total size of the backlog's values, or 0 if there is none."""
        return self.max_depth_bytes if self.depth_values_only else 0

    @property
    def has_dead_letters(self) -> bool:
        """Whether dead letters are forwarded to a dead-letter topic or exchange."""
        return bool(self.dead_letter_topic or self.dead_letter_exchange)

    @property
    def drops_exactly(self) -> bool:
        """Whether the backlog limit is enforced exactly, by dropping the oldest excess messages before every delivery.

        Otherwise they are dropped after a second or so.
        """
        is_limited = bool(self.max_depth_records or self.max_depth_bytes)
        return is_limited and not self.depth_counts_leased and self.overflow == "drop_oldest"


class QueueChanges(TypedDict, total=False):
    """The fields of `QueueSettings` as keyword arguments of ``alter_group``, for type checkers."""

    start: Literal["earliest", "latest"]
    ordered_by_key: bool
    lease_ms: int
    attempts_max: int
    backoff_first_ms: int
    backoff_factor_percent: int
    backoff_max_ms: int
    backoff_jitter_percent: int
    at_end: Literal["park", "drop"]
    drain_per_s: int
    fair_by: str
    retention: Literal["log", "delete_on_ack", "all_groups"]
    processed_keys_max: int
    breaker_failures: int
    breaker_pause_ms: int
    paused: bool
    expiry_is_failure: bool
    redrives_max: int
    dead_letter_topic: str
    dead_letter_remove: bool
    max_depth_records: int
    max_depth_bytes: int
    max_depth_age_ms: int
    overflow: OverflowPolicy
    sample_one_in: int
    depth_counts_leased: bool
    at_overflow: Literal["drop", "park"]
    message_ttl_ms: int
    at_expiry: Literal["drop", "park"]
    deliveries_max: int
    dead_letter_exchange: str
    dead_letter_routing_key: str
    priority_turns: int
    single_active_worker: bool
    late_acks: bool
    delay_ms: int
    depth_values_only: bool
    early_key_retries: bool
    dead_letter_on_receive: bool
    alert_after_ms: int
    kind: Literal["queue", "share"]


TOPIC_SETTINGS = Schema(TopicSettings)
QUEUE_GROUP_SETTINGS = Schema(QueueSettings)
