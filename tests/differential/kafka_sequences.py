"""Seeded random sequences of Kafka operations. Each step names a method of ``kafka_driver.Driver``.

A sequence has two topics, one group, one idempotent producer and one transactional id of its own. It writes records
only to the topic "data", and tries configs that would remove records only on the topic "other". The generator keeps no
state, so many steps fail, and their error codes are compared too.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from tests.support.kafka.batches import CODECS

STEPS = 40
EPOCH_MS = 1_700_000_000_000
"""The timestamps of records begin here."""
YEAR_MS = 365 * 86_400_000
LATEST = -1
EARLIEST = -2
MAX_TIMESTAMP = -3
SET, DELETE, APPEND, SUBTRACT = range(4)

DATA_CONFIGS: list[dict[str, str]] = [
    {},
    {},
    {},
    {"message.timestamp.type": "LogAppendTime"},
    {"cleanup.policy": "compact", "min.compaction.lag.ms": str(30 * YEAR_MS)},
    {"max.message.bytes": "2000"},
]
ONE_SEGMENT = {"segment.ms": str(100 * YEAR_MS)}
"""Kafka's search by timestamp finds nothing if it begins in a segment whose records were all deleted."""
CONFIG_VALUES = {
    "retention.ms": ["-1", "0", "1", "604800000", str(2**63 - 1), "soon"],
    "retention.bytes": ["-1", "0", "1048576", str(2**63 - 1)],
    "max.message.bytes": ["100", "1048576", "1048588", "20971520", "-1"],
    "min.insync.replicas": ["1", "2"],
    "cleanup.policy": ["delete", "compact", "compact,delete", "delete, compact", "compacted"],
    "delete.retention.ms": ["0", "86400000", str(2**63 - 1), "-1"],
    "min.compaction.lag.ms": ["0", "1000"],
    "max.compaction.lag.ms": ["0", "5000", str(2**63 - 1)],
    "min.cleanable.dirty.ratio": ["0.5", "0.005", "1.0", "2"],
    "compression.type": ["producer", "zstd", "zip"],
    "message.timestamp.type": ["CreateTime", "LogAppendTime", "Now"],
    "segment.bytes": ["1073741824", "52428800"],
    "segment.ms": ["600000", "later"],
    "preallocate": ["false", "FALSE"],
    "unclean.leader.election.enable": ["false"],
    "leader.replication.throttled.replicas": ["0:1", "0:1,1:1"],
    "no.such.config": ["1"],
}
COMPRESSIBLE = [b"reading," * 700, b"reading," * 200_000]
"""Values that exceed a size limit in `DATA_CONFIGS`, or the default one, unless they are compressed."""
COPIED_HEADERS: list[tuple[str, bytes | None]] = [
    ("sqs:id", b"0b1f5e0c-6f0d-4c1e-a3d2-5a1c9e7b2d44"),
    ("sqs:seal", b"sum:0123456789abcdef"),
    ("amqp:properties", b'{"exchange":"orders"}'),
    ("raftmq-routing-key", b"eu.new"),
    ("raftmq-dead-letter-topic", b"orders"),
]
"""Headers of raftmq's other protocols, which a stream processor copies from its input. Kafka's clients must get them
back like any others."""


class Step(NamedTuple):
    operation: str
    arguments: dict[str, Any]

    def __str__(self) -> str:
        return f"{self.operation}({', '.join(f'{name}={value!r:.300}' for name, value in self.arguments.items())})"


class Record(NamedTuple):
    timestamp: int
    key: bytes | None
    value: bytes | None
    headers: list[tuple[str, bytes | None]]


def step(operation: str, **arguments: Any) -> Step:
    return Step(operation, arguments)


def sequence(seed: int) -> list[Step]:
    """Return the steps for a seed. The last ones read everything that the others have left."""
    rng = Random(seed)
    weights = [weight * rng.choice([0.2, 1, 1, 3]) for weight in _MAKERS.values()]  # each sequence has its own focus
    steps = [step("create_topic", topic="data", partitions=2, configs=rng.choice(DATA_CONFIGS) | ONE_SEGMENT)]
    steps += [make(rng) for make in rng.choices(list(_MAKERS), weights, k=STEPS)]
    steps += [step("fetch", partition=number, offset=None, committed=True) for number in (0, 1)]
    return [*steps, step("fetch_offsets", partitions=None, stable=False)]


def _partition(rng: Random) -> int:
    return rng.choices([0, 1, 2], [14, 5, 1])[0]


