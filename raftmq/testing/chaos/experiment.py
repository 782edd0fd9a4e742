"""The schema of experiment files, which define a cluster, workloads, a schedule of faults and the properties to check.

experiment = load(find("kill-leader"))
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, Self, get_args

from pydantic import ByteSize, Field, ValidationError, model_validator

from raftmq.config import ClusterConfig, Limits
from raftmq.config.key_lookup import suggestion
from raftmq.config.loader import compose, parse_yaml
from raftmq.config.validation import line_of
from raftmq.testing.chaos.application.schema import ApplicationPlan
from raftmq.testing.chaos.durations import IN_MILLISECONDS, IN_SECONDS
from raftmq.testing.chaos.fault_schema import (
    FaultPlan,
    Model,
    Packets,
    Rolling,
    StrikeApplication,
    StrikeWorkers,
    Targeted,
    Timed,
    Upgrade,
)
from raftmq.testing.chaos.rates import Rate, parse_capacity_multiple
from raftmq.testing.chaos.validation_errors import describe_problems
from raftmq.testing.history import properties

FOLDERS = (Path("chaos"), Path(__file__).parent / "experiments")
"""The folders in which experiments are looked up by name: ``./chaos`` first, then the built-in experiments."""

TOPIC, BULK_TOPIC, BURST_TOPIC = "records", "bulk", "burst"
"""The topics of the workloads, of the ``storage`` section, and of the fault ``burst``."""

NAME_PATTERN = r"^[a-z0-9][a-z0-9-]{0,60}$"

TIMEOUTS = (
    "heartbeat_interval_ms", "election_timeout_ms", "replica_lag_max_ms", "session_timeout_ms", "shutdown_timeout_ms",
)  # fmt: skip
"""The cluster timeouts that an experiment may set."""


class ExperimentError(Exception):
    """An experiment file is invalid.

    ``problems`` has one text per error, which starts with the path of its key. The message also gives the line of each
    key in `text`, the contents of the file.
    """

    def __init__(self, source: str, problems: Sequence[str], text: str = "") -> None:
        self.problems = tuple(problems)
        root = compose(text)
        lines = [(line_of(root, problem.partition(": ")[0]), problem) for problem in problems]
        shown = [problem if line is None else f"{source}:{line}: {problem}" for line, problem in lines]
        super().__init__("\n  ".join([f"{source} cannot be used:", *shown]))


class ClusterPlan(Model):
    """The cluster that the experiment starts."""

    nodes: Annotated[int, Field(ge=1, le=7)] = 3
    """The number of nodes."""
    partitions: Annotated[int, Field(ge=1, le=64)] = 4
    """The number of partitions of the workload topic, and the default for new topics."""
    replicas: Annotated[int, Field(ge=1, le=7)] = 3
    """The replication factor of the workload topic, and the default for new topics. It is capped at ``nodes``."""
    min_in_sync: Annotated[int, Field(ge=1, le=7)] | None = None
    """The minimum number of in-sync replicas. The default is a majority."""
    retention_bytes: Annotated[int, Field(ge=0)] = 0
    """The retention limit per partition of the workload topic. 0 means no limit."""
    snapshot_bytes_per_s: Annotated[int, Field(ge=1024)] | None = None
    """The rate limit for snapshots. The default is the value in ``limits``."""
    limits: Limits = Limits()
    """The ``limits`` section of cluster.yml. ``checkpoint_bytes`` defaults to 64 KiB here, so that faults also hit
    segment files."""
    heartbeat_interval_ms: Annotated[int, Field(ge=1), IN_MILLISECONDS] = 100
    """The time between a leader's heartbeats."""
    election_timeout_ms: Annotated[int, Field(ge=1), IN_MILLISECONDS] = 1000
    """The time without a heartbeat after which a follower starts an election."""
    replica_lag_max_ms: Annotated[int, Field(ge=1), IN_MILLISECONDS] = 2000
    """The time after which a lagging replica is no longer in sync."""
    session_timeout_ms: Annotated[int, Field(ge=1), IN_MILLISECONDS] = 6000
    """The time after which the controller fences a silent node."""
    shutdown_timeout_ms: Annotated[int, Field(ge=1), IN_MILLISECONDS] = 10_000
    """The time that a node may take for a graceful shutdown."""
    tls: bool = False
    """Whether connections are encrypted, and clients need certificates and permissions."""

    def from_cluster_file(self, config: ClusterConfig) -> Self:
        """Return a plan with the node count, timeouts, limits and topic defaults of a cluster.yml.

        Topic settings that this plan sets explicitly are kept.
        """
        topic: dict[str, object] = {"partitions": min(config.defaults.partitions, 64)}
        if "replicas" not in self.model_fields_set:
            topic |= {"replicas": config.replication_factor, "min_in_sync": config.min_in_sync_replicas}
        kept = {name: value for name, value in topic.items() if name not in self.model_fields_set}
        times = {name: getattr(config.timeouts, name) for name in TIMEOUTS}
        return self.model_copy(
            update=kept
            | times
            | {"nodes": len(config.nodes), "limits": config.limits, "tls": self.tls or config.tls is not None}
        )


