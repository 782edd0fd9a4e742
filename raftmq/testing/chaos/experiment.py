"""The schema of experiment files, which define a cluster, workloads, a schedule of faults and the properties to check.

experiment = load(find("kill-leader"))
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Literal, NamedTuple, Self

import yaml
from pydantic import Field, ValidationError, model_validator

from raftmq.config import ClusterConfig, Limits
from raftmq.testing.chaos.plans import FaultPlan, Model, StrikeWorkers, Timed
from raftmq.testing.history import properties

FOLDERS = (Path("chaos"), Path(__file__).parent / "experiments")
"""The folders in which experiments are looked up by name: ``./chaos`` first, then the built-in experiments."""


TIMEOUTS = (
    "heartbeat_interval_ms", "election_timeout_ms", "replica_lag_max_ms", "session_timeout_ms", "shutdown_timeout_ms",
)  # fmt: skip
"""The cluster timeouts that an experiment may set."""


class ExperimentError(Exception):
    """An experiment file is invalid. ``problems`` has one line per error, starting with its path in the file."""

    def __init__(self, source: str, problems: Sequence[str]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n  ".join([f"{source} cannot be used:", *problems]))


class ClusterPlan(Model):
    nodes: Annotated[int, Field(ge=1, le=7)] = 3
    partitions: Annotated[int, Field(ge=1, le=64)] = 4
    replicas: Annotated[int, Field(ge=1, le=7)] = 3
    min_in_sync: Annotated[int, Field(ge=1, le=7)] | None = None
    """The minimum number of in-sync replicas. None means a majority."""
    retention_bytes: Annotated[int, Field(ge=0)] = 0
    """The retention limit per partition of the workload topic. 0 means no limit."""
    snapshot_bytes_per_s: Annotated[int, Field(ge=1024)] | None = None
    """The rate limit for snapshots. None keeps the configured value."""
    limits: Limits = Limits()
    heartbeat_interval_ms: Annotated[int, Field(ge=1)] = 100
    election_timeout_ms: Annotated[int, Field(ge=1)] = 1000
    replica_lag_max_ms: Annotated[int, Field(ge=1)] = 2000
    session_timeout_ms: Annotated[int, Field(ge=1)] = 6000
    shutdown_timeout_ms: Annotated[int, Field(ge=1)] = 10_000
    tls: bool = False
    """Whether connections are encrypted, and clients need certificates and permissions."""

    def like(self, config: ClusterConfig) -> Self:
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
    rate: Annotated[int, Field(ge=1, le=100_000)] = 200
    """The total rate of all producers, in records per second."""
    keys: Annotated[int, Field(ge=1)] = 64
    batch: Annotated[int, Field(ge=1, le=1000)] = 1
    """The number of records that are sent as one atomic batch."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    idempotent: bool = True
    acks: Literal["all", "quorum"] = "all"
    delivery_timeout_ms: Annotated[int, Field(ge=100)] = 20_000
    deliver_after_ms: Annotated[int, Field(ge=0, le=60_000)] = 0
    """The delay before queues deliver the records. 0 means no delay. Consumers of the log are not affected."""


class Consume(Model):
    """Consumers, each of which reads every partition from the beginning."""

    workload: Literal["consume"]
    consumers: Annotated[int, Field(ge=1, le=64)] = 1


class AskLatest(Model):
    """Clients that request the end offsets of the partitions."""

    workload: Literal["latest"]
    every_ms: Annotated[int, Field(ge=10)] = 250


class Churn(Model):
    """Clients that repeatedly create, list and delete topics with a few names."""

    workload: Literal["churn"]
    clients: Annotated[int, Field(ge=1, le=16)] = 3
    names: Annotated[int, Field(ge=1, le=64)] = 4
    every_ms: Annotated[int, Field(ge=10)] = 300


class Zombie(Model):
    """A zombie producer, which keeps writing after a successor has taken over its id."""

    workload: Literal["zombie"]
    takeover_ms: Annotated[int, Field(ge=100)] = 3000
    every_ms: Annotated[int, Field(ge=5)] = 50


class WorkQueue(Model):
    """Workers of a queue group on the workload topic, each with its own client."""

    workload: Literal["work-queue"]
    workers: Annotated[int, Field(ge=1, le=64)] = 3
    late: Annotated[int, Field(ge=0, le=64)] = 1
    """The number of workers that sleep past their lease and then acknowledge."""
    deserters: Annotated[int, Field(ge=0, le=64)] = 1
    """The number of workers that receive messages and never settle them, as if they had crashed."""
    lease_ms: Annotated[int, Field(ge=100)] = 3000
    attempts_max: Annotated[int, Field(ge=1)] = 4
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
    life_ms: Annotated[int, Field(ge=100)] = 8000
    """The average time for which a member stays."""
    session_timeout_ms: Annotated[int, Field(ge=1000)] = 2000
    processes: bool = False
    """Whether each member is a separate process with its own links, which the fault ``workers`` requires."""


