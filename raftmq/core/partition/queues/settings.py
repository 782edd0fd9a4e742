"""The delivery settings of a queue group, as they are stored in the partition's log."""

from __future__ import annotations

from enum import IntEnum

from raftmq.common.frozen_dataclass import frozen
from raftmq.common.protobuf_conversion import from_message, to_fields
from raftmq.internal.v1 import queues_pb2

RULES, TIMED_RULES, DUE_RULES, WHOLE_LOG_RULES = 6, 12, 13, 17
"""The cluster versions that changed the delivery rules. See `QueueSettings.rules`."""


class Ordering(IntEnum):
    """The delivery order that a queue group guarantees. The numbers are stored in the log."""

    NONE = 0
    KEY = 1
    """A record is delivered only when all earlier ones of its key are final or parked."""


class RetriesExhaustedAction(IntEnum):
    """What happens to a record that has failed too often: it is dead-lettered or dropped. The numbers are stored in the
    log.
    """

    PARK = 0
    DROP = 1


class QueueRetention(IntEnum):
    """How a queue group affects log retention. The numbers are stored in the log."""

    KEEP = 0
    """The topic's retention applies. Records that it removes before they are leased count as skipped."""
    DELETE_ON_ACK = 1
    """Keep the records that are open in this group, and remove those that are closed in all groups."""
    ALL_GROUPS = 2
    """Keep the records that are open in any group of the topic, whatever that group's settings are."""


def _hash_to_16_bits(salt: int) -> int:
    """Hash the input to 16 pseudo-random bits, with the multiplier of SplitMix64."""
    salt = (salt ^ (salt >> 30)) * 0xBF58476D1CE4E5B9 & 0xFFFF_FFFF_FFFF_FFFF
    return ((salt ^ (salt >> 27)) * 0x94D049BB133111EB & 0xFFFF_FFFF_FFFF_FFFF) >> 48


@frozen
class QueueSettings:
    """The settings of a queue group, as the controller decided them. See ``raftmq.core.metadata.queue_groups``."""

    version: int = 1
    """The version rises with every change, and settings with an older version are rejected."""
    ordering: Ordering = Ordering.NONE
    lease_ms: int = 30_000
    """The duration of a lease whose grant specifies none. It is at least 1."""
    attempts_max: int = 10
    """The number of failures after which a record is parked or dropped. 0 means no limit."""
    at_end: RetriesExhaustedAction = RetriesExhaustedAction.PARK
    backoff_first_ms: int = 1000
    """The retry delay after a record's first failure. It is at most `backoff_max_ms`."""
    backoff_factor_percent: int = 200
    """Each further failure sets the delay to this percentage of the previous one."""
    backoff_max_ms: int = 10 * 60 * 1000
    backoff_jitter_percent: int = 20
    """The delay is reduced by up to this percentage."""
    expiry_is_failure: bool = True
    """A lease that runs out counts as a failure of its records, not only as a delivery."""
    drain_per_s: int = 0
    """The maximum number of records leased per second. 0 means no limit."""
    is_fair: bool = False
    """Records have lanes (``Enqueue.lanes``), which are served in turn."""
    retention: QueueRetention = QueueRetention.KEEP
    processed_keys_max: int = 10_000
    """The number of most recent processed keys that are remembered, however old they are."""
    breaker_failures: int = 0
    """This many consecutive failures pause the group. 0 disables the circuit breaker."""
    breaker_pause_ms: int = 10_000
    redrives_max: int = 0
    """The maximum number of redrives per record. 0 means no limit."""
    drain_parts: int = 1
    """The number of partitions (at least 1) that share `drain_per_s` evenly. It grows with the topic, within a
    version.
    """
    rules: int = 0
    """The version of the rules by which partitions decide. It can rise without a change of `version`.

    0 selects the rules before cluster version 6. With RULES, one entry applies at most ``DUE_MAX`` time-driven changes,
    and a waiting record counts as scheduled only until it is due. With TIMED_RULES, the time of each record's first
    delivery is also kept, and a late acknowledgement does not count before earlier records of its key. With DUE_RULES,
    the age of a scheduled record also counts from its due time. With WHOLE_LOG_RULES, a group also reads the compacted
    part of the log, and processed keys last for the partition's deduplication window.
    """
    parks_expired: bool = False
    """Records that expire are parked instead of closed."""
    parks_overflowed: bool = False
    """Records that exceed the depth limit are parked instead of closed."""
    deliveries_max: int = 0
    """A record that comes back after this many deliveries is parked or dropped; each redrive allows as many more. 0
    means no limit.
    """
    priority_turns: int = 0
    """One in this many deliveries takes the oldest ready record, whatever its priority and lane. 0 disables this."""
    late_acks: bool = False
    """An acknowledgement counts after its lease has ended, unless the record is leased again."""
    early_key_retries: bool = False
    """The first open record of a key does not wait for the leases of later ones. This needs DUE_RULES."""
    dead_letter_on_receive: bool = False
    """The next grant enforces `deliveries_max`, so that a late acknowledgement counts until then. This needs
    DUE_RULES."""
    is_share: bool = False
    """The group only reads, so only its dead letters pin records."""

    @property
    def reads_compacted_part(self) -> bool:
        return self.is_share or self.rules >= WHOLE_LOG_RULES

    @property
    def needs_sweeps(self) -> bool:
        """Whether these settings use a feature that older releases lack, such as a delivery limit or dead-lettering on
        expiry. Such features need a cluster version that supports bulk removal (``commands.Sweep``).
        """
        return any(
            (self.parks_expired, self.parks_overflowed, self.deliveries_max, self.priority_turns, self.late_acks)
        )

    @property
    def version_key(self) -> tuple[int, int, int]:
        """A sort key that tells which of two versions of a queue group's settings is newer: the newer one is
        greater.
        """
        return self.version, self.drain_parts, self.rules

    def backoff_ms(self, failures: int, salt: int) -> int:
        """Return the delay after `failures` failures (at least 1). The jitter is a deterministic function of `salt`."""
        delay = self.backoff_first_ms
        for _ in range(failures - 1):
            if delay >= self.backoff_max_ms or self.backoff_factor_percent <= 100:
                break
            delay = delay * self.backoff_factor_percent // 100
        delay = min(delay, self.backoff_max_ms)
        return delay - delay * self.backoff_jitter_percent * _hash_to_16_bits(salt) // (100 << 16)

    def to_proto(self) -> queues_pb2.QueueSettings:
        fields = to_fields(self)
        fields["expiry_is_no_failure"] = not fields.pop("expiry_is_failure")
        fields["drain_parts"] = self.drain_parts if self.drain_parts > 1 else 0
        return queues_pb2.QueueSettings(**fields)

    @classmethod
    def from_proto(cls, message: queues_pb2.QueueSettings) -> QueueSettings:
        """Decode the settings. Raises ValueError if a value is invalid."""
        if message.lease_ms == 0 or message.version == 0 or message.backoff_jitter_percent > 100:
            raise ValueError(
                "queue group settings in which lease_ms or version is 0, or the backoff jitter is above 100%"
            )
        if message.rules not in (0, RULES, TIMED_RULES, DUE_RULES, WHOLE_LOG_RULES):
            raise ValueError(
                f"queue group settings that need version {message.rules} of the delivery semantics, which this "
                "release does not support"
            )
        is_failure = not message.expiry_is_no_failure
        parts = message.drain_parts or 1
        return from_message(cls, message, expiry_is_failure=is_failure, drain_parts=parts)