class Produce(Model):
    """Producers of records with unique values."""

    workload: Literal["produce"]
    producers: Annotated[int, Field(ge=1, le=64)] = 2
    """The number of producers."""
    rate: Rate = 200
    """The total rate of all producers: a number of records per second, ``max``, or a multiple such as ``0.5x max``.

    With ``max``, the run first measures how many of these records the nodes can acknowledge, and then keeps the nodes
    that busy. A multiple above 1 overloads them. Each producer then has a process of its own.
    """
    topic: Annotated[str, Field(pattern=NAME_PATTERN)] | None = None
    """The name of a separate topic for these records, which only the final read consumes.

    It has at least one partition for each node. The default is the topic that all workloads share.
    """
    keys: Annotated[int, Field(ge=1)] = 64
    """The number of distinct keys."""
    batch: Annotated[int, Field(ge=1, le=1000)] = 1
    """The number of records that are sent as one atomic batch."""
    value_bytes: Annotated[int, Field(ge=0, le=1_000_000)] = 100
    """The size of each value. A whole batch must fit into 1 MiB."""
    idempotent: bool = True
    """Whether the producers are idempotent."""
    acks: Literal["all", "quorum"] = "all"
    """The replicas that must store a record before it is acknowledged."""
    delivery_timeout_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 20_000
    """The time after which a producer gives up on a record."""
    deliver_after_ms: Annotated[int, Field(ge=0, le=60_000), IN_MILLISECONDS] = 0
    """The delay before queues deliver the records. 0 means no delay. Consumers of the log are not affected."""

    @property
    def multiple(self) -> float | None:
        """The rate as a multiple of the measured capacity, or None if it is a fixed number."""
        return parse_capacity_multiple(self.rate) if isinstance(self.rate, str) else None

    @model_validator(mode="after")
    def _check_topic(self) -> Self:
        if self.topic in (TOPIC, BULK_TOPIC, BURST_TOPIC):
            raise ValueError(f"the experiment itself uses the topic '{self.topic}', so choose another name")
        return self


class Consume(Model):
    """Consumers, each of which reads every partition from the beginning."""

    workload: Literal["consume"]
    consumers: Annotated[int, Field(ge=1, le=64)] = 1
    """The number of consumers."""


class AskLatest(Model):
    """Clients that request the end offsets of the partitions."""

    workload: Literal["latest"]
    every_ms: Annotated[int, Field(ge=10), IN_MILLISECONDS] = 250
    """The time between operations."""


class Churn(Model):
    """Clients that repeatedly create, list and delete topics with a few names."""

    workload: Literal["churn"]
    clients: Annotated[int, Field(ge=1, le=16)] = 3
    """The number of clients."""
    names: Annotated[int, Field(ge=1, le=64)] = 4
    """The number of distinct topic names."""
    every_ms: Annotated[int, Field(ge=10), IN_MILLISECONDS] = 300
    """The time between operations."""


class Zombie(Model):
    """A zombie producer, which keeps writing after a successor has taken over its id."""

    workload: Literal["zombie"]
    takeover_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 3000
    """The time between takeovers of the producer id."""
    every_ms: Annotated[int, Field(ge=5), IN_MILLISECONDS] = 50
    """The time between operations."""


