"""An experiment's file: what cluster, what load, which faults and when, which properties.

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
"""Where experiments are found by name: in the current directory, then among those that come with raftmq."""


TIMEOUTS = (
    "heartbeat_interval_ms", "election_timeout_ms", "replica_lag_max_ms", "session_timeout_ms", "shutdown_timeout_ms",
)  # fmt: skip
"""Those of a cluster that an experiment may choose."""


class ExperimentError(Exception):
    """A file cannot be used. ``problems``: a line for each cause, with its path in the file first."""

    def __init__(self, source: str, problems: Sequence[str]) -> None:
        self.problems = tuple(problems)
        super().__init__("\n  ".join([f"{source} cannot be used:", *problems]))


class ClusterPlan(Model):
    nodes: Annotated[int, Field(ge=1, le=7)] = 3
    partitions: Annotated[int, Field(ge=1, le=64)] = 4
    replicas: Annotated[int, Field(ge=1, le=7)] = 3
    min_in_sync: Annotated[int, Field(ge=1, le=7)] | None = None
    """None: the majority of the replicas."""
    retention_bytes: Annotated[int, Field(ge=0)] = 0
    """Of each partition of the load's topic; 0: nothing is removed."""
    snapshot_bytes_per_s: Annotated[int, Field(ge=1024)] | None = None
    """None: as the configuration has it."""
    limits: Limits = Limits()
    heartbeat_interval_ms: Annotated[int, Field(ge=1)] = 100
    election_timeout_ms: Annotated[int, Field(ge=1)] = 1000
    replica_lag_max_ms: Annotated[int, Field(ge=1)] = 2000
    session_timeout_ms: Annotated[int, Field(ge=1)] = 6000
    shutdown_timeout_ms: Annotated[int, Field(ge=1)] = 10_000
    tls: bool = False
    """Connections are encrypted, and clients need certificates and permissions."""

    def like(self, config: ClusterConfig) -> Self:
        """As many nodes as a cluster.yml has, with its timeouts and limits, and a topic as it makes them; what this
        plan itself says of the topic stays.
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
    """Records a second, of all producers together."""
    keys: Annotated[int, Field(ge=1)] = 64
    batch: Annotated[int, Field(ge=1, le=1000)] = 1
    """Records handed in together, to be stored all or none."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    idempotent: bool = True
    acks: Literal["all", "quorum"] = "all"
    delivery_timeout_ms: Annotated[int, Field(ge=100)] = 20_000
    deliver_after_ms: Annotated[int, Field(ge=0, le=60_000)] = 0
    """Queues do not hand the records out before so much later; 0: at once. Consumers are given them all the same."""


class Consume(Model):
    """Consumers, each of which reads every partition from the beginning."""

    workload: Literal["consume"]
    consumers: Annotated[int, Field(ge=1, le=64)] = 1


class AskLatest(Model):
    """Clients that ask where the partitions end."""

    workload: Literal["latest"]
    every_ms: Annotated[int, Field(ge=10)] = 250


class Churn(Model):
    """Topics made, listed and deleted, a few names over and over."""

    workload: Literal["churn"]
    clients: Annotated[int, Field(ge=1, le=16)] = 3
    names: Annotated[int, Field(ge=1, le=64)] = 4
    every_ms: Annotated[int, Field(ge=10)] = 300


class Zombie(Model):
    """A producer whose successor has taken over its id, and which does not know and goes on."""

    workload: Literal["zombie"]
    takeover_ms: Annotated[int, Field(ge=100)] = 3000
    every_ms: Annotated[int, Field(ge=5)] = 50


class WorkQueue(Model):
    """Workers of a queue group over the load's topic, each with a client of its own."""

    workload: Literal["work-queue"]
    workers: Annotated[int, Field(ge=1, le=64)] = 3
    late: Annotated[int, Field(ge=0, le=64)] = 1
    """Workers that sleep past their lease, and then acknowledge."""
    deserters: Annotated[int, Field(ge=0, le=64)] = 1
    """Workers that take messages and say nothing of them, as those do that die."""
    lease_ms: Annotated[int, Field(ge=100)] = 3000
    attempts_max: Annotated[int, Field(ge=1)] = 4
    ordered: bool = False
    """By key."""
    key_run_max: Annotated[int, Field(ge=1, le=1000)] = 1
    """Messages of one key that a worker leases at once."""
    own_leases: bool = False
    """Workers make the leases of single messages longer and shorter, down to nothing."""
    late_acks: bool = False
    """An acknowledgement counts after its lease, unless another worker has the message."""
    ack_and_publish: bool = False
    """Every acknowledgement publishes a result in the same step. Results come back as messages, of which none come."""
    processes: bool = False
    """Each worker is a process of its own, with links of its own, for the fault ``workers``."""