class KafkaClients(Model):
    """Kafka clients that use confluent-kafka: idempotent producers, and members of one consumer group that read,
    commit, leave and rejoin.
    """

    workload: Literal["kafka"]
    producers: Annotated[int, Field(ge=0, le=64)] = 2
    rate: Annotated[int, Field(ge=1, le=100_000)] = 200
    """The total rate of all producers, in records per second."""
    keys: Annotated[int, Field(ge=1)] = 64
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    delivery_timeout_ms: Annotated[int, Field(ge=1000)] = 20_000
    members: Annotated[int, Field(ge=0, le=64)] = 2
    life_ms: Annotated[int, Field(ge=100)] = 12_000
    """The average time for which a member stays."""
    session_timeout_ms: Annotated[int, Field(ge=1000)] = 6000


class AmqpClients(Model):
    """AMQP clients that use pika: publishers with confirms, and consumers that acknowledge or requeue.

    Their queue is the workload topic, which must have one partition.
    """

    workload: Literal["amqp"]
    publishers: Annotated[int, Field(ge=0, le=64)] = 3
    rate: Annotated[int, Field(ge=1, le=100_000)] = 150
    """The total rate of all publishers, in messages per second."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    consumers: Annotated[int, Field(ge=0, le=64)] = 3
    prefetch: Annotated[int, Field(ge=1, le=65_535)] = 100
    life_ms: Annotated[int, Field(ge=100)] = 20_000
    """The average time for which a client stays connected to one node."""


class SqsClients(Model):
    """SQS clients that use boto3: senders, and workers that change the visibility timeout of single messages.

    Their queue is the workload topic, which must have one partition.
    """

    workload: Literal["sqs"]
    fifo: bool = False
    senders: Annotated[int, Field(ge=0, le=64)] = 2
    rate: Annotated[int, Field(ge=1, le=100_000)] = 20
    """The total rate of all senders, in messages per second."""
    groups: Annotated[int, Field(ge=1)] = 8
    """The number of message groups in a FIFO queue."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    workers: Annotated[int, Field(ge=0, le=64)] = 4
    visibility_s: Annotated[int, Field(ge=2, le=3600)] = 3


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


class NewestOfEachKey(Model):
    """A writer to a separate compacted topic, which must hold the latest value per key at the end."""

    workload: Literal["newest"]
    keys: Annotated[int, Field(ge=1, le=100_000)] = 50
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


class Minimum(Model):
    """The minimum numbers of operations, and of faults that took effect. A run with fewer is INVALID."""

    acknowledged: Annotated[int, Field(ge=0)] = 500
    polled: Annotated[int, Field(ge=0)] = 100
    in_faults: Annotated[int, Field(ge=0)] = 20
    """The minimum number of records sent while a fault was active."""
    faults: Annotated[int, Field(ge=0)] = 1


class BoundsPlan(Model):
    """Limits on recovery time, unavailability and elections, per partition.

    A run that misses one is a FAIL, or INVALID if the machine stalled meanwhile.
    """

    leader_s: Annotated[float, Field(gt=0)] = 5
    """The maximum time from the end of the last fault until there is a leader.

    ``acknowledged_s`` is the same limit for the first acknowledged record.
    """
    acknowledged_s: Annotated[float, Field(gt=0)] = 10
    latency_s: Annotated[float, Field(gt=0)] = 8
    """The maximum further time until latency is back to normal. It is checked only if ``settle`` is longer."""
    unavailable_s_max: Annotated[float, Field(gt=0)] | None = None
    """The maximum time without an acknowledgement during a fault, while records are pending.

    Set it well below the duration of the fault, so that a cluster that only recovers afterwards fails.
    """
    unavailable_s_min: Annotated[float, Field(gt=0)] | None = None
    """The minimum time without an acknowledgement, for faults during which no node may acknowledge a record."""
    elections_max: Annotated[int, Field(ge=0)] | None = None
    """The maximum number of elections from the first fault until the last is healed, also for the controller."""


DEFAULT_CHECKS = (
    "offset-agreement", "no-duplicate", "no-lost-write", "delivered", "no-phantom", "real-time-order", "producer-order",
    "poll-order", "no-dirty-read", "latest-offset", "epoch-order", "log-start", "replicas-equal", "metadata-versions",
    "assignments", "incarnations", "resources", "liveness",
)  # fmt: skip
DEFAULT_LOAD: tuple[WorkloadPlan, ...] = (
    Produce(workload="produce"),
    Consume(workload="consume"),
    AskLatest(workload="latest"),
)