def _offset(rng: Random) -> int:
    return rng.choice([-1, 0, 0, 1, 2, 3, 5, 8, 13, 1_000])


def _timestamp(rng: Random) -> int:
    return rng.choices([EPOCH_MS + 1_000 * rng.randrange(600), 0, -1], [18, 1, 1])[0]


def _record(rng: Random) -> Record:
    headers = [(rng.choice(["a", "a", "", "Grüße"]), rng.choice([None, b"", b"1"])) for _ in range(rng.randrange(3))]
    if rng.random() < 0.3:
        headers += rng.sample(COPIED_HEADERS, rng.randint(1, len(COPIED_HEADERS)))
    return Record(
        _timestamp(rng),
        rng.choices([None, b"", rng.randbytes(2)], [1, 1, 10])[0],
        rng.choices([None, b"", rng.randbytes(8), rng.randbytes(3_000), *COMPRESSIBLE], [2, 2, 20, 1, 1, 0.3])[0],
        headers if rng.random() < 0.3 else [],
    )


def _produce(rng: Random) -> Step:
    producer = rng.choice(["plain", "idempotent", "transactional"])
    partition = _partition(rng)
    codec = rng.choice(list(CODECS))
    fault = rng.choices([None, "repeat", "gap"], [10, 1, 1])[0]
    records = [_record(rng) for _ in range(rng.choice([1, 1, 2, 5]))]
    if partition == 2:  # it may not exist, and the error of a request that is invalid in several ways may differ
        records = [record._replace(key=record.key or b"") for record in records]
    return step("produce", producer=producer, partition=partition, codec=codec, fault=fault, records=records)


def _end_transaction(rng: Random) -> Step:
    return step("end_transaction", commit=rng.random() < 0.6)


def _init_transactions(rng: Random) -> Step:
    return step("init_transactions", timeout_ms=rng.choice([3_600_000, 600_000, 3_600_001]), kip_890=rng.random() < 0.5)


def _fetch(rng: Random) -> Step:
    return step("fetch", partition=_partition(rng), offset=_offset(rng), committed=rng.random() < 0.5)


def _list_offsets(rng: Random) -> Step:
    timestamp = rng.choice([LATEST, EARLIEST, MAX_TIMESTAMP, *(_timestamp(rng) for _ in range(4))])
    return step("list_offsets", partition=_partition(rng), timestamp=timestamp, committed=rng.random() < 0.5)


def _delete_records(rng: Random) -> Step:
    return step("delete_records", partition=_partition(rng), offset=_offset(rng))


def _commit(rng: Random) -> Step:
    committer = rng.choice(["current", "current", "current", "standalone", "stale", "transaction"])
    offsets = {_partition(rng): _offset(rng) for _ in range(rng.randint(1, 2))}
    if committer == "transaction":  # a documented difference: negative offsets have no effect in a transaction
        offsets = {partition: abs(offset) for partition, offset in offsets.items()}
    return step("commit_offsets", committer=committer, offsets=offsets, metadata=rng.choice(["", "note", None]))


def _fetch_offsets(rng: Random) -> Step:
    return step("fetch_offsets", partitions=rng.choice([None, [0], [0, 1, 2]]), stable=rng.random() < 0.5)


def _group(rng: Random) -> Step:
    join = step("join_group", protocol_type=rng.choice(["consumer", "consumer", "connect"]), static=rng.random() < 0.5)
    others = ["heartbeat", "leave_group", "leave_group", "describe_group", "describe_group", "list_groups"]
    deletions = [step("delete_group"), step("delete_offsets", partition=_partition(rng) % 2)]
    return rng.choice([join, join, join, *map(step, others), *deletions])


def _configs(rng: Random) -> dict[str, str]:
    return {name: rng.choice(CONFIG_VALUES[name]) for name in rng.sample(list(CONFIG_VALUES), rng.randrange(4))}