class ConsumerGroup(Model):
    """Members of a consumer group over the load's topic."""

    workload: Literal["group"]
    members: Annotated[int, Field(ge=0, le=64)] = 3
    """They leave after a while, and others join."""
    zombies: Annotated[int, Field(ge=0, le=64)] = 1
    """They stay, are now and then paused for longer than their session, and commit when they wake up."""
    life_ms: Annotated[int, Field(ge=100)] = 8000
    """How long a member stays, on the average."""
    session_timeout_ms: Annotated[int, Field(ge=1000)] = 2000
    processes: bool = False
    """Each member is a process of its own, with links of its own, for the fault ``workers``."""


class KafkaClients(Model):
    """Programs that were written for Kafka, with the library confluent-kafka: idempotent producers, and members of one
    group that read, commit, leave after a while and join again."""

    workload: Literal["kafka"]
    producers: Annotated[int, Field(ge=0, le=64)] = 2
    rate: Annotated[int, Field(ge=1, le=100_000)] = 200
    """Records a second, of all producers together."""
    keys: Annotated[int, Field(ge=1)] = 64
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    delivery_timeout_ms: Annotated[int, Field(ge=1000)] = 20_000
    members: Annotated[int, Field(ge=0, le=64)] = 2
    life_ms: Annotated[int, Field(ge=100)] = 12_000
    """How long a member stays, on the average."""
    session_timeout_ms: Annotated[int, Field(ge=1000)] = 6000