class WorkQueue(Model):
    """Workers of a work queue (queue group) on the workload topic, each with its own client."""

    workload: Literal["work-queue"]
    workers: Annotated[int, Field(ge=1, le=64)] = 3
    """The number of workers."""
    late: Annotated[int, Field(ge=0, le=64)] = 1
    """The number of workers that sleep past their lease and then acknowledge."""
    deserters: Annotated[int, Field(ge=0, le=64)] = 1
    """The number of workers that receive messages and never acknowledge or reject them, as if they had crashed."""
    lease_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 3000
    """The duration of a lease."""
    attempts_max: Annotated[int, Field(ge=1)] = 4
    """The number of failures after which a message is dead-lettered."""
    ordered: bool = False
    """Whether messages are delivered in order per key."""
    key_run_max: Annotated[int, Field(ge=1, le=1000)] = 1
    """The maximum number of messages with one key that a worker leases at once."""
    own_leases: bool = False
    """Whether workers extend and shorten the leases of single messages, down to zero."""
    late_acks: bool = False
    """Whether an acknowledgement counts after its lease has expired, unless another worker holds the message."""
    ack_and_publish: bool = False
    """Whether every acknowledgement atomically publishes a result.

    Results are delivered as messages too, but produce no further results.
    """
    processes: bool = False
    """Whether each worker is a separate process with its own links, which the fault ``workers`` requires."""


class ConsumerGroup(Model):
    """Members of a consumer group on the workload topic."""

    workload: Literal["group"]
    members: Annotated[int, Field(ge=0, le=64)] = 3
    """The number of ordinary members. Each leaves after a while and is replaced."""
    zombies: Annotated[int, Field(ge=0, le=64)] = 1
    """The number of members that stay, sometimes pause for longer than their session, and then commit."""
    life_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 8000
    """The average time for which a member stays."""
    session_timeout_ms: Annotated[int, Field(ge=1000), IN_MILLISECONDS] = 2000
    """The time after which a silent member is removed from the group."""
    processes: bool = False
    """Whether each member is a separate process with its own links, which the fault ``workers`` requires."""