class Experiment(Model):
    name: Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9-]{0,60}$")]
    shows: str
    """One sentence that says what a PASS shows."""
    cluster: ClusterPlan = ClusterPlan()
    workloads: Annotated[tuple[WorkloadPlan, ...], Field(strict=False, min_length=1)] = DEFAULT_LOAD
    faults: Annotated[tuple[FaultPlan, ...], Field(strict=False)] = ()
    duration: Annotated[float, Field(gt=0, le=24 * 3600)] = 30
    """The duration of the load with faults, in seconds. Faults that are still active at its end are healed."""
    settle: Annotated[float, Field(ge=1, le=600)] = 10
    """The duration of the fault-free load that follows, in seconds."""
    checks: Annotated[tuple[str, ...], Field(strict=False, min_length=1)] = DEFAULT_CHECKS
    also: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """Properties to check in addition to ``checks``."""
    minimum: Minimum = Minimum()
    bounds: BoundsPlan = BoundsPlan()

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        problems = [
            f"{key}[{i}]: there is no check '{name}'; there are {', '.join(properties.NAMES)}"
            for key, names in (("checks", self.checks), ("also", self.also))
            for i, name in enumerate(names)
            if name not in properties.NAMES
        ]
        door = next((plan.workload for plan in self.workloads if isinstance(plan, AmqpClients | SqsClients)), "")
        if door and self.cluster.partitions != 1:
            problems.append(f"cluster.partitions: has to be 1 for the workload {door}, whose queue the topic is")
        for i, plan in enumerate(self.faults):
            target = getattr(plan, "target", None)
            if isinstance(target, int) and target > self.cluster.nodes:
                problems.append(f"faults[{i}].target: there is no node {target}")
            fewest = plan.fewest_nodes(self.cluster.replicas)
            if fewest > self.cluster.nodes:
                problems.append(
                    f"faults[{i}]: '{plan.fault}' needs {fewest} nodes or more to touch anything; this cluster has "
                    f"{self.cluster.nodes}"
                )
            if isinstance(plan, StrikeWorkers) and not any(
                getattr(workload, "processes", False) for workload in self.workloads
            ):
                problems.append(f"faults[{i}]: no workload here has 'processes: true', so there is no worker to strike")
            begin = plan.at if plan.repeat is None else plan.repeat.begin
            if begin is not None and begin >= self.duration:
                problems.append(f"faults[{i}]: begins at {begin} s, after the end of the load at {self.duration} s")
        if problems:
            raise ValueError("\n".join(problems))
        return self


class Occurrence(NamedTuple):
    """One injection of a fault. Times are seconds from the start of the load."""

    begin: float
    end: float
    plan: FaultPlan


def schedule(faults: Sequence[FaultPlan], duration: float, seed: int) -> list[Occurrence]:
    """Return the occurrences of the faults in time order. The result depends only on the arguments."""
    found: list[Occurrence] = []
    for number, plan in enumerate(faults):
        found += [
            Occurrence(a, min(b, duration), plan)
            for a, b in _times(plan, random.Random(f"{seed}/{number}"))
            if a < duration
        ]
    return sorted(found, key=lambda occurrence: occurrence.begin)


def _times(plan: Timed, rng: random.Random) -> Iterable[tuple[float, float]]:
    if plan.repeat is None:
        assert plan.at is not None
        yield plan.at, plan.at + plan.lasts
        return
    now = plan.repeat.begin
    while now < plan.repeat.end:
        lasts = rng.uniform(*plan.repeat.lasts)
        yield now, now + lasts
        now += lasts + rng.uniform(*plan.repeat.pause)


def available() -> dict[str, Path]:
    """Return the files of all experiments that can be run by name."""
    return {file.stem: file for folder in reversed(FOLDERS) for file in sorted(folder.glob("*.yml"))}


def find(name: str) -> Path:
    """Resolve a name or path to a file. Raises ExperimentError, which lists the known names, if there is none."""
    if name.endswith((".yml", ".yaml")):
        return Path(name)
    known = available()
    if name not in known:
        raise ExperimentError(name, [f"there is no experiment of this name; there are: {', '.join(sorted(known))}"])
    return known[name]


def load(path: Path) -> Experiment:
    """Read and validate an experiment file. Raises ExperimentError if it is invalid."""
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise ExperimentError(str(path), [error.strerror or str(error)]) from error
    except UnicodeDecodeError as error:
        raise ExperimentError(str(path), [f"it is not text: {error}"]) from error
    return parse(text, source=str(path))


def parse(text: str, *, source: str) -> Experiment:
    """Parse and validate the text of an experiment file. Raises ExperimentError if it is invalid."""
    try:
        document = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ExperimentError(source, [" ".join(str(error).split())]) from error
    try:
        return Experiment.model_validate(document)
    except ValidationError as error:
        raise ExperimentError(source, list(_explain(error))) from error


def changed(experiment: Experiment, changes: Mapping[str, object]) -> Experiment:
    """Return a copy with some keys changed. Raises ExperimentError if the result is invalid."""
    try:
        return Experiment.model_validate(experiment.model_dump(mode="json") | dict(changes))
    except ValidationError as error:
        raise ExperimentError(f"{experiment.name}, changed like this,", list(_explain(error))) from error


def _explain(error: ValidationError) -> Iterable[str]:
    for detail in error.errors():
        path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in detail["loc"]).lstrip(".")
        message = detail["msg"].removeprefix("Value error, ")
        yield from (f"{path}: {line}" if path else line for line in message.splitlines())