class AmqpClients(Model):
    """Programs that were written for RabbitMQ, with the library pika: publishers with confirms, and consumers that
    acknowledge or put back. The load's topic is their queue, and has one partition."""

    workload: Literal["amqp"]
    publishers: Annotated[int, Field(ge=0, le=64)] = 3
    rate: Annotated[int, Field(ge=1, le=100_000)] = 150
    """Messages a second, of all publishers together."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    consumers: Annotated[int, Field(ge=0, le=64)] = 3
    prefetch: Annotated[int, Field(ge=1, le=65_535)] = 100
    life_ms: Annotated[int, Field(ge=100)] = 20_000
    """How long a program stays with a node, on the average."""


class SqsClients(Model):
    """Programs that were written for Amazon SQS, with the library boto3: senders, and workers that change the
    visibility of single messages. The load's topic is their queue, and has one partition."""

    workload: Literal["sqs"]
    fifo: bool = False
    senders: Annotated[int, Field(ge=0, le=64)] = 2
    rate: Annotated[int, Field(ge=1, le=100_000)] = 20
    """Messages a second, of all senders together."""
    groups: Annotated[int, Field(ge=1)] = 8
    """Of a FIFO queue's messages."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100
    workers: Annotated[int, Field(ge=0, le=64)] = 4
    visibility_s: Annotated[int, Field(ge=2, le=3600)] = 3


class Transactions(Model):
    """Programs that send records over all partitions in transactions."""

    workload: Literal["transactions"]
    users: Annotated[int, Field(ge=1, le=64)] = 3
    """Each with a transactional id of its own."""
    rate: Annotated[int, Field(ge=1, le=100_000)] = 200
    """Records a second, of all users together."""
    records: Annotated[int, Field(ge=1, le=1000)] = 5
    """Of one transaction."""
    given_up: Annotated[float, Field(ge=0, le=1)] = 0.2
    """The share of transactions that their user aborts."""
    value_bytes: Annotated[int, Field(ge=0, le=100_000)] = 100


class NewestOfEachKey(Model):
    """A writer to a compacted topic beside the load's, of which the newest value of each key has to be there at the
    end."""

    workload: Literal["newest"]
    keys: Annotated[int, Field(ge=1, le=100_000)] = 50
    rate: Annotated[int, Field(ge=1, le=10_000)] = 50
    """Changes a second."""
    deleted: Annotated[float, Field(ge=0, le=1)] = 0.1
    """The share of changes that delete a key."""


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
    """A run with fewer is INVALID, and so is one whose faults fired less often."""

    acknowledged: Annotated[int, Field(ge=0)] = 500
    polled: Annotated[int, Field(ge=0)] = 100
    in_faults: Annotated[int, Field(ge=0)] = 20
    """Records sent while a fault was active."""
    faults: Annotated[int, Field(ge=0)] = 1


class BoundsPlan(Model):
    """Of each partition. A run that misses one is a FAIL, or INVALID where the machine stalled meanwhile."""

    leader_s: Annotated[float, Field(gt=0)] = 5
    """From the end of the last fault until there is a leader; the next one: until a record is acknowledged."""
    acknowledged_s: Annotated[float, Field(gt=0)] = 10
    latency_s: Annotated[float, Field(gt=0)] = 8
    """From then on until acknowledgements take about as long as before; judged where ``settle`` is longer."""
    unavailable_s_max: Annotated[float, Field(gt=0)] | None = None
    """The longest time without an acknowledgement within a fault, while records wait. Far less than the fault lasts, so
    that who goes on only when it is over misses it.
    """
    unavailable_s_min: Annotated[float, Field(gt=0)] | None = None
    """That time is at least so long: for faults that leave no node that may acknowledge."""
    elections_max: Annotated[int, Field(ge=0)] | None = None
    """From the first fault until the last one is healed, of the controller too."""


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
    """One sentence: what a PASS of it shows."""
    cluster: ClusterPlan = ClusterPlan()
    workloads: Annotated[tuple[WorkloadPlan, ...], Field(strict=False, min_length=1)] = DEFAULT_LOAD
    faults: Annotated[tuple[FaultPlan, ...], Field(strict=False)] = ()
    duration: Annotated[float, Field(gt=0, le=24 * 3600)] = 30
    """Seconds of load with faults. Whatever is not healed by then is healed at its end."""
    settle: Annotated[float, Field(ge=1, le=600)] = 10
    """Seconds of load after it, without faults."""
    checks: Annotated[tuple[str, ...], Field(strict=False, min_length=1)] = DEFAULT_CHECKS
    also: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """Properties beside those of ``checks``."""
    minimum: Minimum = Minimum()
    bounds: BoundsPlan = BoundsPlan()

    @model_validator(mode="after")
    def _check_relations(self) -> Self:
        problems = [f"{key}[{i}]: there is no check '{name}'; there are {', '.join(properties.NAMES)}"
                    for key, names in (("checks", self.checks), ("also", self.also))
                    for i, name in enumerate(names) if name not in properties.NAMES]  # fmt: skip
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
    """One time that one fault is injected; seconds from the start of the load."""

    begin: float
    end: float
    plan: FaultPlan


def schedule(faults: Sequence[FaultPlan], duration: float, seed: int) -> list[Occurrence]:
    """When what happens, in order. Equal for equal arguments."""
    found: list[Occurrence] = []
    for number, plan in enumerate(faults):
        found += [Occurrence(a, min(b, duration), plan) for a, b in _times(plan, random.Random(f"{seed}/{number}"))
                  if a < duration]  # fmt: skip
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
    """The files of all experiments that have a name here, by name."""
    return {file.stem: file for folder in reversed(FOLDERS) for file in sorted(folder.glob("*.yml"))}


def find(name: str) -> Path:
    """The file of a name or path. Raises ExperimentError naming what there is."""
    if name.endswith((".yml", ".yaml")):
        return Path(name)
    known = available()
    if name not in known:
        raise ExperimentError(name, [f"there is no experiment of this name; there are: {', '.join(sorted(known))}"])
    return known[name]


def load(path: Path) -> Experiment:
    """Read and check a file. Raises ExperimentError."""
    try:
        text = path.read_text(encoding="utf-8")
    except OSError as error:
        raise ExperimentError(str(path), [error.strerror or str(error)]) from error
    except UnicodeDecodeError as error:
        raise ExperimentError(str(path), [f"it is not text: {error}"]) from error
    return parse(text, source=str(path))


def parse(text: str, *, source: str) -> Experiment:
    """Check the text of a file. Raises ExperimentError."""
    try:
        document = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ExperimentError(source, [" ".join(str(error).split())]) from error
    try:
        return Experiment.model_validate(document)
    except ValidationError as error:
        raise ExperimentError(source, list(_explain(error))) from error


def changed(experiment: Experiment, changes: Mapping[str, object]) -> Experiment:
    """The same with other values of some keys. Raises ExperimentError."""
    try:
        return Experiment.model_validate(experiment.model_dump(mode="json") | dict(changes))
    except ValidationError as error:
        raise ExperimentError(f"{experiment.name}, changed like this,", list(_explain(error))) from error


def _explain(error: ValidationError) -> Iterable[str]:
    for detail in error.errors():
        path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in detail["loc"]).lstrip(".")
        message = detail["msg"].removeprefix("Value error, ")
        yield from (f"{path}: {line}" if path else line for line in message.splitlines())