class KafkaClients(Model):
    """Kafka clients that use confluent-kafka: idempotent producers, and members of one consumer group that read,
    commit, leave and rejoin.
    """

    workload: Literal["kafka"]
    producers: Annotated[int, Field(ge=0, le=64)] = 2
    """The number of producers."""
    rate: Annotated[int, Field(ge=1, le=100_000)] = 200
    """The total rate of all producers, in records per second."""
    keys: Annotated[int, Field(ge=1)] = 64
    """The number of distinct keys."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    """The size of each value."""
    delivery_timeout_ms: Annotated[int, Field(ge=1000), IN_MILLISECONDS] = 20_000
    """The time after which a producer gives up on a record."""
    members: Annotated[int, Field(ge=0, le=64)] = 2
    """The number of members of the consumer group."""
    share_members: Annotated[int, Field(ge=0, le=64)] = 0
    """The number of members of a share group. They accept, release and reject records, and leave with some in hand."""
    life_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 12_000
    """The average time for which a member stays."""
    session_timeout_ms: Annotated[int, Field(ge=1000), IN_MILLISECONDS] = 6000
    """The time after which a silent member is removed from the group."""


class AmqpClients(Model):
    """AMQP clients that use pika: publishers with confirms, and consumers that acknowledge or requeue.

    Their queue is the workload topic, which must have one partition.
    """

    workload: Literal["amqp"]
    publishers: Annotated[int, Field(ge=0, le=64)] = 3
    """The number of publishers."""
    rate: Annotated[int, Field(ge=1, le=100_000)] = 150
    """The total rate of all publishers, in messages per second."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    """The size of each value."""
    consumers: Annotated[int, Field(ge=0, le=64)] = 3
    """The number of consumers."""
    prefetch: Annotated[int, Field(ge=1, le=65_535)] = 100
    """The maximum number of unacknowledged messages per consumer."""
    life_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 20_000
    """The average time for which a client stays connected to one node."""


class SqsClients(Model):
    """SQS clients that use boto3: senders, and workers that change the visibility timeout of single messages.

    Their queue is the workload topic, which must have one partition.
    """

    workload: Literal["sqs"]
    fifo: bool = False
    """Whether the queue is a FIFO queue."""
    senders: Annotated[int, Field(ge=0, le=64)] = 3
    """The number of senders."""
    rate: Annotated[int, Field(ge=1, le=100_000)] = 20
    """The total rate of all senders, in messages per second."""
    groups: Annotated[int, Field(ge=1)] = 8
    """The number of message groups in a FIFO queue."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    """The size of each value."""
    workers: Annotated[int, Field(ge=0, le=64)] = 4
    """The number of workers."""
    visibility_s: Annotated[int, Field(ge=2, le=3600), IN_SECONDS] = 3
    """The visibility timeout of the queue."""
    life_ms: Annotated[int, Field(ge=100), IN_MILLISECONDS] = 20_000
    """The time for which a client stays with one node."""
    timeout_s: Annotated[int, Field(ge=2, le=60), IN_SECONDS] = 8
    """The time after which a client gives up a request and tries the next node. With boto3's own 60 s, it depends on
    its node to send it away."""


class Transactions(Model):
    """Producers that write to all partitions in transactions."""

    workload: Literal["transactions"]
    users: Annotated[int, Field(ge=1, le=64)] = 3
    """The number of producers, each with its own transactional id."""
    rate: Annotated[int, Field(ge=1, le=100_000)] = 200
    """The total rate of all producers, in records per second."""
    records: Annotated[int, Field(ge=1, le=1000)] = 5
    """The number of records per transaction."""
    given_up: Annotated[float, Field(ge=0, le=1)] = 0.2
    """The share of transactions that their producer aborts."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    """The size of each value."""


class NewestOfEachKey(Model):
    """A writer to a separate compacted topic, which must hold the latest value per key at the end."""

    workload: Literal["newest"]
    keys: Annotated[int, Field(ge=1, le=100_000)] = 50
    """The number of distinct keys."""
    rate: Annotated[int, Field(ge=1, le=10_000)] = 50
    """The number of updates per second."""
    deleted: Annotated[float, Field(ge=0, le=1)] = 0.1
    """The share of updates that are tombstones."""


WorkloadPlan = Annotated[
    Produce
    | Consume
    | AskLatest
    | Churn
    | Zombie
    | WorkQueue
    | ConsumerGroup
    | KafkaClients
    | AmqpClients
    | SqsClients
    | Transactions
    | NewestOfEachKey,
    Field(discriminator="workload"),
]


def _union_models_by_tag(union: Any, tag: str) -> dict[str, type[Model]]:
    return {get_args(model.model_fields[tag].annotation)[0]: model for model in get_args(get_args(union)[0])}


VARIANTS = {
    "workloads": _union_models_by_tag(WorkloadPlan, "workload"),
    "faults": _union_models_by_tag(FaultPlan, "fault"),
}
"""The model of each kind of workload and fault, by its name."""

_QUEUE = ("queue-tokens", "queue-no-vanish", "queue-attempts", "queue-counts")
_GROUP = ("group-offsets", "group-progress", "group-delivered")


def workload_properties(plan: WorkloadPlan, others: Sequence[WorkloadPlan] = ()) -> list[str]:
    """Return the names of the additional properties to check for a workload, given the `others` in the experiment."""
    applies: dict[str, bool] = {}
    match plan:
        case Produce():
            has_queue = plan.topic is None and any(isinstance(other, WorkQueue) for other in others)
            applies = {"batch-atomicity": plan.batch > 1, "queue-schedule": plan.deliver_after_ms > 0 and has_queue}
        case WorkQueue():
            applies = dict.fromkeys((*_QUEUE, "queue-leases"), True) | {
                "queue-no-redelivery": not plan.late_acks,
                "queue-key-order": plan.ordered,
                "queue-effectively-once": plan.ack_and_publish,
            }
        case AmqpClients():
            applies = dict.fromkeys((*_QUEUE, "queue-no-redelivery"), plan.consumers > 0)
        case SqsClients() if plan.workers:
            applies = dict.fromkeys((*_QUEUE, "queue-leases"), True) | {"queue-key-order": plan.fifo}
        case ConsumerGroup():
            applies = dict.fromkeys((*_GROUP, "group-fencing", "group-owners"), plan.members + plan.zombies > 0)
        case KafkaClients():
            shared = (*_QUEUE, "queue-no-redelivery")
            applies = dict.fromkeys(_GROUP, plan.members > 0) | dict.fromkeys(shared, plan.share_members > 0)
        case _:
            names = {"churn": "topics", "zombie": "fencing", "transactions": "transaction-atomicity"}
            applies = {name: workload == plan.workload for workload, name in names.items()}
    return [name for name, does in applies.items() if does]


def planned_rate(plan: WorkloadPlan) -> float:
    """Return the records per second that a workload should have acknowledged, or 0 if it has no fixed rate."""
    match plan:
        case Produce(rate=int(rate)) | NewestOfEachKey(rate=rate):
            return rate
        case KafkaClients(producers=senders) | AmqpClients(publishers=senders) | SqsClients(senders=senders):
            return plan.rate if senders else 0
        case Transactions():
            return plan.rate * (1 - plan.given_up)
        case _:
            return 0


class StoragePlan(Model):
    """A large topic with retention, and tiered storage, continuous backup and a mirror of all topics.

    These three join before the load or, on a release that cannot use the bucket, with the ``upgrade`` fault that raises
    the cluster version. At the end, the standby is promoted and a new cluster is restored from the bucket, which is in
    SeaweedFS if that is installed, and a directory otherwise.
    """

    fill_bytes: Annotated[ByteSize, Field(ge=1 << 20)] = ByteSize(64 << 20)
    """The data that each node holds before the load begins, such as ``5GB``. Retention keeps the topic at that size."""
    rate: Annotated[int, Field(ge=1, le=1000)] = 8
    """The records of 32 KiB that the large topic receives per second."""
    backup_interval_s: Annotated[int, Field(ge=1, le=60), IN_SECONDS] = 10
    """The time between restore points."""


class Minimum(Model):
    """The minimum numbers of operations, and of faults that took effect. A run with fewer is INVALID."""

    acknowledged: Annotated[int, Field(ge=0)] = 500
    """The minimum number of acknowledged records."""
    polled: Annotated[int, Field(ge=0)] = 100
    """The minimum number of records that consumers received."""
    in_faults: Annotated[int, Field(ge=0)] = 20
    """The minimum number of records sent while a fault was active."""
    processed: Annotated[int, Field(ge=0)] = 10
    """The minimum number of messages that the application acknowledged or committed, in each of its ``queues`` and
    ``groups``. Dead letters do not count.
    """
    rate: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The minimum share of each workload's ``rate`` that is acknowledged, either overall or while no fault is active.

    Under overload, it is a share of the measured capacity.
    """
    succeeded: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The minimum share of each workload's records that are acknowledged. Deliberate aborts do not count."""
    faults: Annotated[int, Field(ge=0)] = 1
    """The minimum number of faults that took effect."""
    repeats_fired: Annotated[float, Field(gt=0, le=1)] = 1.0
    """The minimum share of the occurrences of each repeating fault that took effect and hit their role.

    The other occurrences are reported as misses, and do not count. A fault that occurs once must always take effect.
    """