def _other_topic(rng: Random) -> Step:
    create = step("create_topic", topic="other", partitions=rng.choice([1, 1, -1]), configs=_configs(rng))
    assignments = rng.choice([{0: [1]}, {1: [1], 0: [1]}, {1: [1]}, {0: [1, 1]}, {0: [7]}])
    assign = step("create_topic", topic="other", partitions=-1, configs={}, assignments=assignments)
    operation = rng.choice([APPEND, SUBTRACT])
    name, items = rng.choice(
        [("cleanup.policy", "compact"), ("leader.replication.throttled.replicas", "0:1"), ("retention.ms", "1")]
    )
    if (name, operation) == ("cleanup.policy", SUBTRACT):  # a documented difference: the policy cannot be empty
        items = "compacted"
    changes = [(name, rng.choice([SET, SET, DELETE]), value) for name, value in _configs(rng).items()]
    return rng.choice(
        [
            create,
            create,
            assign,
            step("replace_configs", configs=_configs(rng)),
            step("change_configs", changes=changes),
            step("change_configs", changes=[(name, operation, items)]),
            step("describe_configs", topic="other", names=rng.choice([None, [], ["segment.ms", "no.such.config"]])),
        ]
    )


def _topics(rng: Random) -> Step:
    topic = rng.choice(["data", "other"])
    return rng.choice(
        [
            step("describe_topic", topic=topic),
            step("add_partitions", topic=topic, count=rng.randint(1, 3), assigned=rng.random() < 0.3),
            step("delete_topic", topic="other", by_id=rng.random() < 0.5),
            step("recreate_topic"),
        ]
    )


_MAKERS: dict[Callable[[Random], Step], float] = {
    _produce: 12,
    _end_transaction: 3,
    _init_transactions: 0.7,
    _fetch: 4,
    _list_offsets: 5,
    _delete_records: 1,
    _commit: 4,
    _fetch_offsets: 2,
    _group: 4,
    _other_topic: 4,
    _topics: 1.5,
}
"""The functions that make a step, with their weights."""


# -- share groups ------------------------------------------------------------------------------------------------------

ACCEPT = 1
RELEASE = 2
REJECT = 3
RENEW = 4


def share_sequence(seed: int) -> list[Step]:
    """Return the steps of a sequence whose group is a share group. They name methods of ``ShareDriver``.

    The group starts at the earliest offset, because Kafka takes the latest one some time after the first fetch.
    """
    rng = Random(f"share/{seed}")
    configs = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "3"}
    steps = [step("create_topic", topic="data", partitions=2, configs=rng.choice(DATA_CONFIGS) | ONE_SEGMENT)]
    steps += [step("configure_share_group", configs=configs), _produce(rng)]
    steps += [make(rng) for make in rng.choices(list(_SHARE_MAKERS), list(_SHARE_MAKERS.values()), k=STEPS)]
    return [*steps, step("end_transaction", commit=True), step("share_fetch", max_records=500)]


def _share_fetch(rng: Random) -> Step:
    return step("share_fetch", max_records=rng.choice([1, 3, 500]))


def _share_acknowledge(rng: Random) -> Step:
    types = rng.choices([None, ACCEPT, RELEASE, REJECT, RENEW], [1, 3, 5, 1, 1], k=rng.randint(1, 4))
    faults = [None, "not acquired", "overlap", "type", "count", "epoch", "session"]
    fault = rng.choices(faults, [18, 1, 1, 1, 1, 1, 1])[0]
    return step("share_acknowledge", types=types, fault=fault, in_fetch=rng.random() < 0.3)


def _share_member(rng: Random) -> Step:
    heartbeat = step("share_heartbeat", fault=rng.choice([None, "epoch", "member", "no topics"]))
    return rng.choice([heartbeat, step("close_share_session"), step("leave_share_group"), step("leave_share_group")])


def _share_admin(rng: Random) -> Step:
    name, value = rng.choice(
        [
            ("share.auto.offset.reset", "by_duration:PT1H"),
            ("share.auto.offset.reset", "by_duration:-PT1H"),
            ("share.auto.offset.reset", "none"),
            ("share.record.lock.duration.ms", "45000"),
            ("share.record.lock.duration.ms", "10"),
            ("share.delivery.count.limit", "1"),
            ("no.such.config", "1"),
        ]
    )
    return rng.choice(
        [
            step("validate_share_config", name=name, value=value),
            step("describe_share_configs"),
            step("describe_share_group"),
            step("describe_share_offsets", named=rng.random() < 0.5),
            step("alter_share_offsets", partition=_partition(rng)),
            step("delete_share_offsets", topic=rng.choice(["data", "data", "other"])),
            step("delete_share_group"),
            step("use_as_consumer_group", request=rng.choice(["join", "heartbeat", "commit"])),
        ]
    )


_SHARE_MAKERS: dict[Callable[[Random], Step], float] = {
    _produce: 8,
    _end_transaction: 3,
    _share_fetch: 7,
    _share_acknowledge: 8,
    _share_member: 3,
    _share_admin: 7,
}