class BoundsPlan(Model):
    """Limits on recovery time, unavailability and elections per partition, and on the waits of clients.

    A run that misses one is a FAIL, or INVALID if the machine stalled meanwhile.
    """

    leader_s: Annotated[float, Field(gt=0), IN_SECONDS] = 5
    """The maximum time from the end of the last fault until there is a leader."""
    acknowledged_s: Annotated[float, Field(gt=0), IN_SECONDS] = 10
    """The maximum time from the end of the last fault until a record is acknowledged."""
    latency_s: Annotated[float, Field(gt=0), IN_SECONDS] = 8
    """The maximum further time until latency is back to normal. A miss is a FAIL only if ``settle`` is longer."""
    unavailable_s_max: Annotated[float, Field(gt=0), IN_SECONDS] | None = None
    """The maximum time without an acknowledgement during a fault, while records are pending.

    Set it well below the duration of the fault, so that a cluster that only recovers afterwards fails.
    """
    unavailable_s_min: Annotated[float, Field(gt=0), IN_SECONDS] | None = None
    """The minimum time without an acknowledgement, for faults during which no node may acknowledge a record."""
    wait_s_max: Annotated[float, Field(gt=0), IN_SECONDS] | None = None
    """The maximum time for which a client waits, or the ``application`` stands still, during any fault that leaves a
    majority connected. At least one fault must last longer.

    By default, built-in clients may wait ten election timeouts while nodes are killed or the links between them are
    cut, and an application that stands still for longer gets a warning.
    """
    resume_s: Annotated[float, Field(gt=0), IN_SECONDS] = 30
    """The maximum time after each fault until the ``application`` processes messages again.

    After a kill, the session timeout of a consumer group and the lease of an ordered queue do not count.
    """
    elections_max: Annotated[int, Field(ge=0)] | None = None
    """The maximum number of elections from the first fault until the last is healed, also for the controller."""


DEFAULT_CHECKS = (
    "offset-agreement", "no-duplicate", "no-lost-write", "delivered", "no-phantom", "real-time-order", "producer-order",
    "poll-order", "no-dirty-read", "latest-offset", "epoch-order", "log-start", "replicas-equal", "metadata-versions",
    "assignments", "incarnations", "resources", "liveness",
)  # fmt: skip
CLUSTER_CHECKS = ("epoch-order", "replicas-equal", "metadata-versions", "assignments", "incarnations")
"""The default checks of an application without built-in workloads. They need no record of client operations."""
DEFAULT_LOAD: tuple[WorkloadPlan, ...] = (
    Produce(workload="produce"),
    Consume(workload="consume"),
    AskLatest(workload="latest"),
)


class Experiment(Model):
    """A chaos experiment: a cluster, its load, a schedule of faults, and the properties that must hold."""

    name: Annotated[str, Field(pattern=NAME_PATTERN)]
    """The name of the experiment, in lowercase letters, digits and hyphens."""
    shows: str
    """One sentence that says what a PASS shows."""
    cluster: ClusterPlan = ClusterPlan()
    """The cluster to start."""
    workloads: Annotated[tuple[WorkloadPlan, ...], Field(strict=False)] = DEFAULT_LOAD
    """The built-in clients. The default is ``produce``, ``consume`` and ``latest``, or none with an ``application``."""
    application: ApplicationPlan | None = None
    """Your own application, which runs as the workload."""
    storage: StoragePlan | None = None
    """Adds a fill of the disks, retention, tiered storage, continuous backup and a mirror."""
    faults: Annotated[tuple[FaultPlan, ...], Field(strict=False)] = ()
    """The faults to inject."""
    one_at_a_time: bool = False
    """Whether each fault waits until the previous one is healed and all nodes are ready.

    A fault that is still waiting at the end of ``duration`` is skipped if it repeats, and has occurred before.
    """
    duration: Annotated[float, Field(gt=0, le=24 * 3600), IN_SECONDS] = 30
    """The duration of the load with faults, in seconds. Faults that are still active at its end are healed."""
    settle: Annotated[float, Field(ge=1, le=600), IN_SECONDS] = 10
    """The duration of the fault-free load that follows, in seconds."""
    checks: Annotated[tuple[str, ...], Field(strict=False, min_length=1)] = DEFAULT_CHECKS
    """The properties that must be examined and hold. This list replaces the default ones."""
    also: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """Properties to check in addition to ``checks`` and to those that the workloads add."""
    minimum: Minimum = Minimum()
    """The amount of activity that a PASS needs."""
    bounds: BoundsPlan = BoundsPlan()
    """The limits on recovery time, unavailability and elections."""

    @property
    def properties(self) -> tuple[str, ...]:
        """The properties that must hold for a PASS: those that the file names, and those that its workloads add."""
        brought = [name for plan in self.workloads for name in workload_properties(plan, self.workloads)]
        brought += self.application.properties if self.application else []
        brought += ["retention", "restore", "promotion"] if self.storage else []
        return tuple(dict.fromkeys([*self.checks, *self.also, *brought]))

    @model_validator(mode="before")
    @classmethod
    def _apply_application_defaults(cls, data: object) -> object:
        """Turn off the default workloads, and the checks and minimum counts that depend on them, if the user's
        application is the only workload.
        """
        if not isinstance(data, dict) or not data.get("application") or data.get("workloads"):
            return data
        minimum = data.get("minimum", {})
        if isinstance(minimum, dict):
            minimum = {"acknowledged": 0, "polled": 0, "in_faults": 0} | minimum
        return {"workloads": (), "checks": CLUSTER_CHECKS} | data | {"minimum": minimum}

    @property
    def has_measured_rate(self) -> bool:
        return any(isinstance(plan, Produce) and plan.multiple for plan in self.workloads)

    @property
    def drops_packets(self) -> bool:
        return any(isinstance(plan, Packets) for plan in self.faults)

    @property
    def dedicated_topic_partitions(self) -> dict[str, int]:
        """The number of partitions of each topic that a ``produce`` workload has to itself."""
        names = [plan.topic for plan in self.workloads if isinstance(plan, Produce) and plan.topic]
        return dict.fromkeys(names, max(self.cluster.partitions, self.cluster.nodes))

    @property
    def _uses_coordinator(self) -> bool:
        return bool(self.application and self.application.groups) or any(
            isinstance(plan, ConsumerGroup | Transactions)
            or (isinstance(plan, KafkaClients) and plan.members + plan.share_members)
            for plan in self.workloads
        )

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        problems = [
            f"{key}[{i}]: there is no check '{name}'; {suggestion(name, properties.NAMES)}"
            for key, names in (("checks", self.checks), ("also", self.also))
            for i, name in enumerate(names)
            if name not in properties.NAMES
        ]
        if not self.workloads and self.application is None:
            problems.append("workloads: an experiment needs at least one workload or an 'application'")
        workload = next((plan.workload for plan in self.workloads if isinstance(plan, AmqpClients | SqsClients)), "")
        if workload and self.cluster.partitions != 1:
            problems.append(
                f"cluster.partitions: must be 1 for the workload {workload}, which uses the topic as its queue"
            )
        upgrades = [plan for plan in self.faults if isinstance(plan, Upgrade)]
        raising = [plan.nodes for plan in upgrades if plan.raise_version]
        if self.storage is not None and upgrades and (raising != [None] or not self.one_at_a_time):
            problems.append("storage: with upgrades, needs 'one_at_a_time', and one of all nodes with 'raise_version'")
        for i, plan in enumerate(self.faults):
            target = getattr(plan, "target", None)
            if isinstance(target, int) and target > self.cluster.nodes:
                problems.append(f"faults[{i}].target: there is no node {target}")
            if isinstance(plan, Rolling):
                problems += [f"faults[{i}]{problem}" for problem in self._problems_of_restart(plan)]
            if isinstance(plan, Targeted) and plan.role == "coordinator" and not self._uses_coordinator:
                problems.append(f"faults[{i}].target: no workload has a consumer group or transactions to coordinate")
            if isinstance(plan, Targeted) and self._targets_unused_topic(plan):
                problems.append(
                    f"faults[{i}]: set 'topic' to the application's topic whose {plan.role} the fault should target"
                )
            fewest = plan.fewest_nodes(self.cluster.replicas)
            if fewest > self.cluster.nodes:
                problems.append(
                    f"faults[{i}]: '{plan.fault}' needs at least {fewest} nodes to have an effect; this cluster has "
                    f"{self.cluster.nodes}"
                )
            if isinstance(plan, StrikeWorkers) and not any(
                getattr(workload, "processes", False) for workload in self.workloads
            ):
                problems.append(
                    f"faults[{i}]: this fault targets worker processes, so a workload must have 'processes: true'"
                )
            if isinstance(plan, StrikeApplication):
                problems += [f"faults[{i}]{problem}" for problem in self._problems_of_application_fault(plan)]
            if (begin := plan.first_s) >= self.duration:
                problems.append(f"faults[{i}]: begins at {begin} s, after the end of the load at {self.duration} s")
        if problems:
            raise ValueError("\n".join(problems))
        return self

    def _targets_unused_topic(self, plan: Targeted) -> bool:
        """Return whether a fault targets a Raft role in the default topic although nothing uses that topic."""
        has_default = self.workloads or (self.application and self.application.queues)
        return plan.has_raft_role and not plan.topic and not has_default

    def _problems_of_restart(self, plan: Rolling) -> Iterable[str]:
        yield from (f".nodes: there is no node {node}" for node in plan.nodes or () if node > self.cluster.nodes)
        if isinstance(plan, Upgrade) and plan.to == "previous":
            raises = [other.first_s for other in self.faults if isinstance(other, Upgrade) and other.raise_version]
            if any(time <= plan.last_s for time in raises):
                yield ": a downgrade must come before the upgrade that raises the cluster version"

    def _problems_of_application_fault(self, plan: StrikeApplication) -> Iterable[str]:
        if self.application is None:
            yield ": this experiment has no 'application'"
            return
        instances = {process.name: process.instances for process in self.application.processes}
        if plan.process is not None and plan.process not in instances:
            yield f".process: there is no process '{plan.process}'; {suggestion(plan.process, instances)}"
        elif plan.count > (most := instances[plan.process] if plan.process else sum(instances.values())):
            yield f".count: must be at most {most}, the number of instances"


class FaultOccurrence(NamedTuple):
    """One injection of a fault. Times are seconds from the start of the load."""

    begin: float
    end: float
    plan: FaultPlan


def schedule_faults(faults: Sequence[FaultPlan], duration: float, seed: int) -> list[FaultOccurrence]:
    """Return the occurrences of the faults in time order. The result depends only on the arguments."""
    occurrences: list[FaultOccurrence] = []
    for number, plan in enumerate(faults):
        occurrences += [
            FaultOccurrence(a, min(b, duration), plan)
            for a, b in _occurrence_times(plan, random.Random(f"{seed}/{number}"))
            if a < duration
        ]
    return sorted(occurrences, key=lambda occurrence: occurrence.begin)


def _occurrence_times(plan: Timed, rng: random.Random) -> Iterable[tuple[float, float]]:
    if plan.repeat is None:
        assert plan.at is not None
        yield plan.at, plan.at + plan.lasts
        return
    now = plan.repeat.begin
    while now < plan.repeat.end:
        lasts = rng.uniform(*plan.repeat.lasts)
        yield now, now + lasts
        now += lasts + rng.uniform(*plan.repeat.pause)


def available_experiments() -> dict[str, Path]:
    """Return the files of all experiments that can be run by name."""
    return {file.stem: file for folder in reversed(FOLDERS) for file in sorted(folder.glob("*.yml"))}


def find_experiment_file(name: str) -> Path:
    """Resolve a name or path to a file. Raises ExperimentError, which lists the known names, if there is none."""
    if name.endswith((".yml", ".yaml")):
        return Path(name)
    paths = available_experiments()
    if name not in paths:
        raise ExperimentError(name, [f"there is no experiment with this name; {suggestion(name, sorted(paths))}"])
    return paths[name]


def load(path: Path) -> Experiment:
    """Read and validate an experiment file. Raises ExperimentError if it is invalid."""
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise ExperimentError(str(path), [error.strerror or str(error)]) from error
    except UnicodeDecodeError as error:
        raise ExperimentError(str(path), [f"the file is not valid text: {error.reason}; save it as UTF-8"]) from error
    experiment = parse(text, source=str(path))
    if experiment.application is None:
        return experiment
    directory = str((path.parent / experiment.application.directory).resolve())
    return experiment.model_copy(
        update={"application": experiment.application.model_copy(update={"directory": directory})}
    )


def parse(text: str, *, source: str) -> Experiment:
    """Parse and validate the text of an experiment file. Raises ExperimentError if it is invalid."""
    try:
        document = parse_yaml(text)
    except ValueError as error:
        raise ExperimentError(source, [str(error)]) from error
    try:
        return Experiment.model_validate(document)
    except ValidationError as error:
        raise ExperimentError(source, describe_problems(error, Experiment, VARIANTS), text) from error


def with_changes(experiment: Experiment, changes: Mapping[str, object]) -> Experiment:
    """Return a copy with some keys changed. Raises ExperimentError if the result is invalid."""
    try:
        return Experiment.model_validate(experiment.model_dump(mode="json") | dict(changes))
    except ValidationError as error:
        raise ExperimentError(
            f"{experiment.name} with these overrides", describe_problems(error, Experiment, VARIANTS)
        ) from error
